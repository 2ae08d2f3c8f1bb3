//! Says which recovery points are kept and which expire, VM by VM and in pages.

use outrider_api as api;
use outrider_proto::ids::{GroupId, PointId, VmKey};
use outrider_settings::retention::RetentionRule;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::retention::assignment::RetentionPolicy;
use outrider_state::retention::policy::RetentionVerdict;
use tonic::Status;

use super::{RetentionContext, effects, rule_of};
use crate::api::facts::decide;
use crate::api::operator::names::NameError;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};

impl OperatorService {
    pub async fn preview_retention(
        &self,
        request: api::RetentionPreviewRequest,
    ) -> Result<api::RetentionPreview, Status> {
        self.leader.wait_for_locks().await;
        let context = RetentionContext::new(self);

        self.read_copy(|state| {
            let selection = Selection::of(state, &request)?;
            let new_rule = selection.new_rule(&request);
            decide(|facts| {
                if let Some((group, rule)) = new_rule {
                    self.state_rule_change(facts, state, group, rule);
                }
            })?;

            if let Some(id) = selection.point.filter(|_| selection.vms.is_empty()) {
                let unknown = || named(NameError::UnknownPoint(request.point_id.clone()));
                let points = vec![context.one(state, &id).ok_or_else(unknown)?];
                return Ok(api::RetentionPreview { points, total: 1, ..Default::default() });
            }

            let show = |point: &Point, verdict| context.judged(state, point, verdict);
            let needs = new_rule.and_then(|(group, rule)| self.consent_to_rule(state, group, rule));
            let page = selection.page(state, &request, self.now(), show);
            Ok(api::RetentionPreview { needs: Vec::from_iter(needs), ..page })
        })
    }
}

/// What a request names.
struct Selection {
    /// In the order of their keys, from the first one of the page. None if retention does not judge
    /// `point`: a way back, or a deleted one.
    vms: Vec<VmKey>,
    point: Option<PointId>,
    /// The named group. The request's changes then apply to its rule, and not to each VM's own.
    group: Option<(GroupId, RetentionRule)>,
}

impl Selection {
    fn of(state: &State, request: &api::RetentionPreviewRequest) -> Result<Self, Status> {
        let api::RetentionPreviewRequest { point_id, vm, group, from_vm, .. } = request;
        let group = (!group.is_empty()).then(|| names::group(state, group));
        let group = group.transpose().map_err(named)?;
        let point = (!point_id.is_empty()).then(|| names::point_id(state, point_id));
        let point = point.transpose().map_err(named)?;

        let mut vms = if let Some(id) = &point {
            let judged = state.points.get(id).filter(|point| point.way_back.is_none());
            Vec::from_iter(judged.map(|point| point.vm.clone()))
        } else if !vm.is_empty() {
            vec![names::vm_with_points(state, vm).map_err(named)?]
        } else if let Some(group) = group {
            state.with_logs(state.members(group))
        } else {
            state.vms.keys().cloned().collect()
        };
        vms.sort();

        if !from_vm.is_empty() {
            let first: VmKey = from_vm.parse().map_err(|_| {
                Status::invalid_argument("`from_vm` must be the `next_vm` of the previous answer")
            })?;
            vms.retain(|vm| *vm >= first);
        }
        Ok(Self { vms, point, group: group.map(|id| (id, rule_of(state, id))) })
    }

    /// The rule that the request tries for a whole group. Only the first page of that can be
    /// confirmed.
    fn new_rule(&self, request: &api::RetentionPreviewRequest) -> Option<(GroupId, RetentionRule)> {
        let (group, rule) = self.group?;
        let is_whole = self.point.is_none() && request.vm.is_empty() && request.from_vm.is_empty();

        request.keep.filter(|_| is_whole).map(|keep| (group, keep.applied_to(rule)))
    }

    /// Only the points that the page lists are passed to `show`.
    fn page(
        &self,
        state: &State,
        request: &api::RetentionPreviewRequest,
        now_ms: u64,
        show: impl Fn(&Point, RetentionVerdict) -> api::RetainedPoint,
    ) -> api::RetentionPreview {
        let failed_vms = state.last_run_failed();
        // Each page makes progress.
        let limit = request.limit.unwrap_or(usize::MAX).max(1);
        let mut page = api::RetentionPreview::default();

        for vm in &self.vms {
            if page.points.len() >= limit {
                page.next_vm = vm.to_string();
                break;
            }

            let has_failed = failed_vms.contains(vm);
            let current = state.retention_of(vm);
            let base_rule = self.group.map_or(current.rule, |(_, rule)| rule);
            let rule = request.keep.map_or(current.rule, |keep| keep.applied_to(base_rule));
            let due = (rule != current.rule)
                .then(|| effects::expiring(state, vm, &current, has_failed, now_ms));

            let policy = RetentionPolicy { rule, ..current };
            for (id, verdict) in state.verdicts(vm, &policy, has_failed, now_ms) {
                let is_wanted = self.point.is_none_or(|wanted| wanted == id);
                let Some(point) = state.points.get(&id).filter(|_| is_wanted) else { continue };

                let expires = verdict == RetentionVerdict::Expire;
                let is_due = expires && due.as_ref().is_none_or(|due| due.contains(&id));
                page.total += 1;
                page.expiring += usize::from(expires);
                page.already_due += usize::from(is_due);

                let is_listed = match request.list {
                    api::ListedPoints::All => true,
                    api::ListedPoints::Expiring => expires,
                    api::ListedPoints::None => false,
                };
                if is_listed {
                    page.points.push(show(point, verdict));
                }
            }
        }
        page
    }
}

#[cfg(test)]
mod tests {
    use outrider_settings::retention::RetentionChanges;
    use outrider_state::testing::{World, back_up_compared};

    use super::*;

    /// Three VMs with six points each. Each is in a group of its own, and "g1" keeps five points.
    fn fabric() -> State {
        let mut world = World::new();
        for number in 1..=3 {
            let vm = world.vm(number, "hv1");
            let group = world.group_with(&format!("g{number}"), &vm);
            for taken_ms in [10, 20, 30, 40, 50, 60] {
                back_up_compared(&mut world, &vm, None, (taken_ms, taken_ms), None);
            }
            if number == 1 {
                let rule = RetentionRule { last: 5, ..RetentionRule::default() };
                world.state.retention.rules.insert(group, rule);
            }
        }
        world.state
    }

    fn keeping_four() -> api::RetentionPreviewRequest {
        let keep = Some(RetentionChanges { last: Some(4), ..RetentionChanges::default() });
        api::RetentionPreviewRequest { keep, ..Default::default() }
    }

    fn page(state: &State, request: &api::RetentionPreviewRequest) -> api::RetentionPreview {
        let show = |point: &Point, _| api::RetainedPoint {
            point: api::RecoveryPoint { point_id: point.id.to_string(), ..Default::default() },
            ..Default::default()
        };

        Selection::of(state, request).expect("known objects").page(state, request, 1_000, show)
    }

    fn counts(page: &api::RetentionPreview) -> [usize; 4] {
        [page.points.len(), page.total, page.expiring, page.already_due]
    }

    #[test]
    fn the_counts_include_the_points_that_are_not_listed() {
        let state = fabric();
        let listing = |list| api::RetentionPreviewRequest { list, ..keeping_four() };

        assert_eq!(counts(&page(&state, &listing(api::ListedPoints::All))), [18, 18, 6, 1]);
        assert_eq!(counts(&page(&state, &listing(api::ListedPoints::Expiring))), [6, 18, 6, 1]);
        assert_eq!(counts(&page(&state, &listing(api::ListedPoints::None))), [0, 18, 6, 1]);
        assert_eq!(counts(&page(&state, &Default::default())), [18, 18, 1, 1]);
    }

    #[test]
    fn a_group_or_a_point_narrows_the_answer() {
        let state = fabric();
        let of_group = api::RetentionPreviewRequest { group: "g2".into(), ..keeping_four() };
        let group_page = page(&state, &of_group);
        assert_eq!(counts(&group_page), [6, 6, 2, 0]);

        let point_id = group_page.points[0].point.point_id.clone();
        let of_point = api::RetentionPreviewRequest { point_id, ..keeping_four() };
        assert_eq!(counts(&page(&state, &of_point)), [1, 1, 1, 0]);
    }

    #[test]
    fn pages_of_any_size_add_up_to_the_whole_answer() {
        let state = fabric();
        let whole = page(&state, &keeping_four());

        for (limit, expected_pages) in [(0, 3), (6, 3), (7, 2), (18, 1)] {
            let mut request = api::RetentionPreviewRequest { limit: Some(limit), ..keeping_four() };
            let mut sum = api::RetentionPreview::default();

            for number in 1..=expected_pages {
                sum.append(page(&state, &request));
                assert_eq!(sum.next_vm.is_empty(), number == expected_pages, "limit {limit}");
                request.from_vm.clone_from(&sum.next_vm);
            }
            assert_eq!(sum, whole, "limit {limit}");
        }
    }
}
