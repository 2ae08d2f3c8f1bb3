//! Estimates how long both sides are off in a switch. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{PlanItem, StandbyOperation as Kind};
use outrider_state::State;
use outrider_state::facts::BackupKind;
use outrider_state::standby::{Operation, Step};

use crate::schedule::timing::span;

/// What a job takes without any data, mostly for its calls to the hypervisor.
const STEP_MS: u64 = 3_000;
/// 100 MB/s, for a VM whose backups were too small to show their speed.
const ASSUMED_BYTES_PER_MS: u64 = 100_000;
/// The duration of a smaller backup is mostly that of its checkpoint.
const MIN_MEASURED_BYTES: u64 = 1 << 30;

/// The downtime in milliseconds, if the operation shuts a side down. `plan` has the hosts' findings.
pub fn estimate_ms(
    state: &State,
    original: &VmKey,
    operation: &Operation,
    plan: &[PlanItem],
) -> Option<u64> {
    // The VM of an unplanned failover is down already, or of no use.
    if operation.kind == Kind::UnplannedFailover {
        return None;
    }

    let steps = operation.plan(original, state).ok()?;
    let shutdown = steps.iter().position(|step| *step == operation.shutdown())?;
    let history = state.history(state.standbys.vms.get(original)?.active().unwrap_or(original));

    let mut figures = history.iter().rev().map(|point| &point.stats);
    let measured = figures.find(|stats| stats.read_bytes >= MIN_MEASURED_BYTES);
    let bytes_per_ms = measured
        .and_then(|stats| stats.read_bytes.checked_div(stats.duration_ms))
        .unwrap_or(ASSUMED_BYTES_PER_MS);

    // The last backup is taken to be as large as the latest incremental one. Its data is read, and
    // then written to the other side.
    let incremental = history.iter().rfind(|point| point.kind == BackupKind::Incremental);
    let changed_bytes = incremental.map_or(0, |point| point.stats.changed_bytes);
    let full_read_bytes = plan.iter().map(|item| item.full_read_bytes).fold(0, u64::saturating_add);
    let bytes = changed_bytes.saturating_mul(2).saturating_add(full_read_bytes);

    let step_count = (steps.len() - shutdown) as u64;
    Some((bytes / bytes_per_ms.max(1)).saturating_add(step_count * STEP_MS))
}

/// The line of the plan for an estimate.
pub fn plan_item(downtime_ms: u64) -> PlanItem {
    let text = format!(
        "about {}, plus the time that the guest needs to shut down and to boot",
        span(downtime_ms)
    );
    PlanItem::new("downtime", text)
}

/// The disks that the coordinators know to be read in full. The hosts add those whose format is
/// the reason.
pub(super) fn full_reads(state: &State, original: &VmKey, operation: &Operation) -> Vec<PlanItem> {
    let Ok(steps) = operation.plan(original, state) else { return Vec::new() };
    if !steps.contains(&operation.shutdown()) {
        return Vec::new();
    }

    let side = state.standbys.vms[original].active().unwrap_or(original);
    let reason = if state.policy_of(side).is_some_and(|policy| policy.options.no_change_tracking) {
        "its group has change tracking turned off"
    } else if !steps.contains(&Step::BackUpAhead) && !state.bases.contains_key(side) {
        "the VM has no change tracking yet; back it up first to avoid that"
    } else {
        return Vec::new();
    };

    let disks = state.latest(side).into_iter().flat_map(|point| point.disks.iter());
    disks
        .map(|disk| PlanItem::full_read(&format!("disk {}", disk.slot), disk.size_bytes, reason))
        .collect()
}
