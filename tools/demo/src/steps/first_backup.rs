//! first-backup: reads all allocated data of every VM, and creates one recovery point of each.

use super::{StepFigures, sum};
use crate::fabric::LabDemo;
use outrider_api as api;
use outrider_terminal::CommandError;
use outrider_terminal::output::{bytes, ratio};

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    let jobs = demo.start_backup(None, api::BackupKind::Incremental).await?;
    if jobs.len() != demo.vms.len() {
        return Err(CommandError::new(format!(
            "the group has {} VMs, but {} jobs were started",
            demo.vms.len(),
            jobs.len()
        )));
    }
    let jobs = demo.finish(&jobs).await?;
    for vm in 0..demo.vms.len() {
        let point_id = demo.vms[vm].points.last().cloned().unwrap_or_default();
        let point = demo.point(vm, &point_id).await?;
        if point.kind != "full" {
            return Err(CommandError::new(format!(
                "the first point of {:?} must be a full one and is {:?}",
                demo.vms[vm].name, point.kind
            )));
        }
        let s = point.stats.unwrap_or_default();
        demo.progress.note(format!(
            "{}: read {}, sent {}; {} was already stored, and {} was zeros",
            demo.vms[vm].name,
            bytes(s.read_bytes),
            bytes(s.sent_bytes),
            bytes(s.known_bytes),
            bytes(s.zero_bytes)
        ));
    }
    let total = sum(jobs.iter().map(|j| j.stats.as_ref()));
    // Only the smallest disks are verified here. The later steps verify their own points.
    let smallest = demo.by_size(usize::MAX);
    let first = demo.vms[smallest].points[0].clone();
    let compared = demo.verify(smallest, &first).await?;
    demo.progress.note(format!(
        "in all: read {}, sent {} (reduced {}); {:?} was read back, and is identical",
        bytes(total.read_bytes),
        bytes(total.sent_bytes),
        ratio(total.read_bytes, total.sent_bytes),
        demo.vms[smallest].name
    ));
    Ok(StepFigures::FirstBackup { stats: total, jobs: jobs.len(), compared_bytes: compared })
}
