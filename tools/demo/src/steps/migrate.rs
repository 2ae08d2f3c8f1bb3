//! migrate-mid-backup: the lab blocks a backup halfway, the VM migrates with its checkpoint, and
//! the new host finishes the backup.

use outrider_api as api;
use outrider_harness::fabric::{WAIT_TIMEOUT, wait_until};
use outrider_lab::{MigrationKind, WaitFor};

use super::StepFigures;
use crate::configs::HOSTS;
use crate::fabric::LabDemo;
use outrider_terminal::CommandError;
use outrider_terminal::output::bytes;

const MIB: u64 = 1 << 20;
/// Bytes of new data, so that data sent twice would be noticed.
const WRITTEN_BYTES: u64 = 384 * MIB;
/// With at least this much to read, some leaf pages are finished halfway, and the new host must
/// reuse them.
const MIN_BYTES_FOR_ADOPTION: u64 = 320 * MIB;
/// The limit of promise 3, in bytes.
const MAX_RESENT: u64 = 64 * MIB;
const MAX_REREAD: u64 = 256 * MIB;

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    let vm = demo.by_size(0);
    let name = demo.vms[vm].name.clone();
    let written = demo.guest_writes(vm, WRITTEN_BYTES, true, 100).await?;
    let from = demo.lab_vm(vm).await?.host;
    let to = HOSTS.iter().find(|h| **h != from).copied().unwrap_or(HOSTS[0]);
    let counted_before = demo.bytes_read(vm).await?;

    let gate = demo.gate(vm, written / 2).await?;
    let jobs = demo.start_backup(Some(vm), api::BackupKind::Incremental).await?;
    demo.held(gate, &jobs).await?;
    demo.progress
        .note(format!("{name} wrote {}; its backup on {from} is paused halfway", bytes(written)));
    let checkpoints = demo.lab_vm(vm).await?.recovery_checkpoints().count();
    if checkpoints != 1 {
        return Err(CommandError::new(format!(
            "{name:?} has {checkpoints} recovery checkpoints in mid-backup, not one"
        )));
    }

    demo.lab.migrate(&demo.vms[vm].id(), to, MigrationKind::Live).await?;
    demo.lab
        .wait(WaitFor::VmOnHost { vm: demo.vms[vm].id(), host: to.into() }, WAIT_TIMEOUT)
        .await?;
    demo.progress
        .note(format!("live migration {from} -> {to} done; the checkpoint moved with the VM"));
    // The readers stay blocked until the new host has the job, so that the old host reads nothing
    // more before that.
    let job_id = jobs[0].job_id.clone();
    let taken = wait_until("the new host has the job", WAIT_TIMEOUT, async || {
        let job = demo.operator.job(&job_id).await?;
        let place = || format!("the job is {} on {:?}: {}", job.state, job.host, job.reason);
        Ok((job.host == to).then_some(()).ok_or_else(place))
    })
    .await;
    demo.lab.release_gate(gate).await?;
    taken?;
    let jobs = demo.finish(&jobs).await?;
    let job = &jobs[0];
    let stats = job.stats.unwrap_or_default();
    let counted = demo.bytes_read(vm).await? - counted_before;
    let counted_again = counted.saturating_sub(stats.changed_bytes);
    demo.progress.note(format!(
        "{to} finished the backup: of {} that had changed, {} was read twice and {} was sent twice",
        bytes(stats.changed_bytes),
        bytes(stats.reread_bytes),
        bytes(stats.resent_bytes)
    ));
    let hosts: Vec<_> = job.attempts.iter().map(|a| a.host.as_str()).collect();
    if !(hosts.contains(&from.as_str()) && job.host == to) {
        return Err(CommandError::new(format!(
            "the job was to go from {from} to {to}, but ran on {}",
            hosts.join(", ")
        )));
    }
    let measures = [
        ("sent again", stats.resent_bytes, MAX_RESENT),
        ("read again, by the job's account,", stats.reread_bytes, MAX_REREAD),
        ("read again, by the lab's account,", counted_again, MAX_REREAD),
    ];
    for (what, found, max) in measures {
        if found >= max {
            return Err(CommandError::new(format!(
                "{} were {what} after the migration; the bound is {}",
                bytes(found),
                bytes(max)
            )));
        }
    }
    if written >= MIN_BYTES_FOR_ADOPTION && stats.adopted_pages == 0 {
        return Err(CommandError::new(format!(
            "half of {} were read before the migration, but the new host took over no page of it",
            bytes(written)
        )));
    }
    let compared = demo.verify(vm, &job.point_id).await?;
    demo.progress.note("the recovery point was read back, and is identical to the checkpoint");
    Ok(StepFigures::Migration {
        stats,
        vm: name,
        from,
        to: to.to_owned(),
        written_bytes: written,
        lab_read_bytes: counted,
        lab_reread_bytes: counted_again,
        attempts: job.attempts.len(),
        compared_bytes: compared,
    })
}
