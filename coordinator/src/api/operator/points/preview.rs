//! What deleting, holding or locking recovery points would do.

use std::collections::BTreeMap;

use outrider_api::{self as api, PointAction};
use outrider_proto::ids::{CleanupTaskId, PointId, VmKey};
use outrider_state::State;
use outrider_state::retention::{DeleteMode, RetentionChange, moment};
use serde::Serialize;
use tonic::Status;

use crate::api::facts;
use crate::api::operator::OperatorService;

/// What an action would replace.
#[derive(Serialize)]
struct PointFacts<'a> {
    is_deleted: bool,
    held_by: Option<&'a str>,
    held_why: Option<&'a str>,
    locked_until_unix_ms: Option<u64>,
}

#[derive(Serialize)]
struct DeletionFacts<'a> {
    left_without_good_point: &'a [String],
    deletes_log: bool,
    needs_approval: bool,
}

impl OperatorService {
    pub async fn preview_point_action(
        &self,
        request: &api::PointActionRequest,
    ) -> Result<api::PointActionPreview, Status> {
        let points = self.point_ids(&request.point_ids)?;
        if request.action == PointAction::Delete {
            self.leader.wait_for_locks().await;
            self.spare_clean_points(&points).await?;
            self.check_clock().await?;
        }

        self.decide_point_action(request.action, &points)
    }

    /// Refuses an action that is no longer what its preview showed.
    pub(super) fn confirm_point_action(
        &self,
        action: PointAction,
        points: &[PointId],
    ) -> Result<(), Status> {
        if facts::are_wanted() {
            self.decide_point_action(action, points)?;
        }
        Ok(())
    }

    fn decide_point_action(
        &self,
        action: PointAction,
        points: &[PointId],
    ) -> Result<api::PointActionPreview, Status> {
        let effects = match action {
            PointAction::Delete => self.deletion_effects(points)?,
            PointAction::Hold | PointAction::Lock => api::PointActionPreview::default(),
        };
        let preview = api::PointActionPreview { points: self.shown(points).points, ..effects };

        facts::decide(|facts| state_facts(facts, action, &preview))?;
        Ok(preview)
    }

    fn deletion_effects(&self, points: &[PointId]) -> Result<api::PointActionPreview, Status> {
        let before = self.read(State::clone);
        let after = self.check(&RetentionChange::Delete {
            points: points.iter().map(|point| (*point, CleanupTaskId::random())).collect(),
            by: self.caller.name.clone(),
            why: String::new(),
            mode: DeleteMode::EvenLast,
        })?;

        let deleted = points.iter().filter_map(|id| before.points.get(id));
        let backups = deleted.filter(|point| point.way_back.is_none());
        let vms = BTreeMap::from_iter(backups.map(|point| (&point.vm, &point.vm_name)));
        let last_of = vms.into_iter().filter(|(vm, _)| lacks_good_point(&after, vm));

        Ok(api::PointActionPreview {
            points: Vec::new(),
            last_of: last_of.map(|(_, name)| name.clone()).collect(),
            deletes_log: before.log_of(points).iter().any(|id| !after.points.contains_key(id)),
            needs_approval: self.leader.settings().retention.needs_approval(),
        })
    }
}

fn lacks_good_point(state: &State, vm: &VmKey) -> bool {
    let exists = state.vms.get(vm).is_some_and(|vm| vm.gone_since_ms.is_none());

    exists && !state.points.of(vm).any(|point| state.is_good(point))
}

fn state_facts(facts: &mut facts::Facts, action: PointAction, preview: &api::PointActionPreview) {
    let topic = facts.topic(match action {
        PointAction::Delete => "deletion of points",
        PointAction::Hold => "hold of points",
        PointAction::Lock => "lock of points",
    });

    for retained in &preview.points {
        let api::RecoveryPoint { point_id, vm_name, taken_unix_ms, .. } = &retained.point;
        let name = format!("{vm_name}, {}, {point_id:.8}", moment(*taken_unix_ms));
        let replaces_hold = action == PointAction::Hold && !retained.held_by.is_empty();
        let replaces_lock = action == PointAction::Lock && retained.locked_until_unix_ms > 0;

        let point = PointFacts {
            is_deleted: retained.state != api::RetentionState::Kept,
            held_by: replaces_hold.then_some(&retained.held_by),
            held_why: replaces_hold.then_some(&retained.held_why),
            locked_until_unix_ms: replaces_lock.then_some(retained.locked_until_unix_ms),
        };
        topic.add(point_id, &name, &point);
    }

    if action == PointAction::Delete {
        let deletion = DeletionFacts {
            left_without_good_point: &preview.last_of,
            deletes_log: preview.deletes_log,
            needs_approval: preview.needs_approval,
        };
        topic.add("deletion", "the deletion", &deletion);
    }
}
