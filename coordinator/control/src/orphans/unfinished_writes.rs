//! Rollbacks and failbacks that have not finished writing the disks of a VM. Pure.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_proto::model::vm_key;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::jobs::{Job, Work};

use super::OrphanOwner;
use crate::alarm::{Alarm, AlarmCode};

/// A write that a host has reported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnfinishedWrite {
    pub vm: VmKey,
    pub vm_name: String,
    /// Hidden disks and logs.
    pub files: Vec<String>,
    pub blocks_start: bool,
    /// What happened and what to do, in the words of the host.
    pub explanation: String,
}

impl UnfinishedWrite {
    /// The writes of a survey, without those that cannot be read.
    pub fn of_survey(survey: &rpc::Survey) -> Vec<Self> {
        let parse = |write: &rpc::UnfinishedWrite| {
            let vm = vm_key("UnfinishedWrite", write.vm.as_ref())
                .inspect_err(
                    |error| tracing::warn!(%error, "ignoring an invalid write in a survey"),
                )
                .ok()?;
            Some(Self {
                vm,
                vm_name: write.vm_name.clone(),
                files: write.files.clone(),
                blocks_start: write.blocks_start,
                explanation: write.explanation.clone(),
            })
        };
        survey.unfinished_writes.iter().filter_map(parse).collect()
    }

    /// Whether a job may be writing these disks now. Hosts report such writes, too: the others of a
    /// cluster see the job's files, and cannot tell that it runs.
    pub fn has_running_job(&self, state: &State) -> bool {
        state.jobs.running().any(|(job, _)| job.vm == self.vm && may_write_in_place(job))
    }

    /// Describes it to the operator.
    pub fn orphan(self, host: &str) -> api::Orphan {
        let why = if self.blocks_start {
            "a write into the VM's disks has not finished, so the VM cannot start"
        } else {
            "a write into the VM's disks has left these files, which do not keep it from starting"
        };

        api::Orphan {
            host: host.to_owned(),
            vm: self.vm.to_string(),
            vm_name: self.vm_name,
            what: "unfinished write".to_owned(),
            id: self.vm.guid.to_string(),
            name: self.files.first().cloned().unwrap_or_default(),
            owner: OrphanOwner::Outrider.as_str().to_owned(),
            chain: self.files,
            why: why.to_owned(),
            next: self.explanation,
            ..api::Orphan::default()
        }
    }
}

/// Whether a job can leave an unfinished write, or end one.
pub(super) fn may_write_in_place(job: &Job) -> bool {
    match &job.work {
        Work::Restore(restore) => restore.options.overwrite,
        Work::Standby(_) => true,
        Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => false,
    }
}

/// By host, the writes that keep VMs from starting.
#[derive(Debug, Default)]
pub struct BlockingWrites(BTreeMap<String, Vec<UnfinishedWrite>>);

impl BlockingWrites {
    /// Records what a host reports. A running job neither raises the alarm of its VM nor ends it,
    /// so the alarm stays the same between the attempts of a job that fails repeatedly.
    pub fn reported(&mut self, host: &str, mut writes: Vec<UnfinishedWrite>, state: &State) {
        writes.retain(|write| write.blocks_start);
        let has_reported_any = !writes.is_empty();
        writes.retain(|write| !write.has_running_job(state));

        let earlier_writes = self.0.remove(host).unwrap_or_default();
        writes.extend(earlier_writes.into_iter().filter(|write| write.has_running_job(state)));

        if has_reported_any || !writes.is_empty() {
            self.0.insert(host.to_owned(), writes);
        }
    }

    /// Whether the host has such a write, also if that has no alarm yet.
    pub fn has_any(&self, host: &str) -> bool {
        self.0.contains_key(host)
    }

    /// Drops the reports of a host that was removed from the fabric.
    pub fn forget(&mut self, host: &str) {
        self.0.remove(host);
    }

    /// One alarm for each VM, also if several hosts of a cluster report it.
    pub fn alarms(&self) -> Vec<Alarm> {
        let mut alarms = BTreeMap::new();
        for (host, writes) in &self.0 {
            for UnfinishedWrite { vm, vm_name, explanation, .. } in writes {
                let what = format!(
                    "VM {vm_name:?} on {host} cannot start, because a write into its disks has \
                     not finished"
                );
                let alarm = Alarm::new(
                    AlarmCode::WriteUnfinished,
                    format!("vm/{vm}"),
                    what,
                    explanation.as_str(),
                );
                alarms.entry(vm).or_insert(alarm);
            }
        }
        alarms.into_values().collect()
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::Outcome;
    use outrider_state::jobs::Restore;
    use outrider_state::testing::{World, backed_up};

    use super::*;

    fn write(vm: &VmKey, blocks_start: bool) -> Vec<UnfinishedWrite> {
        vec![UnfinishedWrite {
            vm: vm.clone(),
            vm_name: "web".into(),
            files: vec!["web.qcow2.hidden".into()],
            blocks_start,
            explanation: "free space".into(),
        }]
    }

    #[test]
    fn a_vm_has_one_alarm_while_any_host_reports_that_it_cannot_start() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let mut writes = BlockingWrites::default();

        writes.reported("hv1", write(&vm, false), &world.state);
        assert_eq!(writes.alarms(), []);

        for host in ["hv1", "hv2"] {
            writes.reported(host, write(&vm, true), &world.state);
        }
        let [alarm] = &writes.alarms()[..] else { panic!("{writes:?}") };
        assert!(alarm.code.is_urgent() && alarm.next == "free space", "{alarm}");

        writes.reported("hv1", Vec::new(), &world.state);
        assert_eq!(writes.alarms().len(), 1);
        writes.forget("hv2");
        assert_eq!(writes.alarms(), []);
    }

    #[test]
    fn a_running_job_neither_raises_nor_ends_the_alarm() {
        let mut world = World::new();
        let (vm, point) = backed_up(&mut world, 1, "hv1");
        let idle_state = world.state.clone();

        let manifest = world.state.points.get(&point).expect("listed").manifest;
        let mut restore = Restore::copy(point, manifest, "hv1".into(), "vm1".into());
        (restore.options.overwrite, restore.options.keep_guid) = (true, true);
        let job = world.create(&vm, Work::Restore(Box::new(restore))).expect("created");
        assert!(matches!(world.lease(job, "hv1"), Outcome::Leased(_)));

        let mut writes = BlockingWrites::default();
        writes.reported("hv2", write(&vm, true), &world.state);
        assert_eq!(writes.alarms(), []);
        assert!(writes.has_any("hv2"), "it is asked again soon");

        writes.reported("hv1", write(&vm, true), &idle_state);
        writes.reported("hv1", Vec::new(), &world.state);
        assert_eq!(writes.alarms().len(), 1);

        writes.reported("hv1", Vec::new(), &idle_state);
        assert_eq!(writes.alarms(), []);
    }
}
