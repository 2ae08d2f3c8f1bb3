//! Rule F22: the original that a recovery has left on its host never is the VM again. Pure.
//!
//! The filter for clones applies this rule, and shows such an instance under an id of its own.

use outrider_proto::ids::{VmGuid, VmKey};
use outrider_state::inventory::superseded::SupersededInstance;
use outrider_state::inventory::vms::Vm;
use outrider_state::{Change, State};

use super::clones::overlap;
use super::copy_ended;
use crate::events::{FollowEvent, VmInstance};

/// The record that matches an instance, unless that has the present images of its VM.
pub(super) fn record_of<'s>(
    host: &str,
    instance: &VmInstance,
    state: &'s State,
) -> Option<&'s SupersededInstance> {
    let key = &instance.facts.vm;
    let vm = state.vms.get(key).filter(|vm| vm.host.as_deref() != Some(host))?;
    let now = &instance.facts.traits.images;
    let known = &vm.traits.images;

    state.superseded_instances(key).find(|former| {
        if former.images.is_empty() || now.is_empty() {
            return former.host == host && !instance.facts.clustered;
        }

        let is_outdated = has_images_of(vm, former);
        if !is_outdated && overlap(&now.top, &known.top) {
            return false;
        }

        let has_its_path = now
            .top
            .iter()
            .any(|image| former.images.iter().any(|former_image| former_image.path == image.path));
        overlap(&now.top, &former.images)
            || overlap(&now.backing, &former.images)
            || former.host == host && (is_outdated || has_its_path)
    })
}

/// Whether the VM was recovered on this host, whose images the state does not have yet.
pub(super) fn awaits_images_from(host: &str, key: &VmKey, state: &State) -> bool {
    let vm = state.vms.get(key).filter(|vm| vm.host.as_deref() == Some(host));

    vm.is_some_and(|vm| vm.superseded.iter().any(|former| has_images_of(vm, former)))
}

/// Until the new host reports, the state has the images of the original.
fn has_images_of(vm: &Vm, former: &SupersededInstance) -> bool {
    let known = &vm.traits.images;

    known.host == former.host
        && vm.host.as_ref() != Some(&former.host)
        && overlap(&known.top, &former.images)
}

/// The instance under an id of its own, as a VM that cannot be backed up.
pub(super) fn as_superseded(host: &str, instance: &VmInstance) -> VmInstance {
    let key = &instance.facts.vm;
    let hash = blake3::hash(format!("superseded\0{key}\0{host}").as_bytes());
    let guid = VmGuid::from_bytes(std::array::from_fn(|i| hash.as_bytes()[i]));

    let mut shown = instance.clone();
    shown.facts.vm.guid = guid;
    shown.facts.is_clone = true;
    shown.facts.traits.superseded_by = Some(key.guid);
    shown.facts.held_back = format!("the recovered VM {key} has taken its place");
    shown.facts.held_back_remedy = format!("turn it off on host {host}, and delete it there");
    shown
}

/// Ends the records of deleted originals that only their host identifies, so that the recovered VM
/// can migrate there.
pub(super) fn deletions(event: &FollowEvent, state: &State) -> Vec<Change> {
    let is_on =
        |former: &SupersededInstance, host: &str| former.host == host && former.images.is_empty();

    match event {
        FollowEvent::Gone { host, vm: key } => {
            let records = state.vms.get(key).into_iter().flat_map(|vm| &vm.superseded);
            records.filter(|former| is_on(former, host)).map(|_| copy_ended(key, host)).collect()
        }
        FollowEvent::Inventory { host, vms, .. } => {
            let is_listed = |key: &VmKey| vms.iter().any(|instance| instance.facts.vm == *key);
            let deleted = state.vms.iter().filter(|(key, vm)| {
                vm.superseded.iter().any(|former| is_on(former, host)) && !is_listed(key)
            });
            deleted.map(|(key, _)| copy_ended(key, host)).collect()
        }
        _ => Vec::new(),
    }
}
