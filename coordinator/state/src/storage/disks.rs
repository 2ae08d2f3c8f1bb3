//! Which storage nodes have held data. A node whose disk is not mounted cannot know that itself: its
//! data folder looks like that of a new one.

use outrider_proto::ids::NodeIncarnation;
use serde::{Deserialize, Serialize};

use super::StorageState;
use super::desired_layout::LayoutRefusal;
use crate::{Outcome, Refusal, State};

/// What is known about the disk of a storage node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// It holds records.
    InUse,
    /// It held records, and the node has started without them. The node gets no session.
    Missing,
    /// The node may start without records.
    Blank,
}

/// What changes a [`DiskState`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskEvent {
    FoundData,
    FoundEmpty,
    /// An operator has confirmed that the former data will not return.
    AcceptedEmpty,
}

impl StorageState {
    /// Whether a node waits for its disk, or for an operator to give that up.
    pub fn awaits_disk(&self, node: &str) -> bool {
        self.disks.get(node) == Some(&DiskState::Missing) && self.relies_on(node)
    }

    /// The state that operators see for a node without a session.
    pub fn detached_state(&self, node: &str) -> &'static str {
        if self.awaits_disk(node) { "empty" } else { "offline" }
    }

    /// A node whose disk is missing. That disk may hold what seems lost.
    pub fn node_without_disk(&self) -> Option<&str> {
        self.disks.keys().map(String::as_str).find(|node| self.awaits_disk(node))
    }

    /// The nodes that have to confirm the end of a lock and the removal of a point. Those that await their
    /// disks are left out while each root record is also on one of the others. A disk that returns enforces
    /// its own locks, and gets the removal records from them.
    pub fn confirming_nodes(&self) -> Vec<String> {
        let all = &self.layout.nodes;
        let present: Vec<_> = all.iter().filter(|node| !self.awaits_disk(node)).cloned().collect();
        let are_enough = all.len() - present.len() < usize::from(self.layout.min_durable);
        if are_enough && !present.is_empty() { present } else { all.clone() }
    }

    /// False once an operator has drained or given up the node.
    fn relies_on(&self, node: &str) -> bool {
        let desired = self.desired.of(node);
        !desired.removing && (!desired.leaving || self.layout.place(node).is_some())
    }

    /// Whether some data cannot have become durable without this node.
    fn is_required_replica(&self, node: &str) -> bool {
        let durable = usize::from(self.layout.min_durable);
        self.layout.place(node).is_some_and(|place| {
            self.layout.pgs.iter().any(|row| row.len() <= durable && row.contains(&place))
        })
    }
}

impl State {
    /// Whether an empty data folder on this node needs an operator's answer.
    pub fn expects_data_on(&self, node: &str) -> bool {
        let has_held_data = match self.storage.disks.get(node) {
            Some(disk) => *disk != DiskState::Blank,
            // The state may come from 0.2 or before, or from a state backup before the first point.
            None => self.storage.is_required_replica(node) && self.stored_points().next().is_some(),
        };
        has_held_data && self.storage.relies_on(node)
    }

    pub(crate) fn change_disk(&mut self, node: String, event: DiskEvent) -> Outcome {
        if let Err(refusal) = self.storage.known(&node) {
            return Refusal::Layout(refusal).into();
        }
        let expects_data = self.expects_data_on(&node);
        let disk = match event {
            DiskEvent::FoundData => DiskState::InUse,
            DiskEvent::FoundEmpty if expects_data => DiskState::Missing,
            DiskEvent::AcceptedEmpty if expects_data && !self.storage.awaits_disk(&node) => {
                return Refusal::Layout(LayoutRefusal::NotEmpty(node)).into();
            }
            DiskEvent::FoundEmpty | DiskEvent::AcceptedEmpty => DiskState::Blank,
        };
        self.storage.disks.insert(node, disk);
        Outcome::Done
    }

    /// A commit relies on these nodes, which may stop before their next status report.
    pub(crate) fn note_disks_in_use(&mut self, witnesses: &[(String, NodeIncarnation)]) {
        let used = witnesses.iter().map(|(node, _)| (node.clone(), DiskState::InUse));
        self.storage.disks.extend(used);
    }
}

/// What has happened to a node that awaits its disk.
pub fn found_empty(node: &str) -> String {
    format!("storage node {node} held data, but has found its data folder empty and takes no data")
}

#[cfg(test)]
mod tests {
    use super::DiskEvent::{AcceptedEmpty, FoundData, FoundEmpty};
    use super::*;
    use crate::Change;
    use crate::testing::World;

    /// Three replicas, and a point with a receipt of `s1`.
    fn after_a_backup(level: u32, min_durable: u8) -> World {
        let mut w = World::at_level(level);
        for node in ["s2", "s3"] {
            w.storage(node, 1);
        }
        let layout = &mut w.state.storage.layout;
        layout.nodes = ["s1", "s2", "s3"].map(str::to_owned).into();
        (layout.pgs, layout.min_durable) = (vec![vec![0, 1, 2]], min_durable);
        assert!(!w.state.expects_data_on("s1"));
        let vm = w.vm(1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        assert!(matches!(w.commit(job, epoch), Outcome::Committed(_)));
        w
    }

    fn waits_after(w: &mut World, node: &str, event: DiskEvent) -> bool {
        assert_eq!(w.apply(Change::StorageDisk { node: node.into(), event }), Outcome::Done);
        w.state.storage.awaits_disk(node)
    }

    #[test]
    fn only_a_node_that_held_data_waits_and_an_answer_counts_once() {
        let w = &mut after_a_backup(crate::levels::LEVEL, 2);
        assert!(!waits_after(w, "s3", FoundEmpty), "it may have missed the backup");
        let early = w.apply(Change::StorageDisk { node: "s1".into(), event: AcceptedEmpty });
        assert_eq!(early, Refusal::Layout(LayoutRefusal::NotEmpty("s1".into())).into());
        let events =
            [FoundEmpty, FoundData, FoundEmpty, AcceptedEmpty, FoundEmpty, FoundData, FoundEmpty];
        let waits = events.map(|event| waits_after(w, "s1", event));
        assert_eq!(waits, [true, false, true, false, false, false, true]);
    }

    #[test]
    fn the_layout_tells_what_an_earlier_release_has_not_recorded() {
        let w = after_a_backup(9, 3);
        assert!(w.state.storage.disks.is_empty() && w.state.expects_data_on("s3"));
    }

    #[test]
    fn removals_wait_for_missing_disks_that_may_hold_all_replicas() {
        let w = &mut after_a_backup(crate::levels::LEVEL, 2);
        waits_after(w, "s1", FoundEmpty);
        assert_eq!(w.state.storage.confirming_nodes(), ["s2", "s3"]);
        waits_after(w, "s2", FoundData);
        waits_after(w, "s2", FoundEmpty);
        assert_eq!(w.state.storage.confirming_nodes(), ["s1", "s2", "s3"]);
        assert_eq!(w.state.storage.node_without_disk(), Some("s1"));
    }
}
