//! Has data that was written under another layout copied to the replicas of the current one.
//!
//! The other layout's replicas become sources of moves. So the usual rules hold: garbage collection
//! waits until the moves have ended, and an alarm names sources that are down.

use outrider_proto::ids::{LayoutEpoch, PgId};
use outrider_proto::layout::{Move, Source};

use super::StorageState;
use super::desired_layout::LayoutChange;
use crate::State;

/// Storage nodes by name, and how many of them together hold every durable chunk.
type Holders = (Vec<String>, usize);

impl State {
    /// Gathers the data of another state's layout.
    pub(crate) fn gather_from(&mut self, other: &StorageState) {
        let theirs = &other.layout;
        if *theirs == self.storage.layout || theirs.pgs.is_empty() {
            return;
        }
        for node in theirs.nodes.iter().filter_map(|name| other.nodes.get(name)) {
            if !self.storage.desired.was_removed(node) {
                self.storage.nodes.entry(node.name.clone()).or_insert_with(|| node.clone());
            }
        }
        let same_slices = theirs.pgs.len() == self.storage.layout.pgs.len();
        self.gather(theirs.epoch, |pg| {
            if !same_slices {
                return vec![(theirs.nodes.clone(), theirs.nodes.len())];
            }
            let replicas = Source::new(theirs.pgs[pg].clone(), theirs.min_durable);
            let moves = theirs.moves.iter().filter(|m| usize::from(m.pg.0) == pg);
            let named = |source: &Source| {
                let names = source.nodes.iter().filter_map(|n| theirs.nodes.get(usize::from(*n)));
                (names.cloned().collect(), usize::from(source.enough))
            };
            moves.flat_map(|m| &m.sources).chain([&replicas]).map(named).collect()
        });
    }

    /// Gathers the data of a layout of which only the epoch is known.
    pub fn gather_from_all(&mut self, epoch: LayoutEpoch) {
        let all: Vec<String> = self.storage.nodes.keys().cloned().collect();
        self.gather(epoch, |_| vec![(all.clone(), all.len())]);
    }

    fn gather(&mut self, epoch: LayoutEpoch, holders: impl Fn(usize) -> Vec<Holders>) {
        let epoch = epoch.max(self.storage.layout.epoch);
        self.change_layout(LayoutChange::Overtake { epoch });
        let StorageState { nodes, layout, desired: wishes, .. } = &mut self.storage;
        for (pg, id) in (0..layout.pgs.len()).zip((0..=u16::MAX).map(PgId)) {
            for (mut names, enough) in holders(pg) {
                names.retain(|name| nodes.contains_key(name) && !wishes.of(name).removing);
                for name in &names {
                    if layout.place(name).is_none() {
                        layout.nodes.push(name.clone());
                    }
                }
                let source = Source {
                    nodes: names.iter().filter_map(|name| layout.place(name)).collect(),
                    enough: u16::try_from(enough.min(names.len())).unwrap_or(u16::MAX),
                };
                let replicas = &layout.pgs[pg];
                let is_in_place = source.nodes.len() == replicas.len()
                    && source.nodes.iter().all(|node| replicas.contains(node));
                if source.nodes.is_empty() || is_in_place {
                    continue;
                }
                match layout.moves.iter_mut().find(|m| m.pg == id) {
                    // The last source of a move stands for the present replicas.
                    Some(m) => m.sources.insert(0, source),
                    None => layout.moves.push(Move {
                        pg: id,
                        sources: vec![source],
                        to: replicas.clone(),
                        switched: true,
                        since: layout.epoch,
                    }),
                }
            }
        }
    }
}
