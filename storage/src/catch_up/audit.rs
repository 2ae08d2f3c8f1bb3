//! Proves that this node holds every record that recovery points need of its placement groups.
//!
//! A node cannot tell from its own files whether it has lost data: a disk that was reset to a
//! snapshot looks intact, and would bring back any flag that says so. Therefore nothing is stored.
//! After a start, damage or a recovery, no PG counts as complete until a walk over the trees of all
//! recovery points has found its records here. Until then the node still serves what it has, but no
//! other copy is given up on its account.

mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use outrider_process::runtime::backoff::Backoff;
use outrider_proto::ids::{LayoutEpoch, PgId};
use outrider_proto::layout::Layout;
use outrider_proto::rpc;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::peers::Peers;
use crate::store::Store;

use self::walk::AuditFindings;
use super::layout_progress::LayoutProgress;

/// Interval between checks whether an audit is due.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longest backoff after an audit that left PGs unconfirmed.
const MAX_BACKOFF: Duration = Duration::from_secs(60);
/// Such audits are repeated in at most this part of the time, as a divisor.
const TIME_SHARE: u32 = 10;

/// The results of this process's audits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Audit {
    /// PGs that were complete, each with the layout epoch at which the last such audit began.
    pub complete: BTreeMap<PgId, LayoutEpoch>,
    /// PGs that the last audit should have confirmed, and could not.
    pub unconfirmed: BTreeSet<PgId>,
    /// Those among them that lack a record which no node of the layout has.
    pub lost: BTreeSet<PgId>,
}

impl Audit {
    /// Whether an audit that began at this layout epoch or later found the PG complete.
    pub(super) fn is_complete_since(&self, pg: PgId, epoch: LayoutEpoch) -> bool {
        self.complete.get(&pg).is_some_and(|at| *at >= epoch)
    }

    /// The PGs among `kept` that need an audit: they had none, or none since their replicas changed.
    fn due(&self, layout: &Layout, kept: &BTreeSet<PgId>) -> BTreeSet<PgId> {
        let switched = layout.moves.iter().filter(|m| m.switched && kept.contains(&m.pg));
        let outdated = switched.filter(|m| !self.is_complete_since(m.pg, m.since)).map(|m| m.pg);
        kept.iter().copied().filter(|pg| !self.complete.contains_key(pg)).chain(outdated).collect()
    }

    fn record(&mut self, layout: &Layout, kept: &BTreeSet<PgId>, findings: AuditFindings) {
        self.complete.retain(|pg, _| !findings.lacking.contains(pg));
        if !findings.partial {
            self.complete.extend(kept.difference(&findings.lacking).map(|pg| (*pg, layout.epoch)));
        }
        self.unconfirmed = self.due(layout, kept);
        self.lost = findings.lost;
    }
}

impl From<&Audit> for rpc::ReplicaAudit {
    fn from(audit: &Audit) -> Self {
        Self {
            complete_pg: audit.complete.keys().map(|pg| pg.0.into()).collect(),
            unconfirmed_pg: audit.unconfirmed.iter().map(|pg| pg.0.into()).collect(),
            lost_pg: audit.lost.iter().map(|pg| pg.0.into()).collect(),
        }
    }
}

/// The task that runs audits.
pub(crate) struct Auditor {
    pub(crate) name: String,
    pub(crate) store: Arc<Store>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) layout: watch::Receiver<Layout>,
    /// Shows how far catch-up is, and receives the results.
    pub(crate) followed: watch::Sender<LayoutProgress>,
    /// A read-only node does not catch up, and fetches nothing.
    pub(crate) read_only: bool,
    /// Maximum rate of fetching, bytes per second.
    pub(crate) rate: u64,
}

impl Auditor {
    /// Runs audits when they are due, until cancelled.
    pub(crate) async fn run(mut self, token: CancellationToken) {
        token.run_until_cancelled(self.work()).await;
    }

    async fn work(&mut self) {
        let mut backoff = Backoff::new(POLL_INTERVAL, MAX_BACKOFF, Backoff::any_seed());
        let (mut earliest, mut next) = (Instant::now(), Instant::now());
        let (mut layout, mut kept) = (Layout::default(), BTreeSet::new());
        let (mut audit, mut basis) = (Audit::default(), (0, 0));
        self.layout.mark_changed();
        loop {
            // The layout also changes when a node returns.
            if self.layout.has_changed().unwrap_or(false) {
                let before =
                    std::mem::replace(&mut layout, self.layout.borrow_and_update().clone());
                // An audit says nothing about a point that it has skipped.
                if !before.abandoned.is_subset(&layout.abandoned) {
                    audit.complete.clear();
                }
                let all = (0..=u16::MAX).take(layout.pgs.len()).map(PgId);
                kept = all.filter(|pg| layout.keeps(&self.name, *pg)).collect();
                audit.complete.retain(|pg, _| kept.contains(pg));
                audit.lost.retain(|pg| kept.contains(pg));
                backoff.reset();
                next = earliest;
            }
            // A recovery lists points that no audit has looked for.
            let basis_now = (self.store.status().damaged, self.store.losses().catalogue_hash());
            if std::mem::replace(&mut basis, basis_now) != basis_now {
                audit.complete.clear();
            }
            if self.store.has_lost_its_disk().await {
                if !std::mem::take(&mut audit.complete).is_empty() {
                    tracing::error!(dir = %self.store.dir().display(), "the segment files are gone; is the disk mounted?");
                }
                audit.unconfirmed.clone_from(&kept);
                next = Instant::now() + POLL_INTERVAL;
            }
            let due = audit.due(&layout, &kept);
            audit.unconfirmed.retain(|pg| due.contains(pg));
            self.publish(&audit);
            if !due.is_empty() && Instant::now() >= next && self.may_begin(&layout) {
                let began = Instant::now();
                audit.record(&layout, &kept, Box::pin(self.walk(&layout, &kept)).await);
                let took = began.elapsed();
                earliest = Instant::now() + took;
                next = earliest;
                if !audit.unconfirmed.is_empty() {
                    next += backoff.next_wait().max(took * TIME_SHARE);
                }
                let unconfirmed = audit.unconfirmed.len();
                tracing::info!(unconfirmed, lost = audit.lost.len(), "placement groups audited");
                continue;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// An audit needs the leader's catalogue, and the root records of the nodes that can be reached.
    fn may_begin(&self, layout: &Layout) -> bool {
        (self.read_only || self.followed.borrow().compared >= layout.epoch)
            && self.store.losses().rootless().is_some()
    }

    fn publish(&self, audit: &Audit) {
        self.followed.send_if_modified(|now| {
            let changed = now.audit != *audit;
            if changed {
                now.audit = audit.clone();
            }
            changed
        });
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::layout::Move;

    use super::*;

    fn pgs<const N: usize>(numbers: [u16; N]) -> BTreeSet<PgId> {
        numbers.map(PgId).into()
    }

    #[test]
    fn only_a_walk_over_all_trees_confirms_a_placement_group() {
        let mut layout = Layout { epoch: LayoutEpoch(1), ..Layout::default() };
        let (mut audit, kept) = (Audit::default(), pgs([0, 1, 2]));
        assert_eq!(audit.due(&layout, &kept), kept, "a start forgets everything");
        audit.record(&layout, &kept, AuditFindings { partial: true, ..AuditFindings::default() });
        assert_eq!(audit.unconfirmed, kept, "an unreachable page may refer to any of them");
        audit.record(
            &layout,
            &kept,
            AuditFindings { lacking: pgs([1]), ..AuditFindings::default() },
        );
        assert_eq!(audit.unconfirmed, pgs([1]));

        layout.epoch = LayoutEpoch(2);
        let (sources, to) = (vec![], vec![]);
        layout.moves.push(Move { pg: PgId(2), sources, to, switched: true, since: layout.epoch });
        assert_eq!(audit.due(&layout, &kept), pgs([1, 2]));
        audit.record(
            &layout,
            &kept,
            AuditFindings { lacking: pgs([0]), ..AuditFindings::default() },
        );
        assert_eq!(audit.unconfirmed, pgs([0]), "an earlier result is withdrawn");
        assert!(audit.is_complete_since(PgId(2), layout.epoch));
    }
}
