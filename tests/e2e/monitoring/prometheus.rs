//! A real Prometheus watches a fabric of real processes while several things fail.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command};

use outrider_api::BackupKind;
use outrider_lab::{DiskSource, Fault, FaultKind, MigrationKind};
use outrider_proto::role::Role;
use outrider_proto::time::DAY_MS;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::operator::every;
use outrider_tests::{Fabric, Plan, eventually, http};
use serde_json::{Value, json};

use crate::console::http::{console, logged_in, user};
use crate::install::chart::panel_queries;

const NO_DATA: &str = "no data";
/// A name that must be escaped in a label.
const GROUP: &str = r#"daily "A""#;

struct Prometheus {
    process: Child,
    address: Option<SocketAddr>,
}

impl Prometheus {
    /// Scrapes every process of both fabrics, and evaluates the chart's rules.
    async fn start(fabric: &mut Fabric, neighbour: &mut Fabric) -> Self {
        let mut groups = Vec::new();
        for (service, fabric) in [("watched", &mut *fabric), ("neighbour", neighbour)] {
            let mut targets = Vec::new();
            let Fabric { coordinators, storage, agents, .. } = fabric;
            for process in coordinators.iter_mut().chain(storage).chain(agents) {
                targets.push(process.observability().await.to_string());
            }
            groups.push(json!({ "targets": targets, "labels": { "service": service } }));
        }
        let config = json!({
            "global": { "scrape_interval": "1s", "evaluation_interval": "1s" },
            "rule_files": [Path::new(env!("CARGO_MANIFEST_DIR")).join("charts/outrider/rules/outrider.yaml")],
            "scrape_configs": [{ "job_name": "outrider", "static_configs": groups }],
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

    /// Waits until every single figure of the dashboards shows what is expected for its title.
    async fn shows(&self, panels: &[(Value, String)], expected: impl Fn(&str) -> &'static str) {
        for (panel, query) in panels.iter().filter(|(panel, _)| panel["type"] == "stat") {
            let title = panel["title"].as_str().expect("a title");
            assert_eq!(panel["targets"][0]["instant"], true, "{title} shows an old value");
            let missing = &panel["fieldConfig"]["defaults"]["mappings"][0]["options"];
            assert_eq!(missing["result"], json!({ "text": NO_DATA, "color": "red" }), "{title}");
            self.finds(&match expected(title) {
                NO_DATA => format!("absent({query})"),
                comparison => format!("({query}) {comparison}"),
            })
            .await;
        }
    }

    /// Waits until a query has a result.
    async fn finds(&self, query: &str) -> Value {
        let encoded = outrider_process::io::text::url_encoded(query);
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
    // Its figures must neither be added to those of the watched fabric, nor stand in for them.
    let mut neighbour = Fabric::start(Plan::default()).await;
    neighbour.vm("vm-next-door", "alpha", 4 * MIB).await;
    let prometheus = Prometheus::start(&mut fabric, &mut neighbour).await;
    let info = prometheus.finds("outrider_build_info{service='watched'}").await;
    let id = info[0]["metric"]["fabric"].as_str().expect("a label");
    let panels = panel_queries().into_iter();
    let panels: Vec<_> =
        panels.map(|(panel, query)| (panel, query.replace("$fabric", id))).collect();
    prometheus.shows(&panels, |title| expected(title).0).await;

    let vms = ["vm-good", "vm-denied", "vm-writers", "vm-raw"];
    for vm in &vms[..3] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
    }
    let disk = DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    fabric.vm_with("vm-raw", "alpha", vec![disk, DiskSource::PassThrough]).await;
    fabric.operator.group_with(GROUP, &vms, every(DAY_MS)).await;
    futures::future::join_all(vms.map(|vm| fabric.operator.backed_up(vm, BackupKind::Full))).await;
    prometheus
        .finds(
            "sum(up) == 8 unless sum(outrider_coordinator_alarms{service='watched',code!='backup-incomplete'}) > 0",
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
    fabric
        .operator
        .edit_group(
            GROUP,
            PolicyChanges { require_all_disks: Some(true), ..PolicyChanges::default() },
        )
        .await;
    for vm in &vms[1..] {
        fabric.operator.backup(vm, BackupKind::Incremental).await;
    }
    prometheus.finds("outrider_coordinator_alarms{code='backup-failing'} == 3").await;
    prometheus.finds("outrider_coordinator_vm_protection{condition='protected'} == 1").await;

    fabric.lab.migrate("vm-good", "beta", MigrationKind::Live).await.expect("moves");
    fabric.operator.placed_on("vm-good", "beta").await;
    for (panel, query) in panels.iter().filter(|(panel, _)| panel["type"] != "stat") {
        // Without a bandwidth limit and without test restores, these have no line.
        let is_empty = query.contains("_limit_bytes") || query.contains("proof_age");
        let lines = prometheus
            .finds(&if is_empty { format!("absent({query})") } else { query.clone() })
            .await;
        assert!(
            !lines.to_string().contains("instance"),
            "{}: a line for each address",
            panel["title"]
        );
    }
    let age = prometheus.finds("outrider_coordinator_newest_point_age_seconds").await;
    assert_eq!(age[0]["metric"]["group"], GROUP);
    // The number of series grows with neither VMs nor jobs.
    let series = prometheus.finds("{__name__=~'outrider_.*'}").await.to_string();
    let point = fabric.operator.points("vm-good").await.remove(0);
    for unbounded in ["vm-good", &point.vm_key().expect("a VM").guid.to_string(), &point.job_id] {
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
        prometheus.finds(&format!("ALERTS{{{labels}, fabric='{id}'}}")).await;
    }
    prometheus.shows(&panels, |title| expected(title).1).await;
    assert_eq!(unreadable(), true, "the first screen does not promise a restore");
    let status = fabric.operator.cli(&["status"]).stdout;
    assert!(status.contains("0 protected, 3 failing, 1 unavailable"), "{status}");
    fabric.coordinators[0].kill();
    let leaderless = prometheus.finds("ALERTS{alertname='OutriderWithoutLeader',fabric!=''}").await;
    assert_eq!(leaderless[0]["metric"]["fabric"], id);

    // A fabric that is gone leaves no figure that looks healthy.
    fabric.agent("alpha").kill();
    prometheus.shows(&panels, |title| expected(title).2).await;
    for (_, query) in panels.iter().filter(|(panel, _)| panel["type"] != "stat") {
        prometheus.finds(&format!("absent({query})")).await;
    }
}

/// What a figure shows in the healthy, the degraded and the dead fabric: a comparison, or "no data".
fn expected(title: &str) -> (&'static str, &'static str, &'static str) {
    match title {
        "Leaders" | "Reachable" | "Attached" => ("== 1", "== 1", "== 0"),
        "Agents without a leader" => ("== 0", "== 1", "== 2"),
        "Agents attached" => ("== 2", "== 1", NO_DATA),
        "Storage nodes attached" => ("== 1", "== 0", NO_DATA),
        "Storage nodes offline" => ("== 0", "== 1", NO_DATA),
        "Migrations in 24 h" => ("== 0", "== 1", NO_DATA),
        "Alarms" => ("== 0", ">= 6", NO_DATA),
        "VMs without a recent point" | "Recovery points" | "VMs" => ("== 0", "== 4", NO_DATA),
        "VMs on this host" => ("== 0", "== 3", NO_DATA),
        "Failed attempts in 24 h" => ("== 0", ">= 3", NO_DATA),
        "Stored" => (">= 0", NO_DATA, NO_DATA),
        "First node full in" => ("== -1", NO_DATA, NO_DATA),
        "Damaged records" | "Lost records" => ("== 0", NO_DATA, NO_DATA),
        "Agent's memory" | "Agent's uptime" => ("> 0", "> 0", NO_DATA),
        "Elections in 24 h" | "Jobs running" | "Jobs waiting" | "Open cleanup tasks" => {
            ("<= 1", ">= 0", NO_DATA)
        }
        "Protected VMs"
        | "VMs in no group"
        | "Overdue cleanup"
        | "Leases lost in 24 h"
        | "Placement groups moving"
        | "Replication lag" => ("== 0", "== 0", NO_DATA),
        other => panic!("add the panel {other} here"),
    }
}
