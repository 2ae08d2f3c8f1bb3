//! Copy policies fill off-site targets, and the fabric gets its recovery points back from them.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_harness::object_store::{self, ObjectServer, ServerKind};
use outrider_lab::{Fault, FaultKind};
use outrider_proto::role::Role;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::corruption::corrupt_disk_chunks;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use crate::retention::lifecycle::{collected, quick};

pub(super) const VM: &str = "ledger";

pub(super) fn minio() -> Option<ObjectServer> {
    let program = outrider_prerequisites::cached(ServerKind::Minio.cached_path())?;
    let start = || ObjectServer::start(ServerKind::Minio, &program).expect("MinIO starts");
    outrider_prerequisites::have(&["curl"]).then(start)
}

fn issue(fabric: &Fabric, role: Role, name: &str) -> PathBuf {
    let (dir, issued) =
        (fabric.identity(role, name), fabric.ca.issue(role, name, Duration::from_secs(3600)));
    issued.expect("issued").save(&dir).expect("saved");
    dir
}

/// A VM in the group `nightly`, with one recovery point.
pub(crate) async fn backed_up(fabric: &Fabric, size: u64) -> api::RecoveryPoint {
    fabric.vm(VM, "alpha", size).await;
    eventually("the VM is known", async || fabric.operator.vm(VM).await.map_err(|e| e.to_string()))
        .await;
    done(fabric, &["group", "create", "nightly", "--vm", VM]);
    fabric.operator.backed_up(VM, BackupKind::Full).await
}

pub(super) async fn next_point(fabric: &Fabric, seed: u64) -> api::RecoveryPoint {
    fabric.write(VM, MIB, seed).await;
    fabric.operator.backed_up(VM, BackupKind::Incremental).await
}

/// Runs `outrider target` with the words of `command`, followed by `more`.
#[track_caller]
pub(crate) fn target(fabric: &Fabric, command: &str, more: &[&str]) -> Value {
    done(fabric, &words(command, more))
}

fn words<'a>(command: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    ["target"].into_iter().chain(command.split(' ')).chain(more.iter().copied()).collect()
}

pub(super) fn listed(fabric: &Fabric, name: &str) -> Vec<String> {
    let points = target(fabric, "points", &[name])["points"].take();
    let id = |point: &Value| point["point_id"].as_str().expect("an id").to_owned();
    points.as_array().expect("a list").iter().map(id).collect()
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_else(|| panic!("{value} is not a number"))
}

/// Retrieves a point, and compares a VM that is restored from it with the original.
pub(crate) async fn assert_comes_back(
    fabric: &Fabric,
    name: &str,
    point: &api::RecoveryPoint,
) -> Value {
    let answer = target(fabric, "retrieve --wait --timeout 2m --point", &[&point.point_id, name]);
    let back = fabric
        .operator
        .point(VM, answer["retrieval"]["retrieved_as"].as_str().expect("an id"))
        .await;
    restored(fabric, copy_to(&back, "beta", "retrieved")).await;
    fabric.assert_disks_are(&fabric.seen("retrieved").await, point).await;
    answer
}

/// The storage node that copies, once it has sent something in a job other than `former_job`.
pub(super) async fn copying(fabric: &Fabric, former_job: &str) -> (String, String) {
    eventually("a copy is under way", async || {
        let shown = cli(fabric, &["target", "show", "cloud", "--json"]).json()["target"].take();
        let mut jobs = shown["jobs"].as_array().into_iter().flatten();
        let job = jobs.find(|job| job["kind"] == "copy" && job["job_id"] != former_job);
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        job.map(|job| (text(&shown["node"]), text(&job["job_id"]))).ok_or_else(|| shown.to_string())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_to_a_locked_bucket_survives_its_storage_node_its_leader_and_the_loss_of_its_point()
{
    let Some(server) = minio() else { return };
    let plan = Plan { coordinators: 3, storage: 3, replicas: 3, min_durable: 2, ..quick("1s") };
    let mut fabric = Fabric::start(plan).await;
    let point = backed_up(&fabric, 32 * MIB).await;
    let (url, key) = (server.url(), server.credentials_file());
    target(
        &fabric,
        "add cloud --immutable-for 2d --bandwidth-limit 64KiB --credentials",
        &[text(&key), &url],
    );
    let added = target(&fabric, "policy add p --group nightly --to cloud", &[]);
    let estimate = number(&added["first_copy"]["sent_bytes"]);

    let (node, job) = copying(&fabric, "").await;
    let killed = fabric.storage.iter().position(|process| process.name() == node).expect("a node");
    fabric.storage[killed].kill();
    let (other, job) = copying(&fabric, &job).await;
    assert_ne!(other, node);
    let leader = fabric.operator.status().await.expect("a status").leader_id as usize - 1;
    fabric.coordinators[leader].kill();
    copying(&fabric, &job).await;
    assert_eq!(fabric.operator.point(VM, &point.point_id).await.offsite_copies[0].state, "queued");
    fabric.storage[killed].restart();
    target(&fabric, "edit cloud --bandwidth-limit", &[""]);
    let sent = number(
        &target(&fabric, "copy cloud --wait --timeout 2m", &[])["target"]["usage"]["sent_bytes"],
    );
    assert!(estimate / 2 < sent && sent < estimate * 2, "{sent} sent, {estimate} estimated");
    let copy = fabric.operator.point(VM, &point.point_id).await.offsite_copies.remove(0);
    assert!(copy.immutable_until_unix_ms >= point.taken_unix_ms + 48 * 3_600_000, "{copy:?}");

    done(&fabric, &["point", "delete", "--last", &point.point_id]);
    collected(&fabric).await;
    assert!(server.destroy_objects("").expect("the server answers") > 0);
    let answer = assert_comes_back(&fabric, "cloud", &point).await;
    let [estimate, used] =
        [&answer["estimate"], &answer["retrieval"]["usage"]].map(|u| number(&u["received_bytes"]));
    assert!(estimate / 2 < used && used < estimate * 2, "{answer}");
    target(&fabric, "maintain cloud --wait --timeout 2m", &[]);
    let alarms = fabric.operator.status().await.expect("a status").alarm_list;
    assert!(alarms.iter().any(|alarm| alarm.code == "target-tampered"), "{alarms:?}");

    let shown =
        [done(&fabric, &["audit"]), target(&fabric, "list", &[])].map(|value| value.to_string());
    assert!(shown[0].contains("add target") && !shown.concat().contains(object_store::SECRET));
    assert_eq!(files_with(fabric.dir(), object_store::SECRET), "", "logs and databases");
}

pub(super) fn files_with(dir: &Path, text: &str) -> String {
    let grep =
        std::process::Command::new("grep").args(["-rlF", "-D", "skip", text]).arg(dir).output();
    String::from_utf8_lossy(&grep.expect("grep runs").stdout).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bucket_without_locks_or_with_wrong_credentials_is_refused() {
    let Some(server) = minio() else { return };
    let fabric = Fabric::start(Plan::default()).await;
    server.create_bucket("plain", false).expect("created");
    let (plain, key) = (server.url_at(server.address(), "plain"), server.credentials_file());
    let wrong = fabric.dir().join("wrong.toml");
    std::fs::write(&wrong, "key_id = \"outrider\"\nsecret = \"guessed\"\n").expect("written");
    for (command, more, message) in [
        (
            "add t --immutable-for 1d --credentials",
            &[text(&key), &plain][..],
            "does not enforce locks",
        ),
        ("add t --immutable-for 2years --credentials", &[text(&key), &plain], "lock period"),
        ("add t --credentials", &[text(&wrong), &plain], "denied access"),
        ("add t", &[&plain], "needs credentials"),
        ("add t --immutable-for 1d", &[text(fabric.dir())], "only S3 and Azure"),
        ("add t copies", &[], "is relative"),
        ("add t --node s9", &[text(fabric.dir())], "is not connected"),
        ("add t --bandwidth-limit 5", &[text(fabric.dir())], "too low"),
    ] {
        refused(&fabric, &words(command, more), message);
    }
    target(&fabric, "add t --credentials", &[text(&key), &plain]);
    refused(&fabric, &words("add u --credentials", &[text(&key), &plain]), "has this address");
    refused(&fabric, &words("edit t --credentials", &[text(&wrong)]), "denied access");
    assert_eq!(target(&fabric, "test t", &[])["probe"]["node"], "s1", "it keeps its credentials");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_folder_has_its_own_retention_and_repairs_the_fabric() {
    let fabric = Fabric::start(quick("1s")).await;
    let mut points = vec![backed_up(&fabric, 16 * MIB).await];
    let folder = fabric.dir().join("nas");
    target(&fabric, "add nas --bandwidth-limit pause", &[text(&folder)]);
    target(&fabric, "policy add p --group nightly --to nas --keep-last 4", &[]);
    done(&fabric, &["group", "retention", "set", "nightly", "--keep-last", "3"]);
    for seed in 2..6 {
        points.push(next_point(&fabric, seed).await);
    }
    let why = done(&fabric, &["point", "why", &points[0].point_id]).to_string();
    assert!(why.contains("still has to be copied"), "{why}");

    target(&fabric, "edit nas --bandwidth-limit", &[""]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    eventually("the fabric keeps three points", async || {
        let count = fabric.operator.points(VM).await.len();
        if count == 3 { Ok(()) } else { Err(count.to_string()) }
    })
    .await;
    collected(&fabric).await;
    target(&fabric, "maintain nas --wait --timeout 2m", &[]);
    let kept: Vec<_> = points[1..].iter().map(|point| point.point_id.clone()).collect();
    assert_eq!(listed(&fabric, "nas"), kept);

    // Coordinators that know nothing of the copies find them, and expire none.
    target(&fabric, "remove nas", &[]);
    target(&fabric, "add nas", &[text(&folder)]);
    target(&fabric, "policy add p --group nightly --to nas --keep-last 1", &[]);
    for command in ["copy", "maintain", "maintain", "verify --percent 100"] {
        target(&fabric, command, &["nas", "--wait", "--timeout", "2m"]);
    }
    assert_eq!(listed(&fabric, "nas"), kept);

    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    eventually("the damage is found and repaired", async || {
        let verified = cli(&fabric, &["storage", "verify"]);
        if verified.code == Some(0) { Ok(()) } else { Err(format!("{verified:?}")) }
    })
    .await;
    fabric.assert_exports_exactly(&points[4]).await;
    assert_comes_back(&fabric, "nas", &points[1]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotated_disks_are_known_by_identity_and_each_gets_the_latest_point() {
    let fabric = Fabric::start(quick("1s")).await;
    let first = backed_up(&fabric, 8 * MIB).await;
    let (media, safe) = (fabric.dir().join("media"), fabric.dir().join("safe"));
    let (slot, other_slot) = (media.join("usb0"), media.join("usb1"));
    let swap = |from: &Path, to: &Path| std::fs::rename(from, to).expect("moved");
    let copy = words("copy usb --wait --timeout 2m", &[]);
    target(
        &fabric,
        "add usb --allow-local --add-disk",
        &[text(&slot), &format!("disks:{}", text(&media))],
    );
    target(&fabric, "policy add p --group nightly --to usb --select latest", &[]);
    done(&fabric, &copy);
    swap(&slot, &safe);

    std::fs::create_dir(&slot).expect("an empty mount point");
    let second = next_point(&fabric, 2).await;
    refused(&fabric, &copy, "none of its disks is connected");
    assert_eq!(std::fs::read_dir(&slot).expect("there").count(), 0);
    refused(&fabric, &words("edit usb --add-disk", &[text(&slot)]), "nothing is mounted there");
    target(&fabric, "edit usb --allow-local --disk-label b --add-disk", &[text(&slot)]);
    done(&fabric, &copy);
    swap(&slot, &fabric.dir().join("other safe"));
    swap(&safe, &other_slot);
    done(&fabric, &copy);
    assert_eq!(listed(&fabric, "usb"), [&first, &second, &second].map(|p| p.point_id.clone()));

    done(&fabric, &["point", "delete", &first.point_id]);
    collected(&fabric).await;
    refused(&fabric, &["restore", "--point", &first.point_id], "outrider target retrieve usb");
    swap(&other_slot, &safe);
    swap(&fabric.dir().join("other safe"), &slot);
    let retrieve = words("retrieve usb --wait --timeout 2m --point", &[&first.point_id]);
    refused(&fabric, &retrieve, "waiting for disk");
    let shown = target(&fabric, "show usb", &[]);
    assert_eq!(shown["target"]["retrievals"][0]["waits_for_disks"][0], "usb0");
    swap(&safe, &other_slot);
    assert_comes_back(&fabric, "usb", &first).await;

    let third = next_point(&fabric, 3).await;
    done(&fabric, &copy);
    assert_eq!(listed(&fabric, "usb").iter().filter(|id| **id == third.point_id).count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_later_suspicion_reaches_the_copy_and_comes_back_with_it() {
    let mut fabric = Fabric::start(quick("1s")).await;
    let sound = backed_up(&fabric, 4 * MIB).await;
    let (nas, kit) = (fabric.dir().join("nas"), fabric.recovery_kit().await);
    target(&fabric, "add nas --dry-run", &[text(&nas)]);
    assert!(!nas.exists());
    target(&fabric, "add nas", &[text(&nas)]);
    target(&fabric, "policy add p --group nightly --to nas --schedule", &["every 300d"]);
    let suspect = next_point(&fabric, 2).await;
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    let other = Fabric::start(Plan::default()).await;
    let import = ["point", "import", "--from", text(&nas), "--kit", text(&kit)];
    done(&other, &import);
    done(&fabric, &["point", "lock", &sound.point_id, "--until", "1h"]);
    refused(&fabric, &words("delete-points nas", &[&sound.point_id]), "is locked by");
    done(&fabric, &["point", "hold", &sound.point_id]);
    refused(&fabric, &words("delete-points nas", &[&sound.point_id]), "is held by");
    fabric.lab.set_fault(Fault::new(FaultKind::HideChanges)).await.expect("in force");
    fabric.write(VM, 4 * MIB, 3).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    done(&fabric, &["point", "delete", &suspect.point_id]);
    collected(&fabric).await;

    let from = ["--from", text(&nas), "--kit", text(&kit)];
    eventually("the target has the mark", async || {
        let points = done(&fabric, &[&["point", "list"][..], &from].concat())["points"].take();
        let marks = [0, 1].map(|place| points[place]["suspicion"] != "");
        (marks == [false, true]).then_some(()).ok_or(points.to_string())
    })
    .await;
    assert!(cli(&other, &import).stderr.contains("is suspect"));
    assert!(other.operator.points(VM).await[1].suspicion.contains("may lack writes"));
    let export = fabric.dir().join("export");
    let exported =
        cli(&fabric, &[&["export", "--vm", VM, "--to", text(&export)][..], &from].concat());
    assert!(exported.stderr.contains(&format!("{} is suspect", suspect.point_id)), "{exported:?}");
    let latest = target(&fabric, "retrieve nas --dry-run --vm", &[VM]);
    assert_eq!(latest["point"]["point_id"], sound.point_id);
    let back = target(&fabric, "retrieve nas --wait --timeout 2m --point", &[&suspect.point_id]);
    let id = back["retrieval"]["retrieved_as"].as_str().expect("an id");
    assert!(fabric.operator.point(VM, id).await.suspicion.contains("may lack writes"));
    assert_ne!(
        target(&fabric, "points nas", &[])["points"][1]["hold"],
        "",
        "as what was retrieved"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_fabric_pulls_with_an_identity_that_can_do_nothing_else() {
    let mut home = Fabric::start(Plan::default()).await;
    let vault = Fabric::start(Plan::default()).await;
    let point = backed_up(&home, 8 * MIB).await;
    let (reader, folder) = (issue(&home, Role::Reader, "vault"), vault.dir().join("pulled"));
    for command in
        [&["point", "list"][..], &["target", "list"], &["point", "delete", &point.point_id]]
    {
        let denied = home.operator.cli_as(&reader, command);
        assert!(
            denied.code != Some(0) && denied.stderr.contains("may not make this call"),
            "{denied:?}"
        );
    }
    target(
        &vault,
        "add home --pull-from",
        &[&home.addresses[0], "--pull-identity", text(&reader), text(&folder)],
    );
    target(&vault, "policy add keep --to home --keep-daily 30", &[]);
    let pull = words("copy home --wait --timeout 2m", &[]);
    refused(&vault, &pull, "no target for this reader");

    target(&home, "add vault reader:vault", &[]);
    target(&home, "policy add p --group nightly --to vault", &[]);
    done(&vault, &pull);
    assert_eq!(home.operator.point(VM, &point.point_id).await.offsite_copies[0].state, "copied");
    // An empty target gets everything with its first pull.
    target(&vault, "remove home", &[]);
    let folder = vault.dir().join("replacement");
    target(
        &vault,
        "add home --pull-from",
        &[&home.addresses[0], "--pull-identity", text(&reader), text(&folder)],
    );
    target(&vault, "policy add keep --to home --keep-daily 30", &[]);
    done(&vault, &pull);
    assert_eq!(listed(&vault, "home"), [point.point_id.as_str()]);
    // The second fabric may drop an older point, but gets the newest one again.
    let newer = next_point(&home, 2).await;
    let newest = next_point(&home, 3).await;
    done(&vault, &pull);
    for dropped in [&newer, &newest] {
        target(&vault, "delete-points home", &[&dropped.point_id]);
        target(&vault, "maintain home --wait --timeout 2m", &[]);
        done(&vault, &pull);
        target(&home, "copy vault", &[]);
        done(&vault, &pull);
        assert_eq!(listed(&vault, "home"), [&point, &newest].map(|p| p.point_id.clone()));
    }
    done(&home, &["point", "delete", &newest.point_id]);
    target(&vault, "delete-points home", &[&newest.point_id]);

    refused(&home, &words("delete-points vault", &[&point.point_id]), "has no access");
    done(&home, &["point", "delete", "--last", &point.point_id]);
    done(&vault, &pull);
    target(&vault, "maintain home --wait --timeout 2m", &[]);
    assert_eq!(listed(&vault, "home"), [point.point_id.as_str()]);
    assert_eq!(files_with(&folder, VM), "", "the second fabric learns no name");

    let kit = home.recovery_kit().await;
    done(&vault, &["point", "import", "--from", text(&folder), "--kit", text(&kit)]);
    let imported = vault.operator.points(VM).await.remove(0);
    restored(&vault, copy_to(&imported, "beta", "moved")).await;
    home.assert_disks_are(&vault.seen("moved").await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn weakening_or_removing_needs_a_second_operator() {
    let coordinator_settings = "retention = { second_approver = true }\n".to_owned();
    let fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    let second = issue(&fabric, Role::Operator, "second");
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas --keep-last 5", &[]);
    target(&fabric, "policy edit p --keep-last 9", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    let delete = format!("delete-points nas {}", point.point_id);
    let deletion = format!("delete off-site copy: {} of {VM}, taken ", point.point_id);
    for (command, request) in [
        ("policy edit p --keep-last 4", "keep.last: 9 -> 4"),
        ("policy edit p --select latest", "set copy policy: p to nas"),
        ("policy remove p", "(remove copy policy: p)"),
        ("confirm-stop nas", "(confirm stopped off-site copies: ledger to nas)"),
        (&delete, &deletion),
        ("remove nas", "(remove target: nas)"),
    ] {
        let command = words(command, &[]);
        refused(&fabric, &command, "second operator");
        refused(&fabric, &command, request);

        let alarm = fabric.alarm("approval-pending").await;
        let check = fabric.operator.cli(&["status", "--check"]);
        assert!(!check.stdout.contains("approval-pending"), "{check:?}");
        assert!(
            alarm.what.starts_with("op has asked") && alarm.what.contains(request),
            "{alarm:?}"
        );
        assert!(alarm.next.ends_with(" UTC"), "{alarm:?}");
        let entry = done(&fabric, &["audit", "--limit", "1"])["entries"][0].take();
        let object = entry["object"].as_str().expect("an object");
        assert!(alarm.what.ends_with(&format!("({object})")), "{entry}");

        let agreed = fabric.operator.cli_as(&second, &command);
        assert_eq!(agreed.code, Some(0), "{agreed:?}");
        let alarms = fabric.operator.status().await.expect("a status").alarm_list;
        assert!(alarms.iter().all(|alarm| alarm.code != "approval-pending"), "{alarms:?}");
    }
    assert_eq!(target(&fabric, "list", &[])["targets"], Value::Array(Vec::new()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_share_that_is_not_mounted_is_neither_up_to_date_nor_added_again() {
    let fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 4 * MIB).await;
    let (nas, copy) = (fabric.dir().join("nas"), words("copy nas --wait --timeout 2m", &[]));
    target(&fabric, "add nas", &[text(&nas)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    done(&fabric, &copy);
    let own = std::fs::read_dir(&nas).expect("made").flatten().next().expect("enrolled").path();
    std::fs::remove_dir_all(own.join("points")).expect("rolled back");
    done(&fabric, &copy);
    assert_eq!(std::fs::read_dir(own.join("points")).expect("repaired").count(), 1);

    std::fs::rename(&nas, fabric.dir().join("away")).expect("moved");
    std::fs::create_dir_all(&nas).expect("an empty mount point");
    refused(&fabric, &copy, "connect and mount it");
    fabric.alarm("target-failing").await;
    target(&fabric, "remove nas", &[]);
    refused(&fabric, &words("add nas", &[text(&nas)]), "is empty");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_target_repairs_the_copy_of_a_removed_point() {
    let fabric = Fabric::start(quick("1s")).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    for name in ["one", "two"] {
        target(&fabric, "add", &[name, text(&fabric.dir().join(name))]);
        target(&fabric, "policy add --group nightly --to", &[name, name]);
        target(&fabric, "copy --wait --timeout 2m", &[name]);
    }
    done(&fabric, &["point", "delete", "--last", &point.point_id]);
    collected(&fabric).await;
    let folder = std::fs::read_dir(fabric.dir().join("one")).unwrap().next().unwrap().unwrap();
    let packs = folder.path().join("packs");
    std::fs::remove_dir_all(&packs).unwrap();
    target(&fabric, "maintain one", &[]);
    eventually("the copy is repaired", async || {
        let shown = cli(&fabric, &["target", "show", "one"]).stdout;
        if packs.exists() && shown.contains("1, 0 damaged") { Ok(()) } else { Err(shown) }
    })
    .await;
    assert_comes_back(&fabric, "one", &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maintenance_deletes_nothing_while_a_share_omits_the_root_of_a_kept_copy() {
    let fabric = Fabric::start(quick("1s")).await;
    let kept = backed_up(&fabric, 4 * MIB).await;
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    let unwanted = next_point(&fabric, 1).await;
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    done(&fabric, &["point", "delete", "--last", &kept.point_id]);

    // The removal of the other copy releases the packs that both share.
    let entries = |folder: &Path| {
        Vec::from_iter(std::fs::read_dir(folder).expect("listed").flatten().map(|file| file.path()))
    };
    let folder = entries(&fabric.dir().join("nas")).remove(0);
    let mut roots = entries(&folder.join("points")).into_iter();
    let root = roots.find(|root| text(root).contains(&kept.point_id)).expect("copied");
    let shelter = fabric.dir().join("root");
    std::fs::rename(&root, &shelter).expect("hidden");
    let packs = entries(&folder.join("packs")).len();
    target(&fabric, "delete-points nas", &[&unwanted.point_id]);
    let maintain = words("maintain nas --wait --timeout 2m", &[]);
    for _ in 0..2 {
        refused(&fabric, &maintain, &kept.point_id);
    }
    assert!(fabric.alarm("copy-damaged").await.what.contains("deletes no data"));
    assert_eq!(entries(&folder.join("packs")).len(), packs);

    std::fs::rename(&shelter, &root).expect("shown");
    done(&fabric, &maintain);
    assert!(entries(&folder.join("packs")).len() < packs);
    collected(&fabric).await;
    assert_comes_back(&fabric, "nas", &kept).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_maintenance_fails_while_the_only_copy_of_a_point_lacks_a_pack() {
    let fabric = Fabric::start(quick("1s")).await;
    let point = backed_up(&fabric, 4 * MIB).await;
    let nas = fabric.dir().join("nas");
    target(&fabric, "add nas", &[text(&nas)]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);
    done(&fabric, &["point", "delete", "--last", &point.point_id]);
    collected(&fabric).await;

    let first_entry = |folder: &Path| {
        std::fs::read_dir(folder).expect("listed").flatten().next().expect("an entry").path()
    };
    let pack = first_entry(&first_entry(&nas).join("packs"));
    let shelter = fabric.dir().join("pack");
    std::fs::rename(&pack, &shelter).expect("hidden");
    let maintain = words("maintain nas --wait --timeout 2m", &[]);
    refused(&fabric, &maintain, "incomplete or missing");

    std::fs::rename(&shelter, &pack).expect("shown");
    done(&fabric, &maintain);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_verification_shows_how_much_it_has_to_read() {
    let fabric = Fabric::start(Plan::default()).await;
    backed_up(&fabric, 8 * MIB).await;
    target(&fabric, "add nas", &[text(&fabric.dir().join("nas"))]);
    target(&fabric, "policy add p --group nightly --to nas", &[]);
    target(&fabric, "copy nas --wait --timeout 2m", &[]);

    target(&fabric, "edit nas --bandwidth-limit 64KiB", &[]);
    target(&fabric, "verify nas --percent 100", &[]);

    eventually("the verification has a total", async || {
        let listed = done(&fabric, &["job", "list", "--kind", "verification"]);
        match listed["jobs"][0]["total_bytes"].as_u64() {
            Some(MIB..) => Ok(()),
            _ => Err(listed.to_string()),
        }
    })
    .await;
}
