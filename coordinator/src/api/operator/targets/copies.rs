//! Lists, deletes and retrieves the recovery points on a target.

use std::collections::BTreeSet;

use outrider_proto::ids::PointId;
use outrider_proto::status::status;
use outrider_proto::target::Usage;
use outrider_proto::{error_code, rpc};
use outrider_state::State;
use outrider_state::offsite::{OffsiteCopy, OffsiteRefusal, Target, TargetChange};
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
        let what = format!("delete {points:?} on target {id}");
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
            ("", vm) => find(&target, &latest(&target, &listed, vm)?.point_id)?,
            (text, _) => find(&target, text)?,
        };
        if !copy.is_identified() {
            return Err(Status::failed_precondition(
                "the root of this point is damaged, or this fabric's keys do not open it; try \
                 `outrider point import --from` with --kit",
            ));
        }
        ImportSource::of_copy(point, copy).listed(&state).map_err(|refusal| refused(&refusal))?;
        if !r.dry_run {
            self.propose(TargetChange::Retrieve { point }.of(id)).await?;
            self.leader.tell(|controllers, _| controllers.retry_target(id));
        }
        Ok(rpc::RetrievePointReply {
            point: listed.into_iter().find(|shown| shown.point_id == point.to_string()),
            estimate: Some(Usage::estimate_read(copy.stored_bytes).into()),
        })
    }
}

/// The points on a target, oldest first. Of the VMs with this name or id, unless it is empty.
pub(super) fn list(state: &State, target: &Target, vm: &str) -> Vec<rpc::OffsitePoint> {
    // A VM may have been renamed since.
    let keys = names::vms(state, vm);
    let is_wanted = |copy: &OffsiteCopy| {
        vm.is_empty()
            || copy.vm_name == vm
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
fn latest<'p>(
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
    let latest = points.iter().max_by_key(|p| {
        (p.state != "damaged", p.suspicion.is_empty(), copy_of(p).is_some_and(|copy| copy.good))
    });
    latest.ok_or_else(|| {
        let message = format!("the target has no recovery point of VM {vm:?}; list its points with `outrider target points`");
        status(&error_code::TARGET_REFUSED, message)
    })
}
