//! How many VMs were protected over time, and how old their newest recovery points are.

use outrider_api::{PointAgeClass, ProtectionSample, ProtectionTrends};
use outrider_control::protection::Protection;
use outrider_coordinator::reports::history::is_reported;
use outrider_coordinator::reports::recorder;
use outrider_proto::ids::VmKey;
use outrider_state::conditions::ConditionHistory;
use outrider_state::conditions::ProtectionClass::{
    AtRisk, Pending, Protected, Unlisted, Unscheduled,
};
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
    let history = recorder::until_now(&visible.state, &call.console.leader.protection(), now_ms);
    Ok(ProtectionTrends {
        protection: samples(&history, visible.state.jobs.pruned().ended_until_ms, now_ms),
        point_ages: point_ages(&vms, now_ms),
        without_point: vms.iter().filter(|(_, _, found)| found.newest_ms.is_none()).count(),
    })
}

/// Each sample has the worst verdict since the one before, so that no gap falls between two. The
/// last one has the verdicts of this moment.
fn samples(history: &ConditionHistory, horizon_ms: u64, now_ms: u64) -> Vec<ProtectionSample> {
    let from_ms =
        history.first_ms.max(horizon_ms).clamp(now_ms.saturating_sub(MAX_PERIOD_MS), now_ms);
    let time = |n| from_ms + (now_ms - from_ms) * n / INTERVALS;
    let vms: Vec<_> = history.vms.keys().map(|vm| history.spans(vm)).collect();
    let sample = |n: u64| {
        let mut sample = ProtectionSample { unix_ms: time(n), ..ProtectionSample::default() };
        let (start, end) = match n {
            INTERVALS => (history.last_ms, history.last_ms),
            _ => (time(n.saturating_sub(1)), time(n)),
        };
        let is_outage = history.outages.iter().any(|&(from, to)| from < end && to > start);
        for spans in &vms {
            let within = spans.iter().filter(|(time, _)| time.start <= end && time.end > start);
            let classes = within.map(|(_, verdict)| verdict.class);
            match classes.reduce(|worst, next| if worst == AtRisk { worst } else { next }) {
                None | Some(Unlisted) => {}
                Some(Unscheduled | Pending) => sample.unscheduled += 1,
                Some(Protected) if !is_outage => sample.protected += 1,
                Some(_) => sample.at_risk += 1,
            }
        }
        sample
    };
    (0..=INTERVALS).filter(|_| !vms.is_empty()).map(sample).collect()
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
    use outrider_state::conditions::ProtectionVerdict;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_gap_or_an_outage_between_two_samples_is_shown() {
        let changes = [(0, Protected), (101, AtRisk), (102, Protected)];
        let changes =
            changes.map(|(at, class)| (at, ProtectionVerdict { class, ..Default::default() }));
        let mut history =
            ConditionHistory { last_ms: 600, outages: vec![(301, 302)], ..Default::default() };
        history.vms.insert(World::new().vm(1, "hv1"), changes.into());
        for sample in samples(&history, 0, 600) {
            let at_risk = usize::from([110, 310].contains(&sample.unix_ms));
            assert_eq!((sample.protected, sample.at_risk), (1 - at_risk, at_risk), "{sample:?}");
        }
    }

    #[test]
    fn a_vm_is_in_the_age_class_of_its_newest_point() {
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

        let ages = point_ages(&vms, world.now);
        let filled = ages.iter().filter(|class| class.protected + class.at_risk > 0);
        assert_eq!(filled.map(|class| class.below_ms).collect::<Vec<_>>(), [Some(12 * HOUR_MS)]);
    }

    #[test]
    fn a_vm_whose_first_backup_is_not_overdue_is_neither_at_risk_nor_protected() {
        let verdict = ProtectionVerdict { class: Pending, ..Default::default() };
        let mut history = ConditionHistory { last_ms: 600, ..Default::default() };
        history.vms.insert(World::new().vm(1, "hv1"), vec![(0, verdict)]);

        for sample in samples(&history, 0, 600) {
            assert_eq!((sample.protected, sample.at_risk, sample.unscheduled), (0, 0, 1));
        }
    }
}
