//! Finds the VMs that a request covers, but that nobody has meant. Pure.

use outrider_control::restores::Selection;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::retention::moment;

use super::selection::SelectedVm;

/// A VM that has been gone for longer was deleted on purpose.
const RECENT_LOSS_MS: u64 = 7 * 24 * 3_600_000;

/// Why the VM is left out, and how to restore it all the same.
pub(super) fn reason(
    state: &State,
    request: &rpc::RestoresRequest,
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
            "no unusual change of it is known, so it is left as it is: --before TIME, or the \
             request without --before-change, replaces it"
                .to_owned()
        }),
    }
}

/// Whether `--before-change` would replace a VM that has no such change.
fn is_unaffected(
    state: &State,
    request: &rpc::RestoresRequest,
    selected: &SelectedVm<'_>,
    vm: &VmKey,
) -> bool {
    let replaces = request.options.as_ref().is_some_and(|it| it.overwrite || it.rollback);
    let names_no_point = request.before_unix_ms == 0 && selected.wanted.point_id.is_empty();
    let may_have_change =
        state.unusual_change_of(vm).is_some() || state.unassessed_point(vm).is_some();

    request.before_change && replaces && names_no_point && !may_have_change
}
