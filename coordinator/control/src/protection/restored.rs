//! Recognises the VMs that restores have created, for as long as their jobs are kept.

use std::collections::HashMap;

use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{RestoreKind, Work};

/// The originals of restored VMs.
pub(super) struct RestoredVms<'s> {
    by_key: HashMap<&'s VmKey, &'s VmKey>,
    /// Only an instant recovery reports the key of its VM before its end.
    by_host_and_name: HashMap<(&'s str, &'s str), &'s VmKey>,
}

impl<'s> RestoredVms<'s> {
    pub(super) fn of(state: &'s State) -> Self {
        let mut restored = Self { by_key: HashMap::new(), by_host_and_name: HashMap::new() };

        for job in state.jobs.iter() {
            let Work::Restore(restore) = &job.work else { continue };
            let instant_vm = job.registered_vm.as_ref().filter(|_| !job.has_ended());
            let makes_vm = matches!(restore.kind, RestoreKind::Vm | RestoreKind::Instant);

            if let Some(vm) = job.restored_vm.as_ref().or(instant_vm) {
                restored.by_key.insert(vm, &job.vm);
            } else if makes_vm && job.lease().is_some() {
                restored
                    .by_host_and_name
                    .insert((restore.host.as_str(), restore.name.as_str()), &job.vm);
            }
        }
        restored
    }

    /// The VM from whose recovery point this one was restored.
    pub(super) fn original(&self, key: &VmKey, vm: &'s Vm) -> Option<&'s VmKey> {
        let running = || self.by_host_and_name.get(&(vm.host.as_deref()?, vm.name.as_str()));
        self.by_key.get(key).or_else(running).copied()
    }
}
