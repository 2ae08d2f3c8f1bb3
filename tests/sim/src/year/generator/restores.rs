//! The restores and rollbacks of a year, with their options and their faults.

use rand::RngExt;
use rand::seq::IndexedRandom;

use super::{Generator, NAMES};
use crate::year::oracle::VmNumber;
use crate::year::story::{
    BackupStage, Course, PointChoice, Purpose, Restore, YearStep, cluster_of, hosts_of,
};

/// A restore in place makes so many calls of the hypervisor for each VM.
const CALLS_PER_RESTORE: u8 = 10;

impl Generator {
    pub(super) fn overwrite(&mut self) -> Option<()> {
        let vm = self.existing_vm()?;
        self.overwrite_all(vec![vm])
    }

    pub(super) fn overwrite_several(&mut self) -> Option<()> {
        let numbered_vms = (0..).zip(&self.vms).filter(|(_, vm)| self.is_there(vm));
        let numbers = Vec::from_iter(numbered_vms.map(|(number, _)| number));
        let count = self.any(&[2, 2, 3]);
        let vms = Vec::from_iter(numbers.sample(&mut self.rng, count).copied());
        if vms.is_empty() { None } else { self.overwrite_all(vms) }
    }

    fn overwrite_all(&mut self, vms: Vec<VmNumber>) -> Option<()> {
        let new_guid = self.one_in(4);
        self.restore_in_place(Restore { vms, new_guid, ..Restore::default() })
    }

    pub(super) fn roll_back(&mut self) -> Option<()> {
        let vms = vec![self.existing_vm()?];
        self.roll_back_all(Restore { vms, ..Restore::default() })
    }

    pub(super) fn roll_back_group(&mut self) -> Option<()> {
        let group = Some(self.group());
        self.roll_back_all(Restore { group, ..Restore::default() })
    }

    fn roll_back_all(&mut self, selection: Restore) -> Option<()> {
        let quick = self.one_in(2);
        let keep_replaced = self.one_in(8);
        let migrates = self.one_in(8);
        let purpose = Purpose::RollBack;
        self.restore_in_place(Restore { purpose, quick, keep_replaced, migrates, ..selection })
    }

    fn restore_in_place(&mut self, mut restore: Restore) -> Option<()> {
        match self.rng.random_range(0..10) {
            0 => restore.migrates = true,
            1 => restore.during_backup = Some(BackupStage::Queued),
            2 => restore.during_backup = Some(BackupStage::Running),
            3 => restore.keep_replaced = true,
            _ => {}
        }
        self.restore(restore)
    }

    pub(super) fn recover(&mut self) -> Option<()> {
        let host = self.working_host()?;
        let vm = self.pick(|own, vm| !own.is_there(vm))?;
        let has_own_host = self.vm(vm).cluster.is_none() && self.one_in(3);
        self.vm(vm).cluster = cluster_of(host);

        let host = (!has_own_host).then(|| host.to_owned());
        let new_guid = self.one_in(4);
        let purpose = Purpose::Recover;
        self.restore(Restore { purpose, vms: vec![vm], host, new_guid, ..Restore::default() })
    }

    pub(super) fn recover_group(&mut self) -> Option<()> {
        self.pick(|own, vm| !own.is_there(vm))?;
        let group = self.group();
        self.recover_members(group, None)
    }

    /// One member of a group is deleted, and the agents of another one are cut off while it runs.
    pub(super) fn recover_group_in_silence(&mut self) -> Option<()> {
        let lost_vm = self.existing_vm()?;
        let running_vm = self.existing_vm().filter(|vm| *vm != lost_vm)?;
        let cluster = self.vm(running_vm).cluster?;
        let place =
            if self.one_in(3) { self.any(&Vec::from_iter(hosts_of(cluster))) } else { cluster };

        let group = self.group();
        for vm in [lost_vm, running_vm] {
            self.push(YearStep::Protect { vm, group: group.clone() });
        }
        self.push(YearStep::Night);
        self.remove(lost_vm);
        self.recover_members(group, Some(place.to_owned()))
    }

    fn recover_members(&mut self, group: String, silent: Option<String>) -> Option<()> {
        let group = Some(group);
        let new_guid = self.one_in(4);
        let host = self.working_host().filter(|_| silent.is_none() && self.one_in(3));
        let host = host.map(str::to_owned);
        let purpose = Purpose::Recover;
        self.restore(Restore { purpose, group, host, new_guid, silent, ..Restore::default() })
    }

    /// A copy may be made of any VM, and need not have a name of its own.
    pub(super) fn copy(&mut self) -> Option<()> {
        let vm = self.pick(|_, _| true)?;
        let host = self.working_host()?;
        let name = self.one_in(2).then(|| self.any(&NAMES));
        let own_name = self.vm(vm).name;
        let copy = self.add(name.unwrap_or(own_name), host, Some(vm))?;

        self.restore(Restore {
            purpose: Purpose::Copy(copy),
            vms: vec![vm],
            name: name.map(str::to_owned),
            host: Some(host.to_owned()),
            ..Restore::default()
        })
    }

    /// Sometimes the operator is not content with the result, and tries again with any point.
    fn restore(&mut self, mut restore: Restore) -> Option<()> {
        restore.point = self.point();
        restore.course = self.course(&restore);
        if self.one_in(5) {
            // What follows another event has fewer calls than a whole restore.
            let is_whole = restore.course == Course::Awaited;
            let max_calls = if is_whole { CALLS_PER_RESTORE } else { CALLS_PER_RESTORE / 2 };
            restore.agent_killed_after = Some(self.rng.random_range(0..=max_calls));
        }
        let may_stay_unfinished = restore.vms.len() != 1 && restore.course != Course::Awaited;
        restore.twice = if may_stay_unfinished { !self.one_in(4) } else { self.one_in(6) };
        self.push(YearStep::Restore(restore.clone()));

        let tries_again = match restore.course {
            Course::CancelledAfter(_) | Course::RefusedAfter(_) | Course::InstantDiscarded => {
                !self.one_in(3)
            }
            _ => restore.purpose != Purpose::Recover && self.one_in(4),
        };
        if !tries_again {
            return Some(());
        }

        restore.point = self.point();
        restore.course = Course::Awaited;
        restore.agent_killed_after = None;
        self.push(YearStep::Restore(restore))
    }

    fn course(&mut self, restore: &Restore) -> Course {
        let is_for_one_vm = restore.vms.len() == 1;
        let can_be_instant =
            is_for_one_vm && !restore.migrates && restore.purpose != Purpose::RollBack;
        let starts_vms = !matches!(restore.purpose, Purpose::Copy(_));
        // Otherwise the refusal may hit the cleanup of that backup.
        let can_be_refused = restore.during_backup.is_none();

        let max_calls = if is_for_one_vm { CALLS_PER_RESTORE } else { 2 * CALLS_PER_RESTORE };
        let calls = self.rng.random_range(0..=max_calls);
        match self.rng.random_range(0..13) {
            0 | 1 => Course::CancelledAfter(calls),
            2 | 3 if can_be_refused => Course::RefusedAfter(calls),
            4 if starts_vms => Course::SlowBoot,
            5 if can_be_instant => Course::InstantFinished,
            6 if can_be_instant => Course::InstantDiscarded,
            5 | 6 if !is_for_one_vm => Course::SlowBoot,
            _ => Course::Awaited,
        }
    }

    fn point(&mut self) -> PointChoice {
        let age = self.any(&[0, 0, 1, 2]);
        self.any(&[
            PointChoice::Newest,
            PointChoice::Newest,
            PointChoice::Before(age),
            PointChoice::Before(age),
            PointChoice::Id(age),
        ])
    }
}
