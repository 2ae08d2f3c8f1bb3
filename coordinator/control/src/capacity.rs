//! How fast the backups of each protection group fill storage. Pure.

use std::collections::BTreeMap;

use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::time::DAY_MS;
use outrider_state::State;
use outrider_state::groups::roster::MembershipIndex;
use outrider_state::jobs::{JobStage, Work};

/// Number of days to judge by.
const SAMPLE_DAYS: usize = 7;

/// The groups of many VMs. VMs without a group belong to `None`.
pub struct GroupLookup<'s> {
    state: &'s State,
    roster: MembershipIndex<'s>,
    /// Thousands of points and jobs belong to few VMs.
    known: BTreeMap<&'s VmKey, Option<GroupId>>,
}

impl<'s> GroupLookup<'s> {
    pub fn of(state: &'s State) -> Self {
        Self { state, roster: MembershipIndex::of(state), known: BTreeMap::new() }
    }

    pub fn find(&mut self, key: &'s VmKey) -> Option<GroupId> {
        let (state, roster) = (self.state, &self.roster);
        *self.known.entry(key).or_insert_with(|| {
            let vm = state.vms.get(key)?;
            roster.group_of(key, vm).map(|(group, _)| group)
        })
    }
}

/// Bytes that backups of each group send to storage on a usual day. This is the median of the last
/// week, so that the first backup of many VMs on one day does not count.
pub fn added_per_day(state: &State, now_ms: u64) -> BTreeMap<Option<GroupId>, u64> {
    let mut groups = GroupLookup::of(state);
    let mut days: BTreeMap<Option<GroupId>, [u64; SAMPLE_DAYS]> = BTreeMap::new();
    let mut first: BTreeMap<Option<GroupId>, usize> = BTreeMap::new();
    for job in state.jobs.iter().filter(|job| matches!(job.work, Work::Backup { .. })) {
        let JobStage::Ended { at_ms, .. } = job.stage else { continue };
        let ago = usize::try_from(now_ms.saturating_sub(at_ms) / DAY_MS).unwrap_or(usize::MAX);
        let group = groups.find(state.listed_instance(&job.vm));
        let oldest = first.entry(group).or_default();
        *oldest = (*oldest).max(ago);
        if let Some(day) = days.entry(group).or_default().get_mut(ago) {
            *day += job.stats.sent_bytes;
        }
    }
    let usual = |(group, mut days): (Option<GroupId>, [u64; SAMPLE_DAYS])| {
        // Days before the group's first backup do not count.
        let count = first.get(&group).map_or(SAMPLE_DAYS, |oldest| (oldest + 1).min(SAMPLE_DAYS));
        let days = &mut days[..count];
        days.sort_unstable();
        (group, days[(count - 1) / 2].midpoint(days[count / 2]))
    };
    days.into_iter().map(usual).collect()
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::facts::RunStats;
    use outrider_state::jobs::AttemptReport;
    use outrider_state::testing::World;

    use super::*;

    fn back_up(w: &mut World, vm: &VmKey, sent_bytes: u64) {
        let (job, epoch) = w.leased(vm, "hv1");
        w.commit(job, epoch);
        let stats = RunStats { sent_bytes, ..RunStats::default() };
        let report = Box::new(AttemptReport {
            data_safe: true,
            host_clean: true,
            stats,
            ..AttemptReport::default()
        });
        w.apply(Change::Finish { job, epoch, report, retry_at_ms: None });
    }

    #[test]
    fn a_usual_day_is_not_the_one_of_the_first_backup() {
        let mut w = World::new();
        w.now = 100 * DAY_MS;
        let vm = w.vm(1, "hv1");
        back_up(&mut w, &vm, 1000);
        let added = |w: &World| added_per_day(&w.state, w.now).get(&None).copied();
        assert_eq!(added(&w), Some(1000), "nothing else is known");
        for _ in 0..3 {
            w.now += DAY_MS;
            back_up(&mut w, &vm, 4);
            back_up(&mut w, &vm, 6);
        }
        assert_eq!(added(&w), Some(10));
        w.now += 5 * DAY_MS;
        assert_eq!(added(&w), Some(0), "the backups have stopped");
    }
}
