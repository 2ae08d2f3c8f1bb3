//! Applies the rule for "latest" to an unplanned failover, whose standby already has the data of one
//! recovery point, and may be unable to get another one. Pure.

use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::risk::{Risk, UnacceptedRisk};
use outrider_proto::rpc::{StandbyOperation as Kind, StandbyPhase};
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::points::choice::{DatedPoint, PointDoubt};
use outrider_state::standby::{Standby, StandbyResult};

use super::plan::ROLLED_BACK;
use crate::schedule::LeaderFacts;

/// Why the operator has to name a recovery point.
#[derive(Debug, thiserror::Error)]
pub enum UndecidedStart {
    #[error(transparent)]
    Doubt(#[from] PointDoubt),
    #[error(transparent)]
    FlawedStandby(#[from] UnacceptedRisk),
}

/// The point that the standby gets first, if the request names none. `None`: it starts as it is.
///
/// # Errors
/// The newest point is in doubt, or the standby has flawed data and cannot get better data.
pub fn by_default(
    state: &State,
    live: &LeaderFacts,
    original: &VmKey,
) -> Result<Option<PointId>, UndecidedStart> {
    let standby = &state.standbys.vms[original];
    let held = state.point_on_standby(standby);

    // What a guest has written on the standby is in no point of the original.
    let has_own_data = standby.failover.is_some()
        || standby.report.phase() == StandbyPhase::Changed && standby.to_verify.is_none()
        || held.is_some_and(|point| point.vm != *original);
    let Some(choice) = state.choose_point(original, u64::MAX).filter(|_| !has_own_data) else {
        return Ok(None);
    };

    // Without the storage nodes, a doubt about a point that the standby lacks leaves nothing to choose.
    let is_held = held.is_some_and(|point| point.id == choice.point.id);
    let has_storage = live.storage_outage.is_empty();
    let best = if is_held || has_storage { choice.beyond_doubt()? } else { choice.point };
    if is_held {
        return Ok(None);
    }

    let flaw = held.and_then(|point| Some((point, flaw_of(state, point, best)?)));
    let is_better = flaw.is_some() || state.is_ahead_of_standby(best, standby);
    if is_better && has_storage && state.missing(&best.id) == 0 && !has_failed_update(standby) {
        return Ok(Some(best.id));
    }

    if let Some((point, flaw)) = flaw {
        let [own, better] =
            [point, best].map(|point| DatedPoint { id: point.id, taken_ms: point.taken_ms });
        let harm = format!(
            "{flaw}, and the standby of {:?} cannot be updated now: choose {better}, which needs \
             the storage nodes, or start it as it is with {own}",
            standby.name
        );
        Risk::new(harm, "--point").unless(false)?;
    }
    Ok(None)
}

/// The point that the standby gets first, if the operator has chosen one. A standby that has it
/// already starts as it is, so that it needs no storage node.
pub fn for_choice(
    state: &State,
    live: &LeaderFacts,
    original: &VmKey,
    chosen: PointId,
) -> Option<PointId> {
    let standby = &state.standbys.vms[original];
    let may_be_updated = standby.operation.is_some() && live.storage_outage.is_empty();
    let has_it = standby.is_ready()
        && standby.failover.is_none()
        && standby.to_verify.is_none()
        && state.standby_point(standby).is_some_and(|point| point.id == chosen);

    (!has_it || may_be_updated).then_some(chosen)
}

/// Damage in the storage is no flaw here, because the standby has its own disks.
fn flaw_of(state: &State, held: &Point, best: &Point) -> Option<String> {
    let is_discarded = state.is_rolled_back(&held.vm, held)
        || best.number > held.number
            && best.ancestry.as_ref().is_some_and(|line| line.excludes(held));

    if is_discarded {
        Some(ROLLED_BACK.to_owned())
    } else if let Some(cause) = state.infection_cause(held) {
        Some(format!("the standby's recovery point {}", cause.flaw))
    } else if state.may_be_encrypted(held) {
        Some("the standby's recovery point may hold encrypted files".to_owned())
    } else {
        state.suspicion(held).map(|why| format!("the standby's recovery point is suspect ({why})"))
    }
}

/// Another attempt would only delay the start.
fn has_failed_update(standby: &Standby) -> bool {
    let has_failed = |result: &Option<StandbyResult>, kind: Kind| {
        result.as_ref().is_some_and(|last| last.operation() == kind && !last.failure.is_empty())
    };
    let updated_ms = standby.last_update.as_ref().map_or(0, |last| last.ended_unix_ms);
    let is_last = standby.last_operation.iter().any(|last| last.ended_unix_ms >= updated_ms);

    standby.report.phase() == StandbyPhase::Broken
        || has_failed(&standby.last_update, Kind::Update)
        || is_last && has_failed(&standby.last_operation, Kind::UnplannedFailover)
}
