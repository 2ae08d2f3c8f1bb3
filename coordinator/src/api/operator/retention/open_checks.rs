//! Keeps an operator from deleting the point that an open check for unusual change compares with.
//! It may be the last clean one, and the check would end without a result.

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

/// Refuses a point that an open check compares with, unless the unchecked point goes, too.
fn spare_compared_points(state: &State, points: &[PointId]) -> Result<(), Status> {
    for point in points.iter().filter_map(|id| state.points.get(id)) {
        let Some(unchecked) = state.unassessed_point(&point.vm) else { continue };
        let compared = state.point_before_unassessed(&point.vm).map(|before| before.id);
        if compared != Some(point.id) || points.contains(&unchecked) {
            continue;
        }

        let name = state.vms.get(&point.vm).map_or(&point.vm_name, |vm| &vm.name);
        let why = format!(
            "it may be the last clean one, because a later backup of VM {name:?} is still being \
             checked for encrypted files. Wait for the result, or open some of the VM's files and \
             run `outrider vm clear-change {}`",
            quote(name)
        );
        return Err(refused(&Refusal::PointKept { point: point.id, why }));
    }
    Ok(())
}
