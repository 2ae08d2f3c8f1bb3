//! Lists the recovery points on a target.
//!
//! Whether a copy has expired follows from all copies of its VM. So pages are in the order of the
//! VMs: each applies retention to a few histories, and not to all.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::letter_case;
use outrider_state::State;
use outrider_state::offsite::{CopyCatalogue, RetrievalEnd, Target};
use tonic::Status;

use super::search;
use super::settings::invalid;
use crate::api::operator::{OperatorService, names};

/// The place of a point in the order of the pages.
type Position<'t> = (&'t VmKey, PointId);

impl OperatorService {
    pub fn list_copies(
        &self,
        target: &str,
        query: &api::OffsitePointQuery,
    ) -> Result<api::OffsitePointList, Status> {
        let (_, target) = self.target(target)?;

        self.read_copy(|state| match (query.limit, &query.after) {
            _ if !query.points.is_empty() => {
                let ids = query.points.split(',').filter_map(|id| id.parse().ok()).collect();
                Ok(of_points(state, &target, &ids))
            }
            (_, None) if query.newest_first => Ok(search::page(state, &target, query)),
            _ if query.newest_first => Err(invalid("`newest_first` takes `offset`, not `after`")),
            _ if query.damaged || !query.search.is_empty() || query.offset.is_some() => {
                Err(invalid("`search`, `damaged` and `offset` need `newest_first=true`"))
            }
            (None, None) => Ok(of_vm(state, &target, &query.vm)),
            _ => page(state, &target, query),
        })
    }
}

/// The points of the VMs with this name or id; all if it is empty.
pub(super) fn of_vm(state: &State, target: &Target, vm: &str) -> api::OffsitePointList {
    let catalogues = matching(state, target, vm);
    let positions = catalogues.iter().flat_map(|copies| copies.positions_after(None)).collect();

    api::OffsitePointList::oldest_first(rows(state, target, &positions))
}

pub(super) fn of_points(
    state: &State,
    target: &Target,
    points: &BTreeSet<PointId>,
) -> api::OffsitePointList {
    let positions = points
        .iter()
        .flat_map(|id| target.copies_of(*id).map(move |(.., copy)| (&copy.vm, *id)))
        .collect();

    api::OffsitePointList::oldest_first(rows(state, target, &positions))
}

pub(crate) fn page(
    state: &State,
    target: &Target,
    query: &api::OffsitePointQuery,
) -> Result<api::OffsitePointList, Status> {
    let size = page_size(query);
    let after = query.after.as_deref().map(parse_cursor).transpose()?;

    let catalogues = matching(state, target, &query.vm);
    let mut positions = BTreeSet::new();
    for copies in &catalogues {
        positions.extend(copies.positions_after(after.as_ref()).take(size + 1));
    }

    let has_more = positions.len() > size;
    let positions = BTreeSet::from_iter(positions.into_iter().take(size));
    let next = positions.last().filter(|_| has_more).map(|(vm, id)| format!("{id}/{vm}"));
    Ok(api::OffsitePointList {
        points: rows(state, target, &positions),
        next,
        ..Default::default()
    })
}

pub(super) fn page_size(query: &api::OffsitePointQuery) -> usize {
    query.limit.filter(|limit| *limit > 0).unwrap_or(api::MAX_PAGE_SIZE).min(api::MAX_PAGE_SIZE)
}

fn parse_cursor(text: &str) -> Result<(VmKey, PointId), Status> {
    let cursor = text.split_once('/').and_then(|(id, vm)| vm.parse().ok().zip(id.parse().ok()));

    cursor.ok_or_else(|| invalid("`after` takes the `next` of the page before"))
}

/// The copies of the VMs with this name or id in each repository; all if it is empty.
pub(super) fn matching(state: &State, target: &Target, vm: &str) -> Vec<CopyCatalogue> {
    let catalogues = || target.repositories.values().map(|repository| &repository.copies);
    if vm.is_empty() {
        return catalogues().cloned().collect();
    }

    let listed_names = state.vms.values().map(|listed| &listed.name);
    let copied_names = || catalogues().flat_map(CopyCatalogue::names);
    let spellings =
        letter_case::candidates(vm, listed_names.chain(copied_names().map(|(_, name)| name)));
    // A VM may have been renamed since.
    let mut keys =
        Vec::from_iter(spellings.iter().flat_map(|name| names::vms_spelled(state, name)));

    // The name in a copy may have passed to another VM.
    let is_name_free = keys.is_empty();
    let had_name = |key: &VmKey, name: &str| {
        spellings.contains(name) && (is_name_free || !state.vms.contains_key(key))
    };
    keys.extend(vm.parse::<VmKey>().ok());

    let former = copied_names().filter(|(key, name)| had_name(key, name) && !keys.contains(key));
    let former = BTreeSet::from_iter(former.map(|(key, _)| key));
    let wanted = |copies: &CopyCatalogue| {
        let candidates = copies.only(keys.iter().chain(former.iter().copied()));
        if former.is_empty() {
            return candidates;
        }

        let named = candidates
            .iter()
            .filter(|(_, copy)| keys.contains(&copy.vm) || had_name(&copy.vm, &copy.vm_name));
        named.map(|(id, copy)| (*id, copy.clone())).collect()
    };
    catalogues().map(wanted).collect()
}

fn rows(
    state: &State,
    target: &Target,
    positions: &BTreeSet<Position<'_>>,
) -> Vec<api::OffsitePoint> {
    let vms = positions.iter().map(|(vm, _)| *vm).collect();
    let mut expired = BTreeSet::new();
    for (identity, repository) in &target.repositories {
        let ids = state.expired_copies_of(target, repository, &vms);
        expired.extend(ids.into_iter().map(|id| (identity, id)));
    }

    let by_time = points_by_time(state, &vms);
    let mut points = Vec::new();
    for (vm, id) in positions {
        let own_copies = target.copies_of(*id).filter(|(.., copy)| copy.vm == **vm);
        for (identity, repository, copy) in own_copies {
            let condition = if expired.contains(&(identity, *id)) {
                "expired"
            } else if repository.damaged.contains(id) {
                "damaged"
            } else {
                "kept"
            };
            let verdict = state.copy_verdict(target, repository, id);
            let candidates =
                [Some(*id), retrieved_as(target, id), by_time.get(&(*vm, copy.taken_ms)).copied()];
            let in_fabric =
                candidates.into_iter().flatten().find(|id| state.points.contains_key(id));

            points.push(api::OffsitePoint {
                point_id: id.to_string(),
                vm: vm.to_string(),
                vm_name: copy.vm_name.clone(),
                taken_unix_ms: copy.taken_ms,
                repository: identity.clone(),
                state: condition.to_owned(),
                immutable_until_unix_ms: copy.immutable_until_ms,
                stored_bytes: copy.stored_bytes,
                policies: copy.policies.iter().cloned().collect(),
                in_fabric: in_fabric.is_some(),
                fabric_point_id: in_fabric.map(|id| id.to_string()).unwrap_or_default(),
                suspicion: verdict.suspicion,
                hold: verdict.hold,
                disk_label: target.disk_label(identity).to_owned(),
            });
        }
    }
    points
}

/// The fabric's points of these VMs. An imported point has a new id, but the time of its copy.
fn points_by_time<'k>(
    state: &State,
    vms: &BTreeSet<&'k VmKey>,
) -> BTreeMap<(&'k VmKey, u64), PointId> {
    let mut by_time = BTreeMap::new();
    for vm in vms {
        let points = state.workloads.instances(vm).iter().flat_map(|key| state.points.of(key));
        by_time.extend(points.map(|point| ((*vm, point.taken_ms), point.id)));
    }
    by_time
}

fn retrieved_as(target: &Target, copy: &PointId) -> Option<PointId> {
    match target.retrievals.get(copy)?.end {
        Some(RetrievalEnd::Done(id)) => Some(id),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::ChunkId;
    use outrider_settings::retention::RetentionRule;
    use outrider_state::Change;
    use outrider_state::offsite::{CopyPolicy, OffsiteCopy, TargetSettings};
    use outrider_state::testing::{World, add_target, backed_up, key, sighting, store_copy};

    use super::*;

    const POLICY: &str = "nightly";

    /// A target with two equal disks, whose policy keeps the last three points of each VM.
    fn two_disks(vm_count: u8, points_each: u64) -> Target {
        let mut target = Target::default();
        let mut policy = CopyPolicy::default();
        policy.settings.keep = RetentionRule { last: 3, ..RetentionRule::default() };
        target.policies.insert(POLICY.to_owned(), policy);

        for (vm, number) in (1..=vm_count).flat_map(|vm| (1..=points_each).map(move |n| (vm, n))) {
            let id = PointId::random();
            let copy = OffsiteCopy {
                vm_name: format!("vm{vm}"),
                policies: [POLICY.to_owned()].into(),
                sequence: number,
                ..OffsiteCopy::new(key(vm), ChunkId([1; 32]), number * 1_000)
            };
            for disk in ["first", "second"] {
                let repository = target.repositories.entry(disk.to_owned()).or_default();
                repository.copies.insert(id, copy.clone());
            }
        }
        target
    }

    fn pages(
        state: &State,
        target: &Target,
        vm: &str,
        limit: usize,
    ) -> Vec<Vec<api::OffsitePoint>> {
        let mut query =
            api::OffsitePointQuery { vm: vm.into(), limit: Some(limit), ..Default::default() };
        let mut pages = Vec::new();
        loop {
            let answer = page(state, target, &query).expect("a page");
            pages.push(answer.points);
            query.after = answer.next;
            if query.after.is_none() {
                return pages;
            }
        }
    }

    #[test]
    fn pages_of_any_size_have_each_copy_once_and_expire_what_the_maintenance_does() {
        let state = State::default();
        let target = two_disks(3, 4);
        let all = of_vm(&state, &target, "");

        let expired = all.points.iter().filter(|point| point.state == "expired");
        let expired = BTreeSet::from_iter(expired.map(|point| point.point_id.parse().unwrap()));
        assert_eq!(expired, state.expired_copies(&target, &target.repositories["first"], |_| true));
        assert_eq!((all.points.len(), expired.len(), &all.next), (24, 3, &None));

        for limit in 1..=13 {
            let pages = pages(&state, &target, "", limit);
            assert_eq!(pages.len(), 12_usize.div_ceil(limit));
            assert_eq!(api::OffsitePointList::oldest_first(pages.concat()), all, "by {limit}");
        }

        let of_second = pages(&state, &target, "vm2", 3).concat();
        assert_eq!(of_second.len(), 8);
        assert!(of_second.iter().all(|point| point.vm_name == "vm2"));
    }

    #[test]
    fn a_search_by_part_of_a_name_reaches_each_copy_once_and_the_newest_first() {
        let state = State::default();
        let target = two_disks(12, 3);
        let found = |offset| {
            let query = api::OffsitePointQuery {
                search: "M1".into(),
                limit: Some(5),
                offset: Some(offset),
                ..Default::default()
            };
            search::page(&state, &target, &query)
        };

        let points = Vec::from_iter((0..30).step_by(5).flat_map(|offset| found(offset).points));
        assert!(points.is_sorted_by_key(|point| std::cmp::Reverse(point.taken_unix_ms)));
        assert_eq!(found(usize::MAX).total, Some(24));

        let mut expected = of_vm(&state, &target, "");
        expected.points.retain(|point| point.vm_name.starts_with("vm1"));
        assert_eq!(api::OffsitePointList::oldest_first(points), expected);
    }

    #[test]
    fn a_list_continues_after_a_point_that_was_removed_meanwhile() {
        let state = State::default();
        let mut target = two_disks(2, 2);
        let mut query = api::OffsitePointQuery { limit: Some(3), ..Default::default() };
        let first = page(&state, &target, &query).expect("a page");

        let last: PointId = first.points.last().expect("a point").point_id.parse().unwrap();
        for repository in target.repositories.values_mut() {
            repository.copies.remove(&last);
        }
        query.after = first.next;

        let second = page(&state, &target, &query).expect("a page");
        assert_eq!((second.points.len(), second.next), (2, None));
        assert!(second.points.iter().all(|point| !first.points.contains(point)));

        query.after = Some("nonsense".into());
        assert!(page(&state, &target, &query).is_err());
    }

    #[test]
    fn after_a_swap_of_names_a_name_lists_only_the_copies_of_the_vm_that_has_it_now() {
        let mut world = World::new();
        let target = add_target(&mut world, TargetSettings::default());
        let (first, first_point) = backed_up(&mut world, 1, "hv1");
        let (second, second_point) = backed_up(&mut world, 2, "hv1");
        store_copy(&mut world, target, first_point);
        store_copy(&mut world, target, second_point);

        world.apply(Change::VmSeen(sighting(&first, "vm2").into()));
        world.apply(Change::VmSeen(sighting(&second, "vm1").into()));

        let listed = of_vm(&world.state, &world.state.offsite.targets[&target], "vm1");
        let ids = Vec::from_iter(listed.points.into_iter().map(|point| point.point_id));
        assert_eq!(ids, [second_point.to_string()]);
    }
}
