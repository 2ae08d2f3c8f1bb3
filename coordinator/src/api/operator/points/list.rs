//! Lists recovery points. The cost of a page does not depend on the number of points.

use std::str::FromStr;

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::points::sequence::PageRequest;
use tonic::Status;

use super::view::recovery_point;
use crate::access::actor::{may_list_files, scope};
use crate::api::operator::names::{self, NameError};
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, findings};

impl OperatorService {
    pub fn list_points(&self, query: &api::PointQuery) -> Result<api::PointPage, Status> {
        let state = scope().visible(self.read(State::clone));
        let vm = listed_vm(&state, &query.vm)?;
        let request = PageRequest {
            after: cursor(&query.after)?.unwrap_or_default(),
            limit: api::page_size(query.limit),
            oldest_first: query.oldest_first,
            with_ways_back: query.with_ways_back,
        };

        let page = state.points.page(vm.as_ref(), request);
        let omitted_ways_back = if query.with_ways_back { 0 } else { page.ways_back };
        Ok(api::PointPage {
            points: page.points.iter().map(|point| recovery_point(&state, point)).collect(),
            total: page.backups + page.ways_back - omitted_ways_back,
            omitted_ways_back,
            next: page.next.map(|next| next.to_string()),
        })
    }

    pub fn list_last_points(&self, query: &api::LastPointQuery) -> Result<api::PointPage, Status> {
        let state = scope().visible(self.read(State::clone));
        let mut last_backups = state.points.last_backups(cursor(&query.after)?);

        let page = last_backups.by_ref().take(api::page_size(query.limit));
        let points = Vec::from_iter(page.map(|point| recovery_point(&state, point)));
        let next = last_backups.next().and(points.last()).map(|point| point.vm.clone());
        Ok(api::PointPage { points, total: state.points.vms().count(), omitted_ways_back: 0, next })
    }

    pub fn show_point(&self, id: &str) -> Result<api::PointAnswer, Status> {
        let state = scope().visible(self.read(State::clone));
        let point = state.points.get(&names::point_id(&state, id).map_err(named)?);
        let point = point.ok_or_else(|| named(NameError::UnknownPoint(id.to_owned())))?;

        let scans = findings::view::scan_results(&state, point, may_list_files());
        Ok(api::PointAnswer {
            point: api::RecoveryPoint { scans, ..recovery_point(&state, point) },
        })
    }
}

/// The points of one VM, or of all if `vm` is empty, oldest first.
pub(in crate::api::operator) fn all_points(
    state: &State,
    vm: &str,
    with_ways_back: bool,
) -> Result<Vec<api::RecoveryPoint>, Status> {
    let request =
        PageRequest { limit: usize::MAX, oldest_first: true, with_ways_back, ..Default::default() };
    let page = state.points.page(listed_vm(state, vm)?.as_ref(), request);

    Ok(page.points.iter().map(|point| recovery_point(state, point)).collect())
}

/// The VM whose points a list has. `None`: all VMs.
fn listed_vm(state: &State, name: &str) -> Result<Option<VmKey>, Status> {
    (!name.is_empty()).then(|| names::vm_with_points(state, name).map_err(named)).transpose()
}

/// Parses the parameter `after`. `None`: the first page.
pub(super) fn cursor<Cursor: FromStr>(after: &str) -> Result<Option<Cursor>, Status> {
    let invalid = |_| Status::invalid_argument("`after` is not the `next` of a page of this list");

    (!after.is_empty()).then(|| after.parse().map_err(invalid)).transpose()
}
