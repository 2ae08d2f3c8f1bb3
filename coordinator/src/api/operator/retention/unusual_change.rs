//! Lets an operator clear an unusual change of a VM, or do without its unfinished check.

use outrider_api as api;
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::risk::Risk;
use outrider_state::points::unusual_change::Clearance;
use outrider_state::{Change, Command, State};
use serde_json::json;
use tonic::Status;

use super::effects;
use crate::api::facts::decide;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};

impl OperatorService {
    /// Returns the points that were held; none if the VM has no unusual change, and no unfinished check.
    pub async fn clear_unusual_change(
        &self,
        vm: &str,
        request: api::ClearChangeRequest,
    ) -> Result<api::RetainedPoints, Status> {
        let api::ClearChangeRequest { expected, dry_run } = request;
        let mut state = self.read(State::clone);
        let vm = names::vm_with_points(&state, vm).map_err(named)?;
        let Clearance { released, marked, still_held } = state.clearance(&vm, expected);
        if released.is_empty() {
            return Box::pin(self.accept_unassessed(state, vm, expected, dry_run)).await;
        }

        let is_in_use =
            state.change_on_disks(&vm).is_some_and(|(held, _)| released.contains(&held.id));
        if is_in_use && marked.is_empty() && !dry_run {
            let harm = "the VM still has the changed data, so its last clean point would be \
                        released, and restores would take the changed ones: restore it first, \
                        with --before-change";
            Risk::new(harm, "--expected").unless(expected)?;
        }

        let marked_point_ids = Vec::from_iter(marked.iter().map(ToString::to_string));
        let still_held_point_id = still_held.map(|id| id.to_string()).unwrap_or_default();

        let kept = state.points.of(&vm).filter(|point| state.last_clean_reason(point).is_some());
        let kept_points = Vec::from_iter(kept.map(|point| point.id));

        let change = Change::ClearUnusualChange { vm: vm.clone(), expected };
        state.apply(Command { at_ms: self.now(), change: change.clone() });
        let effect = effects::of_points(&state, &kept_points, self.now());
        decide_clearance(&state, &vm, expected, &released, &marked_point_ids, &effect)?;
        if dry_run {
            let shown = api::RetainedPoints { effect, ..self.shown(&released) };
            return Ok(api::RetainedPoints { marked_point_ids, still_held_point_id, ..shown });
        }

        // The points may expire at once, so this counts as a deletion.
        let held = Vec::from_iter(released.iter().map(ToString::to_string)).join(" ");
        let what = format!("clear the unusual change after {held}");
        self.propose_approved(change, &identity(&what, expected)).await?;
        let by = &self.caller.name;
        tracing::info!(operator = by, point_id = %held, expected, "an unusual change was cleared");

        let shown = self.shown_durably(&released, effect).await;
        Ok(api::RetainedPoints { marked_point_ids, still_held_point_id, ..shown })
    }

    async fn accept_unassessed(
        &self,
        mut state: State,
        vm: VmKey,
        expected: bool,
        dry_run: bool,
    ) -> Result<api::RetainedPoints, Status> {
        let Some(point) = state.unassessed_point(&vm) else {
            decide_clearance(&state, &vm, expected, &[], &[], &api::RetentionEffect::default())?;
            return Ok(api::RetainedPoints::default());
        };
        let earlier = Vec::from_iter(state.point_before_unassessed(&vm).map(|earlier| earlier.id));
        let all_points = Vec::from_iter(state.points.of(&vm).map(|point| point.id));
        let accepted_point_id = point.to_string();
        let marked = state.abandoned_unassessed(&vm).into_iter().filter(|_| !expected);
        let marked_point_ids = Vec::from_iter(marked.map(|id| id.to_string()));

        let change = Change::AcceptUnassessed { vm: vm.clone(), point, expected };
        state.apply(Command { at_ms: self.now(), change: change.clone() });
        let effect = effects::of_points(&state, &all_points, self.now());
        decide_clearance(&state, &vm, expected, &[point], &marked_point_ids, &effect)?;
        if dry_run {
            let shown = self.shown(&earlier);
            return Ok(api::RetainedPoints {
                effect,
                accepted_point_id,
                marked_point_ids,
                ..shown
            });
        }

        // Points may expire at once, so this counts as a deletion.
        let what = format!("accept {point} without its check for unusual change");
        self.propose_approved(change, &identity(&what, expected)).await?;
        if self.read(|now| {
            now.unusual_change_of(&vm).is_some() || now.changes.pending.contains_key(&vm)
        }) {
            return Err(Status::failed_precondition(
                "nothing was accepted, because the check has just moved on; see `outrider vm list`",
            ));
        }
        let by = &self.caller.name;
        tracing::info!(operator = by, point_id = %point, "a point was accepted without its check");
        let shown = self.shown_durably(&earlier, effect).await;
        Ok(api::RetainedPoints { accepted_point_id, marked_point_ids, ..shown })
    }
}

/// `points` are those that are released, or accepted without their check.
fn decide_clearance(
    state: &State,
    vm: &VmKey,
    expected: bool,
    points: &[PointId],
    marked_points: &[String],
    effect: &api::RetentionEffect,
) -> Result<(), Status> {
    decide(|facts| {
        let clearance = json!({
            "expected": expected,
            "released_points": Vec::from_iter(points.iter().map(ToString::to_string)),
            "marked_points": marked_points,
            "points_expire": effect.caused_expiries() > 0,
        });
        let name = state.vms.get(vm).map_or("", |vm| &vm.name);
        facts.topic(&format!("unusual change of {vm}")).add("clearance", name, &clearance);
    })
}

/// With `expected`, no point is marked, so that is another request.
fn identity(what: &str, expected: bool) -> String {
    format!("{what}{}", if expected { " --expected" } else { "" })
}
