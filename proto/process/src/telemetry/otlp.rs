//! Where traces, metrics and logs are exported to: the `[telemetry]` section, and the `OTEL_*`
//! variables of the OpenTelemetry specification.
//!
//! The exporter library reads headers, timeouts and intervals itself. This module adds what it
//! lacks: switching signals on and off, and the certificates.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use opentelemetry::logs::LogRecord as _;
use opentelemetry::{InstrumentationScope, KeyValue};
use opentelemetry_otlp::{ExporterBuildError, WithExportConfig, WithTonicConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::logs::{LogProcessor, SdkLogRecord};
use tonic::transport::{Certificate, ClientTlsConfig, Identity};

/// Settings with which nothing can be exported.
#[derive(Debug, thiserror::Error)]
pub enum OtlpError {
    /// Only gRPC is supported.
    #[error("the OTLP protocol {protocol} is not supported; use grpc, usually on port 4317")]
    Protocol {
        /// The value of the variable.
        protocol: String,
    },
    /// A certificate or key cannot be read.
    #[error("cannot read {path}, which an OTEL_EXPORTER_OTLP_* variable names")]
    File {
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// Half of a client identity is missing.
    #[error("set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY")]
    ClientIdentity,
    /// The exporter cannot use its settings.
    #[error("cannot export to {endpoint}; write for example http://127.0.0.1:4317")]
    Exporter {
        /// The configured endpoint.
        endpoint: String,
        /// The underlying error.
        source: ExporterBuildError,
    },
}

/// A kind of telemetry.
#[derive(Debug, Clone, Copy)]
pub(super) enum Signal {
    Traces,
    Metrics,
    Logs,
}

/// The receiver of one signal.
#[derive(Debug, Clone)]
pub(super) struct OtlpTarget {
    endpoint: String,
    tls: Option<ClientTlsConfig>,
}

impl OtlpTarget {
    /// Finds the receiver of a signal; `None` if it is not exported. The signal's own variable
    /// takes precedence over the general one, and both over the `configured` endpoint.
    pub(super) fn resolve(
        signal: Signal,
        configured: Option<&str>,
        environment: impl Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, OtlpError> {
        let signal = match signal {
            Signal::Traces => "TRACES",
            Signal::Metrics => "METRICS",
            Signal::Logs => "LOGS",
        };
        let variable = |name: &str| environment(name).filter(|value| !value.is_empty());
        let option = |name: &str| {
            variable(&format!("OTEL_EXPORTER_OTLP_{signal}_{name}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{name}")))
        };
        let is_true = |value: Option<String>| value.is_some_and(|v| v.eq_ignore_ascii_case("true"));
        let selected = variable(&format!("OTEL_{signal}_EXPORTER"))
            .is_none_or(|exporters| exporters.split(',').any(|name| name.trim() == "otlp"));
        let enabled = selected && !is_true(variable("OTEL_SDK_DISABLED"));
        let endpoint = option("ENDPOINT").or_else(|| configured.map(str::to_owned));
        let Some(mut endpoint) = endpoint.filter(|_| enabled) else { return Ok(None) };
        if let Some(protocol) = option("PROTOCOL").filter(|protocol| protocol != "grpc") {
            return Err(OtlpError::Protocol { protocol });
        }
        if !endpoint.contains("://") {
            let scheme = if is_true(option("INSECURE")) { "http" } else { "https" };
            endpoint = format!("{scheme}://{endpoint}");
        }
        let tls = endpoint.starts_with("https://").then(|| tls(option)).transpose()?;
        Ok(Some(Self { endpoint, tls }))
    }

    /// Builds the exporter of any signal.
    pub(super) fn exporter<B: WithExportConfig + WithTonicConfig, E>(
        &self,
        builder: B,
        build: impl FnOnce(B) -> Result<E, ExporterBuildError>,
    ) -> Result<E, OtlpError> {
        let mut builder = builder.with_endpoint(&self.endpoint);
        if let Some(tls) = &self.tls {
            builder = builder.with_tls_config(tls.clone());
        }
        build(builder)
            .map_err(|source| OtlpError::Exporter { endpoint: self.endpoint.clone(), source })
    }
}

fn tls(option: impl Fn(&str) -> Option<String>) -> Result<ClientTlsConfig, OtlpError> {
    let file = |name: &str| {
        let read = |path: String| {
            std::fs::read(&path).map_err(|source| OtlpError::File { path: path.into(), source })
        };
        option(name).map(read).transpose()
    };
    let tls = if let Some(ca) = file("CERTIFICATE")? {
        ClientTlsConfig::new().ca_certificate(Certificate::from_pem(ca))
    } else {
        ClientTlsConfig::new().trust_anchors(crate::net::http::system_roots().roots)
    };
    match (file("CLIENT_CERTIFICATE")?, file("CLIENT_KEY")?) {
        (Some(certificate), Some(key)) => Ok(tls.identity(Identity::from_pem(certificate, key))),
        (None, None) => Ok(tls),
        _ => Err(OtlpError::ClientIdentity),
    }
}

/// Describes a process. `OTEL_RESOURCE_ATTRIBUTES` adds to it.
pub(super) fn resource(role: &str, name: &str) -> Resource {
    let service = std::env::var("OTEL_SERVICE_NAME").ok().filter(|name| !name.is_empty());
    Resource::builder()
        .with_service_name(service.unwrap_or_else(|| format!("outrider-{role}")))
        .with_attribute(KeyValue::new("service.instance.id", name.to_owned()))
        .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
        .build()
}

/// Sets the time of log records. The bridge from `tracing` leaves it out, and some viewers then
/// show 1970.
#[derive(Debug)]
pub(super) struct LogTimestamps;

impl LogProcessor for LogTimestamps {
    fn emit(&self, record: &mut SdkLogRecord, _: &InstrumentationScope) {
        record.set_timestamp(SystemTime::now());
    }

    fn force_flush(&self) -> OTelSdkResult {
        Ok(())
    }

    fn shutdown_with_timeout(&self, _: Duration) -> OTelSdkResult {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logs_endpoint(configured: Option<&str>, set: &str) -> Result<Option<String>, OtlpError> {
        let environment = |name: &str| {
            set.split(' ').find_map(|pair| Some(pair.strip_prefix(name)?.strip_prefix('=')?.into()))
        };
        Ok(OtlpTarget::resolve(Signal::Logs, configured, environment)?.map(|to| to.endpoint))
    }

    #[test]
    fn variables_take_precedence_over_the_configuration() {
        let file = Some("http://file:1");
        for (configured, set, expected) in [
            (None, "", None),
            (file, "OTEL_EXPORTER_OTLP_ENDPOINT=", file),
            (file, "OTEL_EXPORTER_OTLP_ENDPOINT=all:1", Some("https://all:1")),
            (None, "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT=http://traces:1", None),
            (
                None,
                "OTEL_EXPORTER_OTLP_ENDPOINT=all:1 OTEL_EXPORTER_OTLP_LOGS_ENDPOINT=logs:1 \
                 OTEL_EXPORTER_OTLP_INSECURE=true",
                Some("http://logs:1"),
            ),
            (file, "OTEL_LOGS_EXPORTER=none", None),
            (file, "OTEL_METRICS_EXPORTER=none OTEL_LOGS_EXPORTER=console,otlp", file),
            (file, "OTEL_SDK_DISABLED=TRUE", None),
        ] {
            assert_eq!(logs_endpoint(configured, set).expect(set).as_deref(), expected, "{set}");
        }
    }

    #[test]
    fn unusable_settings_are_named() {
        for (set, expected) in [
            ("OTEL_EXPORTER_OTLP_PROTOCOL=http/protobuf", "use grpc"),
            ("OTEL_EXPORTER_OTLP_CERTIFICATE=no-such-ca.pem", "cannot read no-such-ca.pem"),
            ("OTEL_EXPORTER_OTLP_CLIENT_KEY=Cargo.toml", "set both"),
        ] {
            let error = logs_endpoint(Some("https://file:1"), set).expect_err(set).to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
