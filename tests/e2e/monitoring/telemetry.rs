//! Traces, metrics and logs reach an OTLP receiver. Prometheus can parse the metrics of every
//! process.

use std::collections::BTreeMap;
use std::io::Write;
use std::process::{Command, Stdio};

use opentelemetry_proto::tonic::metrics::v1::metric::Data;
use opentelemetry_proto::tonic::metrics::v1::number_data_point::Value;
use opentelemetry_proto::tonic::trace::v1::Span;
use outrider_api::BackupKind;
use outrider_lab::{GateSpec, MigrationKind, WaitFor};
use outrider_tests::binary::{Program, outrider};
use outrider_tests::fabric::{MIB, free_address};
use outrider_tests::http::get;
use outrider_tests::otlp::{Exported, OtlpReceiver};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use tonic::transport::{Certificate, Identity, ServerTlsConfig};

use crate::install::chart::output;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_trace_follows_a_job_across_a_migration_and_its_logs_name_it() {
    let receiver = OtlpReceiver::start(None).await;
    let plan = Plan { otlp: Some(format!("http://{}", receiver.address)), ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    fabric.vm("watched", "alpha", 32 * MIB).await;
    let gate = GateSpec { vm: "watched".into(), host: Some("alpha".into()), budget: MIB };
    let gate = fabric.lab.set_gate(gate).await.expect("a gate");
    let job = fabric.operator.backup("watched", BackupKind::Full).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate }, DEADLINE).await.expect("the job reads");
    fabric.lab.migrate("watched", "beta", MigrationKind::Live).await.expect("moves");
    fabric.operator.placed_on("watched", "beta").await;
    fabric.lab.release_gate(gate).await.expect("open");
    fabric.operator.done(&job.job_id).await;

    let trace_id =
        eventually("one trace holds the decision, both hosts and the fsync", async || {
            let spans = receiver.received().spans;
            let mut traces: BTreeMap<&[u8], Vec<&Exported<Span>>> = BTreeMap::new();
            for span in &spans {
                traces.entry(&span.item.trace_id).or_default().push(span);
            }
            let (id, trace) = traces
                .iter()
                .find(|(_, trace)| {
                    ["alpha", "beta"].iter().all(|h| trace.iter().any(|s| s.instance == *h))
                })
                .ok_or("no trace has both hosts")?;
            connected(trace).map(|()| id.to_vec())
        })
        .await;
    eventually("the new host's log records carry the trace id", async || {
        let logs = receiver.received().logs;
        let found = logs.iter().any(|log| log.instance == "beta" && log.item.trace_id == trace_id);
        if found { Ok(()) } else { Err(format!("{logs:?}")) }
    })
    .await;
    let trace_id = u128::from_be_bytes(trace_id.try_into().expect("16 bytes"));
    let log = fabric.agent("beta").logged();
    assert!(log.contains(&format!("{trace_id:032x}")), "{log}");

    // A process exports its metrics once more when it stops.
    let scraped = get(fabric.coordinators[0].observability().await, "/metrics");
    fabric.coordinators[0].stop().await;
    let last = |name: &str| {
        let metrics = receiver.received().metrics;
        metrics.into_iter().rfind(|m| m.item.name == name).and_then(|m| m.item.data)
    };
    let Some(Data::Sum(migrations)) = last("outrider_coordinator_migrations") else {
        panic!("no counter")
    };
    assert_eq!(migrations.data_points[0].value, Some(Value::AsDouble(1.0)));
    for name in
        scraped.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter"))
    {
        assert!(last(name.trim_end_matches("_total")).is_some(), "{name}");
    }

    // By then it may have resigned, and withdrawn the gauges that only a leader has.
    let runner = vec!["env".into(), "OTEL_METRIC_EXPORT_INTERVAL=1000".into()];
    fabric.coordinators[0].start_as(Program::native().behind(runner));
    for line in scraped.lines().filter_map(|line| line.strip_prefix("# TYPE ")) {
        let (name, kind) = line.split_once(' ').expect("a name and a type");
        let exported =
            async || last(name.trim_end_matches("_total")).ok_or_else(|| name.to_owned());
        match (kind, eventually("the metric is exported", exported).await) {
            ("counter", Data::Sum(sum)) => assert!(sum.is_monotonic, "{name}"),
            ("gauge", Data::Gauge(_)) => {}
            (_, other) => panic!("{line} is exported as {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standard_variables_set_the_receiver_its_certificates_and_headers() {
    let dir = tempfile::tempdir().expect("a folder");
    let [server, client] = ["server", "client"].map(|name| {
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("made");
        let (certificate, key) = (own.cert.pem(), own.signing_key.serialize_pem());
        std::fs::write(dir.path().join(format!("{name}.pem")), &certificate).expect("written");
        std::fs::write(dir.path().join(format!("{name}.key")), &key).expect("written");
        (certificate, key)
    });
    let tls = ServerTlsConfig::new().identity(Identity::from_pem(server.0, server.1));
    let receiver =
        OtlpReceiver::start(Some(tls.client_ca_root(Certificate::from_pem(client.0)))).await;
    let mut init = Command::new(outrider());
    init.args(["fabric", "init", "--dir=fabric"]).current_dir(dir.path());
    init.arg(format!("--coordinator=c1={}", free_address()));
    output(init.arg(format!("--storage=s1={}", free_address())));
    let mut storage = tokio::process::Command::new(outrider());
    storage.args(["storage", "--config=fabric/storage/s1/storage.toml"]).current_dir(dir.path());
    storage.env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("https://{}", receiver.address)).envs([
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", "server.pem"),
        ("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", "client.pem"),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", "client.key"),
        ("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20t0ken"),
        ("OTEL_METRIC_EXPORT_INTERVAL", "200"),
        ("OTEL_SERVICE_NAME", "vault"),
    ]);
    let _storage = storage.kill_on_drop(true).spawn().expect("started");

    let (log, metric) = eventually("logs and metrics arrive", async || {
        let mut received = receiver.received();
        received.logs.pop().zip(received.metrics.pop()).ok_or_else(|| "not both".to_owned())
    })
    .await;
    assert!(log.item.time_unix_nano > 0, "{log:?}");
    for sender in [(log.service, log.authorization), (metric.service, metric.authorization)] {
        assert_eq!(sender, ("vault".to_owned(), Some("Bearer t0ken".to_owned())));
    }
}

/// Checks that an fsync's span leads back through the agent to a root span of the coordinator.
fn connected(trace: &[&Exported<Span>]) -> Result<(), String> {
    let by_id: BTreeMap<&[u8], &Exported<Span>> =
        trace.iter().map(|a| (a.item.span_id.as_slice(), *a)).collect();
    let fsync = trace.iter().filter(|a| a.item.name.contains("fsync"));
    for start in fsync {
        let mut path = vec![start.service.as_str()];
        let mut at = *start;
        while !at.item.parent_span_id.is_empty() {
            let Some(parent) = by_id.get(at.item.parent_span_id.as_slice()) else {
                break;
            };
            at = parent;
            path.push(at.service.as_str());
        }
        path.dedup();
        let root = at.item.parent_span_id.is_empty();
        if root && path.ends_with(&["outrider-node", "outrider-coordinator"]) {
            return Ok(());
        }
    }
    Err("no fsync leads back to the coordinator yet".to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_process_exposes_metrics_that_prometheus_understands_and_reports_its_health() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("watched", "alpha", 16 * MIB).await;
    fabric.operator.backed_up("watched", BackupKind::Full).await;
    let promtool = outrider_prerequisites::have(&["promtool"]);
    let Fabric { coordinators, storage, agents, .. } = &mut fabric;
    for process in coordinators.iter_mut().chain(storage).chain(agents) {
        let name = process.name().to_owned();
        let address = process.observability().await;
        assert_eq!(get(address, "/healthz"), "ok\n", "{name}");
        assert_eq!(get(address, "/readyz"), "ready\n", "{name}");
        let metrics = get(address, "/metrics");
        assert!(metrics.contains("process_resident_memory_bytes"), "{name}: {metrics}");
        assert!(metrics.contains("outrider_build_info"), "{name}: {metrics}");
        if promtool {
            check(&name, &metrics);
        }
    }
}

/// Runs `promtool check metrics`, which parses the text and reports names that violate the
/// conventions.
fn check(name: &str, metrics: &str) {
    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool runs");
    let mut input = promtool.stdin.take().expect("a pipe");
    input.write_all(metrics.as_bytes()).expect("promtool reads");
    drop(input);
    let output = promtool.wait_with_output().expect("promtool ends");
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(
        output.status.success(),
        "{name}: {errors}{}\n{metrics}",
        String::from_utf8_lossy(&output.stdout)
    );
}
