//! The space that protection groups use.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_process::runtime::blocking;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;

use crate::api::operator::OperatorService;

impl OperatorService {
    pub async fn group_space(&self) -> api::GroupSpaceList {
        api::GroupSpaceList { groups: self.leader.group_space().await }
    }

    pub async fn storage_usage(&self) -> api::StorageUsage {
        let space = self.leader.group_space().await;
        let overview = self.leader.protection();
        let state = self.read(State::clone);

        let groups = blocking::run(move || sums(&state, |vm| overview.vms.get(vm)?.group, &space));
        api::StorageUsage { groups: groups.await }
    }
}

/// Reads all recovery points. Those of a VM that is not listed count as in no group, and so does
/// the `space` of a group that was removed.
fn sums(
    state: &State,
    group_of: impl Fn(&VmKey) -> Option<GroupId>,
    space: &[api::GroupSpace],
) -> Vec<api::GroupUsage> {
    let mut groups = BTreeMap::<&str, api::GroupUsage>::new();

    let mut group_names = BTreeMap::new();
    for (vm, _) in state.listed() {
        let group = group_of(vm).and_then(|id| state.groups.get(&id));
        let name = group.map_or("", |group| group.name.as_str());
        group_names.insert(vm, name);
        groups.entry(name).or_default().vms += 1;
    }

    let damaged = state.damaged_points();
    for point in state.points.backups() {
        let name = group_names.get(&point.vm).copied().unwrap_or_default();
        let usage = groups.entry(name).or_default();
        usage.points += 1;
        usage.damaged_points += u64::from(damaged.contains(&point.id));
        usage.logical_bytes += point.disks.iter().map(|disk| disk.size_bytes).sum::<u64>();
        usage.unique_bytes += point.stats.sent_bytes;
    }

    for group in space {
        let usage = groups.entry(&group.group_name).or_default();
        usage.added_bytes_per_day += group.added_bytes_per_day;
        if let Some(own_bytes) = group.own_bytes {
            *usage.own_bytes.get_or_insert(0) += own_bytes;
        }
    }

    let named = |(name, usage): (&str, _)| api::GroupUsage { group: name.to_owned(), ..usage };
    groups.into_iter().map(named).collect()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::PointId;
    use outrider_state::Change;
    use outrider_state::facts::DiskInfo;
    use outrider_state::testing::World;

    use super::*;

    /// Commits a point of a disk of 100 bytes that has added 10 bytes.
    fn back_up(world: &mut World, vm: &VmKey) -> PointId {
        let (job, epoch) = world.leased(vm, "hv1");
        let mut proposal = world.proposal(job, epoch);
        proposal.disks = vec![DiskInfo { id: "d1".into(), size_bytes: 100, slot: "0:0".into() }];
        proposal.stats.sent_bytes = 10;
        let point = proposal.point;

        world.apply(Change::Commit(Box::new(proposal)));
        world.finish(job, epoch, true, None);
        world.apply(Change::SourcesClosed { job, epoch });
        point
    }

    fn space(group: &str, added_bytes_per_day: u64, own_bytes: Option<u64>) -> api::GroupSpace {
        let group_name = group.to_owned();

        api::GroupSpace { group_name, added_bytes_per_day, own_bytes, ..Default::default() }
    }

    #[test]
    fn each_group_has_the_sums_of_its_vms_and_the_others_have_one_row() {
        let mut world = World::new();
        let [member, single, _without_points] = [1, 2, 3].map(|n| world.vm(n, "hv1"));
        let group = world.group_with("web", &member);
        let damaged = back_up(&mut world, &member);
        back_up(&mut world, &member);
        back_up(&mut world, &single);
        world.apply(Change::Damage { node: "s1".into(), points: vec![(damaged, 1)] });

        let removed_group = space("", 2, None);
        let spaces = [space("", 1, Some(7)), space("web", 5, None), removed_group];
        let groups = sums(&world.state, |vm| (*vm == member).then_some(group), &spaces);

        let without_group = api::GroupUsage {
            group: String::new(),
            vms: 2,
            points: 1,
            damaged_points: 0,
            logical_bytes: 100,
            unique_bytes: 10,
            added_bytes_per_day: 3,
            own_bytes: Some(7),
        };
        let web = api::GroupUsage {
            group: "web".into(),
            vms: 1,
            points: 2,
            damaged_points: 1,
            logical_bytes: 200,
            unique_bytes: 20,
            added_bytes_per_day: 5,
            own_bytes: None,
        };
        assert_eq!(groups, [without_group, web]);
    }
}
