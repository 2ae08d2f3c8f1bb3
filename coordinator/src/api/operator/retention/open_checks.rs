//! Keeps an operator from deleting the two points that an open check for unusual change compares.
//! The check would end without a result, and the last clean point could then expire.

use std::time::Duration;

use outrider_proto::ids::PointId;
use outrider_proto::shell::quote;
use outrider_state::{Refusal, State};
use tokio::time::{Instant, sleep};
use tonic::Status;

use super::{OperatorService, POLL_INTERVAL};
use crate::api::refused;

/// Long enough for the check of a small backup, and shorter than a command waits for its answer.
const OPEN_CHECK_TIMEOUT: Duration = Duration::from_secs(8);

impl OperatorService {
    /// Waits briefly, so that a script can delete a point right after the backup that follows it.
    pub(super) async fn wait_for_open_checks(&self, points: &[PointId]) -> Result<(), Status> {
        let deadline = Instant::now() + OPEN_CHECK_TIMEOUT;
        loop {
            let result = self.read(|state| spare_compared_points(state, points));
            if result.is_ok() || Instant::now() >= deadline {
                return result;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Refuses a point that an open check compares, unless all points of its VM are deleted.
fn spare_compared_points(state: &State, points: &[PointId]) -> Result<(), Status> {
    for point in points.iter().filter_map(|id| state.points.get(id)) {
        let Some(unchecked) = state.unassessed_point(&point.vm) else { continue };
        let earlier = state.point_before_unassessed(&point.vm).map(|before| before.id);
        let is_compared = point.id == unchecked || Some(point.id) == earlier;
        if !is_compared || state.points.of(&point.vm).all(|other| points.contains(&other.id)) {
            continue;
        }

        let name = state.vms.get(&point.vm).map_or(&point.vm_name, |vm| &vm.name);
        let why = format!(
            "a check of VM {name:?} for encrypted files needs it, to find the last clean point. \
             Wait for the result, or open some of the VM's files. Only if they are intact, run \
             `outrider vm clear-change {}`",
            quote(name)
        );
        return Err(refused(&Refusal::PointKept { point: point.id, why }));
    }
    Ok(())
}
