//! Disks of storage nodes that come and go, or run out of space.

use rand::RngExt;

use super::{DAY, Family, Generator};
use crate::story::{Command, Fault, MountPoint, Step};

impl Generator {
    /// Work goes on without a disk, which an operator may wrongly give up.
    pub(super) fn mount(&mut self) {
        let node = self.any_node();
        let part = self.pick(&[MountPoint::Folder, MountPoint::Segments, MountPoint::Index]);
        self.fault(Fault::Unmount(node.clone(), part));
        self.steps.push(Step::Wait(1_500));
        if self.rng.random_ratio(1, 3) {
            self.command(Command::AcceptEmpty { node: node.clone() });
            self.steps.push(Step::Wait(2_500));
        }
        for _ in 0..self.rng.random_range(0..4) {
            let meanwhile: Family =
                self.pick(&[Self::backup, Self::backup, Self::deletion, Self::time]);
            meanwhile(self);
        }
        if self.rng.random_ratio(3, 4) {
            self.steps.push(Step::Mount(node));
        }
    }

    /// An operator deletes points because a disk is full.
    pub(super) fn make_room(&mut self) {
        let count = self.rng.random_range(2..8);
        (0..count).for_each(|_| self.backup());
        let (node, fault) = (self.any_node(), self.pick(&[Fault::Fill, Fault::Overfill]));
        self.fault(fault(node));
        for point in 1..=count {
            self.command(Command::Delete { point, last: false });
        }
        self.steps.extend([Step::Skip(4 * DAY), Step::Wait(4_000)]);
        self.command(Command::CollectGarbage);
    }
}
