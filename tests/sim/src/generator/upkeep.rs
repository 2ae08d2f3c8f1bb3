//! Stories in which every member returns to an old image, or a repair lacks the space.

use rand::RngExt;

use super::{Family, Generator};
use crate::story::{BUCKET, Command, CopyRules, Fault, Shape, Step, Story};

/// Earlier seeds stay those that find other mutants.
const FIRST_SEED: u64 = 500_000;
/// Time in which a change reaches the bucket, and the storage nodes' state backups.
const SYNC_TIME: Step = Step::Wait(20_000);

/// Whether all members return to old images in the story of a seed.
pub(crate) fn has_old_images(seed: u64) -> bool {
    seed >= FIRST_SEED && seed % 20 == 8
}

/// Whether a storage node dies beside crowded ones in the story of a seed.
pub(crate) fn has_crowded_nodes(seed: u64) -> bool {
    seed >= FIRST_SEED && seed % 20 == 18
}

impl Generator {
    pub(super) fn image_story(mut self) -> Story {
        self.shape = Shape { vms: 2, disk_kib: 0, ..self.shape };
        let (group, vm) = (0, 0);
        self.command(Command::Group { group, vm, own_keys: false, lock_days: 0, daily: false });
        self.command(Command::Keep { group, last: 3, daily: 0, monthly: 0 });
        self.command(Command::CopyPolicy(CopyRules { last: 3, ..CopyRules::default() }));
        self.back_up_times(vm, 3);
        self.steps.extend([SYNC_TIME, Step::Fault(Fault::SnapshotAll)]);

        for _ in 0..self.rng.random_range(1..=4) {
            let change: Family = self.pick(&[
                Self::hold,
                Self::hold,
                Self::copy_with_own_keys,
                Self::backup,
                Self::lock,
                Self::key,
            ]);
            change(&mut self);
        }
        self.steps.push(SYNC_TIME);
        if self.rng.random_ratio(1, 4) {
            self.fault(Fault::Isolate(BUCKET.to_owned()));
        }
        self.fault(Fault::SetAllBack);

        // An operator who accepts everything lets the policies expire what they can.
        for _ in 0..2 {
            self.back_up_times(vm, 3);
            self.maybe_confirm();
            self.command(Command::AcceptRetention { group });
            self.command(Command::MaintainTarget);
            self.time();
            self.steps.extend([Step::Heal, SYNC_TIME]);
        }
        Story { shape: self.shape, steps: self.steps }
    }

    pub(super) fn crowding_story(mut self) -> Story {
        // With `min_durable` 1, the dead node may have the only copy of something, and is awaited.
        let (nodes, replicas, min_durable) = (4, 3, 2);
        self.shape = Shape { nodes, replicas, min_durable, pgs: 8, disk_kib: 0, ..self.shape };
        self.nodes = nodes;
        for vm in 0..self.shape.vms {
            let count = self.rng.random_range(8..14);
            self.back_up_times(vm, count);
        }

        let (node, room_percent) = (self.any_node(), self.pick(&[5, 20, 20, 35, 50, 100]));
        self.steps.extend([SYNC_TIME, Step::DieCrowded(node, room_percent)]);
        Story { shape: self.shape, steps: self.steps }
    }

    fn hold(&mut self) {
        let point = self.any_point();
        self.command(Command::Hold { point });
    }

    fn copy_with_own_keys(&mut self) {
        let (group, vm) = (1, 1);
        self.command(Command::Group { group, vm, own_keys: true, lock_days: 0, daily: false });
        self.command(Command::CopyPolicy(CopyRules { group, ..CopyRules::default() }));
        self.back_up_times(vm, 1);
    }

    fn back_up_times(&mut self, vm: u8, count: u8) {
        for _ in 0..count {
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(2_000));
        }
    }
}
