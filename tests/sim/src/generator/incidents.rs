//! Sequences of three or more steps that single steps would rarely form by chance.

use rand::RngExt;

use super::jobs::{JOB_MS, UPLOAD_MS};
use super::{DAY, Family, Generator, HOUR};
use crate::story::{BucketFault, CacheFault, Command, Fault, Step, VmEvent};

pub(super) const ALL: &[Family] = &[
    Generator::migration_in_a_partition,
    Generator::late_cancellations,
    Generator::restart_with_full_disks,
    Generator::backups_of_deleted_data,
    Generator::fewer_replicas_of_corrupt_data,
    Generator::state_from_before_a_change,
    Generator::recovery_without_nodes,
    Generator::site_loss,
    Generator::removal_of_the_last_replica,
    Generator::deletion_with_a_slow_node,
    Generator::decayed_bucket,
    Generator::deleted_group,
    Generator::clock_ahead_of_a_calendar,
];

impl Generator {
    /// The old host of a job is cut off, and then the new one.
    fn migration_in_a_partition(&mut self) {
        let vm = self.any_vm();
        let moves = self.steps.iter().filter(|step| **step == Step::Vm(vm, VmEvent::Migrate));
        let [first, second] = [["h1", "h2"], ["h2", "h1"]][moves.count() % 2];
        self.command(Command::Backup { vm });
        self.steps.push(Step::Wait(self.rng.random_range(UPLOAD_MS)));
        self.fault(Fault::Isolate(first.to_owned()));
        self.steps.extend([Step::Vm(vm, VmEvent::Migrate), Step::Wait(1_500), Step::Heal]);
        self.fault(Fault::Isolate(second.to_owned()));
        self.steps.extend([Step::Wait(self.rng.random_range(5_000..8_000)), Step::Heal]);
    }

    /// Backups are cancelled around their commit and the hand-over of their base.
    fn late_cancellations(&mut self) {
        let vm = self.any_vm();
        for _ in 0..10 {
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(self.rng.random_range(UPLOAD_MS.end..JOB_MS)));
            self.command(Command::CancelJob);
            self.steps.push(Step::Wait(2 * JOB_MS));
        }
    }

    fn restart_with_full_disks(&mut self) {
        self.full_disk();
        self.steps.push(Step::Wait(1_000));
        for machine in (1..=self.shape.coordinators).map(|n| format!("c{n}")) {
            self.steps.extend([Step::Fault(Fault::Crash(machine.clone())), Step::Start(machine)]);
        }
        self.steps.push(Step::Wait(2_000));
        self.command(Command::CollectGarbage);
        self.steps.push(Step::Wait(18_000));
    }

    /// Each backup needs the chunks that garbage collection is removing.
    fn backups_of_deleted_data(&mut self) {
        let vm = self.any_vm();
        for _ in 0..5 {
            self.command(Command::Delete { point: 0, last: true });
            self.steps.extend([Step::Skip(4 * DAY), Step::Wait(self.rng.random_range(600..1_500))]);
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(1_500));
        }
    }

    fn fewer_replicas_of_corrupt_data(&mut self) {
        let node = self.any_node();
        for _ in 0..5 {
            let record = self.rng.random_range(0..1000);
            self.fault(Fault::Corrupt(node.clone(), record));
        }
        self.command(Command::ApplyLayout { replicas: 1, min_durable: 0 });
        self.steps.push(Step::Wait(3_000));
    }

    fn state_from_before_a_change(&mut self) {
        let (node, by) = (self.any_node(), self.start_spare_node());
        let change = self.pick(&[
            Command::Replace { node, by },
            Command::Group { group: 0, vm: 0, own_keys: true, lock_days: 0, daily: false },
            Command::ApplyLayout { replicas: 1, min_durable: 0 },
        ]);
        self.command(change);
        self.backups(0);
        self.steps.push(Step::Wait(5_000));
        self.backup();
        self.set_coordinators_back();
        self.maybe_confirm();
    }

    /// An operator deletes points that look lost because storage nodes are off.
    fn recovery_without_nodes(&mut self) {
        self.backup();
        for node in (2..=self.nodes).map(|n| format!("s{n}")) {
            self.crash(node);
        }
        if self.rng.random() {
            self.command(Command::Recover);
        } else {
            self.set_coordinators_back();
        }
        self.maybe_confirm();
        self.steps.push(Step::Wait(2_000));
        (0..2).for_each(|point| self.command(Command::Delete { point, last: true }));
    }

    /// The coordinators are lost together with all replicas of some data.
    fn site_loss(&mut self) {
        self.start_spare_node();
        self.fault(Fault::LoseCoordinators);
        (1..=self.shape.replicas).for_each(|n| self.fault(Fault::Empty(format!("s{n}"))));
    }

    /// A node is off and is removed, just after others have lost their disks.
    fn removal_of_the_last_replica(&mut self) {
        let node = "s1".to_owned();
        self.crash(node.clone());
        (2..=self.shape.replicas).for_each(|n| self.fault(Fault::Empty(format!("s{n}"))));
        self.command(Command::RemoveNode { node, force: true, lose_data: false });
    }

    fn deletion_with_a_slow_node(&mut self) {
        let (point, node) = (self.any_point(), self.any_node());
        self.command(Command::Delete { point, last: true });
        self.fault(Fault::Slow(node, 1_200));
        self.steps.extend([Step::Skip(4 * DAY), Step::Wait(4_000), Step::Heal]);
    }

    /// Damage is found, the caches are lost, and copies go on.
    fn decayed_bucket(&mut self) {
        self.copy_policy(0, false, 0);
        self.steps.push(Step::Wait(2_000));
        for _ in 0..4 {
            let object = self.rng.random_range(0..4);
            self.fault(Fault::Bucket(BucketFault::Rot(object)));
        }
        if self.rng.random_ratio(1, 3) {
            self.command(Command::Delete { point: 0, last: true });
        }
        self.command(Command::CheckTarget { verify: true });
        self.fault(Fault::Cache(CacheFault::Empty));
        self.steps.push(Step::Wait(1_500));
        self.backups(0);
    }

    fn deleted_group(&mut self) {
        let (vm, delete_points) = (self.any_vm(), self.rng.random_ratio(1, 4));
        self.copy_policy(0, false, vm);
        self.command(Command::DeleteGroup { group: 0, delete_points });
        self.group();
    }

    /// A wrong date completes a calendar, and is corrected within `delete_delay`.
    fn clock_ahead_of_a_calendar(&mut self) {
        let (group, vm) = (0, self.any_vm());
        self.command(Command::Group { group, vm, own_keys: false, lock_days: 0, daily: false });
        self.command(Command::Keep { group, last: 0, daily: 3, monthly: 0 });
        for day in 0..4 {
            let next = if day < 3 {
                Step::Skip(DAY)
            } else {
                Step::Fault(Fault::SharedClock(40 * 86_400))
            };
            self.steps.extend([next, Step::Wait(2_000)]);
            self.command(Command::Backup { vm });
            self.steps.push(Step::Wait(1_000));
        }
        self.steps.extend([Step::Skip(HOUR / 3), Step::Wait(2_000), Step::Heal, Step::Wait(2_000)]);
    }
}
