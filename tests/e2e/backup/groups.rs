//! Protection groups are changed, paused, previewed and deleted. Every VM that leaves a group is
//! reported.

use outrider_api::BackupKind;
use outrider_lab::VmShape;
use outrider_tests::command::refused;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::Outcome;
use outrider_tests::operator::every;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

fn run(fabric: &Fabric, args: &[&str]) -> Outcome {
    let outcome = fabric.operator.cli(args);
    assert_eq!(outcome.code, Some(0), "{args:?}: {outcome:?}");
    outcome
}

fn group(fabric: &Fabric, name: &str) -> Option<Value> {
    let groups = run(fabric, &["group", "list", "--json"]).json();
    let groups = groups["groups"].as_array().expect("a list").clone();
    groups.into_iter().find(|group| group["name"] == name)
}

fn members(fabric: &Fabric, name: &str) -> usize {
    group(fabric, name).expect("it is listed")["vms"].as_array().expect("a list").len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_can_be_changed_in_every_way_and_each_vm_that_leaves_one_is_named() {
    let fabric = Fabric::start(Plan::default()).await;
    for (name, host) in
        [("web-1", "alpha"), ("web-2", "beta"), ("web-test", "beta"), ("db", "alpha")]
    {
        fabric.vm(name, host, 8 * MIB).await;
    }
    // The words of a VM's notes are its labels.
    let notes = VmShape { notes: Some("Shop\nbackup=gold".into()), ..VmShape::default() };
    fabric.lab.shape_vm("web-1", notes).await.expect("changed");
    let gold = ["--label", "backup=gold", "--folder", "Volume1"];
    run(&fabric, &[&["group", "create", "gold"][..], &gold].concat());
    eventually("the labelled VM is in the group", async || match members(&fabric, "gold") {
        1 => Ok(()),
        count => Err(format!("{count} VMs")),
    })
    .await;
    let none = run(&fabric, &["group", "edit", "gold", "--except-label", "shop", "--dry-run"]);
    assert!(none.stdout.contains("no VM matches now"), "{none:?}");
    run(&fabric, &["group", "remove", "gold", "--keep-points"]);
    let roles = run(&fabric, &["group", "create", "web", "--cluster-group", "*web-?", "--dry-run"]);
    assert!(roles.stdout.starts_with("2 VMs"), "{roles:?}");

    run(&fabric, &["group", "create", "nightly", "--match", "*", "--every", "4h"]);
    assert_eq!(members(&fabric, "nightly"), 4);

    // A preview changes nothing, and names the group that each VM would leave.
    let draft = ["--match", "web*", "--except", "*-test", "--order", "0"];
    let create = ["group", "create", "draft", "--vm", "db", "--dry-run", "--json"];
    let preview = run(&fabric, &[&create[..], &draft].concat());
    let moved = preview.json()["moved"].clone();
    assert_eq!(moved.as_array().map(Vec::len), Some(1), "the older group keeps the rest: {moved}");
    assert_eq!((&moved[0]["name"], &moved[0]["from"]), (&json!("db"), &json!("nightly")));
    assert_eq!(members(&fabric, "nightly"), 4);

    refused(&fabric, &["group", "create", "strict", "--vm", "db"], "--reduce-protection accepts");
    let created = run(&fabric, &["group", "create", "strict", "--vm", "db", "--reduce-protection"]);
    assert!(created.stderr.contains("db leaves group \"nightly\" for \"strict\""), "{created:?}");
    let taken = fabric.operator.cli(&["group", "edit", "nightly", "--vm", "db"]);
    assert_eq!(taken.code, Some(3), "it is named by another group: {taken:?}");
    let edited = run(
        &fabric,
        &[
            "group",
            "edit",
            "nightly",
            "--vm",
            "db",
            "--move",
            "--except",
            "*-test",
            "--reduce-protection",
        ],
    );
    assert!(edited.stderr.contains("db leaves group \"strict\" for \"nightly\""), "{edited:?}");
    assert!(
        edited.stderr.contains("web-test leaves group \"nightly\" and joins no other"),
        "{edited:?}"
    );
    let empty =
        fabric.operator.cli(&["group", "edit", "nightly", "--match", "", "--remove-vm", "db"]);
    assert!(empty.code != Some(0) && empty.stderr.contains("protect nothing"), "{empty:?}");

    run(
        &fabric,
        &[
            "group",
            "edit",
            "nightly",
            "--name",
            "nachts",
            "--remarks",
            "täglich",
            "--cluster",
            "clu*",
        ],
    );
    assert!(group(&fabric, "nightly").is_none());
    let renamed = group(&fabric, "nachts").expect("it has its new name");
    assert_eq!(
        (&renamed["remarks"], &renamed["policy"]["every_ms"]),
        (&json!("täglich"), &json!(14_400_000))
    );
    assert_eq!(members(&fabric, "nachts"), 3);

    run(&fabric, &["group", "edit", "nachts", "--only-for", "db", "--minimum", "file-system"]);
    let mixed = group(&fabric, "nachts").expect("it is listed");
    let own = &mixed["own_policies"][0]["policy"];
    assert_eq!(
        (&own["minimum"], &mixed["policy"]["minimum"]),
        (&json!("file system"), &json!("crash"))
    );
    run(&fabric, &["group", "edit", "nachts", "--like-group", "db"]);
    assert_eq!(group(&fabric, "nachts").expect("listed")["own_policies"], json!([]));

    run(&fabric, &["group", "pause", "nachts"]);
    let paused = group(&fabric, "nachts").expect("it is listed");
    assert_eq!((&paused["paused_by"], &paused["next_run_unix_ms"]), (&json!("op"), &json!(0)));
    let status = run(&fabric, &["status"]);
    assert!(
        status.stdout.contains("3 paused") && status.stdout.contains("op paused its group"),
        "{status:?}"
    );
    run(&fabric, &["group", "resume", "nachts"]);
    assert!(group(&fabric, "nachts").expect("listed")["next_run_unix_ms"].as_u64() > Some(0));

    fabric.operator.backed_up("web-1", BackupKind::Full).await;
    let asked = fabric.operator.cli(&["group", "remove", "nachts"]);
    assert!(asked.code == Some(3) && asked.stderr.contains("--keep-points"), "{asked:?}");
    run(&fabric, &["group", "remove", "nachts", "--keep-points"]);
    assert!(group(&fabric, "nachts").is_none());
    assert_eq!(fabric.operator.points("web-1").await.len(), 1);

    // Points that go with their group can come back.
    run(&fabric, &["group", "create", "short", "--vm", "db"]);
    let point = fabric.operator.backed_up("db", BackupKind::Full).await.point_id;
    run(&fabric, &["group", "remove", "short", "--delete-points"]);
    assert!(group(&fabric, "short").is_none());
    assert_eq!(fabric.operator.points("db").await.len(), 0);
    run(&fabric, &["point", "undelete", &point]);
    assert_eq!(fabric.operator.points("db").await.len(), 1);

    // A deleted VM is forgotten, but its recovery points stay.
    let kept = fabric.operator.cli(&["vm", "forget", "web-1"]);
    assert!(kept.code == Some(3) && kept.stderr.contains("a host has it"), "{kept:?}");
    fabric.lab.delete_vm("web-1").await.expect("deleted");
    eventually("it can be forgotten", async || {
        let forgotten = fabric.operator.cli(&["vm", "forget", "web-1"]);
        if forgotten.code == Some(0) { Ok(()) } else { Err(format!("{forgotten:?}")) }
    })
    .await;
    assert!(fabric.operator.vm("web-1").await.is_err());
    assert_eq!(fabric.operator.points("web-1").await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_calendar_is_planned_ahead_kept_by_a_change_of_policy_and_runs_at_its_minute() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    let never = fabric.operator.cli(&[
        "group",
        "create",
        "x",
        "--match",
        "*",
        "--schedule",
        "yearly on 02-30 at 10:00",
    ]);
    assert!(never.code != Some(0) && never.stderr.contains("no year has a day 02-30"), "{never:?}");

    // The minute after the next one, because the next one may be over before the group exists.
    let soon = jiff::Timestamp::now() + jiff::SignedDuration::from_secs(65);
    let soon = soon.to_zoned_datetime(jiff::tz::TimeZone::UTC).strftime("%H:%M").to_string();
    let rule = format!("full daily at {soon}");
    let zone = ["--zone", "UTC"];
    run(
        &fabric,
        &[&["group", "create", "cycle", "--match", "*", "--schedule", &rule][..], &zone].concat(),
    );
    let plan = run(&fabric, &["group", "show", "cycle", "--days", "30", "--json"]).json();
    let runs = plan["runs"].as_array().expect("a list");
    assert_eq!((runs.len(), &runs[0]["kind"]), (30, &json!("full")), "{plan}");

    // The call `EditGroup` carries only a policy.
    let known = fabric.operator.groups().await.remove(0);
    fabric.operator.edit_group("cycle", known.policy.into()).await;
    let after = fabric.operator.groups().await.remove(0);
    assert_eq!(after.schedule.expect("the calendar stays").rules, [rule]);

    let job = eventually("the run begins by itself", async || {
        fabric.operator.jobs("web").await.pop().ok_or_else(|| "no job".to_owned())
    })
    .await;
    assert_eq!((job.backup_kind.as_str(), job.why.as_str()), ("full", "scheduled"), "{job:?}");
    fabric.operator.done(&job.job_id).await;
    let begun = job.created_unix_ms / 60_000 * 60_000;
    assert_eq!(runs[0]["at_unix_ms"], json!(begun), "at its minute");

    fabric.operator.edit_group_with("cycle", every(7_200_000)).await;
    let after = fabric.operator.groups().await.remove(0);
    assert!(after.schedule.is_none(), "an interval takes its place: {after:?}");
}

fn warnings(fabric: &Fabric, command: &str) -> String {
    run(fabric, &Vec::from_iter(command.split(' '))).stderr
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_a_group_takes_protection_from_a_vm_only_with_consent() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("sql", "alpha", 8 * MIB).await;
    warnings(&fabric, "group create databases --match sql* --every 4h --lock-for 2d");
    warnings(&fabric, "standby enable databases --to-host beta");
    let standby_warning = r#"this stops the standby updates of "sql""#;

    for command in [
        "group create gold --vm sql --every 1h",
        "group edit databases --match web*",
        "group remove databases",
    ] {
        let said = warnings(&fabric, &format!("{command} --dry-run"));
        assert!(said.contains(standby_warning) && said.contains("unlocked"), "{command}: {said}");
    }

    let document = fabric.dir().join("settings.json");
    let apply = ["settings", "apply", document.to_str().expect("text"), "--dry-run"];
    let gold = json!({"name": "gold", "settings": {"add_vms": ["sql"]}});
    for (policies, is_lost) in [(json!({}), true), (json!({"gold": {"hosts": ["beta"]}}), false)] {
        let settings = json!({"groups": [gold], "standby_policies": policies});
        std::fs::write(&document, settings.to_string()).expect("written");

        let applied = run(&fabric, &apply);
        let said = format!("{}{}", applied.stdout, applied.stderr);
        assert_eq!(said.contains(standby_warning), is_lost, "{said}");
    }

    for command in [
        &apply[..3],
        &["group", "create", "gold", "--vm", "sql", "--json"],
        &["group", "edit", "databases", "--except", "sq*"],
        &["group", "edit", "databases", "--match", "web*"],
    ] {
        let result = fabric.operator.cli(command);
        let said = format!("{}{}", result.stdout, result.stderr);
        assert!(
            result.code == Some(3) && said.contains("--reduce-protection accepts"),
            "{result:?}"
        );
    }
    assert_eq!(members(&fabric, "databases"), 1);

    refused(&fabric, &["group", "edit", "databases", "--lock-for", "30months"], "--long-lock");
    warnings(&fabric, "group edit databases --lock-for 30months --long-lock");

    let create = ["group", "create", "gold", "--vm", "sql", "--reduce-protection", "--json"];
    let created = run(&fabric, &create).json();
    let losses = created["copy_loss"]["protections"].as_array().expect("a list");
    let kinds = Vec::from_iter(losses.iter().filter_map(|loss| loss["kind"].as_str()));
    assert_eq!(kinds, ["scheduled_backups", "standby", "locks"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_option_that_replaces_a_list_drops_entries_only_with_consent() {
    let fabric = Fabric::start(Plan::default()).await;
    let folder = fabric.dir().join("nas");
    let mail = "notification add-mail ops --server 127.0.0.1:1 --from outrider@example.org";
    for command in [
        "group create a --match web* --match db* --every 4h --blackout 12-25",
        "group create b --match mail*",
        &format!("target add nas {} --allow-local --bandwidth-limit 5MiB", folder.display()),
        "user add kim",
        "user groups kim a b",
        &format!("{mail} --to ann@example.org,bob@example.org"),
    ] {
        warnings(&fabric, command);
    }
    let policy = ["target", "policy", "add", "p", "--group", "a", "--to", "nas"];
    run(&fabric, &[&policy[..], &["--schedule", "daily at 01:00"]].concat());

    for command in [
        "group edit a --match web*",
        "group edit a --blackout 01-01",
        "target edit nas --bandwidth-limit sat=1MiB",
        "user groups kim",
    ] {
        refused(&fabric, &Vec::from_iter(command.split(' ')), "accepts this");
    }

    for (command, dropped) in [
        ("group edit a --match web* --dry-run", "db*"),
        ("group edit a --match web* --reduce-protection --json", "db*"),
        ("group edit a --blackout 01-01 --replace", "12-25"),
        ("target edit nas --bandwidth-limit 9MiB", "5MiB"),
        ("target policy edit p --schedule=", "daily at 01:00"),
        ("user groups kim b", "a"),
        (&format!("{mail} --to ann@example.org --replace"), "bob@example.org"),
    ] {
        let said = warnings(&fabric, command);
        assert!(said.contains(&format!("drops \"{dropped}\";")), "{command}: {said}");
    }

    let said = warnings(&fabric, "group edit a --match web* --match app*");
    assert!(!said.contains("drops"), "{said}");
}
