//! The size of an import, and how far it is.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use indicatif::ProgressBar;
use outrider_api as api;
use outrider_proto::risk::Risk;
use outrider_terminal::output::{self, bytes};
use serde::Serialize;

/// Time between two lines when there is no terminal.
const LOG_INTERVAL_SECS: u64 = 10;

/// Upper bounds: what the fabric has already is not subtracted.
#[derive(Serialize)]
pub(super) struct ImportEstimate {
    points: usize,
    read_bytes: u64,
    /// With all replicas.
    stored_bytes: u64,
    free_bytes: u64,
}

impl ImportEstimate {
    pub(super) fn new(points: usize, read_bytes: u64, status: &api::FabricStatus) -> Self {
        let replicas = status.layout.as_ref().map_or(1, |layout| layout.replicas.max(1));
        let free_bytes = status.storage.iter().map(|node| node.free_bytes).sum();
        Self { points, read_bytes, stored_bytes: read_bytes * u64::from(replicas), free_bytes }
    }

    pub(super) fn show(&self) {
        let [read, stored, free] = [self.read_bytes, self.stored_bytes, self.free_bytes].map(bytes);
        eprintln!(
            "note: {} recovery points: up to {read} to read, and {stored} to store with all \
             replicas; the storage nodes have {free} free",
            self.points
        );
    }

    /// No free space at all means that no storage node has reported yet.
    pub(super) fn shortage(&self) -> Option<Risk> {
        let harm = "the recovery points may not fit, and full storage nodes take no backups. Add \
                    storage, or choose with --vm or --point";
        (1..self.stored_bytes).contains(&self.free_bytes).then(|| Risk::new(harm, "--ignore-space"))
    }
}

/// A bar on a terminal, and otherwise a line now and then.
pub(super) struct ImportProgress {
    bar: ProgressBar,
    points: usize,
    total_bytes: u64,
    began: Instant,
    ended_points: AtomicU64,
    lines: AtomicU64,
}

impl ImportProgress {
    pub(super) fn new(points: usize, total_bytes: u64) -> Self {
        let (bar, began) = (output::bar(), Instant::now());
        Self { bar, points, total_bytes, began, ended_points: 0.into(), lines: 0.into() }
    }

    pub(super) fn update(&self, sent_bytes: u64) {
        if self.bar.is_finished() {
            self.bar.reset();
        }
        self.bar.set_length(self.total_bytes.max(sent_bytes));
        self.bar.set_position(sent_bytes);
        let due = self.began.elapsed().as_secs() / LOG_INTERVAL_SECS;
        if self.bar.is_hidden() && self.lines.swap(due, Ordering::Relaxed) < due {
            let (point, all) = (self.ended_points.load(Ordering::Relaxed) + 1, self.points);
            let [sent, total] = [sent_bytes, self.total_bytes].map(bytes);
            self.note(&format!("recovery point {point} of {all}, {sent} of up to {total} sent"));
        }
    }

    pub(super) fn note(&self, text: &str) {
        self.bar.suspend(|| eprintln!("note: {text}"));
    }

    /// Clears the bar for the point's result.
    pub(super) fn end_point(&self) {
        self.ended_points.fetch_add(1, Ordering::Relaxed);
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_that_may_fill_the_storage_nodes_is_a_risk() {
        let shortage = |free_bytes| {
            ImportEstimate { points: 1, read_bytes: 50, stored_bytes: 100, free_bytes }.shortage()
        };

        assert!(shortage(100).is_none());
        let refusal = shortage(99).expect("a risk").unless(false).expect_err("not accepted");
        assert_eq!(refusal.option, "--ignore-space");
    }
}
