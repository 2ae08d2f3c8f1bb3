//! Decides when a VM is read in full because its host crashed (promise 4).
//!
//! After a crash, backups use the hypervisor's coarse map, so that no recovery point is missed.
//! Only reading everything proves that the map contains every change. This full read happens at one
//! of the group's runs, within the time that the group allows. The full reads are spread over that
//! time, so that not all VMs of a dead host are read at once.
//!
//! After a recovery of the coordinators or a quick rollback, the next run reads everything.

use std::hash::{DefaultHasher, Hash, Hasher};

use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::coordinators::recovery;
use outrider_state::groups::BackupPolicy;
use outrider_state::points::bindings::IncrementalBase;

/// Why such a run reads everything.
const CHECK_REASON: &str =
    "the VM's host crashed or was restarted, and change tracking was not proven since";
const ROLLBACK_REASON: &str = "a quick rollback has compared only what change tracking named";

/// Why the VM's next run reads everything, if [`is_due`] returns true.
pub fn why(state: &State, vm: &VmKey) -> &'static str {
    if state.must_check(vm) {
        recovery::NO_BASE_REASON
    } else if state.awaits_comparison(vm) {
        ROLLBACK_REASON
    } else {
        CHECK_REASON
    }
}

/// Whether the VM's next run must read everything.
pub fn is_due(state: &State, vm: &VmKey, now_ms: u64) -> bool {
    if state.must_check(vm) || state.awaits_comparison(vm) {
        return true;
    }
    let Some(base) = state.bases.get(vm).filter(|base| base.binding.tracking_unproven) else {
        return false;
    };
    let policy = state.policy_of(vm);
    let fallback = BackupPolicy::default();
    let taken_ms = state.points.get(&base.binding.point).map_or(0, |point| point.taken_ms);
    due(base, policy.unwrap_or(&fallback), taken_ms, spread(vm), now_ms)
}

/// `taken_ms`: time of the bound recovery point. `spread`: position of the VM within the allowed
/// time, from 0 to 255.
fn due(
    base: &IncrementalBase,
    policy: &BackupPolicy,
    taken_ms: u64,
    spread: u8,
    now_ms: u64,
) -> bool {
    // A stored mark without a time may be of any age, so its check is due now.
    let Some(since) = base.unproven_since_ms else { return true };
    let within = policy.check_within_ms;
    if within == 0 {
        return true;
    }
    let last_run = since.saturating_add(within) <= now_ms.saturating_add(policy.every_ms);
    // The first run after the crash is incremental, to meet the recovery point objective.
    let quick_one_done = taken_ms > since;
    // Between one eighth and seven eighths of the allowed time.
    let share = within / 8 + (within / 256 * 3 / 4).saturating_mul(spread.into());
    last_run || (quick_one_done && since.saturating_add(share) <= now_ms)
}

/// A number that is the same for a VM at every leader of one release. Its value does not matter.
fn spread(vm: &VmKey) -> u8 {
    let mut hasher = DefaultHasher::new();
    vm.to_string().hash(&mut hasher);
    hasher.finish().to_le_bytes()[0]
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::{DAY_MS, HOUR_MS};
    use outrider_state::testing::World;
    use outrider_state::{Change, Outcome};

    use super::*;

    fn crashed() -> IncrementalBase {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
        w.bind(job, epoch, point);
        w.apply(Change::TrackingUnproven { vm: vm.clone() });
        IncrementalBase { unproven_since_ms: Some(10 * DAY_MS), ..w.state.bases[&vm].clone() }
    }

    #[test]
    fn the_check_comes_at_the_vms_share_of_the_time_and_never_too_late() {
        let base = crashed();
        let hourly = BackupPolicy { every_ms: HOUR_MS, ..BackupPolicy::default() };
        let weekly = BackupPolicy { every_ms: 7 * DAY_MS, ..BackupPolicy::default() };
        let at_once = BackupPolicy { check_within_ms: 0, ..hourly.clone() };
        let asked = BackupPolicy::default();
        // Policy, time of the bound point, spread, now, due?
        let table = [
            (&hourly, 9 * DAY_MS, 0, 10 * DAY_MS + HOUR_MS, false, "first the quick one"),
            (&hourly, 11 * DAY_MS, 0, 10 * DAY_MS + 20 * HOUR_MS, false, "its share is later"),
            (&hourly, 11 * DAY_MS, 0, 11 * DAY_MS + HOUR_MS, true, "its share has come"),
            (&hourly, 11 * DAY_MS, 128, 11 * DAY_MS + HOUR_MS, false, "its share is later"),
            (&hourly, 11 * DAY_MS, 128, 14 * DAY_MS, true, "its share has come"),
            (&hourly, 9 * DAY_MS, 255, 17 * DAY_MS - HOUR_MS, true, "no run would follow in time"),
            (&weekly, 9 * DAY_MS, 255, 10 * DAY_MS + HOUR_MS, true, "no run would follow in time"),
            (&at_once, 9 * DAY_MS, 255, 10 * DAY_MS + 1, true, "the policy says so"),
            (&asked, 11 * DAY_MS, 128, 11 * DAY_MS, false, "not yet"),
            (&asked, 9 * DAY_MS, 255, 20 * DAY_MS, true, "too late already"),
        ];
        for (policy, taken, share, now, expected, why) in table {
            assert_eq!(due(&base, policy, taken, share, now), expected, "{why} ({share})");
        }
        let old = IncrementalBase { unproven_since_ms: None, ..base };
        assert!(due(&old, &hourly, 11 * DAY_MS, 255, 11 * DAY_MS), "its mark has no time");
    }
}
