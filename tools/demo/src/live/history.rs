//! The past days of the live demo. Its clocks start behind and jump from night to night, so all
//! recovery points, copies and reports are real.

use std::ffi::OsStr;

use outrider_api as api;
use outrider_harness::fabric::{WAIT_TIMEOUT, wait_until};
use outrider_lab::{Fault, FaultKind};
use outrider_proto::time::{DAY_MS, HOUR_MS};
use outrider_terminal::{CommandError, output};

use super::write;
use crate::fabric::LabDemo;
use crate::processes::Processes;

/// Of UTC.
const BACKUP_HOUR: u64 = 22;
const NIGHTLY_BYTES: u64 = 128 << 10;
const GROUPS: [(&str, &str); 4] = [
    ("databases", "--match sql-* --match mail-* --keep-daily 30"),
    ("services", "--match web-* --match app-* --match files-* --keep-daily 14"),
    ("office", "--match crm-* --match guest:* --match erp* --keep-daily 14"),
    ("development", "--match build-* --match test-* --keep-daily 7"),
];
/// It is paused for one night, so that the report has an exception.
const PAUSED_VM: &str = "web-01";
/// Its backup fails in the last night. The cause is gone by the morning, so a retry succeeds.
const FAILING_VM: &str = "mail-02";
const FAILURE: &str = "Checkpoint operation for 'mail-02' failed. Could not initiate a checkpoint \
    operation: There is not enough space on the disk. (0x80070070).";
/// The error code of a Hyper-V job that has failed.
const JOB_FAILED: u32 = 32768;

/// The times of the nightly runs, oldest first.
pub(super) struct History(Vec<u64>);

impl History {
    /// Sets the clock to the evening before the first night.
    pub(super) fn begin(days: u8, processes: &Processes) -> Result<Self, CommandError> {
        // The last night is an hour ago at least, so that playing it never overtakes the present.
        let day = (output::now() - (BACKUP_HOUR + 1) * HOUR_MS) / DAY_MS;
        let night = |ago: u8| (day - u64::from(ago)) * DAY_MS + BACKUP_HOUR * HOUR_MS;
        if days > 0 {
            processes.set_lag(output::now() - night(days) - HOUR_MS)?;
        }
        Ok(Self((0..days).rev().map(night).collect()))
    }

    pub(super) async fn play(self, demo: &LabDemo, vms: &[String]) -> Result<(), CommandError> {
        demo.progress.step(&format!("The first backup of {} VMs", vms.len()));
        let nas = demo.dir.join("nas");
        std::fs::create_dir_all(&nas)?;
        run(demo, "target add nas --node s1 --allow-local", &[nas.as_ref()]).await?;
        for (name, options) in GROUPS {
            protect(demo, name, options).await?;
        }
        for vm in demo.operator.vms("").await? {
            super::start_backup(demo, &vm.name).await?;
        }
        finish_night(demo, 1).await?;
        for (number, &night_ms) in self.0.iter().enumerate() {
            demo.progress.note(format!("the backups of {}", output::time(night_ms)));
            for (seed, vm) in (night_ms..).zip(vms) {
                write(demo, vm, NIGHTLY_BYTES, seed).await?;
            }
            let is_paused = number + 3 == self.0.len();
            if is_paused {
                run(demo, &format!("vm pause {PAUSED_VM}"), &[]).await?;
            }
            if number + 1 == self.0.len() && vms.iter().any(|vm| vm == FAILING_VM) {
                refuse_checkpoints(demo).await?;
            }
            demo.processes.set_lag(output::now().saturating_sub(night_ms))?;
            finish_night(demo, night_ms).await?;
            if is_paused {
                run(demo, &format!("vm resume {PAUSED_VM}"), &[]).await?;
            }
        }
        demo.lab.clear_faults().await?;
        demo.processes.set_lag(0)?;
        enable_standbys(demo).await?;
        run(demo, "group edit databases --test-restore-after-backup", &[]).await?;
        run(demo, "group edit office --test-restore-every 7d", &[]).await?;
        run(demo, "group edit services --test-restore-every 7d", &[]).await
    }
}

/// Standbys on the volume of their originals would raise an alarm.
async fn enable_standbys(demo: &LabDemo) -> Result<(), CommandError> {
    let folder = demo.dir.join("standbys");
    std::fs::create_dir_all(&folder)?;
    let mapping = format!("*={}", folder.display());
    let enable = "standby enable databases --to-host hv-3 --to-host hv-2 --volume";
    run(demo, enable, &[mapping.as_ref()]).await
}

async fn refuse_checkpoints(demo: &LabDemo) -> Result<(), CommandError> {
    let kind = FaultKind::JobFails {
        method: "CreateSnapshot".to_owned(),
        code: JOB_FAILED,
        description: FAILURE.to_owned(),
    };
    demo.lab.set_fault(Fault::new(kind).on_vm(FAILING_VM)).await?;
    Ok(())
}

/// Creates a group with nightly backups and off-site copies.
pub(super) async fn protect(demo: &LabDemo, name: &str, options: &str) -> Result<(), CommandError> {
    let create = format!("group create {name} {options} --zone UTC --schedule");
    run(demo, &create, &[format!("daily at {BACKUP_HOUR}:00").as_ref()]).await?;
    let copy = format!("target policy add {name} --group {name} --to nas --keep-daily 30");
    run(demo, &copy, &[]).await
}

/// Sends a stream, and waits for the backups since this time and for their copies.
async fn finish_night(demo: &LabDemo, since_ms: u64) -> Result<(), CommandError> {
    if cfg!(unix) {
        let socket = demo.dir.join("hv-1.sock");
        let rest = [socket.as_ref(), "--".as_ref(), "seq".as_ref(), "100000".as_ref()];
        run(demo, "backup stream --name erp-dump --agent", &rest).await?;
    }
    wait_until("the backups of a night have ended", 10 * WAIT_TIMEOUT, async || {
        let vms = demo.operator.vms("").await?;
        let due = vms.iter().find(|vm| {
            let has_failed = vm.name == FAILING_VM && vm.condition == "failing";
            vm.paused_by.is_empty() && !has_failed && vm.last_point_unix_ms < since_ms
        });
        let request = api::JobQuery { limit: 20, kind: "backup".to_owned(), ..Default::default() };
        let jobs = demo.operator.jobs(request).await?;
        let busy = jobs.iter().find(|job| !job.has_ended()).map(|job| &job.vm_name);
        tokio::time::sleep(std::time::Duration::from_millis(250)).await;
        Ok(due
            .map(|vm| &vm.name)
            .or(busy)
            .map_or(Ok(()), |name| Err(format!("{name} is not done"))))
    })
    .await?;
    run(demo, "target copy nas --wait", &[]).await
}

pub(super) async fn run(demo: &LabDemo, words: &str, rest: &[&OsStr]) -> Result<(), CommandError> {
    let arguments = Vec::from_iter(words.split(' ').map(OsStr::new).chain(rest.iter().copied()));
    demo.command(&arguments, 10 * WAIT_TIMEOUT).await.map(drop)
}
