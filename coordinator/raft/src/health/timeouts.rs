//! Derives from the members' reports how long to wait for slow disks. Pure.
//!
//! Two figures describe a disk. Its typical flush extends every timeout, also the one for a leader
//! that has died. Its slowest recent flush extends only the waits for members that still answer.
//! So one stall does not delay the next failover.

use std::time::Duration;

use super::diagnosis::{quorum, quorum_flush, voters};
use crate::peers::PeerView;

/// An entry may wait for a mark and its own flush, on the leader and then on a follower.
const FLUSHES_PER_COMMIT: u32 = 4;
/// Slow disks extend no timeout by more than this.
pub(crate) const MAX_ALLOWANCE: Duration = Duration::from_secs(30);
/// Even a good disk stalls now and then, for example while its array switches controllers.
const MIN_STALL_LIMIT: Duration = Duration::from_secs(6);
/// Leaves time for an election within the 30 seconds after which work has to continue.
const MAX_STALL_LIMIT: Duration = Duration::from_secs(20);

/// What the disks of the fastest quorum do. No other leader would be faster.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct QuorumDisks {
    typical: Duration,
    /// `None` unless a quorum answers.
    slowest: Option<Duration>,
}

impl QuorumDisks {
    pub(super) fn of(views: &[PeerView]) -> Self {
        let answers = |id| views.iter().any(|view| view.id == id && view.reachable);
        let reports = voters(views).filter(|(id, _)| answers(*id));
        let mut peaks_ms: Vec<u64> = reports.map(|(_, report)| report.flushes.slowest_ms).collect();
        peaks_ms.sort_unstable();

        let slowest = peaks_ms.get(quorum(views) - 1).copied().map(Duration::from_millis);
        Self { typical: quorum_flush(views), slowest }
    }

    /// The time that typical flushes add to a commit.
    pub(crate) fn typical_allowance(self) -> Duration {
        MAX_ALLOWANCE.min(self.typical * FLUSHES_PER_COMMIT)
    }

    /// The time that a leader adds to its waits for a quorum. `streak` is how long its Raft has been
    /// busy with writes. Without a quorum that answers, the disks are not what it waits for.
    pub(super) fn leader_allowance(self, own_slowest: Duration, streak: Duration) -> Duration {
        let Some(slowest) = self.slowest else { return self.typical_allowance() };
        let allowance = slowest.max(own_slowest) * FLUSHES_PER_COMMIT + streak;
        allowance.clamp(self.typical_allowance(), MAX_ALLOWANCE)
    }

    /// The age at which a single flush counts as hung, so that its member must not lead.
    pub(crate) fn stall_limit(self) -> Duration {
        MAX_STALL_LIMIT.min(MIN_STALL_LIMIT + self.slowest.unwrap_or_default() * 2)
    }

    /// How long after a vote a member starts no election, because the votes may still be on their way
    /// to the disks. It doubles with each of the `elections` that have found no leader, until it
    /// covers the slowest flushes. `random` keeps the members from standing at the same moment.
    pub(crate) fn election_pause(
        self,
        own_typical: Duration,
        elections: u32,
        random: u64,
    ) -> Duration {
        let first_pause = self.typical_allowance().max(own_typical * FLUSHES_PER_COMMIT);
        let longest_pause =
            MAX_ALLOWANCE.min(self.slowest.unwrap_or_default() * FLUSHES_PER_COMMIT);
        let doubled = first_pause * (1 << elections.saturating_sub(1).min(16));
        let pause = doubled.min(longest_pause).max(first_pause);

        pause + pause * (random % 50) as u32 / 100
    }
}

#[cfg(test)]
mod tests;
