//! The latest moves of VMs between hosts. For operators only: nothing is decided by them.

use std::collections::VecDeque;

use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

/// Number of moves that are kept.
const MAX_MOVES: usize = 100;

/// A move, as follow has decided it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VmMove {
    pub vm: VmKey,
    /// Name of the VM at that time.
    pub name: String,
    pub from: String,
    pub to: String,
    pub at_ms: u64,
}

/// The latest moves, oldest first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MoveHistory(VecDeque<VmMove>);

impl MoveHistory {
    pub(crate) fn add(&mut self, one: VmMove) {
        if self.0.len() >= MAX_MOVES {
            self.0.pop_front();
        }
        self.0.push_back(one);
    }

    /// The moves of some VMs.
    pub(crate) fn only(&self, wanted: impl Fn(&VmKey) -> bool) -> Self {
        Self(self.0.iter().filter(|one| wanted(&one.vm)).cloned().collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The latest first.
    pub fn latest(&self) -> impl Iterator<Item = &VmMove> {
        self.0.iter().rev()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Change;
    use crate::testing::World;

    #[test]
    fn moves_are_recorded_and_their_number_is_bounded() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let place = |world: &mut World, host: &str| {
            world.apply(Change::VmPlaced { vm: vm.clone(), host: host.into() });
        };
        place(&mut world, "hv1");
        assert!(world.state.moves.is_empty(), "it was there already");
        for n in 0..MAX_MOVES + 3 {
            place(&mut world, if n % 2 == 0 { "hv2" } else { "hv1" });
        }
        let latest = world.state.moves.latest().next().expect("a move");
        assert_eq!((latest.from.as_str(), latest.to.as_str()), ("hv1", "hv2"));
        assert_eq!(world.state.moves.latest().count(), MAX_MOVES);
    }
}
