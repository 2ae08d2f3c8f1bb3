//! incremental: sends at most 1.2 times the chunks that really changed, according to the lab's own
//! copies.

use std::path::PathBuf;

use outrider_api as api;
use outrider_disk::{RawDisk, ReadDisk};
use outrider_process::runtime::blocking;

use super::{StepFigures, sum};
use crate::fabric::LabDemo;
use outrider_terminal::CommandError;
use outrider_terminal::output::bytes;

/// Bytes that each guest writes, scattered over its disk.
const WRITTEN_BYTES: u64 = 8 << 20;
/// Chunk size of the default dedup domain.
const CHUNK: u64 = 256 << 10;
/// Allowance per disk for the pages and the manifest of a point. They are sent too, and matter for
/// very small disks.
const METADATA_ALLOWANCE: u64 = 64 << 10;

pub(super) async fn run(demo: &mut LabDemo) -> Result<StepFigures, CommandError> {
    let mut written = 0;
    for vm in 0..demo.vms.len() {
        written += demo.guest_writes(vm, WRITTEN_BYTES, false, 1 + vm as u64).await?;
    }
    let jobs = demo.start_backup(None, api::BackupKind::Incremental).await?;
    let jobs = demo.finish(&jobs).await?;
    let mut changed = 0;
    let mut disks = 0;
    for vm in 0..demo.vms.len() {
        let point_id = demo.vms[vm].points.last().cloned().unwrap_or_default();
        let point = demo.point(vm, &point_id).await?;
        if point.kind != "incremental" {
            return Err(CommandError::new(format!(
                "the second point of {:?} must be an incremental one and is {:?}",
                demo.vms[vm].name, point.kind
            ))
            .because(point.reasons.join("; ")));
        }
        changed += changed_chunks(demo, vm).await?;
        disks += demo.vms[vm].disks.len() as u64;
    }
    let total = sum(jobs.iter().map(|j| j.stats.as_ref()));
    let allowed = changed * CHUNK * 12 / 10 + disks * METADATA_ALLOWANCE;
    demo.progress.note(format!(
        "the guests wrote {}, which changed {} of their disks; the backups read {} and sent {}",
        bytes(written),
        bytes(changed * CHUNK),
        bytes(total.read_bytes),
        bytes(total.sent_bytes)
    ));
    if total.sent_bytes > allowed {
        return Err(CommandError::new(format!(
            "the incremental sent {}, more than 1.2 x the {changed} chunks that changed",
            bytes(total.sent_bytes)
        )));
    }
    Ok(StepFigures::Incremental { stats: total, written_bytes: written, changed_chunks: changed })
}

/// Number of chunks that differ between the last two checkpoints of a VM, according to the lab's
/// copies.
async fn changed_chunks(demo: &LabDemo, vm: usize) -> Result<u64, CommandError> {
    let truths = demo.lab.truth_list(&demo.vms[vm].id()).await?;
    let [.., before, after] = truths.as_slice() else {
        return Err(CommandError::new("the lab recorded fewer than two checkpoints"));
    };
    let mut pairs = Vec::new();
    for (a, b) in before.disks.iter().zip(&after.disks) {
        if let (Some(a), Some(b)) = (a.clone(), b.clone()) {
            pairs.push((a, b));
        }
    }
    if pairs.len() != demo.vms[vm].disks.len() {
        return Err(CommandError::new(
            "the lab no longer has its copies of the last two checkpoints",
        ));
    }
    blocking::spawn(move || pairs.into_iter().map(differing).sum()).await?
}

fn differing((a, b): (PathBuf, PathBuf)) -> Result<u64, CommandError> {
    let (a, b) = (RawDisk::open(&a)?, RawDisk::open(&b)?);
    let size = a.info().size.min(b.info().size);
    let (mut x, mut y) = (vec![0; CHUNK as usize], vec![0; CHUNK as usize]);
    let mut count = 0;
    for range in &a.allocated()?.union(&b.allocated()?).align_out(CHUNK, size) {
        for at in (range.start..range.end()).step_by(CHUNK as usize) {
            let len = CHUNK.min(size - at) as usize;
            a.read_at(at, &mut x[..len])?;
            b.read_at(at, &mut y[..len])?;
            count += u64::from(x[..len] != y[..len]);
        }
    }
    Ok(count)
}
