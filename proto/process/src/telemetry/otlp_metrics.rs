//! Exports a Prometheus registry over OTLP, so that each metric is declared once.
//!
//! The registry can only be read as text. Each family in it becomes an observable instrument of
//! the same name; receivers add `_total` to counters again.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::metrics::{AsyncInstrument, Meter, MeterProvider as _};
use opentelemetry_otlp::MetricExporter;
use opentelemetry_sdk::metrics::SdkMeterProvider;

use super::metrics::Metrics;
use super::otlp::{OtlpTarget, resource};
use crate::runtime::tasks::TaskGroup;

/// A family with labels appears in the registry only with its first series.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(5);

/// The receiver of this process's metrics. Roles create their registries after telemetry has started.
pub(super) static TARGET: OnceLock<OtlpTarget> = OnceLock::new();

/// Exports the metrics until the group stops, if the process has a receiver for them.
#[expect(clippy::redundant_closure_for_method_calls, reason = "the path of `build` is ambiguous")]
pub(super) fn export(metrics: &Arc<Metrics>, role: &str, name: &str, tasks: &TaskGroup) {
    let Some(target) = TARGET.get() else { return };
    let exporter = match target.exporter(MetricExporter::builder().with_tonic(), |b| b.build()) {
        Ok(exporter) => exporter,
        Err(error) => return super::report_not_exported(&error),
    };
    let provider = SdkMeterProvider::builder()
        .with_periodic_exporter(exporter)
        .with_resource(resource(role, name))
        .build();
    let (metrics, stop) = (Arc::clone(metrics), tasks.token());
    tasks.spawn("metrics export", async move {
        let (meter, mut registered) = (provider.meter("outrider"), HashSet::new());
        while !stop.is_cancelled() {
            register_new_families(&meter, &metrics, &mut registered);
            let _ = tokio::time::timeout(DISCOVERY_INTERVAL, stop.cancelled()).await;
        }
        register_new_families(&meter, &metrics, &mut registered);
        // An unreachable receiver must not delay the shutdown.
        let flushed = tokio::task::spawn_blocking(move || provider.shutdown());
        let _ = tokio::time::timeout(super::FLUSH_TIMEOUT, flushed).await;
    });
}

fn register_new_families(meter: &Meter, metrics: &Arc<Metrics>, registered: &mut HashSet<String>) {
    let mut help = "";
    for line in metrics.render().lines() {
        let descriptor = |mark: &str| line.strip_prefix(mark)?.split_once(' ');
        if let Some((_, text)) = descriptor("# HELP ") {
            help = text;
        }
        let Some((name, kind)) = descriptor("# TYPE ") else { continue };
        if !registered.insert(name.to_owned()) {
            continue;
        }
        let sample = if kind == "counter" { format!("{name}_total") } else { name.to_owned() };
        let metrics = Arc::clone(metrics);
        let observe = move |instrument: &dyn AsyncInstrument<f64>| {
            for line in metrics.render().lines() {
                if let Some((labels, value)) = parse_sample(line, &sample) {
                    instrument.observe(value, &labels);
                }
            }
        };
        let (name, help) = (name.to_owned(), help.to_owned());
        // The meter keeps the callbacks. Outrider has no other kinds of metrics.
        if kind == "counter" {
            meter
                .f64_observable_counter(name)
                .with_description(help)
                .with_callback(observe)
                .build();
        } else {
            meter.f64_observable_gauge(name).with_description(help).with_callback(observe).build();
        }
    }
}

/// Labels and value of a line of OpenMetrics text, if it is a sample of this name.
fn parse_sample(line: &str, name: &str) -> Option<(Vec<KeyValue>, f64)> {
    let (series, value) = line.strip_prefix(name)?.rsplit_once(' ')?;
    let mut rest = match series {
        "" => "",
        labels => labels.strip_prefix('{')?.strip_suffix('}')?,
    };
    let mut labels = Vec::new();
    while let Some((key, quoted)) = rest.split_once("=\"") {
        let (mut text, mut characters) = (String::new(), quoted.chars());
        loop {
            match characters.next()? {
                '"' => break,
                '\\' => text.push(characters.next().map(|c| if c == 'n' { '\n' } else { c })?),
                character => text.push(character),
            }
        }
        labels.push(KeyValue::new(key.trim_start_matches(',').to_owned(), text));
        rest = characters.as_str();
    }
    Some((labels, value.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_read_with_its_labels_and_only_under_its_own_name() {
        assert_eq!(parse_sample("up 1.5", "up"), Some((Vec::new(), 1.5)));
        assert_eq!(parse_sample("uptime 1", "up"), None);
        assert_eq!(parse_sample("# TYPE up gauge", "up"), None);
        let labels = vec![KeyValue::new("a", "x, \"y\"}\\\n"), KeyValue::new("b", "그룹 1")];
        let line = r#"up{a="x, \"y\"}\\\n",b="그룹 1"} -2"#;
        assert_eq!(parse_sample(line, "up"), Some((labels, -2.0)));
    }
}
