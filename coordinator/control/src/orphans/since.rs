//! Records since when a temporary condition has persisted on a host. Replicated, so that a new
//! leader does not start to count again. Small, because it contains only affected VMs, and only
//! what hosts do not report themselves. Pure.

use outrider_state::inventory::stuck::StuckConditions;

use super::{CheckpointKind, DiskChain, VmSurvey, unexplained_chain};

/// Maximum number of checkpoints without a creation time that are recorded per VM.
const MAX_UNDATED: usize = 16;

/// Number of child files in the longest chain.
pub(super) fn children(vm: &VmSurvey) -> u32 {
    let longest = vm.chains.iter().map(DiskChain::children).max().unwrap_or(0);
    u32::try_from(longest).unwrap_or(u32::MAX)
}

/// The conditions that persist at this check, with their start times from the previous one. `None`
/// if there are none.
pub(super) fn persisting(
    host: &str,
    vm: &VmSurvey,
    before: Option<&StuckConditions>,
    now_ms: u64,
) -> Option<StuckConditions> {
    let nothing = StuckConditions::default();
    let before = before.unwrap_or(&nothing);
    let children = children(vm);
    let unexplained = vm.chains.iter().any(|c| unexplained_chain(vm, c).is_some())
        || (vm.merging && children as usize > vm.checkpoints.len());
    let undated =
        vm.checkpoints.iter().filter(|c| c.kind == CheckpointKind::Recovery && c.created_ms == 0);
    let lasting = StuckConditions {
        host: host.to_owned(),
        merging_ms: vm.merging.then(|| before.merging_ms.unwrap_or(now_ms)),
        unexplained_ms: unexplained.then(|| before.unexplained_ms.unwrap_or(now_ms)),
        began_with: match (unexplained, before.unexplained_ms) {
            (false, _) => 0,
            (true, Some(_)) => before.began_with,
            (true, None) => children,
        },
        undated_ms: undated
            .map(|c| (c.id.clone(), before.undated_ms.get(&c.id).copied().unwrap_or(now_ms)))
            .take(MAX_UNDATED)
            .collect(),
    };
    let lasts = lasting.merging_ms.is_some()
        || lasting.unexplained_ms.is_some()
        || !lasting.undated_ms.is_empty();
    lasts.then_some(lasting)
}
