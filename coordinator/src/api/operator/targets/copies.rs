//! Lists, deletes and retrieves the recovery points on a target.

use std::collections::BTreeSet;

use outrider_proto::ids::PointId;
use outrider_proto::letter_case;
use outrider_proto::risk::Risk;
use outrider_proto::status::status;
use outrider_proto::target::Usage;
use outrider_proto::{error_code, rpc};
use outrider_state::offsite::{OffsiteCopy, OffsiteRefusal, Target, TargetChange};
use outrider_state::points::choice::{DatedPoint, DoubtReason, PointDoubt};
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Refusal, State};
use tonic::Status;

use super::refusal;
use super::settings::{invalid, refuse_reader};
use crate::api::operator::names::NameError;
use crate::api::operator::points::imports::ImportSource;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};
use crate::api::refused;

impl OperatorService {
    pub async fn delete_copies(
        &self,
        r: rpc::DeleteCopiesRequest,
    ) -> Result<rpc::ListCopiesReply, Status> {
        let (id, target) = self.target(&r.target)?;
        refuse_reader(&target.settings, "deleted")?;
        let points = r.point_ids.iter().map(|text| find(&target, text).map(|(id, _)| id));
        let points = points.collect::<Result<BTreeSet<_>, _>>()?;
        if points.is_empty() {
            return Err(invalid(
                "name at least one recovery point; `outrider target points` shows them",
            ));
        }
        for id in &points {
            let is_intact = target.copies_of(*id).any(|(_, it, _)| !it.damaged.contains(id));
            let hold = self.read(|state| state.verdict(id).hold);
            if is_intact && !hold.is_empty() {
                let message = format!(
                    "recovery point {id} is {hold}; its copies stay until that ends, see \
                     `outrider point why {id}`"
                );
                return Err(status(&error_code::TARGET_REFUSED, message));
            }
        }
        self.spare_clean_copies(id, &points).await?;
        self.read_copy(|state| check_foreign_holds(state, &target, &points, r.force))?;

        let what = format!("delete {points:?} on target {id}");
        let points = self.read_copy(|state| with_unneeded_log(state, &target, points))?;
        let change = TargetChange::DeleteCopies { points: points.iter().copied().collect() };
        let state = self.preview(id, &change)?;
        self.change(id, change, Some(&what)).await?;
        let mut shown =
            state.offsite.targets.get(&id).map(|t| list(&state, t, "")).unwrap_or_default();
        shown.retain(|point| point.point_id.parse().is_ok_and(|id| points.contains(&id)));
        Ok(rpc::ListCopiesReply { points: shown })
    }

    pub async fn retrieve_point(
        &self,
        r: rpc::RetrievePointRequest,
    ) -> Result<rpc::RetrievePointReply, Status> {
        let (id, target) = self.target(&r.target)?;
        refuse_reader(&target.settings, "retrieved")?;
        if target.settings.pulls() {
            return Err(Status::failed_precondition(
                "the target holds the points of another fabric, which only its recovery kit opens; use `outrider point import --from` with --kit",
            ));
        }
        let state = self.read(State::clone);
        let listed = list(&state, &target, if r.point_id.is_empty() { &r.vm } else { "" });
        let (point, copy) = match (r.point_id.as_str(), r.vm.as_str()) {
            ("", "") => return Err(invalid("name a recovery point or a VM")),
            ("", vm) => find(&target, &latest(&state, &target, &listed, vm)?.point_id)?,
            (text, _) => find(&target, text)?,
        };
        if !copy.is_identified() {
            return Err(Status::failed_precondition(
                "the root of this point is damaged, or this fabric's keys do not open it; try \
                 `outrider point import --from` with --kit",
            ));
        }
        ImportSource::of_copy(point, copy).listed(&state).map_err(|refusal| refused(&refusal))?;
        let (mut log, mut bytes) = (BTreeSet::new(), copy.stored_bytes);
        let mut undeleted = Vec::new();
        for (_, repository, _) in target.copies_of(point) {
            for file in state.database_in(repository, &copy.vm, |_| true).log_of(|it| it == point) {
                let copy = &repository.copies[&file];
                match ImportSource::of_copy(file, copy).listed(&state) {
                    Ok(Some(listed)) if state.missing(&listed.id) == 0 => {}
                    Err(Refusal::PointDeleted(deleted)) => undeleted.push(deleted),
                    _ => bytes += u64::from(log.insert(file)) * copy.stored_bytes,
                }
            }
        }
        if !r.dry_run {
            let all = log.iter().chain([&point]);
            let mut changes =
                Vec::from_iter(all.map(|&point| TargetChange::Retrieve { point }.of(id)));
            // WAL expires after its base backup, and would again before that is back.
            if !undeleted.is_empty() {
                let hold_by = Some(self.caller.name.clone());
                let undelete = RetentionChange::Undelete { points: undeleted, hold_by };
                changes.insert(0, Change::Retention(Box::new(undelete)));
            }
            for change in changes {
                self.propose(change).await?;
            }
            self.leader.tell(|controllers, _| controllers.retry_target(id));
        }
        Ok(rpc::RetrievePointReply {
            point: listed.into_iter().find(|shown| shown.point_id == point.to_string()),
            estimate: Some(Usage::estimate_read(bytes).into()),
            log_point_ids: log.iter().map(ToString::to_string).collect(),
        })
    }
}

/// The hold of a lost or another fabric cannot be released, so the operator may override it.
fn check_foreign_holds(
    state: &State,
    target: &Target,
    points: &BTreeSet<PointId>,
    force: bool,
) -> Result<(), Status> {
    let is_named = |point: &str| {
        point
            .parse()
            .is_ok_and(|id: PointId| points.contains(&id) && state.verdict(&id).hold.is_empty())
    };

    for point in list(state, target, "") {
        if !point.hold.is_empty() && is_named(&point.point_id) {
            let harm = format!("recovery point {} is {}", point.point_id, point.hold);
            Risk::new(harm, "--force").unless(force)?;
        }
    }
    Ok(())
}

/// Adds the log that only these base backups need, and refuses what the others need.
fn with_unneeded_log(
    state: &State,
    target: &Target,
    points: BTreeSet<PointId>,
) -> Result<BTreeSet<PointId>, Status> {
    let (mut freed, mut needed) = (BTreeSet::new(), BTreeSet::new());
    for repository in target.repositories.values() {
        let vms = points.iter().filter_map(|id| Some(&repository.copies.get(id)?.vm));
        for vm in BTreeSet::from_iter(vms.filter(|vm| !vm.profile().has_disks)) {
            let stays = |id: &PointId| !points.contains(id) || repository.copies[id].vm.is_log();
            let all = state.database_in(repository, vm, |_| true);
            freed.extend(all.log_of(|id| points.contains(&id)));
            needed.extend(state.database_in(repository, vm, stays).log_of(|_| true));
        }
    }
    if let Some(id) = points.intersection(&needed).next() {
        let message = format!(
            "a base backup on the target needs the WAL in recovery point {id}; delete the base \
             backup instead, which takes its WAL along"
        );
        return Err(status(&error_code::TARGET_REFUSED, message));
    }
    freed.retain(|id| !needed.contains(id) && state.verdict(id).hold.is_empty());
    Ok(&points | &freed)
}

/// The points on a target, oldest first. Of the VMs with this name or id, unless it is empty.
pub(super) fn list(state: &State, target: &Target, vm: &str) -> Vec<rpc::OffsitePoint> {
    let copies = target.repositories.values().flat_map(|repository| repository.copies.values());
    let listed_names = state.vms.values().map(|listed| &listed.name);
    let spellings =
        letter_case::candidates(vm, listed_names.chain(copies.map(|copy| &copy.vm_name)));
    // A VM may have been renamed since.
    let keys = Vec::from_iter(spellings.iter().flat_map(|name| names::vms_spelled(state, name)));
    // The name in a copy may have passed to another VM.
    let had_name = |copy: &OffsiteCopy| {
        spellings.contains(copy.vm_name.as_str())
            && (keys.is_empty() || !state.vms.contains_key(&copy.vm))
    };
    let is_wanted = |copy: &OffsiteCopy| {
        vm.is_empty()
            || had_name(copy)
            || keys.contains(&copy.vm)
            || vm.parse().as_ref() == Ok(&copy.vm)
    };
    let mut points = Vec::new();
    for (identity, repository) in &target.repositories {
        let expired = state.expired_copies(target, repository, |_| true);
        for (id, copy) in repository.copies.iter().filter(|(_, copy)| is_wanted(copy)) {
            let condition = match (expired.contains(id), repository.damaged.contains(id)) {
                (true, _) => "expired",
                (false, true) => "damaged",
                (false, false) => "kept",
            };
            let verdict = state.copy_verdict(target, repository, id);
            points.push(rpc::OffsitePoint {
                point_id: id.to_string(),
                vm: Some((&copy.vm).into()),
                vm_name: copy.vm_name.clone(),
                taken_unix_ms: copy.taken_ms,
                repository: identity.clone(),
                state: condition.to_owned(),
                immutable_until_unix_ms: copy.immutable_until_ms,
                stored_bytes: copy.stored_bytes,
                policies: copy.policies.iter().cloned().collect(),
                in_fabric: state.points.contains_key(id),
                suspicion: verdict.suspicion,
                hold: verdict.hold,
                disk_label: target.disk_label(identity).to_owned(),
            });
        }
    }
    points.sort_by_key(|point| point.taken_unix_ms);
    points
}

/// A copy by the beginning of its id.
fn find<'t>(target: &'t Target, text: &str) -> Result<(PointId, &'t OffsiteCopy), Status> {
    let ids: BTreeSet<_> =
        target.repositories.values().flat_map(|r| r.copies.keys().copied()).collect();
    let id = names::begun("recovery point", text, ids.into_iter()).map_err(named)?;
    let copy = id.and_then(|id| Some((id, target.copies_of(id).next()?.2)));
    copy.ok_or_else(|| refusal(OffsiteRefusal::UnknownCopy(text.to_owned())))
}

/// The newest of one VM's points that is intact and trusted; else intact; else any.
/// Follows the rule of [`State::choose_point`], for copies whose points may be gone.
fn latest<'p>(
    state: &State,
    target: &Target,
    points: &'p [rpc::OffsitePoint],
    vm: &str,
) -> Result<&'p rpc::OffsitePoint, Status> {
    let copy_of =
        |point: &rpc::OffsitePoint| Some(target.copies_of(point.point_id.parse().ok()?).next()?.2);
    let vms: BTreeSet<String> =
        points.iter().filter_map(|p| Some(copy_of(p)?.vm.to_string())).collect();
    if vms.len() > 1 {
        return Err(named(NameError::Ambiguous {
            what: "VM",
            name: vm.to_owned(),
            ids: vms.into_iter().collect(),
        }));
    }

    let rank = |point: &&rpc::OffsitePoint| {
        let copy = copy_of(point);
        let is_continued = copy.is_none_or(|copy| !state.is_left_behind(copy));
        let is_good = copy.is_some_and(|copy| copy.good);
        (point.state != "damaged", point.suspicion.is_empty(), is_continued, is_good)
    };
    let dated = |point: &rpc::OffsitePoint| {
        Some(DatedPoint { id: point.point_id.parse().ok()?, taken_ms: copy_of(point)?.taken_ms })
    };
    let is_changed = |point: &rpc::OffsitePoint| {
        let copy = dated(point).zip(copy_of(point));
        copy.is_some_and(|(dated, copy)| state.may_copy_be_encrypted(&dated.id, copy))
    };

    let latest = points.iter().max_by_key(rank);
    if let Some(newest) = latest.filter(|point| is_changed(point)).and_then(dated) {
        let clean = points.iter().filter(|point| !is_changed(point)).max_by_key(rank);
        let reason = DoubtReason::UnusualChange;
        let earlier = clean.and_then(dated);
        return Err(named(PointDoubt { vm_name: vm.to_owned(), reason, newest, earlier }.into()));
    }
    latest.ok_or_else(|| {
        let message = format!("the target has no recovery point of VM {vm:?}; list its points with `outrider target points`");
        status(&error_code::TARGET_REFUSED, message)
    })
}

#[cfg(test)]
mod tests {
    use outrider_state::offsite::TargetSettings;
    use outrider_state::testing::{World, add_target, backed_up, sighting, store_copy};

    use super::*;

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

        let listed = list(&world.state, &world.state.offsite.targets[&target], "vm1");
        let ids = Vec::from_iter(listed.into_iter().map(|point| point.point_id));
        assert_eq!(ids, [second_point.to_string()]);
    }
}
