//! The agent dies right after it has committed a rollback, and something happens before it returns.

use std::path::PathBuf;

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_tests::command::{cli, done};
use outrider_tests::eventually;
use outrider_tests::fabric::MIB;
use outrider_tests::process::Process;
use outrider_tests::restores::files_of_restores;
use serde_json::Value;

use super::breakpoints::Breakpoints;
use super::hyperv::{HOST, SimulatedHost};
use super::{SweptHost, SweptJob, Victim};

const VM: &str = "web";

/// The agent is down, and the disk is hidden with its old data.
struct CommittedRollback {
    host: SimulatedHost,
    point: api::RecoveryPoint,
    job_id: String,
}

impl CommittedRollback {
    async fn new() -> Self {
        let mut host = SimulatedHost::start().await;
        let point = host.prepare(VM).await;
        Self::of(host, point).await
    }

    async fn of(mut host: SimulatedHost, point: api::RecoveryPoint) -> Self {
        let mut breakpoints = Breakpoints::set(host.fabric.dir());
        let job_id = SweptJob::Rollback.start(&host.fabric.operator, &point).await.job_id;

        // The agent stops before it renames the new record into place.
        let step = breakpoints.until("committed").await;
        host.fabric.agent(HOST).kill();
        let rollback = Self { host, point, job_id };
        std::fs::rename(step.file.expect("a file"), rollback.file(".json")).expect("renamed");
        rollback
    }

    fn files(&self, part: &str) -> Vec<PathBuf> {
        let mut files = files_of_restores(&self.host.fabric);
        files.retain(|file| file.to_string_lossy().contains(part));
        files
    }

    fn file(&self, ending: &str) -> PathBuf {
        let mut files = self.files(ending).into_iter();
        files.find(|file| file.to_string_lossy().ends_with(ending)).expect("such a file")
    }

    /// Leaves the disk hidden for good: the log is lost, and the image cannot be compared again.
    async fn fail_for_good(&mut self) {
        std::fs::remove_file(self.file(".redo")).expect("removed");
        let hidden_disk = std::fs::File::options().write(true).open(self.file("back.vhdx"));
        hidden_disk.and_then(|file| file.set_len(3 * MIB)).expect("cut off");
        self.host.fabric.agent(HOST).restart();

        let job = self.host.fabric.operator.ended(&self.job_id).await;
        assert!(job.state == "failed" && job.reason.contains("--overwrite"), "{job:?}");
    }

    async fn assert_completes(mut self) -> api::Job {
        self.host.fabric.agent(HOST).restart();

        let job = self.host.fabric.operator.done(&self.job_id).await;
        assert_eq!([self.files(".redo"), self.files(".claim")].concat(), [] as [PathBuf; 0]);
        self.host.verify_rollback(&self.point, Victim::Agent).await;
        job
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_agent_completes_a_committed_rollback_without_a_coordinator() {
    let mut rollback = CommittedRollback::new().await;
    let fabric = &mut rollback.host.fabric;
    fabric.coordinators[0].kill();
    fabric.storage.iter_mut().for_each(Process::kill);
    fabric.agent(HOST).restart();

    eventually("the disk has its name back", async || match rollback.files("being-rolled-back") {
        files if files.is_empty() => Ok(()),
        files => Err(format!("{files:?}")),
    })
    .await;

    let vm = rollback.host.fabric.seen(VM).await;
    rollback.host.fabric.assert_disks_are(&vm, &rollback.point).await;
    assert_ne!(vm.enabled_state, 2, "only a job starts a VM");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_or_damaged_log_makes_the_job_compare_the_hidden_disk_again() {
    for is_lost in [true, false] {
        let rollback = CommittedRollback::new().await;
        let log = rollback.file(".redo");
        if is_lost {
            std::fs::remove_file(log).expect("removed");
        } else {
            let mut bytes = std::fs::read(&log).expect("read");
            bytes[2] ^= 1;
            std::fs::write(&log, bytes).expect("written");
        }

        let job = rollback.assert_completes().await;
        assert!(job.warnings.concat().contains("is lost or damaged"), "{job:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_with_the_fields_of_0_6_0_is_completed() {
    let rollback = CommittedRollback::new().await;
    let path = rollback.file(".json");
    let mut record: Value =
        serde_json::from_slice(&std::fs::read(&path).expect("read")).expect("JSON");

    let keep = |object: &mut Value, fields: &str| {
        let object = object.as_object_mut().expect("an object");
        object.retain(|field, _| fields.split(' ').any(|known| known == field));
    };
    keep(&mut record, "job point phase was_running starts disks mark data_bytes summary warnings");
    keep(&mut record["disks"][0], "slot path is_device log log_bytes log_checksum");
    record["mark"]["kept_slots"] = Value::Array(Vec::new());
    std::fs::write(&path, record.to_string()).expect("written");
    rollback.files(".claim").iter().try_for_each(std::fs::remove_file).expect("removed");

    assert_eq!(rollback.assert_completes().await.warnings, [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_space_for_the_growth_of_a_file_is_held_from_before_the_commit() {
    let mut host = SimulatedHost::start().await;
    let point = host.prepare(VM).await;
    host.fabric.lab.user_checkpoint(VM, "after the damage").await.expect("made");
    let mut rollback = CommittedRollback::of(host, point).await;

    let space_of = |file: PathBuf| {
        std::os::unix::fs::MetadataExt::blocks(&file.metadata().expect("a file")) * 512
    };
    let held_bytes = space_of(rollback.file(".claim"));
    let bytes_before = space_of(rollback.file("back.avhdx"));
    rollback.host.fabric.agent(HOST).restart();
    rollback.host.fabric.operator.done(&rollback.job_id).await;

    let grown_bytes = space_of(rollback.file(".avhdx")) - bytes_before;
    assert!((MIB..=held_bytes).contains(&grown_bytes), "{grown_bytes} of {held_bytes}");
    assert_eq!(rollback.files(".claim"), [] as [PathBuf; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_that_cannot_be_made_whole_stays_hidden_until_its_vm_is_replaced() {
    let mut rollback = CommittedRollback::new().await;
    rollback.fail_for_good().await;
    let fabric = &rollback.host.fabric;

    fabric.alarm("write-unfinished").await;
    fabric.lab.start_vm(VM).await.expect_err("its disk is hidden");

    let point_id = &rollback.point.point_id;
    done(fabric, &["restore", "--point", point_id, "--overwrite", "--power-on", "--wait"]);
    fabric.assert_disks_are(&fabric.seen(VM).await, &rollback.point).await;

    let orphans = cli(fabric, &["host", "orphans"]).stdout;
    assert!(orphans.contains(&format!("discard-disks {}", rollback.job_id)), "{orphans}");

    // The file that is left must not stand in the way of the next rollback.
    fabric.write(VM, MIB, 8).await;
    let later_point = fabric.operator.backed_up(VM, BackupKind::Incremental).await;
    fabric.write(VM, MIB, 9).await;
    done(fabric, &["rollback", "--point", &later_point.point_id, "--wait"]);
    fabric.assert_disks_are(&fabric.seen(VM).await, &later_point).await;

    done(fabric, &["host", "discard-disks", &rollback.job_id]);
    assert_eq!(rollback.files(".vhdx"), fabric.seen(VM).await.disks[0].chain);
}
