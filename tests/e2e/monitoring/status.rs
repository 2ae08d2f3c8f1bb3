//! `outrider status` reports coordinators without a quorum, two processes with the same identity,
//! and certificates that expire soon.

use std::process::Stdio;
use std::time::{Duration, SystemTime};

use outrider_process::identity::{Identity, unix_now};
use outrider_process::secret::kek::load_kek;
use outrider_proto::role::Role;
use outrider_tests::binary::Program;
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, eventually};

/// Exit code of `outrider status --check` if there are alarms.
const ALARMS: Option<i32> = Some(5);

/// Waits until `outrider status --check` reports no alarms.
async fn quiet(fabric: &Fabric) {
    eventually("no alarm is active", async || {
        let outcome = fabric.operator.cli(&["status", "--check"]);
        if outcome.code == Some(0) && outcome.stdout.is_empty() {
            return Ok(());
        }
        Err(format!("{outcome:?}"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fabric_without_a_quorum_reports_it_first_and_recovers_without_alarms() {
    let mut fabric = Fabric::start(Plan { coordinators: 3, ..Plan::default() }).await;
    quiet(&fabric).await;

    for coordinator in &mut fabric.coordinators[..2] {
        coordinator.kill();
    }
    let outcome = eventually("the last coordinator knows that it is alone", async || {
        let outcome = fabric.operator.cli(&["status", "--check"]);
        assert_eq!(outcome.code, ALARMS, "never fine: {outcome:?}");
        let alone = outcome.stdout.starts_with("no-majority fabric: ");
        if alone { Ok(outcome) } else { Err(format!("{outcome:?}")) }
    })
    .await;
    let missing = outcome.stdout.lines().filter(|line| line.starts_with("member-unreachable"));
    assert_eq!(missing.count(), 2, "{outcome:?}");
    let outcome = fabric.operator.cli(&["status"]);
    assert_eq!(outcome.code, Some(0), "only --check reports alarms by its exit code: {outcome:?}");
    let first = outcome.stdout.lines().next().unwrap_or_default();
    assert!(first.contains("no quorum") && first.contains("start the coordinators"), "{outcome:?}");
    let status = fabric.operator.cli(&["status", "--json"]).json();
    assert_eq!(status["status"]["stale"], true, "{status}");
    assert_eq!(status["status"]["alarm_list"][0]["code"], "no-majority", "{status}");

    for coordinator in &mut fabric.coordinators[..2] {
        coordinator.restart();
    }
    quiet(&fabric).await;

    // A reader that closes the pipe early, like `| head -1`.
    let mut command = Program::native().command();
    command.args(["status", "--coordinators", &fabric.addresses.join(",")]);
    command.arg("--identity").arg(fabric.identity(Role::Operator, "op"));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("it runs");
    drop(child.stdout.take());
    let output = child.wait_with_output().expect("it ends");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_process_with_a_storage_nodes_identity_is_refused_and_named() {
    let fabric = Fabric::start(Plan { storage: 2, ..Plan::default() }).await;
    let node = async || {
        let status = fabric.operator.status().await.map_err(|e| e.to_string())?;
        let nodes = status.storage.into_iter();
        Ok::<_, String>(nodes.into_iter().find(|n| n.name == "s1").expect("it has joined"))
    };
    let before = node().await.expect("the leader answers");

    // The configuration of s1 with another data folder, as on a cloned machine.
    let config = std::fs::read_to_string(fabric.dir().join("storage-s1.toml")).expect("written");
    let data = fabric.storage_dir(0);
    let data = data.to_str().expect("Unicode");
    assert!(config.contains(data), "{config}");
    let config = config.replace(data, &format!("{data}-copy"));
    let mut second = Process::start("storage", "s1-copy", fabric.dir(), &config);
    let address = second.ready().await.addresses["chunks"].to_string();

    eventually("both are named", async || {
        let outcome = fabric.operator.cli(&["status", "--check"]);
        let line = outcome.stdout.lines().find(|line| line.starts_with("identity-shared"));
        let both = [&before.addresses[0], &address];
        if line.is_some_and(|line| both.iter().all(|address| line.contains(*address))) {
            return Ok(());
        }
        Err(format!("{outcome:?}"))
    })
    .await;
    let after = node().await.expect("the leader answers");
    assert_eq!(
        (&after.addresses, after.incarnation, after.online),
        (&before.addresses, before.incarnation, true),
        "the one that was there stays"
    );
    let log = second.logged();
    assert!(log.contains("refuse") && log.contains(&before.addresses[0]), "{log}");

    second.kill();
    quiet(&fabric).await;

    // Other programs change the free space.
    let after = node().await.expect("the leader answers");
    assert_eq!(outrider_api::StorageNodeStatus { free_bytes: before.free_bytes, ..after }, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_of_coordinators_and_operators_are_renewed_before_they_end() {
    const LIFE: Duration = Duration::from_secs(12);
    let mut fabric = Fabric::start(Plan::default()).await;
    let kek = load_kek(&fabric.dir().join("kek")).expect("a key");
    let place = fabric.identity(Role::Coordinator, "c1");
    let end = |place: &std::path::Path| {
        Identity::load(place).map(|identity| identity.validity().end()).map_err(|e| e.to_string())
    };

    fabric.coordinators[0].stop().await;
    fabric.ca.renewal(&kek).expect("a CA").save_renewal(&place).expect("saved");
    fabric.ca.issue(Role::Coordinator, "c1", LIFE).expect("issued").save(&place).expect("saved");
    let first = end(&place).expect("valid");
    fabric.coordinators[0].restart();
    fabric.coordinators[0].ready().await;
    eventually("the coordinator's first certificate has ended", async || {
        if unix_now() > first + Duration::from_secs(1) { Ok(()) } else { Err("not yet".to_owned()) }
    })
    .await;
    let renewed = end(&place).expect("it was renewed on disk");
    assert!(renewed > first);

    // An operator's certificate is renewed when it is used in the last third of its lifetime.
    let brief = fabric.identity(Role::Operator, "brief");
    let hour = Duration::from_secs(3600);
    let now = SystemTime::now();
    let issued = fabric.ca.issue_between(Role::Operator, "brief", now - hour * 4, now + hour);
    issued.expect("issued").save(&brief).expect("saved");
    let before = end(&brief).expect("valid");
    let outcome = fabric.operator.cli_as(&brief, &["status", "--json"]);
    assert_eq!(outcome.code, Some(0), "a new connection is served: {outcome:?}");
    assert!(end(&brief).expect("valid") > before, "{outcome:?}");
    assert!(outcome.json()["status"]["next_certificate_end"]["unix_ms"].as_u64() > Some(0));
    quiet(&fabric).await;
}
