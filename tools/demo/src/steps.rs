//! The steps of the demo. Each performs one action on the fabric, checks its result, and returns
//! its figures.

mod clean;
mod first_backup;
mod incremental;
mod leader_killed;
mod migrate;
mod restore;
mod restore_to;
mod storage_killed;

use std::path::PathBuf;

use futures::future::LocalBoxFuture;
use outrider_api as api;
use outrider_terminal::CommandError;
pub(super) use restore_to::{RestoreTo, check_target, run as restore_to};
use serde::Serialize;

use super::fabric::LabDemo;

/// What a step measured.
#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(super) enum StepFigures {
    Setup {},
    FirstBackup {
        #[serde(flatten)]
        stats: api::BackupStats,
        jobs: usize,
        compared_bytes: u64,
    },
    Incremental {
        #[serde(flatten)]
        stats: api::BackupStats,
        written_bytes: u64,
        changed_chunks: u64,
    },
    Migration {
        #[serde(flatten)]
        stats: api::BackupStats,
        vm: String,
        from: String,
        to: String,
        written_bytes: u64,
        lab_read_bytes: u64,
        lab_reread_bytes: u64,
        attempts: usize,
        compared_bytes: u64,
    },
    LeaderKilled {
        #[serde(flatten)]
        stats: api::BackupStats,
        vm: String,
        killed_leader: u64,
        new_leader: u64,
        attempts: usize,
        compared_bytes: u64,
    },
    StorageKilled {
        #[serde(flatten)]
        stats: api::BackupStats,
        vm: String,
        killed: String,
        attempts: usize,
        compared_bytes: u64,
    },
    Restore {
        vm: String,
        restored_as: String,
        host: String,
        compared_bytes: u64,
        duration_ms: u64,
    },
    HostsClean {
        vms: usize,
        reference_points: usize,
        open_duties: u64,
    },
    RestoreTo {
        files: Vec<PathBuf>,
    },
    #[cfg(unix)]
    Qemu(crate::qemu::QemuFigures),
}

/// A step: its name in the JSON, its title, and its function.
pub(super) struct Step {
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) run:
        for<'a> fn(&'a mut LabDemo) -> LocalBoxFuture<'a, Result<StepFigures, CommandError>>,
}

/// The steps, in order.
pub(super) const STEPS: &[Step] = &[
    Step {
        name: "first-backup",
        title: "First backup of the whole group",
        run: |s| Box::pin(first_backup::run(s)),
    },
    Step {
        name: "incremental",
        title: "The guests write; an incremental backup sends only what has changed",
        run: |s| Box::pin(incremental::run(s)),
    },
    Step {
        name: "migrate-mid-backup",
        title: "A VM is live-migrated in the middle of its backup; the new host finishes it",
        run: |s| Box::pin(migrate::run(s)),
    },
    Step {
        name: "leader-killed",
        title: "The leading coordinator crashes during a backup",
        run: |s| Box::pin(leader_killed::run(s)),
    },
    Step {
        name: "storage-killed",
        title: "A storage node crashes during a backup, and is started again",
        run: |s| Box::pin(storage_killed::run(s)),
    },
    Step {
        name: "restore",
        title: "A VM is restored on another host under another name",
        run: |s| Box::pin(restore::run(s)),
    },
    Step { name: "hosts-clean", title: "The hosts are clean", run: |s| Box::pin(clean::run(s)) },
];

/// Sums the statistics of jobs.
pub(super) fn sum<'a>(
    stats: impl Iterator<Item = Option<&'a api::BackupStats>>,
) -> api::BackupStats {
    let mut total = api::BackupStats::default();
    for s in stats.flatten() {
        total.disk_bytes += s.disk_bytes;
        total.changed_bytes += s.changed_bytes;
        total.read_bytes += s.read_bytes;
        total.reread_bytes += s.reread_bytes;
        total.zero_bytes += s.zero_bytes;
        total.known_bytes += s.known_bytes;
        total.patch_saved_bytes += s.patch_saved_bytes;
        total.sent_bytes += s.sent_bytes;
        total.resent_bytes += s.resent_bytes;
        total.reused_pages += s.reused_pages;
        total.adopted_pages += s.adopted_pages;
        total.chunks_new += s.chunks_new;
        total.chunks_known += s.chunks_known;
        total.stored_bytes += s.stored_bytes;
        total.duration_ms += s.duration_ms;
        total.sampled_chunks += s.sampled_chunks;
    }
    total
}
