//! How many VMs were protected over time, and how old their newest recovery points are.

use outrider_api::reports::{PointAgeClass, ProtectionSample, ProtectionTrends};
use outrider_control::protection::{Condition, Protection, grace_ms};
use outrider_coordinator::reports::history::{self, is_reported};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::inventory::vms::Vm;

use super::{DAY_MS, HOUR_MS};
use crate::error::ApiResult;
use crate::http::call::Call;

const MAX_PERIOD_MS: u64 = 30 * DAY_MS;
const INTERVALS: u64 = 60;
/// Upper bounds of the age classes, in hours. One more class has the older points.
const AGE_CLASS_HOURS: [u64; 6] = [1, 4, 12, 24, 48, 7 * 24];

type JudgedVm<'s> = (&'s VmKey, &'s Vm, &'s Protection);

pub(super) async fn show(call: Call) -> ApiResult<ProtectionTrends> {
    let (visible, now_ms) = (call.visible(), call.console.now_ms());
    let vms = visible.vms().filter_map(|(key, vm, found)| Some((key, vm, found?)));
    let vms: Vec<_> = vms.filter(|(_, vm, found)| is_reported(vm, found)).collect();
    Ok(ProtectionTrends {
        protection: samples(&visible.state, &vms, now_ms),
        point_ages: point_ages(&vms, now_ms),
        without_point: vms.iter().filter(|(_, _, found)| found.newest_ms.is_none()).count(),
    })
}

/// The past is judged by today's schedules; the last sample is the verdict of today.
fn samples(state: &State, vms: &[JudgedVm<'_>], now_ms: u64) -> Vec<ProtectionSample> {
    let Some(first_seen_ms) = vms.iter().map(|(_, vm, _)| vm.first_seen_ms).min() else {
        return Vec::new();
    };
    let known_from_ms = first_seen_ms.max(state.jobs.pruned().ended_until_ms);
    let from_ms = known_from_ms.clamp(now_ms.saturating_sub(MAX_PERIOD_MS), now_ms);
    let time = |n| from_ms + (now_ms - from_ms) * n / INTERVALS;
    let sample = |n| ProtectionSample { unix_ms: time(n), ..ProtectionSample::default() };
    let mut samples: Vec<_> = (0..=INTERVALS).map(sample).collect();
    let (mut runs, _) = history::backups(state, from_ms, now_ms);
    for &(key, vm, protection) in vms {
        let group = protection.group.and_then(|id| state.groups.get(&id));
        let schedule = group.filter(|group| group.policy.every_ms > 0);
        let runs = runs.remove(key).unwrap_or_default();
        let mut made = runs.complete_points(state, key);
        made.extend(runs.before);
        made.sort_unstable();
        for sample in &mut samples {
            let at_ms = sample.unix_ms;
            let is_now = at_ms == now_ms;
            let is_gone = vm.gone_since_ms.is_some_and(|gone_ms| gone_ms <= at_ms);
            if !is_now && at_ms < vm.first_seen_ms {
                continue;
            }
            let Some(group) = schedule.filter(|group| is_now || group.created_ms <= at_ms) else {
                sample.unscheduled += 1;
                continue;
            };
            let max_age_ms = group.policy.every_ms.saturating_add(grace_ms(group.policy.every_ms));
            let newest_ms = made[..made.partition_point(|made_ms| *made_ms <= at_ms)].last();
            let is_protected = match is_now {
                true => protection.condition == Condition::Protected,
                false => !is_gone && newest_ms.is_some_and(|made_ms| at_ms - made_ms <= max_age_ms),
            };
            *if is_protected { &mut sample.protected } else { &mut sample.at_risk } += 1;
        }
    }
    samples
}

fn point_ages(vms: &[JudgedVm<'_>], now_ms: u64) -> Vec<PointAgeClass> {
    let bounds = AGE_CLASS_HOURS.map(|hours| Some(hours * HOUR_MS)).into_iter().chain([None]);
    let mut classes: Vec<_> =
        bounds.map(|below_ms| PointAgeClass { below_ms, protected: 0, at_risk: 0 }).collect();
    for (_, _, protection) in vms {
        let Some(newest_ms) = protection.newest_ms else { continue };
        let hours = now_ms.saturating_sub(newest_ms) / HOUR_MS;
        let class = &mut classes[AGE_CLASS_HOURS.partition_point(|bound| *bound <= hours)];
        *if protection.condition.is_at_risk() {
            &mut class.at_risk
        } else {
            &mut class.protected
        } += 1;
    }
    classes
}

#[cfg(test)]
mod tests {
    use outrider_control::protection::ProtectionOverview;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_vm_is_at_risk_from_a_missed_backup_until_the_next_one() {
        let mut world = World::new();
        world.now = 100 * DAY_MS;
        let vm = world.vm(1, "hv1");
        world.vm(2, "hv1");
        let id = world.group_with("daily", &vm);
        world.state.groups.get_mut(&id).expect("created").policy.every_ms = DAY_MS;
        for day in [100, 101, 102, 107, 108, 109] {
            world.now = day * DAY_MS;
            let (job, epoch) = world.leased(&vm, "hv1");
            world.commit(job, epoch);
            world.finish(job, epoch, true, None);
        }
        world.now = 109 * DAY_MS + 5 * HOUR_MS;
        let (state, overview) = (&world.state, ProtectionOverview::of(&world.state, world.now));
        let vms: Vec<_> = state.vms.iter().map(|(key, vm)| (key, vm, &overview.vms[key])).collect();

        let gap = 103 * DAY_MS + grace_ms(DAY_MS) + 1..107 * DAY_MS;
        // The first sample is of before the first backup.
        for sample in samples(state, &vms, world.now).into_iter().skip(1) {
            let at_risk = usize::from(gap.contains(&sample.unix_ms));
            let counts = (sample.protected, sample.at_risk, sample.unscheduled);
            assert_eq!(counts, (1 - at_risk, at_risk, 1), "{sample:?}");
        }
        let ages = point_ages(&vms, world.now);
        let filled = ages.iter().filter(|class| class.protected + class.at_risk > 0);
        assert_eq!(filled.map(|class| class.below_ms).collect::<Vec<_>>(), [Some(12 * HOUR_MS)]);
    }
}
