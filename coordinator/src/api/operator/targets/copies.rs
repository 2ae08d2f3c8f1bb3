//! Deletes and retrieves the recovery points on a target.

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::error_code;
use outrider_proto::ids::{PointId, TargetId, VmKey};
use outrider_proto::risk::Risk;
use outrider_proto::status::status;
use outrider_proto::target::Usage;
use outrider_state::offsite::{OffsiteCopy, OffsiteRefusal, Target, TargetChange};
use outrider_state::points::choice::{DatedPoint, DoubtReason, PointDoubt};
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, Refusal, State};
use tonic::Status;

use super::settings::{invalid, refuse_reader};
use super::{listing, refusal, shown};
use crate::api::operator::names::NameError;
use crate::api::operator::points::imports::ImportSource;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};
use crate::api::{facts, refused};

impl OperatorService {
    pub async fn delete_copies(
        &self,
        target: &str,
        request: api::DeleteCopiesRequest,
    ) -> Result<api::OffsitePointList, Status> {
        let (id, target) = self.target(target)?;
        refuse_reader(&target.settings, "deleted")?;
        let points = request.point_ids.iter().map(|text| find(&target, text).map(|(id, _)| id));
        let points = points.collect::<Result<BTreeSet<_>, _>>()?;
        if points.is_empty() {
            return Err(invalid(
                "name at least one recovery point; `outrider target points` shows them",
            ));
        }
        self.check_copy_deletion(id, &points).await?;

        let before = self.read(State::clone);
        let deleted = with_unneeded_log(&before, &target, &points)?;
        let listed = listing::of_points(&before, &target, &deleted);
        facts::decide(|facts| shown::copies(facts, &format!("deletion on {id}"), &listed.points))?;
        check_foreign_holds(&before, &target, &points, request.force)?;

        let approval = format!("delete {points:?} on target {id}");
        if request.dry_run {
            let needs_approval = self.awaits_approval(Some(&approval));
            return Ok(api::OffsitePointList { needs_approval, ..listed });
        }

        let change = TargetChange::DeleteCopies { points: deleted.iter().copied().collect() };
        let state = self.preview(id, &change)?;
        self.change(id, change, Some(&approval)).await?;
        let target = state.offsite.targets.get(&id).unwrap_or(&target);
        Ok(listing::of_points(&state, target, &deleted))
    }

    /// Refuses to delete a copy that is held, or is the last clean one.
    pub(in crate::api::operator) async fn check_copy_deletion(
        &self,
        target_id: TargetId,
        points: &BTreeSet<PointId>,
    ) -> Result<(), Status> {
        let target = self.read(|state| state.offsite.targets.get(&target_id).cloned());
        let target = target.unwrap_or_default();

        for id in points {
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
        self.spare_clean_copies(target_id, points).await
    }

    pub async fn retrieve_point(
        &self,
        target: &str,
        request: api::RetrieveRequest,
    ) -> Result<api::RetrievalPlan, Status> {
        let (id, target) = self.target(target)?;
        refuse_reader(&target.settings, "retrieved")?;
        if target.settings.pulls() {
            return Err(Status::failed_precondition(
                "the target holds the points of another fabric, which only its recovery kit opens; use `outrider point import --from` with --kit",
            ));
        }
        let state = self.read(State::clone);
        let (point, copy) = match (request.point_id.as_str(), request.vm.as_str()) {
            ("", "") => return Err(invalid("name a recovery point or a VM")),
            ("", vm) if request.last_clean => {
                find(&target, &last_clean(&state, &target, vm)?.to_string())?
            }
            _ if request.last_clean => return Err(named(NameError::CleanPointWithId)),
            ("", vm) => {
                let history = listing::of_vm(&state, &target, vm).points;
                find(&target, &latest(&state, &target, &history, vm)?.point_id)?
            }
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

        let listed = listing::of_points(&state, &target, &[point].into()).points;
        facts::decide(|facts| shown::copies(facts, &format!("retrieval from {id}"), &listed))?;

        if !request.dry_run {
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
        Ok(api::RetrievalPlan {
            point: listed.into_iter().next(),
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
    let mut unheld_here = points.clone();
    unheld_here.retain(|id| state.verdict(id).hold.is_empty());

    for point in listing::of_points(state, target, &unheld_here).points {
        if !point.hold.is_empty() {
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
    points: &BTreeSet<PointId>,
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
    Ok(points | &freed)
}

/// A copy by the beginning of its id.
fn find<'t>(target: &'t Target, text: &str) -> Result<(PointId, &'t OffsiteCopy), Status> {
    let ids = target.repositories.iter().flat_map(|(identity, repository)| {
        // A point on several disks counts once.
        let is_first = move |id: &PointId| {
            target.copies_of(*id).next().is_some_and(|(first, ..)| first == identity)
        };
        repository.copies.keys().copied().filter(is_first)
    });
    let id = names::begun("recovery point", text, ids).map_err(named)?;
    let copy = id.and_then(|id| Some((id, target.copies_of(id).next()?.2)));
    copy.ok_or_else(|| refusal(OffsiteRefusal::UnknownCopy(text.to_owned())))
}

/// The newest copy of a VM that is known to be clean.
fn last_clean(state: &State, target: &Target, vm: &str) -> Result<PointId, Status> {
    let listed = listing::of_vm(state, target, vm).points;
    let keys =
        BTreeSet::from_iter(listed.iter().filter_map(|point| point.vm.parse::<VmKey>().ok()));
    if keys.len() > 1 {
        let ids = keys.iter().map(ToString::to_string).collect();
        return Err(named(NameError::Ambiguous { what: "VM", name: vm.to_owned(), ids }));
    }

    if let Some(key) = keys.first() {
        let clean_copies = target.repositories.values().filter_map(|repository| {
            let id = state.last_clean_copy(key, repository)?;
            Some((repository.copies[&id].taken_ms, id))
        });
        if let Some((_, id)) = clean_copies.max() {
            return Ok(id);
        }
        state.last_clean_point(key, u64::MAX).map_err(|unknown| named(unknown.into()))?;
    }

    let message = format!(
        "the target has no copy of VM {vm:?} that is known to be clean; list its points with \
         `outrider target points`"
    );
    Err(status(&error_code::LAST_CLEAN_UNKNOWN, message))
}

/// The newest of one VM's points that is intact and trusted; else intact; else any.
/// Follows the rule of [`State::choose_point`], for copies whose points may be gone.
fn latest<'p>(
    state: &State,
    target: &Target,
    points: &'p [api::OffsitePoint],
    vm: &str,
) -> Result<&'p api::OffsitePoint, Status> {
    let copy_of =
        |point: &api::OffsitePoint| Some(target.copies_of(point.point_id.parse().ok()?).next()?.2);
    let vms: BTreeSet<String> =
        points.iter().filter_map(|p| Some(copy_of(p)?.vm.to_string())).collect();
    if vms.len() > 1 {
        return Err(named(NameError::Ambiguous {
            what: "VM",
            name: vm.to_owned(),
            ids: vms.into_iter().collect(),
        }));
    }

    let rank = |point: &&api::OffsitePoint| {
        let copy = copy_of(point);
        let is_continued = copy.is_none_or(|copy| !state.is_left_behind(copy));
        let is_good = copy.is_some_and(|copy| copy.good);
        (point.state != "damaged", point.suspicion.is_empty(), is_continued, is_good)
    };
    let dated = |point: &api::OffsitePoint| {
        Some(DatedPoint { id: point.point_id.parse().ok()?, taken_ms: copy_of(point)?.taken_ms })
    };
    let is_changed = |point: &api::OffsitePoint| {
        let copy = dated(point).zip(copy_of(point));
        copy.is_some_and(|(dated, copy)| state.may_copy_be_encrypted(&dated.id, copy))
    };

    let is_continued = |point: &&api::OffsitePoint| rank(point).2;
    if let Some(newest) = points.iter().rfind(is_continued).or(points.last())
        && let Some((newest, copy)) = dated(newest).zip(copy_of(newest))
        && state.is_copy_tainted(newest.id, copy)
    {
        let (vm_name, reason) = (vm.to_owned(), DoubtReason::noted_finding());
        return Err(named(PointDoubt { vm_name, reason, newest, earlier: None }.into()));
    }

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
