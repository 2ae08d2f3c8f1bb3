//! Finds the recovery point that an unplanned failover is asked to start from.

use outrider_api as api;
use outrider_control::schedule::LeaderFacts;
use outrider_control::standby::start_point::{self, UndecidedStart};
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::rpc::StandbyOperation as Kind;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::points::choice::PointChoice;
use outrider_state::retention::moment;
use tonic::Status;

use super::names;
use super::refusals::named;

/// `None` if the standby needs no other data than it has.
pub(super) fn chosen_point(
    state: &State,
    live: &LeaderFacts,
    original: &VmKey,
    id: &str,
    request: &api::StandbyRequest,
) -> Result<Option<PointId>, Status> {
    let standby = &state.standbys.vms[original];
    let side = standby.active().unwrap_or(original);

    // Among several VMs, one that nothing speaks against keeps its newest data.
    let is_alone = request.vms.len() == 1 && request.group.is_empty();
    let takes_clean_point = request.last_clean
        && id.is_empty()
        && (is_alone || request.before_unix_ms > 0 || state.needs_clean_point(side));

    let point = match (id, request.before_unix_ms) {
        (_, before_ms) if takes_clean_point && request.operation == Kind::UnplannedFailover => {
            let before_ms = if before_ms == 0 { u64::MAX } else { before_ms };
            let clean = state.last_clean_point(side, before_ms);
            Some(clean.map_err(|unknown| named(unknown.into()))?.point)
        }
        ("", 0) if request.operation != Kind::UnplannedFailover && !request.last_clean => {
            return Ok(None);
        }
        _ if request.operation != Kind::UnplannedFailover => {
            return Err(Status::invalid_argument(
                "only an unplanned failover takes a recovery point",
            ));
        }
        ("", 0) => {
            return start_point::by_default(state, live, original).map_err(|why| match why {
                UndecidedStart::Doubt(doubt) => named(doubt.into()),
                UndecidedStart::FlawedStandby(risk) => risk.into(),
            });
        }
        ("", before_ms) => latest_before(state, original, before_ms)?,
        ("latest", _) => latest_before(state, original, u64::MAX)?,
        _ => {
            let point = names::point(state, id, "").map_err(named)?;
            if discarded_points(state, original).any(|discarded| discarded.id == point.id) {
                return Err(Status::invalid_argument(no_way_back(point)));
            }
            Some(point).filter(|point| point.vm == *side || point.vm == *original)
        }
    };

    let name = &standby.name;
    point.map(|point| start_point::for_choice(state, live, original, point.id)).ok_or_else(|| {
        Status::invalid_argument(format!(
            "VM {name:?} has no such recovery point: `outrider point list` shows them"
        ))
    })
}

/// A VM that is failed over is not shut down for older data than the operator has asked for.
fn latest_before<'s>(
    state: &'s State,
    original: &'s VmKey,
    before_ms: u64,
) -> Result<Option<&'s Point>, Status> {
    let decided = |choice: PointChoice<'s>| choice.beyond_doubt().map_err(|why| named(why.into()));
    let of_original = state.choose_point(original, before_ms);
    let Some(active) = state.standbys.vms[original].active() else {
        return of_original.map(decided).transpose();
    };

    // A failover to an early point has left the later ones with the original.
    let shared = state.choose_point(active, before_ms);
    let own = shared.clone().filter(|choice| choice.point.origin() == active);
    let Some(point) = own.or(of_original).or(shared).map(decided).transpose()? else {
        return Ok(None);
    };

    let is_passed_over = |other: &&Point| (point.taken_ms + 1..before_ms).contains(&other.taken_ms);
    let passed_over = discarded_points(state, original).filter(is_passed_over);
    match passed_over.max_by_key(|other| other.taken_ms) {
        None => Ok(Some(point)),
        Some(newer) => Err(Status::invalid_argument(format!(
            "{}, or start with the older data of {} by naming `--point {}`",
            no_way_back(newer),
            moment(point.taken_ms),
            point.id
        ))),
    }
}

/// The points that an undo, or a change to an earlier point, has left behind.
fn discarded_points<'s>(state: &'s State, original: &'s VmKey) -> impl Iterator<Item = &'s Point> {
    let branches = state.workloads.lineage(original).into_iter().flat_map(|it| &it.branches);
    let discarded = branches.filter(|branch| !branch.is_failed_over && branch.vm != *original);
    discarded.flat_map(|branch| state.points.of(&branch.vm))
}

fn no_way_back(point: &Point) -> String {
    format!(
        "the changes of {} were discarded, and are kept as {:?}, to which a failover cannot \
         return: restore them as a copy with `outrider restore --point {} --name NAME`",
        moment(point.taken_ms),
        point.vm_name,
        point.id
    )
}
