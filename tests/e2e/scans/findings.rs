//! What a finding or a mark means for restores, retention, targets and standbys.

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::scene::{self, STAND_IN, TOOL, one_host, scan, tool_rules};
use crate::backup::page_files::have_tools;
use crate::standby::{holds, reaches};

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn run(fabric: &Fabric, command: &str) -> Value {
    done(fabric, &words(command))
}

fn refuses(fabric: &Fabric, command: &str, message: &str) {
    refused(fabric, &words(command), message);
}

/// Each day has a new disk, for which the point before it would be held.
async fn back_up_days(fabric: &Fabric, vm: &str, days: &[bool]) -> Vec<String> {
    let points = scene::back_up_days(fabric, vm, days).await;

    run(fabric, &format!("point release {}", points.join(" ")));
    points
}

/// The text of the file that tells the days apart.
fn day(fabric: &Fabric, selection: &str) -> String {
    let outcome = cli(fabric, &words(&format!("files get {selection} /Shares/day.txt")));

    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    outcome.stdout
}

async fn doubts(fabric: &Fabric, vm: &str) -> Vec<String> {
    fabric.operator.points(vm).await.iter().map(|point| point.doubts.join(" ")).collect()
}

async fn await_condition(fabric: &Fabric, is_infected: bool) {
    eventually("the VM is judged anew", async || {
        let condition = fabric.operator.vm("web").await.expect("known").condition;
        if (condition == "infected") == is_infected { Ok(()) } else { Err(condition) }
    })
    .await;
}

async fn await_points(fabric: &Fabric, expected: &[&String]) {
    eventually("retention has run", async || {
        let points = fabric.operator.points("web").await;
        let ids = Vec::from_iter(points.iter().map(|point| &point.point_id));
        if ids == expected { Ok(()) } else { Err(format!("{ids:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_command_takes_the_last_clean_point_and_none_an_infected_one_unasked() {
    if !have_tools() {
        return;
    }
    let fabric = Fabric::start(one_host()).await;
    let points = back_up_days(&fabric, "web", &[false, false, true, false]).await;
    back_up_days(&fabric, "db", &[false]).await;
    let [_, clean, infected, later] = &points[..] else { panic!("four points") };
    run(&fabric, "group create all --every 0s --vm web --vm db");
    refuses(&fabric, "restore --vm web --last-clean --name copy", "no scan has found");

    let rules = tool_rules(&fabric);
    scan(&fabric, &["--point", infected, "--rules", &rules]);
    refuses(&fabric, "files list --vm web --last-clean", "was not scanned with the rules");
    scan(&fabric, &["--vm", "web", "--rules", &rules]);
    assert_eq!(doubts(&fabric, "web").await, ["", "", "infected", "follows-finding"]);
    assert!(cli(&fabric, &words("point list")).stdout.contains("INFECTED"));
    assert!(cli(&fabric, &words("scan findings --group all")).stdout.contains(TOOL));
    assert!(!fabric.alarm("scan-finding").await.what.contains(TOOL), "viewers see alarms");
    await_condition(&fabric, true).await;

    let folder = fabric.dir().join("out");
    let folder = text(&folder);
    for command in [
        "restore --name copy --dry-run".to_owned(),
        "restore --test disks --dry-run".to_owned(),
        "rollback --dry-run".to_owned(),
        "verify content".to_owned(),
        "files list".to_owned(),
        "files diff".to_owned(),
        format!("export --to {folder}-export"),
        format!("point copy --to {folder}-copy"),
    ] {
        let answer = run(&fabric, &format!("{command} --vm web --last-clean")).to_string();
        assert!(answer.contains(clean) && !answer.contains(later), "{command}: {answer}");
    }

    let disk_restore = format!("disk restore --disk 1 --to {folder}");
    for command in ["restore --name copy", "instant start --name copy", "rollback", &disk_restore] {
        refuses(&fabric, &format!("{command} --vm web"), "--last-clean");
        refuses(&fabric, &format!("{command} --point {infected}"), "--accept-infected");
    }
    let read = cli(&fabric, &["files", "get", "--point", infected, TOOL]);
    assert!(read.stdout == STAND_IN && read.stderr.contains("is infected"), "{read:?}");
    run(&fabric, &format!("restore --point {infected} --test disks --wait"));
    run(&fabric, &format!("restore --point {infected} --name evidence --accept-infected --wait"));

    let copy = run(&fabric, "restore --vm web --last-clean --name inspected --wait");
    assert_eq!(copy["jobs"][0]["point_id"], json!(clean), "{copy}");

    let restored = run(&fabric, "restore --group all --last-clean --overwrite --power-on --wait");
    let jobs = restored["jobs"].as_array().expect("jobs");
    assert_eq!(Vec::from_iter(jobs.iter().map(|job| &job["point_id"])), [&json!(clean)]);
    let next = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    assert_eq!((next.doubts.len(), day(&fabric, "--vm web").as_str()), (0, "day 2"));
    await_condition(&fabric, false).await;

    let dismiss = "scan dismiss --rule stand_in --reason repaired";
    refuses(&fabric, dismiss, "3 of its recovery points and ways back");
    run(&fabric, &format!("{dismiss} --accept-infected"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_clean_point_outlives_retention_and_a_recovery_until_two_operators_agree() {
    if !have_tools() {
        return;
    }
    let settings =
        "retention = { collect_every = \"1s\", read_time = \"1s\", second_approver = true }";
    let mut fabric =
        Fabric::start(Plan { coordinator_settings: settings.into(), ..one_host() }).await;
    let kit = fabric.recovery_kit().await;
    let second = fabric.dir().join("second");
    let issued = fabric.ca.issue(Role::Operator, "second", std::time::Duration::from_hours(1));
    issued.expect("issued").save(&second).expect("saved");
    let agree = |fabric: &Fabric, command: &str| {
        refuses(fabric, command, "second operator");
        let agreed =
            tokio::task::block_in_place(|| fabric.operator.cli_as(&second, &words(command)));
        assert_eq!(agreed.code, Some(0), "{agreed:?}");
    };

    let points = back_up_days(&fabric, "web", &[false, true, true, true, true]).await;
    scan(&fabric, &["--vm", "web", "--rules", &tool_rules(&fabric)]);
    run(&fabric, "group create all --every 0s --vm web");
    agree(&fabric, "group retention set all --keep-last 3");
    agree(&fabric, "group retention accept all");
    let kept = [&points[0], &points[2], &points[3], &points[4]];
    await_points(&fabric, &kept).await;
    refuses(&fabric, &format!("point delete {}", points[0]), "outrider scan dismiss");
    refuses(&fabric, &format!("point mark {} --clean --reason hope", points[4]), "is not clean");

    fabric.lose_coordinator(0);
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    run(&fabric, "fabric confirm-recovery");
    // The state backup may be from before the expiry.
    await_points(&fabric, &kept).await;

    let finding = run(&fabric, "scan findings")["findings"][0].take();
    assert_eq!(finding["first_point"]["point_id"], json!(points[1]));
    assert_eq!(finding["first_point"]["is_listed"], false);
    assert_eq!(day(&fabric, "--vm web --last-clean"), "day 1");

    refuses(&fabric, "scan dismiss --rule stand_in --reason=", "give a reason");
    refuses(&fabric, "scan dismiss --rule other --reason ours", "no finding of rule");
    let dismiss = "scan dismiss --rule stand_in --reason ours";
    assert_eq!(run(&fabric, &format!("{dismiss} --dry-run"))["released_points"], 1);
    agree(&fabric, dismiss);
    assert!(run(&fabric, "audit").to_string().contains("stand_in\\\": ours"));
    await_points(&fabric, &kept[1..]).await;

    let id = finding["finding_id"].as_str().expect("an id");
    run(&fabric, &format!("scan dismiss {id} --undo"));
    refuses(&fabric, "files list --vm web --last-clean", "no intact one precedes");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_a_target_learns_which_copy_is_the_last_clean_one() {
    if !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(one_host()).await;
    let kit = fabric.recovery_kit().await;
    let points = back_up_days(&fabric, "web", &[false, false, true]).await;
    let nas = fabric.dir().join("nas");
    run(&fabric, "group create all --every 0s --vm web");
    run(&fabric, &format!("target add nas {}", text(&nas)));
    run(&fabric, "target policy add p --group all --to nas --keep-last 5 --select all");
    run(&fabric, "target copy nas --wait --timeout 2m");

    let from_target = format!("--vm web --from {} --kit {}", text(&nas), text(&kit));
    let list_clean = format!("files list {from_target} --last-clean");
    refuses(&fabric, &list_clean, "is unknown");

    scan(&fabric, &["--vm", "web", "--rules", &tool_rules(&fabric)]);
    eventually("the notes are written", async || {
        let outcome = cli(&fabric, &words(&list_clean));
        if outcome.code == Some(0) { Ok(()) } else { Err(outcome.stderr) }
    })
    .await;
    assert_eq!(day(&fabric, &format!("{from_target} --last-clean")), "day 2");
    refuses(&fabric, &format!("files list {from_target}"), "--last-clean");

    let retrieval = run(&fabric, "target retrieve nas --vm web --last-clean --dry-run");
    assert_eq!(retrieval["point"]["point_id"], json!(points[1]));
    refuses(&fabric, "target retrieve nas --vm web --dry-run", "--last-clean");
    refuses(&fabric, &format!("target delete-points nas {}", points[1]), "last clean data");

    let usb = fabric.dir().join("usb");
    run(&fabric, &format!("point copy --vm web --to {}", text(&usb)));
    let from_folder = format!("--from {} --kit {}", text(&usb), text(&kit));
    refuses(&fabric, &format!("files list --vm web {from_folder}"), "has or follows a finding");
    assert_eq!(day(&fabric, &format!("--point {} {from_folder}", points[1])), "day 2");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_gets_no_point_after_a_suspect_one_and_fails_over_to_the_last_clean_one() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    run(&fabric, "group create all --every 0s --vm web");
    run(&fabric, "standby enable all --to-host beta");
    let clean = fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.write("web", MIB, 7).await;
    let suspect = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    holds(&fabric, "web", &suspect).await;

    run(&fabric, &format!("point mark {} --suspect --reason logon", suspect.point_id));
    fabric.write("web", MIB, 8).await;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    run(&fabric, "standby update --vm web");
    assert_eq!(reaches(&fabric, "held").await["point_id"], suspect.point_id);
    assert_eq!(doubts(&fabric, "web").await, ["", "marked-suspect", "follows-finding"]);
    refuses(&fabric, "standby failover --vm web --planned", "--accept-infected");

    fabric.lab.stop_vm("web").await.expect("stopped");
    let failover = "standby failover --vm web --unplanned";
    refuses(&fabric, failover, "--last-clean");
    eventually("the original counts as off", async || {
        let outcome = cli(&fabric, &words(&format!("{failover} --point {}", suspect.point_id)));
        assert_ne!(outcome.code, Some(0), "{outcome:?}");
        if outcome.stderr.contains("--accept-infected") { Ok(()) } else { Err(outcome.stderr) }
    })
    .await;

    let switched = run(&fabric, &format!("{failover} --last-clean"));
    assert_eq!(switched["standbys"][0]["point_id"], clean.point_id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_rolls_back_only_the_vm_with_a_suspect_point_and_only_once() {
    let fabric = Fabric::start(one_host()).await;
    let mut clean_points = Vec::new();
    for vm in ["db", "web"] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
        clean_points.push(fabric.operator.backed_up(vm, BackupKind::Full).await);
        fabric.write(vm, MIB, 7).await;
    }
    run(&fabric, "group create all --every 0s --vm web --vm db");
    let suspect = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    run(&fabric, &format!("point mark {} --suspect --reason logon", suspect.point_id));
    run(&fabric, &format!("point mark {} --clean --reason checked", clean_points[0].point_id));

    let rollback = "rollback --group all --last-clean --power-on --wait";
    let rows = run(&fabric, rollback)["plan"]["restores"].take();
    let row_of_db = rows.as_array().expect("rows").iter().find(|row| row["vm_name"] == "db");
    assert_eq!(row_of_db.expect("listed")["state"], "left out");
    fabric.assert_disks_are(&fabric.seen("web").await, &clean_points[1]).await;

    let repetition = cli(&fabric, &words(rollback));
    assert!(repetition.code == Some(1) && repetition.stdout.contains("--again"), "{repetition:?}");
}
