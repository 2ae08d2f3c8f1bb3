//! Logs, distributed traces and metrics.
//!
//! Every process calls [`init`] once. Spans and log events of Outrider's own crates are sent to an
//! OTLP receiver if one is configured. Those of libraries are not, because the exporter's own calls
//! would then be exported endlessly. Traces are passed between processes as a W3C `traceparent` ([`propagate`]).

#[cfg(windows)]
pub mod event_log;
pub mod host_events;
mod log_format;
pub mod metrics;
pub mod observability;
mod otlp;
mod otlp_metrics;
pub mod propagate;

use std::fs::OpenOptions;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use opentelemetry::trace::TracerProvider as _;
use opentelemetry_appender_tracing::layer::OpenTelemetryTracingBridge;
use opentelemetry_otlp::{LogExporter, SpanExporter};
use opentelemetry_sdk::logs::SdkLoggerProvider;
use opentelemetry_sdk::trace::SdkTracerProvider;
pub use propagate::{current_traceparent, set_parent};
use serde::Deserialize;
use tracing::Dispatch;
use tracing_subscriber::filter::FilterExt;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{EnvFilter, Layer, Registry, filter};

use self::log_format::WithTraceId;
pub use self::otlp::OtlpError;
use self::otlp::{LogTimestamps, OtlpTarget, Signal};

/// Time limit for the last export during a shutdown.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// Telemetry settings of a process.
#[derive(Debug, Clone)]
pub struct TelemetryConfig {
    /// Its role, part of the service name.
    pub role: String,
    /// Its name in the fabric.
    pub name: String,
    /// The OTLP receiver (gRPC), unless `OTEL_*` variables name another one.
    pub otlp_endpoint: Option<String>,
    /// Settings of the log.
    pub log: LogConfig,
    /// Whether events with a number are also written to the machine's event log (Windows).
    pub host_events: bool,
}

/// The `[telemetry]` section of a configuration.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TraceConfig {
    /// The OTLP receiver (gRPC), such as `http://127.0.0.1:4317`; absent: only `OTEL_*` variables
    /// start an export.
    pub otlp_endpoint: Option<String>,
}

/// The `[log]` section of a configuration.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// Text or JSON.
    pub format: LogFormat,
    /// A filter such as `info,outrider_storage=debug`. The variable OUTRIDER_LOG takes precedence.
    pub filter: String,
    /// A file to append to; none: standard error.
    pub file: Option<PathBuf>,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self { format: LogFormat::Text, filter: "info".to_owned(), file: None }
    }
}

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Telemetry that cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter is malformed.
    #[error(
        "[log] filter {filter:?} is not a log filter; write for example info,outrider_storage=debug"
    )]
    Filter {
        /// The configured filter.
        filter: String,
        /// The underlying error.
        source: filter::ParseError,
    },
    /// The log file cannot be opened.
    #[error("cannot open the log file {path}; set [log] file to a place that this user may write")]
    LogFile {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// The configured receiver cannot be used.
    #[error(transparent)]
    Otlp(#[from] OtlpError),
    /// [`init`] was called twice.
    #[error("telemetry was started twice in one process; this is a bug, please report it")]
    Twice,
}

/// Keeps telemetry running. Dropping it exports the remaining spans and log events.
#[must_use = "dropping the guard ends the export"]
#[derive(Debug, Default)]
pub struct TelemetryGuard {
    traces: Option<SdkTracerProvider>,
    logs: Option<SdkLoggerProvider>,
    metrics: Option<OtlpTarget>,
}

impl TelemetryGuard {
    /// Exports what remains and stops the exporters.
    ///
    /// They need the runtime to make progress, so this waits on a separate thread.
    pub async fn shutdown(self) {
        let _ = tokio::task::spawn_blocking(move || drop(self)).await;
    }

    #[expect(
        clippy::redundant_closure_for_method_calls,
        reason = "the path of `build` is ambiguous"
    )]
    fn start(config: &TelemetryConfig) -> Result<Self, OtlpError> {
        let configured = config.otlp_endpoint.as_deref();
        let target = |signal| OtlpTarget::resolve(signal, configured, |v| std::env::var(v).ok());
        let resource = || otlp::resource(&config.role, &config.name);
        let mut guard = Self::default();
        guard.metrics = target(Signal::Metrics)?;
        if let Some(target) = target(Signal::Traces)? {
            let exporter = target.exporter(SpanExporter::builder().with_tonic(), |b| b.build())?;
            let provider = SdkTracerProvider::builder().with_batch_exporter(exporter);
            guard.traces = Some(provider.with_resource(resource()).build());
        }
        if let Some(target) = target(Signal::Logs)? {
            let exporter = target.exporter(LogExporter::builder().with_tonic(), |b| b.build())?;
            let provider = SdkLoggerProvider::builder()
                .with_log_processor(LogTimestamps)
                .with_batch_exporter(exporter);
            guard.logs = Some(provider.with_resource(resource()).build());
        }
        Ok(guard)
    }
}

impl Drop for TelemetryGuard {
    fn drop(&mut self) {
        // An unreachable receiver must not make the process fail while it shuts down.
        if let Some(provider) = self.traces.take() {
            let _ = provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        }
        if let Some(provider) = self.logs.take() {
            let _ = provider.shutdown_with_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Starts telemetry for this process. Call it once, inside the tokio runtime.
///
/// # Errors
/// [`TelemetryError`].
pub fn init(config: &TelemetryConfig) -> Result<TelemetryGuard, TelemetryError> {
    let (dispatch, guard) = build(config)?;
    tracing::dispatcher::set_global_default(dispatch).map_err(|_| TelemetryError::Twice)?;
    if let Some(target) = &guard.metrics {
        otlp_metrics::TARGET.get_or_init(|| target.clone());
    }
    Ok(guard)
}

/// As [`init`], for a part of a process. The caller decides where the dispatch applies.
///
/// # Errors
/// [`TelemetryError`].
pub fn build(config: &TelemetryConfig) -> Result<(Dispatch, TelemetryGuard), TelemetryError> {
    let (guard, ignored) = match TelemetryGuard::start(config) {
        Ok(guard) => (guard, None),
        // Variables that were set for the whole machine must not keep backups from running.
        Err(error) if config.otlp_endpoint.is_none() => (TelemetryGuard::default(), Some(error)),
        Err(error) => return Err(error.into()),
    };
    let exported_events = log_filter(&config.log)?.and(filter::filter_fn(is_own));
    let logs = guard
        .logs
        .as_ref()
        .map(|provider| OpenTelemetryTracingBridge::new(provider).with_filter(exported_events));
    let traces = guard.traces.as_ref().map(|provider| {
        tracing_opentelemetry::layer()
            .with_tracer(provider.tracer("outrider"))
            .with_filter(filter::filter_fn(is_traced))
    });
    #[cfg(windows)]
    let host = config.host_events.then_some(host_events::HostEvents(host_events::WindowsLog));
    // On other systems, the journal records the process's output.
    #[cfg(not(windows))]
    let host: Option<filter::LevelFilter> = None;
    let subscriber =
        Registry::default().with(log_layer(&config.log)?).with(traces).with(logs).with(host);
    let dispatch = Dispatch::new(subscriber);
    if let Some(error) = ignored {
        tracing::dispatcher::with_default(&dispatch, || report_not_exported(&error));
    }
    Ok((dispatch, guard))
}

fn report_not_exported(error: &OtlpError) {
    tracing::error!(error = crate::causes::with_causes(error), "telemetry is not exported");
}

/// Selects Outrider's own spans of level INFO and above. The spans of long-lived tasks are DEBUG:
/// as parents, they would create one endless trace of everything that a process does.
fn is_traced(metadata: &tracing::Metadata<'_>) -> bool {
    *metadata.level() <= tracing::Level::INFO && is_own(metadata)
}

fn is_own(metadata: &tracing::Metadata<'_>) -> bool {
    metadata.target().starts_with("outrider")
}

fn log_filter(config: &LogConfig) -> Result<EnvFilter, TelemetryError> {
    let directives = std::env::var("OUTRIDER_LOG").unwrap_or_else(|_| config.filter.clone());
    // openraft logs every retry, many times a second while a coordinator is down. Coordinators
    // log leadership, unreachable peers and fatal errors themselves.
    EnvFilter::try_new(format!("openraft=off,{directives}"))
        .map_err(|source| TelemetryError::Filter { filter: directives, source })
}

fn log_layer<S>(config: &LogConfig) -> Result<Box<dyn Layer<S> + Send + Sync>, TelemetryError>
where
    S: tracing::Subscriber + for<'a> tracing_subscriber::registry::LookupSpan<'a>,
{
    let filter = log_filter(config)?;
    let layer = match &config.file {
        Some(path) => {
            let file = OpenOptions::new()
                .create(true)
                .append(true)
                .open(path)
                .map_err(|source| TelemetryError::LogFile { path: path.clone(), source })?;
            written_to(config.format, Arc::new(file))
        }
        None => written_to(config.format, std::io::stderr),
    };
    Ok(layer.with_filter(filter).boxed())
}

fn written_to<S, W>(format: LogFormat, writer: W) -> Box<dyn Layer<S> + Send + Sync>
where
    S: tracing::Subscriber + for<'a> tracing_subscriber::registry::LookupSpan<'a>,
    W: for<'w> MakeWriter<'w> + Send + Sync + 'static,
{
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(false);
    match format {
        LogFormat::Text => layer.map_event_format(|inner| WithTraceId { inner, format }).boxed(),
        LogFormat::Json => {
            let layer = layer.json().flatten_event(true);
            layer.map_event_format(|inner| WithTraceId { inner, format }).boxed()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(log: LogConfig) -> TelemetryConfig {
        TelemetryConfig {
            role: "storage".to_owned(),
            name: "s-1".to_owned(),
            otlp_endpoint: None,
            log,
            host_events: false,
        }
    }

    #[test]
    fn json_lines_go_to_the_file_and_the_filter_holds() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("log");
        let log =
            LogConfig { format: LogFormat::Json, file: Some(path.clone()), ..LogConfig::default() };
        let (dispatch, _guard) = build(&config(log)).expect("started");
        tracing::dispatcher::with_default(&dispatch, || {
            tracing::info!(host = "호스트", "shown");
            tracing::debug!("hidden");
        });
        let text = std::fs::read_to_string(&path).expect("written");
        let line: serde_json::Value = serde_json::from_str(text.trim()).expect("one JSON line");
        assert_eq!(line["message"], "shown");
        assert_eq!(line["host"], "호스트");
    }

    #[test]
    fn openraft_is_logged_only_if_the_filter_names_it() {
        for (filter, is_logged) in [
            ("info", false),
            ("warn,outrider_raft=debug", false),
            ("info,openraft=warn", true),
            ("info,openraft::replication=warn", true),
        ] {
            let dir = tempfile::tempdir().expect("a directory");
            let path = dir.path().join("log");
            let (filter, file) = (filter.to_owned(), Some(path.clone()));
            let log = LogConfig { filter, file, ..LogConfig::default() };
            let (dispatch, _guard) = build(&config(log.clone())).expect("started");
            tracing::dispatcher::with_default(&dispatch, || {
                tracing::error!(target: "openraft::replication", "a retry");
                tracing::warn!(target: "outrider_raft::peers", "a peer is down");
            });
            let text = std::fs::read_to_string(&path).expect("written");
            assert!(text.contains("a peer is down"), "{log:?}: {text}");
            assert_eq!(text.contains("a retry"), is_logged, "{log:?}: {text}");
        }
    }

    #[test]
    fn a_bad_filter_or_file_is_named() {
        let log = LogConfig { filter: "a=b=c".to_owned(), ..LogConfig::default() };
        assert!(matches!(build(&config(log)), Err(TelemetryError::Filter { .. })));
        let log = LogConfig { file: Some("/nowhere/log".into()), ..LogConfig::default() };
        assert!(matches!(build(&config(log)), Err(TelemetryError::LogFile { .. })));
    }
}
