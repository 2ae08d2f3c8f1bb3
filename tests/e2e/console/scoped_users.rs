//! Users who are scoped to groups, against every call of the HTTP API that reads.

use std::io::{BufRead, BufReader};

use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind, MigrationKind};
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use crate::console::http::{console, documented, logged_in, user};

/// Gives a VM a group, a recovery point, a move, a failed job and an alarm.
async fn with_history(fabric: &Fabric, vm: &str, group: &str) {
    fabric.vm(vm, "alpha", 4 * MIB).await;
    fabric.operator.group(group, &[vm], PolicyChanges::default()).await;
    fabric.operator.backed_up(vm, BackupKind::Full).await;
    fabric.lab.migrate(vm, "beta", MigrationKind::Live).await.expect("it moves");
    let denied = FaultKind::MethodReturns { method: "CreateSnapshot".into(), code: 32769 };
    fabric.lab.set_fault(Fault::new(denied).on_vm(vm)).await.expect("in force");
    fabric.operator.backup(vm, BackupKind::Full).await;
    eventually("the backup has failed on the new host", async || {
        let vm = fabric.operator.vm(vm).await.map_err(|error| error.to_string())?;
        if vm.condition == "failing" && vm.host == "beta" { Ok(()) } else { Err(format!("{vm:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_scoped_to_groups_finds_no_trace_of_other_vms() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let address = console(&mut fabric, 0).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let ann = logged_in(&stranger, "ann", &user(&fabric, "ann", "restore-operator").await);
    let root = logged_in(&stranger, "root", &user(&fabric, "root", "admin").await);
    tokio::join!(
        with_history(&fabric, "webshop", "sales"),
        with_history(&fabric, "payroll", "finance")
    );
    let cli = |args: &[&str]| {
        let outcome = fabric.operator.cli(args);
        assert_eq!(outcome.code, Some(0), "{outcome:?}");
        outcome.stdout
    };
    cli(&["user", "groups", "ann", "sales"]);
    let get = |who: &Client, path: &str| who.call("GET", &format!("/api/v1{path}"), &Value::Null);
    let other = get(&root, "/vms/payroll");
    let [key, point, job] =
        [&other["vm"]["vm"], &other["points"][0]["point_id"], &other["jobs"][0]["job_id"]]
            .map(|id| id.as_str().expect("an id"));

    let reads = documented()
        .into_iter()
        .filter(|(method, path, _)| method == "GET" && !path.ends_with("/events"));
    let own_job = fabric.operator.jobs("webshop").await.remove(0).job_id;
    let reads = reads.map(|(_, path, _)| {
        path.replace("{vm}", "webshop").replace("{group}", "sales").replace("{job}", &own_job)
    });
    let sheets = ["jobs", "report", "audit"].map(|call| format!("/api/v1/{call}?format=csv"));
    let mut revealing = 0;
    for path in reads.chain(sheets) {
        // The administrator's answer is the first one that could be shared.
        let [all, seen] =
            [&root, &ann].map(|who| who.with("x-outrider-refresh: 1").ask("GET", &path, None).text);
        for trace in ["payroll", "finance", key, point, job] {
            assert!(!seen.contains(trace), "{path} reveals {trace}: {seen}");
        }
        revealing += usize::from(all.contains("payroll"));
        // Calls that look at all VMs refuse scoped users.
        let refused = seen.starts_with("HTTP/1.1 403")
            && (seen.contains("scoped to some groups") || seen.contains("this needs admin"));
        let own = !refused && all.contains("webshop") && !path.contains("audit");
        assert_eq!(seen.contains("webshop"), own, "{path}: {seen}");
    }
    assert!(revealing >= 12, "only {revealing} calls had something to hide");
    for (path, place) in [
        ("/overview", "/total"),
        ("/status", "/status/points"),
        ("/status", "/status/vms_at_risk"),
        ("/failures", "/failures"),
        ("/statistics", "/statistics/ever/failed"),
        ("/hosts", "/hosts/1/vms"),
    ] {
        let counts = [&ann, &root].map(|who| get(who, path).pointer(place).and_then(Value::as_u64));
        assert_eq!(counts, [Some(1), Some(2)], "{path}");
    }

    // Names and ids of others are unknown, not forbidden.
    for path in [
        "/vms/payroll",
        "/groups/finance",
        "/points?vm=payroll",
        "/jobs?group=finance",
        "/statistics?vm=payroll",
        "/files?vm=payroll",
        &format!("/jobs/{job}"),
        &format!("/files/download?point={point}&path=/"),
    ] {
        assert_eq!(ann.ask("GET", &format!("/api/v1{path}"), None).status, 404, "{path}");
    }
    for (path, body, status) in [
        ("/backups", json!({ "vm": "payroll" }), 404),
        ("/backups", json!({ "group": "finance" }), 404),
        ("/groups/finance/pause", json!({ "paused": true }), 404),
        (&format!("/jobs/{job}/cancel"), json!({}), 404),
        ("/restores/plan", json!({ "point_id": point }), 404),
        ("/restores", json!({ "vm": "payroll", "name": "mine" }), 404),
        ("/restores", json!({ "vm": "webshop", "replace": key }), 404),
        ("/files/restore", json!({ "point": point, "paths": ["/etc"], "folder": "/" }), 404),
        ("/restores/plan", json!({ "vm": "webshop" }), 200),
        ("/rollbacks/plan", json!({ "point_id": point }), 404),
        ("/rollbacks", json!({ "vm": "payroll" }), 404),
        ("/rollbacks/bulk", json!({ "group": "finance" }), 403),
        ("/rollbacks/plan", json!({ "vm": "webshop" }), 200),
    ] {
        let answer = ann.ask("POST", &format!("/api/v1{path}"), Some(&body.to_string()));
        assert_eq!(answer.status, status, "{path} {body}: {answer:?}");
    }

    // The files of the own VMs are open, and a plan does not reveal the id of another VM.
    assert_eq!(get(&ann, "/files?vm=webshop")["vm_name"], "webshop");
    let over = json!({ "vm": "webshop", "name": "payroll", "overwrite": true });
    let plan = ann.call("POST", "/api/v1/restores/plan", &over).to_string();
    assert!(plan.contains("none of your groups") && !plan.contains(key), "{plan}");
    let free = json!({ "vm": "webshop", "name": "vacant", "overwrite": true });
    let other = ann.call("POST", "/api/v1/restores/plan", &free).to_string();
    assert_eq!(other.replace("vacant", "payroll"), plan, "nor whether it exists");
    assert_eq!(ann.ask("POST", "/api/v1/restores", Some(&over.to_string())).status, 403);

    // The command line filters in the same way.
    let sheet = cli(&[
        "job", "export", "--group", "sales", "--state", "failed", "--host", "beta", "--days", "1",
    ]);
    assert!(sheet.lines().count() == 2 && sheet.contains("webshop"), "{sheet}");
    let counted: Value =
        serde_json::from_str(&cli(&["--json", "statistics", "--group", "sales"])).expect("JSON");
    assert_eq!(counted["statistics"]["ever"], get(&ann, "/statistics")["statistics"]["ever"]);
    assert!(cli(&["vm", "moves"]).contains("payroll"));

    // Without an agent both jobs stay open, so the other VM's event would come first or at once.
    fabric.agent("beta").kill();
    let mut stream = ann.start("GET", "/api/v1/events", &[]);
    let mut lines = BufReader::new(stream.stdout.take().expect("piped"))
        .lines()
        .map_while(Result::ok)
        .inspect(|line| assert!(!line.contains("payroll"), "{line}"));
    assert!(lines.any(|line| line.contains("everything")));
    for vm in ["payroll", "webshop"] {
        fabric.operator.backup(vm, BackupKind::Full).await;
    }
    assert!(lines.any(|line| line.contains("webshop")));
    assert_eq!(fabric.operator.cli(&["user", "remove", "ann"]).code, Some(0));
    lines.for_each(drop);
    assert!(stream.wait().expect("curl ends").success(), "the stream ends with the session");
}
