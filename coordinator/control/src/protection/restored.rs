//! Recognises the VMs that restores have created, for as long as their jobs are kept.

use std::collections::HashMap;

use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{RestoreKind, Work};

/// The originals of restored VMs.
pub(super) struct RestoredVms<'s> {
    by_key: HashMap<&'s VmKey, &'s VmKey>,
    /// A restore reports the key of its VM only at its end.
    by_host_and_name: HashMap<(&'s str, &'s str), &'s VmKey>,
}

impl<'s> RestoredVms<'s> {
    pub(super) fn of(state: &'s State) -> Self {
        let ended = state.jobs.iter().filter_map(|job| Some((job.restored_vm.as_ref()?, &job.vm)));
        let running = state.jobs.running().filter_map(|(job, _)| match &job.work {
            Work::Restore(restore)
                if matches!(restore.kind, RestoreKind::Vm | RestoreKind::Instant) =>
            {
                Some(((restore.host.as_str(), restore.name.as_str()), &job.vm))
            }
            _ => None,
        });
        Self { by_key: ended.collect(), by_host_and_name: running.collect() }
    }

    /// The VM from whose recovery point this one was restored.
    pub(super) fn original(&self, key: &VmKey, vm: &'s Vm) -> Option<&'s VmKey> {
        let running = || self.by_host_and_name.get(&(vm.host.as_deref()?, vm.name.as_str()));
        self.by_key.get(key).or_else(running).copied()
    }
}
