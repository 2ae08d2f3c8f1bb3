//! Copies the PGs that the layout moves to this node, starting with the most endangered ones.

use std::collections::BTreeSet;

use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::layout::{Layout, Move, Source};

use super::audit::Audit;
use super::layout_progress::LayoutProgress;
use super::{CatchUp, CatchUpError};

impl CatchUp {
    /// Removes the progress of PGs that are no longer moving.
    pub(super) fn begin(&self, layout: &Layout) {
        let place = layout.place(&self.name);
        let comes = |m: &&Move| place.is_some_and(|me| is_new(layout, m, me));
        self.followed.send_modify(|now| {
            now.epoch = layout.epoch;
            now.looked.retain(|pg, _| layout.move_of(*pg).is_some());
            now.copied_permille.retain(|pg, _| layout.move_of(*pg).is_some());
            now.wanted =
                u32::try_from(layout.moves.iter().filter(comes).count()).unwrap_or(u32::MAX);
            if now.wanted == 0 {
                (now.done_permille, now.copied_bytes) = (0, 0);
            }
        });
    }

    /// Checks all sources of moving PGs that this node holds or will hold. Returns true if this
    /// node now has all data of the PGs that it currently serves.
    pub(super) async fn take_over(&self, layout: &Layout) -> bool {
        let Some(me) = layout.place(&self.name) else { return false };
        let looked = |m: &Move| {
            self.followed.borrow().looked.get(&m.pg).is_some_and(|epoch| *epoch >= m.since)
        };
        let mine = |m: &&Move| m.to.contains(&me) || layout.keeps(&self.name, m.pg);
        // PGs that were already checked under this layout are checked again only after all others.
        let (again, first): (Vec<_>, Vec<_>) =
            layout.moves.iter().filter(mine).partition(|m| looked(m));
        if !self.pull_from_hard_disks(layout, &first, me).await {
            return false;
        }
        let mut complete = true;
        for m in first.into_iter().chain(again) {
            let whole = self.look_at_sources(layout, m, me).await;
            if whole {
                self.followed.send_modify(|now| {
                    now.looked.insert(m.pg, layout.epoch);
                    now.done_permille = done_permille(layout, me, now);
                });
            }
            complete &= whole || !layout.keeps(&self.name, m.pg);
            if self.layout.has_changed().unwrap_or(true) {
                // The layout has changed, so the remaining sources may be different.
                return false;
            }
        }
        complete
    }

    /// Reads each source's disk once for all these moves. Returns false if the layout has changed.
    async fn pull_from_hard_disks(&self, layout: &Layout, moves: &[&Move], me: u16) -> bool {
        let (mut asked, mut is_current) = (BTreeSet::from([me]), true);
        let sources = |m: &Move| Vec::from_iter(m.sources.iter().flat_map(|s| &s.nodes).copied());
        for place in moves.iter().flat_map(|m| sources(m)).collect::<Vec<_>>() {
            let peer = &layout.nodes[usize::from(place)];
            if !is_current || !asked.insert(place) || !self.peers.health().is_preferred(peer) {
                continue;
            }
            let from_there = moves.iter().filter(|m| sources(m).contains(&place));
            let mut pgs = Vec::from_iter(from_there.map(|m| m.pg));
            pgs.sort_unstable();
            let proceed = |share, bytes| {
                self.note_copied(layout, me, &pgs, share, bytes);
                is_current = !self.layout.has_changed().unwrap_or(true);
                is_current
            };
            if let Ok(session) = self.peers.session(peer).await {
                // The comparison by id meets the same error, and reports it.
                let _ = self.pull_in_disk_order(&*session, layout, &pgs, proceed).await;
            }
        }
        is_current
    }

    /// Fetches what the sources have. Returns true if the move may take its next step.
    async fn look_at_sources(&self, layout: &Layout, m: &Move, me: u16) -> bool {
        let mut asked = BTreeSet::from([me]);
        let all: BTreeSet<u16> = m.sources.iter().flat_map(|s| s.nodes.iter().copied()).collect();
        let others = all.iter().filter(|place| **place != me);
        let others = Vec::from_iter(others.map(|place| &layout.nodes[usize::from(*place)]));
        for peer in self.peers.health().order(others) {
            let pulled = async {
                let session = self.peers.session(peer).await?;
                let passed = |id: &ChunkId, bytes| {
                    self.note_copied(layout, me, &[m.pg], share(m.pg, layout.pgs.len(), id), bytes);
                };
                self.pull(&*session, layout, m.pg, passed).await
            };
            match pulled.await {
                Ok(()) => {
                    asked.extend(layout.place(&peer.name));
                }
                Err(CatchUpError::Peer(error)) => {
                    tracing::debug!(%error, peer = %peer.name, pg = %m.pg, "a source of a placement group was not reached");
                }
                Err(error) => {
                    tracing::warn!(%error, pg = %m.pg, "cannot copy a placement group to this node");
                    return false;
                }
            }
        }
        may_advance(m, &asked, &self.followed.borrow().audit)
    }

    /// Notes that a share of these PGs is here. Receivers are notified only of complete PGs.
    fn note_copied(&self, layout: &Layout, me: u16, pgs: &[PgId], share: f64, bytes: u64) {
        self.followed.send_if_modified(|now| {
            for pg in pgs {
                let copied = now.copied_permille.entry(*pg).or_default();
                *copied = ((share * 1000.0) as u32).max(*copied);
            }
            now.copied_bytes += bytes;
            now.done_permille = done_permille(layout, me, now);
            false
        });
    }
}

/// The progress of the PGs that are new on this node.
fn done_permille(layout: &Layout, me: u16, now: &LayoutProgress) -> u32 {
    let (mut all, mut done) = (0, 0);
    for m in layout.moves.iter().filter(|m| is_new(layout, m, me)) {
        let looked = now.looked.get(&m.pg).is_some_and(|epoch| *epoch >= m.since);
        let copied = now.copied_permille.get(&m.pg).copied().unwrap_or(0);
        done += if looked || m.switched { 1000 } else { copied };
        all += 1;
    }
    done / u32::max(all, 1)
}

/// Whether a move may take its next step, after this node has fetched from the nodes in `asked`.
///
/// The switch only redirects writes, so a quorum of each source suffices. The end of the move gives
/// the sources up, and a quorum proves nothing there: any of its nodes may have lost its disk, or a
/// part of it. So a source that was not reached is given up only if the audit shows that this node
/// holds all that recovery points need.
fn may_advance(m: &Move, asked: &BTreeSet<u16>, audit: &Audit) -> bool {
    let reached = |source: &Source| source.nodes.iter().filter(|n| asked.contains(n)).count();
    let quorum = m.sources.iter().all(|source| reached(source) >= usize::from(source.enough));
    let all = m.sources.iter().all(|source| reached(source) == source.nodes.len());
    quorum && (!m.switched || all || audit.is_complete_since(m.pg, m.since))
}

/// Whether a PG moves to a node that did not hold it before.
fn is_new(layout: &Layout, m: &Move, me: u16) -> bool {
    let kept = m.sources.iter().any(|source| source.nodes.contains(&me));
    m.to.contains(&me) && !kept && usize::from(m.pg.0) < layout.pgs.len()
}

/// The share of a PG's ids that precede an id, assuming that ids are evenly distributed.
fn share(pg: PgId, pg_count: usize, id: &ChunkId) -> f64 {
    let mut head = [0; 8];
    head.copy_from_slice(&id.0[..8]);
    let place = u64::from_be_bytes(head) as f64 / 2f64.powi(64) * pg_count as f64;
    (place - f64::from(pg.0)).clamp(0.0, 1.0)
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::LayoutEpoch;

    use super::*;

    #[test]
    fn an_unreachable_source_is_given_up_only_after_an_audit_that_followed_the_switch() {
        let audited =
            |epoch| Audit { complete: [(PgId(0), LayoutEpoch(epoch))].into(), ..Audit::default() };
        let cases = [
            (false, vec![1, 2, 3], Audit::default(), true),
            (true, vec![1, 2, 3], Audit::default(), false),
            (true, vec![1, 2, 3], audited(4), false),
            (true, vec![1, 2, 3], audited(5), true),
            (true, vec![0, 1, 2, 3], Audit::default(), true),
            (true, vec![2, 3], audited(5), false),
        ];
        for (switched, asked, audit, expected) in cases {
            let sources = vec![Source::new(vec![0, 1, 2], 2)];
            let m =
                Move { pg: PgId(0), sources, to: vec![1, 2, 3], switched, since: LayoutEpoch(5) };
            let found = may_advance(&m, &asked.iter().copied().collect(), &audit);
            assert_eq!(found, expected, "switched: {switched}, reached {asked:?}, {audit:?}");
        }
    }
}
