//! A real Prometheus watches a fabric of real processes while several things fail.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command};

use outrider_lab::{DiskSource, Fault, FaultKind};
use outrider_proto::role::Role;
use outrider_proto::rpc::{BackupKind, Policy};
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan, eventually, http};
use serde_json::{Value, json};

use crate::console::http::{console, logged_in, user};
use crate::install::chart::{panel_queries, queries};

struct Prometheus {
    process: Child,
    address: Option<SocketAddr>,
}

impl Prometheus {
    /// Scrapes every process of the fabric, and evaluates the chart's rules.
    async fn start(fabric: &mut Fabric) -> Self {
        let mut targets = Vec::new();
        let Fabric { coordinators, storage, agents, .. } = fabric;
        for process in coordinators.iter_mut().chain(storage).chain(agents) {
            targets.push(process.observability().await.to_string());
        }
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [Path::new(env!("CARGO_MANIFEST_DIR")).join("charts/outrider/rules/outrider.yaml")],
            "scrape_configs": [{ "job_name": "outrider", "static_configs": [{ "targets": targets }] }],
        });
        std::fs::write(fabric.dir().join("prometheus.yml"), config.to_string()).expect("written");
        let log = fabric.dir().join("prometheus.log");
        let process = Command::new("prometheus")
            .current_dir(fabric.dir())
            .args([
                "--config.file=prometheus.yml",
                "--storage.tsdb.path=prometheus",
                "--web.listen-address=127.0.0.1:0",
            ])
            .stderr(std::fs::File::create(&log).expect("a log"))
            .spawn();
        let mut started = Self { process: process.expect("it starts"), address: None };
        let address = eventually("Prometheus listens", async || {
            let log = std::fs::read_to_string(&log).expect("a log");
            let named = log.split_whitespace().filter_map(|word| word.strip_prefix("address="));
            let bound =
                named.filter_map(|text| text.parse::<SocketAddr>().ok()).find(|at| at.port() != 0);
            bound.ok_or(log)
        });
        started.address = Some(address.await);
        started
    }

    /// Waits until a query has a result.
    async fn finds(&self, query: &str) -> Value {
        let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
        eventually(&format!("Prometheus finds {query}"), async || {
            let (_, body) = http::ask(
                self.address.expect("started"),
                &format!("/api/v1/query?query={encoded}"),
            );
            let result =
                serde_json::from_str::<Value>(&body).unwrap_or_default()["data"]["result"].take();
            if result[0].is_null() { Err(body) } else { Ok(result) }
        })
        .await
    }
}

impl Drop for Prometheus {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prometheus_fills_the_dashboards_and_its_rules_see_real_failures() {
    if !outrider_prerequisites::have(&["prometheus", "curl"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let prometheus = Prometheus::start(&mut fabric).await;
    let vms = ["vm-good", "vm-denied", "vm-writers", "vm-raw"];
    for vm in &vms[..3] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
    }
    let disk = DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    fabric.vm_with("vm-raw", "alpha", vec![disk, DiskSource::PassThrough]).await;
    let daily = Policy { every_ms: 86_400_000, ..Policy::default() };
    fabric.operator.group("daily", &vms, daily.clone()).await;
    futures::future::join_all(vms.map(|vm| fabric.operator.backed_up(vm, BackupKind::Full))).await;
    prometheus
        .finds(
            "sum(up) == 4 unless sum(outrider_coordinator_alarms{code!='backup-incomplete'}) > 0",
        )
        .await;
    prometheus.finds("outrider_coordinator_vm_protection{condition='protected'} == 3").await;
    prometheus.finds("outrider_coordinator_vm_protection{condition='incomplete'} == 1").await;

    let method = || "CreateSnapshot".to_owned();
    let description = "a VSS writer failed".to_owned();
    for (vm, fault) in [
        ("vm-denied", FaultKind::MethodReturns { method: method(), code: 32769 }),
        ("vm-writers", FaultKind::JobFails { method: method(), code: 32768, description }),
    ] {
        fabric.lab.set_fault(Fault::new(fault).on_vm(vm)).await.expect("in force");
    }
    fabric.operator.edit_group("daily", Policy { require_all_disks: true, ..daily }).await;
    for vm in &vms[1..] {
        fabric.operator.backup(vm, BackupKind::Incremental).await;
    }
    prometheus.finds("outrider_coordinator_alarms{code='backup-failing'} == 3").await;
    prometheus.finds("outrider_coordinator_vm_protection{condition='protected'} == 1").await;

    for query in queries() {
        // These may be empty, but must not fail: they select trouble, or need days of history.
        let optional =
            ["> 0", ">= 0", "== 0", "< 1", "proof_age"].iter().any(|part| query.contains(part));
        prometheus.finds(&if optional { format!("({query}) or vector(0)") } else { query }).await;
    }
    // The number of series grows with neither VMs nor jobs.
    let series = prometheus.finds("{__name__=~'outrider_.*'}").await.to_string();
    let point = fabric.operator.points("vm-good").await.remove(0);
    for unbounded in ["vm-good", &point.vm.expect("a VM").guid, &point.job_id] {
        assert!(!series.contains(unbounded), "a label holds {unbounded}");
    }
    prometheus.finds("max(scrape_samples_scraped) < 300").await;

    let address = console(&mut fabric, 0).await;
    let viewer = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let viewer = logged_in(&viewer, "ann", &user(&fabric, "ann", "viewer").await);
    let unreadable =
        || viewer.call("GET", "/api/v1/overview", &Value::Null)["storage_unreadable"].take();
    assert_eq!(unreadable(), false);
    fabric.agent("beta").kill();
    fabric.storage[0].kill();
    // Alerts are listed while they wait for their `for`; `promtool test rules` covers that time.
    for labels in [
        "code='backup-failing', severity='critical'",
        "code='storage-offline'",
        "code='storage-unreadable', severity='critical'",
        "code='host-silent'",
        "alertname='OutriderProcessAway', name='beta'",
    ] {
        prometheus.finds(&format!("ALERTS{{{labels}}}")).await;
    }
    let panels = panel_queries();
    let stats: Vec<_> = panels.iter().filter(|(panel, _)| panel["type"] == "stat").collect();
    for (title, value) in [("Agents without a leader", 1), ("Storage nodes attached", 0)] {
        let (_, query) = stats.iter().find(|(panel, _)| panel["title"] == title).expect(title);
        prometheus.finds(&format!("({query}) == {value}")).await;
    }
    assert_eq!(unreadable(), true, "the first screen does not promise a restore");
    let status = fabric.operator.cli(&["status"]).stdout;
    assert!(status.contains("0 protected, 3 failing, 1 unavailable"), "{status}");
    fabric.coordinators[0].kill();
    prometheus.finds("ALERTS{alertname='OutriderWithoutLeader'}").await;

    // A fabric that is gone leaves no figure that looks healthy.
    fabric.agent("alpha").kill();
    for (panel, query) in stats.into_iter().filter(|(_, query)| !query.contains("[24h]")) {
        let title = panel["title"].as_str().expect("a title");
        assert_eq!(panel["targets"][0]["instant"], true, "{title} shows an old value");
        let expected = match title {
            "Leaders" | "Answering" | "Attached" => format!("({query}) == 0"),
            "Agents without a leader" => format!("({query}) == 2"),
            _ => format!("absent({query})"),
        };
        prometheus.finds(&expected).await;
    }
}
