//! Finds the VMs that a request covers, but that nobody has meant. Pure.

use outrider_api as api;
use outrider_control::restores::Selection;
use outrider_proto::ids::VmKey;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::retention::moment;

use super::selection::SelectedVm;

/// A VM that has been gone for longer was deleted on purpose.
const RECENT_LOSS_MS: u64 = 7 * 24 * 3_600_000;

/// Why the VM is left out, and how to restore it all the same.
pub(super) fn reason(
    state: &State,
    request: &api::BulkRestoreRequest,
    selected: &SelectedVm<'_>,
    now_ms: u64,
) -> Option<String> {
    let key = selected.vm.as_ref()?;
    let vm = state.vms.get(key)?;

    match vm.gone_since_ms.filter(|_| !state.is_off(vm)) {
        Some(gone_ms) => {
            let was_gone =
                gone_ms < request.before_unix_ms || now_ms.saturating_sub(gone_ms) > RECENT_LOSS_MS;

            (was_gone && selected.selection == Selection::GroupMember).then(|| {
                format!(
                    "it has been gone since {}, so it counts as deleted: `outrider restore --vm \
                     {}` brings it back",
                    moment(gone_ms),
                    quote(&vm.name)
                )
            })
        }
        None => is_unaffected(state, request, selected, key).then(|| {
            "its data has no unusual change, so it is left as it is; to replace it all the same, \
             add --before TIME"
                .to_owned()
        }),
    }
}

/// Whether `--before-change` would replace a VM that has no such change, or no longer has it.
fn is_unaffected(
    state: &State,
    request: &api::BulkRestoreRequest,
    selected: &SelectedVm<'_>,
    vm: &VmKey,
) -> bool {
    let replaces = request.options.overwrite;
    let names_no_point = request.before_unix_ms == 0 && selected.wanted.point_id.is_empty();
    if !(request.before_change && replaces && names_no_point) {
        return false;
    }

    // It may have been restored by this very request, whose repetition has to check that.
    let is_at_held_point = || {
        let held = state.unusual_change_of(vm).map(|(held, _)| state.last_intact(held).id);
        held.is_some() && held == selected.point.as_ref().ok().map(|point| point.id)
    };
    state.last_clean_ms(vm, u64::MAX).is_none()
        && state.unassessed_point(vm).is_none()
        && !is_at_held_point()
}
