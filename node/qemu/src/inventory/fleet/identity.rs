//! Tells a VM from a clone that was started with its UUID.

use std::path::PathBuf;
use std::sync::Arc;

use outrider_proto::ids::VmGuid;

use super::Fleet;
use crate::inventory::chain::blocking;
use crate::inventory::clones::{self, CloneSide};
use crate::inventory::machine::{Machine, top_images};

impl Fleet {
    /// Determines which VM a new monitor belongs to. Of two that run with one UUID, the copy is held
    /// back.
    pub(super) async fn identify(&self, mut machine: Machine) -> Arc<Machine> {
        let (vm, twins) = (machine.vm, &self.inner.clones);
        let images = machine.summary().await.map(|seen| top_images(&seen)).unwrap_or_default();
        let previous = twins.backed_up(vm);
        let is_missing =
            |image: &PathBuf| image.is_absolute() && matches!(image.try_exists(), Ok(false));
        let missing = blocking(move || !previous.is_empty() && previous.iter().all(is_missing));
        machine.previous_missing = missing.await.unwrap_or(false);
        let mut open = self.inner.open.lock().await;
        open.retain(|(other, _)| !other.qmp.is_closed());
        let mut is_copy = twins.knows(vm, &images);
        // Other VMs do not wait here for one that does not answer, unless two have its UUID.
        let is_twin = open.iter().any(|(other, _)| other.vm == vm);
        if !is_copy && is_twin && machine.is_here().await {
            for (other, theirs) in open.iter().filter(|(other, _)| other.vm == vm) {
                let copy = clones::which_is_clone(&images, theirs, &twins.original(vm));
                if copy == CloneSide::None || !other.is_here().await {
                    continue;
                }
                tracing::warn!(%vm, new = machine.name, other = other.name, ?copy, "two VMs were started with one UUID");
                if copy == CloneSide::New {
                    twins.note(vm, &images);
                    is_copy = true;
                } else {
                    twins.note(vm, theirs);
                    // Its monitor is opened again, and it is known as a copy then.
                    self.inner.machines.lock().remove(other.qmp.socket());
                    other.qmp.close();
                }
            }
        }
        if is_copy {
            machine.hold_back(clones::substitute_guid(vm.0, &images), clones::blocker());
        }
        let machine = Arc::new(machine);
        open.push((machine.clone(), images));
        machine
    }

    /// Learns which images an original has. If it was held back as the copy, its monitor is opened
    /// again, and it is identified anew.
    pub(crate) fn set_original(&self, vm: VmGuid, images: Vec<PathBuf>) {
        self.inner.clones.set_original(vm, images.clone());
        for machine in self.inner.machines.lock().values().filter(|m| m.uuid == vm && m.vm != vm) {
            if machine.last().is_some_and(|seen| clones::has_one_of(&top_images(&seen), &images)) {
                machine.qmp.close();
            }
        }
    }

    /// Whether another process of this host runs a VM with this one's UUID and other images.
    pub(super) fn has_clone(&self, machine: &Arc<Machine>) -> bool {
        let images = machine.last().map(|seen| top_images(&seen)).unwrap_or_default();
        let all = self.inner.machines.lock();
        let others =
            all.values().filter(|other| other.vm == machine.vm && !Arc::ptr_eq(other, machine));
        others.filter_map(|other| other.last()).any(|other| {
            let stays =
                other.realized && other.images.as_ref().is_some_and(|theirs| !theirs.leaving);
            stays && clones::which_is_clone(&images, &top_images(&other), &[]) != CloneSide::None
        })
    }
}
