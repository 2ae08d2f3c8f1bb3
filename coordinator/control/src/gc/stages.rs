//! The stages of a garbage collection, and when each ends.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::LayoutEpoch;
use outrider_proto::rpc::CollectionStep;

use super::{BackupAttempt, GcController, GcNode, GcResult};
use crate::settings::RetentionConfig;
use crate::time::Now;

/// Interval of GC runs when nothing was deleted. Failed backups also leave unreferenced data.
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// The same while a storage node is full.
pub(super) const MAX_INTERVAL_WHEN_FULL: Duration = Duration::from_secs(3600);
/// The part of the stored data that a GC run should remove, as a divisor. A GC run reads the
/// pages of all recovery points, however little there is to remove.
const TARGET_GARBAGE_SHARE: u64 = 100;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) enum GcStage {
    #[default]
    Idle,
    Marking,
    /// Waits for an operator's confirmation. Largest share of a placement group that would be
    /// removed, in thousandths, and bytes on all nodes.
    Confirming(u32, u64),
    Condemning,
    Waiting(BTreeSet<BackupAttempt>),
    Sweeping,
}

/// A change of stage that needs a scan of the state or a leadership check first.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Transition {
    None,
    Mark,
    Wait,
    Sweep,
}

impl GcStage {
    /// The step that storage nodes may take.
    pub(super) fn step(&self) -> CollectionStep {
        match self {
            Self::Idle => CollectionStep::None,
            Self::Marking | Self::Confirming(..) => CollectionStep::Mark,
            Self::Condemning | Self::Waiting(_) => CollectionStep::Condemn,
            Self::Sweeping => CollectionStep::Sweep,
        }
    }
}

impl GcController {
    /// Ends the current stage if the storage nodes are ready for that.
    pub(super) fn transition(
        &mut self,
        now: Now,
        nodes: &BTreeMap<String, GcNode>,
        layout: LayoutEpoch,
        config: &RetentionConfig,
        is_running: impl Fn(&BackupAttempt) -> bool,
    ) -> Transition {
        if self.stage == GcStage::Idle {
            let since = now.since(*self.ended.get_or_insert(now.monotonic));
            let full = nodes.values().any(|node| node.full);
            let longest = if full { MAX_INTERVAL_WHEN_FULL } else { MAX_INTERVAL };
            let mut failures = nodes.values().filter_map(|node| node.progress.compaction.as_ref());
            let has_room_again = failures.any(|failure| failure.missing_bytes == Some(0));
            let due = self.has_garbage && (full || since >= self.pause(config))
                || since >= longest
                || has_room_again;
            if !due && !self.is_requested || now.monotonic < self.not_before {
                return Transition::None;
            }
            self.waited = since;
            return Transition::Mark;
        }
        let restarted = |node: &GcNode| {
            node.attached
                && self.stage != GcStage::Marking
                && node.progress.collection != self.number
        };
        if layout != self.layout || nodes.values().any(restarted) {
            tracing::info!(
                "garbage collection starts over: a storage node was restarted, or the layout changed"
            );
            self.start_over();
            return Transition::None;
        }
        let step = self.stage.step();
        let all_done = nodes.values().all(|node| {
            node.progress.collection == self.number && node.progress.reached >= step as i32
        });
        match &mut self.stage {
            GcStage::Marking if all_done => self.end_marking(nodes, config),
            GcStage::Confirming(..) if self.is_confirmed => self.stage = GcStage::Condemning,
            GcStage::Condemning if all_done => return Transition::Wait,
            GcStage::Waiting(attempts) => {
                attempts.retain(is_running);
                if attempts.is_empty() {
                    return Transition::Sweep;
                }
            }
            GcStage::Sweeping if all_done => {
                let freed_bytes = nodes.values().map(|node| node.progress.freed_bytes).sum();
                tracing::info!(freed_bytes, "garbage collection finished");
                (self.stage, self.ended) = (GcStage::Idle, Some(now.monotonic));
                self.last = Some(GcResult { number: self.number, at_ms: now.unix_ms, freed_bytes });
            }
            _ => {}
        }
        Transition::None
    }

    fn end_marking(&mut self, nodes: &BTreeMap<String, GcNode>, config: &RetentionConfig) {
        let worst = nodes.values().map(|node| node.progress.worst_permille).max().unwrap_or(0);
        let bytes = nodes.values().map(|node| node.progress.reclaimable_bytes).sum();
        // A GC run soon after another one finds too little to judge by.
        if self.waited >= config.collect_every {
            let stored = nodes.values().map(|node| node.stored_bytes).sum();
            self.interval = interval(self.waited, bytes, stored);
        }
        let of_group = |number: usize| -> u64 {
            nodes.values().filter_map(|node| node.progress.group_bytes.get(number)).sum()
        };
        let groups = self.payload.numbers.iter().enumerate();
        self.own_bytes = groups.map(|(number, id)| (*id, of_group(number))).collect();
        let is_unusual =
            worst > u32::from(config.confirm_percent) * 10 && bytes > config.confirm_bytes.as_u64();
        self.stage =
            if is_unusual { GcStage::Confirming(worst, bytes) } else { GcStage::Condemning };
    }

    /// Time between the last GC run and the next one.
    pub(super) fn pause(&self, config: &RetentionConfig) -> Duration {
        let interval = if self.is_awaited { Duration::ZERO } else { self.interval };
        interval.max(config.collect_every)
    }
}

/// How long to wait for the next GC run while only retention removes points: until there is
/// enough garbage, judging by what the last GC run found after it had `waited`. So the cost of
/// GC runs follows what changes, and not the size of the store.
pub fn interval(waited: Duration, garbage: u64, stored: u64) -> Duration {
    let factor = (stored / TARGET_GARBAGE_SHARE) as f64 / garbage.max(1) as f64;
    let interval = Duration::try_from_secs_f64(waited.as_secs_f64() * factor);
    interval.unwrap_or(MAX_INTERVAL).min(MAX_INTERVAL)
}
