//! Rollbacks and replacements store the state that they discard, and can be undone.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind, GuestWrite, When};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::coordinator_loss::copy_folder;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use super::disks::{RUNNING, VM, backed_up_vm, backed_up_vm_in, spoil};
use super::interruptions::{hold_next_call, wait_until_held};
use crate::retention::lifecycle::quick;
use crate::retention::unusual_change::encrypt;

const WBEM_E_ACCESS_DENIED: u32 = 0x8004_1003;
/// The last call of the backup of the running VM.
const END_OF_BACKUP: &str = "ConvertToReferencePoint";

/// What the guest sees on each of its disks.
async fn content(fabric: &Fabric, name: &str) -> Vec<blake3::Hash> {
    let digest = |disk: &outrider_lab::DiskState| {
        let file = outrider_disk::open_disk(disk.chain.last().expect("a file")).expect("opened");
        let mut data = vec![0; usize::try_from(file.info().size).expect("small")];

        file.read_at(0, &mut data).expect("read");
        blake3::hash(&data)
    };

    fabric.seen(name).await.disks.iter().map(digest).collect()
}

/// The files of a running VM lack its latest writes.
async fn content_after_restart(fabric: &Fabric, name: &str) -> Vec<blake3::Hash> {
    fabric.lab.stop_vm(name).await.expect("stopped");
    let content = content(fabric, name).await;

    fabric.lab.start_vm(name).await.expect("started");
    content
}

fn words(command: &str) -> Vec<&str> {
    command.split(' ').collect()
}

fn start(fabric: &Fabric, command: &str) -> String {
    done(fabric, &words(command))["jobs"][0]["job_id"].as_str().expect("a job").to_owned()
}

async fn run(fabric: &Fabric, command: &str) -> api::Job {
    fabric.operator.done(&start(fabric, &format!("{command} --wait"))).await
}

/// Runs exactly the command that the job shows.
async fn undo(fabric: &Fabric, job: &api::Job) -> api::Job {
    let command = &job.way_back.as_ref().expect("a way back").command;

    run(fabric, command.strip_prefix("outrider ").expect("a command")).await
}

fn ways_back(fabric: &Fabric) -> Vec<Value> {
    let listed = done(fabric, &["point", "list"])["points"].as_array().expect("points").clone();

    listed.into_iter().filter(|point| point["way_back_of"] != "").collect()
}

/// The way back of a recovery from an attack has the attack's data, too.
pub(crate) fn assert_marks_with_ways_back(
    fabric: &Fabric,
    answer: &Value,
    encrypted: &api::RecoveryPoint,
) {
    let mut expected = vec![Value::from(encrypted.point_id.as_str())];
    expected.extend(ways_back(fabric).iter().map(|point| point["point_id"].clone()));
    expected.sort_by_key(Value::to_string);

    assert_eq!(answer["marked_point_ids"], Value::from(expected));
}

fn latest(fabric: &Fabric) -> Value {
    let plan = done(fabric, &["restore", "--vm", VM, "--name", "copy", "--dry-run"]);

    plan["plan"]["point"]["point_id"].clone()
}

async fn fail_checkpoints(fabric: &Fabric) {
    let kind = FaultKind::CallFails { method: "CreateSnapshot".into(), code: WBEM_E_ACCESS_DENIED };

    fabric.lab.set_fault(Fault::new(kind)).await.expect("in force");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_overwrite_is_undone_by_the_command_that_its_job_shows() {
    let (fabric, point) = backed_up_vm().await;
    let backed_up = content(&fabric, VM).await;
    let overwrites = [
        "rollback --quick",
        "rollback",
        "restore --overwrite",
        "restore --overwrite --instant",
        "restore --overwrite --new-guid",
    ];

    for (seed, overwrite) in (2..).zip(overwrites) {
        spoil(&fabric, seed).await;

        // The guest writes on after the backup of the running VM.
        let hold = hold_next_call(&fabric, END_OF_BACKUP, When::Before).await;
        let id = start(&fabric, &format!("{overwrite} --vm {VM} --again --power-on"));
        wait_until_held(&fabric, hold).await;
        assert_eq!(fabric.seen(VM).await.enabled_state, RUNNING, "{overwrite}");
        fabric.lab.guest_write(GuestWrite::at(VM, 0, 8 * MIB, MIB, seed)).await.expect("written");
        let last_backup = hold_next_call(&fabric, "CreateSnapshot", When::Before).await;
        fabric.lab.release(hold).await.expect("released");
        wait_until_held(&fabric, last_backup).await;
        let discarded = content(&fabric, VM).await;
        fabric.lab.release(last_backup).await.expect("released");

        if overwrite.ends_with("--instant") {
            eventually("the disks are copied", async || {
                let reason = fabric.operator.job(&id).await.expect("known").reason;
                if reason.contains("shut the VM down") { Ok(()) } else { Err(reason) }
            })
            .await;
            fabric.lab.stop_vm(VM).await.expect("shut down");
        }

        let job = fabric.operator.done(&id).await;
        assert_eq!(content(&fabric, VM).await, backed_up, "{overwrite}");
        assert!(!job.warnings.concat().contains("could not be stored"), "{job:?}");

        let mut stored = ways_back(&fabric);
        stored.retain(|point| point["way_back_of"] == id);
        let [way_back] = &stored[..] else { panic!("{overwrite}: {stored:?}") };
        assert!(way_back["stats"]["changed_bytes"].as_u64() <= Some(2 * MIB), "{way_back}");

        let shown =
            done(&fabric, &["point", "show", way_back["point_id"].as_str().expect("an id")]);
        assert_eq!(shown["point"]["way_back_of"], id);

        fabric.operator.placed_on(VM, "alpha").await;
        let undone = undo(&fabric, &job).await;
        assert_eq!(content(&fabric, VM).await, discarded, "{overwrite}");
        assert_eq!(fabric.seen(VM).await.enabled_state, RUNNING, "{overwrite}");
        assert!(undone.way_back.is_some(), "{undone:?}");
        assert_eq!(latest(&fabric), point.point_id);
    }

    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&next).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_of_another_workload_comes_back_after_it_was_replaced() {
    let (fabric, point) = backed_up_vm().await;
    fabric.vm("other", "alpha", 8 * MIB).await;
    fabric.lab.guest_write(GuestWrite::at("other", 0, 0, MIB, 9)).await.expect("written");
    let discarded = content_after_restart(&fabric, "other").await;

    let other = fabric.seen("other").await.id;
    let id = &point.point_id;
    let job =
        run(&fabric, &format!("restore --point {id} --name other --replace {other} --force")).await;
    assert_eq!(content(&fabric, "other").await, content(&fabric, VM).await);

    undo(&fabric, &job).await;
    assert_eq!(content(&fabric, "other").await, discarded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_way_back_is_no_backup_and_goes_after_the_delete_delay_unless_it_is_held() {
    let (fabric, point) = backed_up_vm_in(quick("2s")).await;
    fabric.operator.group("all", &[VM], PolicyChanges::default()).await;
    let protected_ms = fabric.operator.vm(VM).await.expect("listed").last_point_unix_ms;

    // As much incompressible data as an attack writes.
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, 32 * MIB, 2)).await.expect("written");
    let command = format!("rollback --vm {VM} --keep-replaced --power-on --wait");
    let printed = cli(&fabric, &words(&command)).stdout;
    let held = ways_back(&fabric)[0]["point_id"].as_str().expect("an id").to_owned();
    assert!(printed.contains(&format!("outrider rollback --point {held} --power-on")), "{printed}");
    assert!(fabric.operator.cli(&["point", "list"]).stdout.contains("way back, held"));
    assert!(fabric.seen(VM).await.checkpoints.is_empty());

    let vm = fabric.operator.vm(VM).await.expect("listed");
    assert_eq!((vm.points, vm.last_point_unix_ms, vm.unusual_change), (1, protected_ms, None));
    assert_eq!(latest(&fabric), point.point_id);

    spoil(&fabric, 3).await;
    let job = run(&fabric, &format!("rollback --vm {VM} --again --power-on")).await;
    assert!(job.way_back.is_some_and(|way_back| way_back.kept_until_unix_ms > 0));
    let has_ways_back = async |count: usize| {
        let left = ways_back(&fabric);
        if left.len() == count { Ok(left) } else { Err(format!("{left:?}")) }
    };
    let left = eventually("only the held one is left", async || has_ways_back(1).await).await;
    assert_eq!(left[0]["point_id"], held);

    done(&fabric, &["point", "release", &held]);
    eventually("the released one is removed", async || has_ways_back(0).await).await;

    let next = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.assert_exports_exactly(&next).await;
    assert_eq!(fabric.operator.vm(VM).await.expect("listed").unusual_change, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_without_a_way_back_is_refused_while_the_vm_runs_and_a_replacement_keeps_the_files()
 {
    let (fabric, _) = backed_up_vm().await;
    let backed_up = content(&fabric, VM).await;
    spoil(&fabric, 2).await;
    let spoilt = content_after_restart(&fabric, VM).await;
    let old_vm = fabric.seen(VM).await;
    fail_checkpoints(&fabric).await;

    let earlier_calls = fabric.lab.call_log(None).await.expect("read").len();
    let failed = fabric.operator.ended(&start(&fabric, &format!("rollback --vm {VM}"))).await;
    assert!(failed.state == "failed" && failed.reason.contains("--discard"), "{failed:?}");
    let calls = fabric.lab.call_log(None).await.expect("read").split_off(earlier_calls);
    assert!(calls.iter().all(|call| call.method != "RequestStateChange"), "{calls:?}");
    assert_eq!(fabric.seen(VM).await.enabled_state, RUNNING);
    assert_eq!(content(&fabric, VM).await, spoilt);

    let job = run(&fabric, &format!("restore --vm {VM} --overwrite --power-on")).await;
    assert_eq!((content(&fabric, VM).await, &job.way_back), (backed_up, &None));
    for disk in &old_vm.disks {
        let file = &disk.chain[0];
        let warning = format!("{} was kept: its present data could not be stored", file.display());
        assert!(file.exists() && job.warnings.concat().contains(&warning), "{job:?}");
    }

    let alarms = fabric.operator.status().await.expect("answered").alarm_list;
    assert!(alarms.iter().all(|alarm| !alarm.code.contains("backup")), "{alarms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_room_for_the_checkpoint_of_a_running_guest_the_halted_vm_is_stored() {
    let (fabric, _) = backed_up_vm().await;
    let policy = PolicyChanges { checkpoint_space: Some(1 << 50), ..PolicyChanges::default() };
    fabric.operator.group("gold", &[VM], policy).await;

    for (seed, overwrite) in (2..).zip(["rollback", "restore --overwrite"]) {
        spoil(&fabric, seed).await;
        let discarded = content_after_restart(&fabric, VM).await;

        let job = run(&fabric, &format!("{overwrite} --vm {VM} --again --power-on")).await;
        assert_ne!(content(&fabric, VM).await, discarded, "{overwrite}");

        fabric.operator.placed_on(VM, "alpha").await;
        undo(&fabric, &job).await;
        assert_eq!(content(&fabric, VM).await, discarded, "{overwrite}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plan_says_what_is_stored_and_discard_stores_nothing() {
    let (fabric, _) = backed_up_vm().await;

    for overwrite in ["rollback", "restore --overwrite"] {
        let command = format!("{overwrite} --vm {VM} --again");
        let plan = |options: &str| {
            let answer = done(&fabric, &words(&format!("{command} {options}")));
            answer["plan"]["outline"]["way_back"].clone()
        };
        assert_eq!(plan("--dry-run")["max_bytes"], 36 * MIB);
        assert_eq!(plan("--dry-run --discard"), Value::Null);

        assert_eq!(run(&fabric, &format!("{command} --discard")).await.way_back, None);
        assert_eq!(ways_back(&fabric), [Value::Null; 0]);
    }

    let request = api::RollbackRequest {
        vm: VM.into(),
        discard: true,
        keep_replaced: true,
        ..api::RollbackRequest::default()
    };
    let refusal = fabric.operator.roll_back(request).await.expect_err("a contradiction");
    assert!(refusal.message().contains("choose one"), "{refusal}");
    refused(&fabric, &["restore", "--vm", VM, "--discard"], "--discard needs --overwrite");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_way_back_stays_one_when_only_its_root_record_is_left() {
    let coordinator_settings = "[state_backups]\nevery = \"1h\"\n".to_owned();
    let (mut fabric, point) =
        backed_up_vm_in(Plan { coordinator_settings, ..Plan::default() }).await;
    spoil(&fabric, 2).await;
    let discarded = content_after_restart(&fabric, VM).await;

    let places = 0..fabric.storage.len();
    let state_backups = |fabric: &Fabric, place| fabric.storage_dir(place).join("state-copies");
    let saved = |fabric: &Fabric, place| fabric.dir().join(format!("saved-{place}"));
    for place in places.clone() {
        fabric.storage[place].kill();
        copy_folder(&state_backups(&fabric, place), &saved(&fabric, place));
    }
    fabric.start_storage(places.clone()).await;
    fabric.settled().await;

    let job = run(&fabric, &format!("rollback --vm {VM} --keep-replaced --power-on")).await;
    let id = job.way_back.as_ref().expect("a way back").point_id.clone();

    // The rollback makes a state backup due, which may have been written by now.
    fabric.lose_coordinator(0);
    for place in places.clone() {
        fabric.storage[place].kill();
        std::fs::remove_dir_all(state_backups(&fabric, place)).expect("removed");
        copy_folder(&saved(&fabric, place), &state_backups(&fabric, place));
    }
    fabric.start_storage(places).await;

    let kit = fabric.recovery_kit().await;
    let recovered = fabric.recover(&kit, 0);
    assert_eq!(recovered.code, Some(0), "{recovered:?}");
    fabric.start_coordinator(0).await;
    fabric.settled().await;
    fabric.assert_points_return(&[&point]).await;
    let shown = fabric.operator.cli(&["job", "show", &job.job_id]);
    assert_ne!(shown.code, Some(0), "the state backup is older than the rollback: {shown:?}");

    let way_back = eventually("the way back is listed", async || {
        let found = ways_back(&fabric).into_iter().find(|point| point["point_id"] == id);
        found.ok_or_else(|| "not yet".to_owned())
    })
    .await;
    assert!(way_back["way_back_of"] == job.job_id && way_back["hold"] != "", "{way_back}");
    assert_eq!(latest(&fabric), point.point_id);

    fabric.operator.placed_on(VM, "alpha").await;
    undo(&fabric, &job).await;
    assert_eq!(content(&fabric, VM).await, discarded);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_encryption_that_only_a_way_back_has_stored_is_noticed_once_it_is_back_on_the_disks() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 40 * MIB).await;
    fabric.operator.group("gold", &[VM], PolicyChanges::default()).await;
    fabric.operator.backed_up(VM, BackupKind::Full).await;
    encrypt(&fabric, VM, 20 * MIB).await;

    let rollback = run(&fabric, &format!("rollback --vm {VM} --power-on")).await;
    fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    assert_eq!(fabric.operator.vm(VM).await.expect("listed").unusual_change, None);

    encrypt_anew(&fabric).await;
    let second = run(&fabric, &format!("rollback --vm {VM} --again --power-on")).await;
    assert_ne!(second.way_back, rollback.way_back);
    undo(&fabric, &second).await;
    fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;
}

/// With data that no recovery point has.
async fn encrypt_anew(fabric: &Fabric) {
    let write = GuestWrite { incompressible: true, ..GuestWrite::at(VM, 0, 0, 20 * MIB, 77) };
    fabric.lab.guest_write(write).await.expect("written");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_undo_of_a_replacement_returns_checkpoints_and_a_disk_that_was_excluded_meanwhile() {
    let (fabric, _) = backed_up_vm().await;
    done(&fabric, &["vm", "exclude-disk", VM, "2"]);
    fabric.lab.user_checkpoint(VM, "before the update").await.expect("made");
    spoil(&fabric, 2).await;
    let discarded = content_after_restart(&fabric, VM).await;

    let job = run(&fabric, &format!("restore --vm {VM} --overwrite --force")).await;
    fabric.operator.placed_on(VM, "alpha").await;
    undo(&fabric, &job).await;

    assert_eq!(content(&fabric, VM).await, discarded);
    assert_eq!(fabric.seen(VM).await.checkpoints.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_rollback_of_a_group_is_undone_with_one_command() {
    let fabric = Fabric::start(Plan::default()).await;
    let names = ["db", "web"];
    let mut discarded = Vec::new();
    for name in names {
        fabric.vm(name, "alpha", 4 * MIB).await;
        fabric.operator.backed_up(name, BackupKind::Full).await;
        fabric.write(name, MIB, 7).await;
        discarded.push(content_after_restart(&fabric, name).await);
    }
    fabric.operator.group("gold", &names, PolicyChanges::default()).await;
    done(&fabric, &words("rollback --group gold --power-on --wait"));

    let option = |point: &Value| format!("--point={}", point["point_id"].as_str().expect("an id"));
    let points = Vec::from_iter(ways_back(&fabric).iter().map(option));
    done(&fabric, &words(&format!("rollback {} --wait", points.join(" "))));

    for (name, discarded) in names.into_iter().zip(discarded) {
        assert_eq!(content(&fabric, name).await, discarded, "{name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_vm_replaces_another_one_of_its_name_without_further_options() {
    let (fabric, point) = backed_up_vm().await;
    fabric.lab.stop_vm(VM).await.expect("stopped");
    fabric.lab.delete_vm(VM).await.expect("deleted");
    let other = fabric.vm(VM, "alpha", 4 * MIB).await.id;

    let command = format!("restore --point {} --replace {other} --wait", point.point_id);
    eventually("the other VM is replaced", async || match cli(&fabric, &words(&command)) {
        outcome if outcome.code == Some(0) => Ok(()),
        outcome => Err(format!("{outcome:?}")),
    })
    .await;
    fabric.assert_disks_are(&fabric.seen(VM).await, &point).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_disk_in_the_place_of_a_missing_one_is_not_called_an_old_file() {
    let (fabric, point) = backed_up_vm().await;
    fabric.lab.stop_vm(VM).await.expect("stopped");
    std::fs::remove_file(&fabric.seen(VM).await.disks[1].chain[0]).expect("removed");

    let job = run(&fabric, &format!("restore --vm {VM} --overwrite")).await;
    let vm = fabric.seen(VM).await;
    fabric.assert_disks_are(&vm, &point).await;
    for disk in &vm.disks {
        let advice = format!("{} was kept", disk.chain[0].display());
        assert!(!job.warnings.concat().contains(&advice), "{job:?}");
    }
}
