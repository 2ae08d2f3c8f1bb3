//! Lets an operator clear an unusual change of a VM.

use outrider_proto::rpc;
use outrider_state::{Change, Command, State};
use tonic::Status;

use super::effects;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, names};

impl OperatorService {
    /// Returns the point that was held; none if the VM has no unusual change.
    pub async fn clear_unusual_change(
        &self,
        request: rpc::ClearUnusualChangeRequest,
    ) -> Result<rpc::KeptPoints, Status> {
        let rpc::ClearUnusualChangeRequest { vm, expected, dry_run } = request;
        let mut state = self.read(State::clone);
        let vm = names::vm_with_points(&state, &vm).map_err(named)?;
        let Some(held) = state.unusual_change_of(&vm).map(|(held, _)| held.id) else {
            return Ok(rpc::KeptPoints::default());
        };
        let change = Change::ClearUnusualChange { vm, expected };
        state.apply(Command { at_ms: self.now(), change: change.clone() });
        let effect = effects::of_points(&state, &[held], self.now());
        let shown = self.shown(&[held]);
        if dry_run {
            return Ok(rpc::KeptPoints { effect: Some(effect), ..shown });
        }
        // The point may expire at once, so this counts as a deletion.
        let what = format!("clear the unusual change after {held}");
        self.approved(&what).await?;
        self.propose(change).await?;
        self.settled(&what).await?;
        let by = &self.caller.name;
        tracing::info!(operator = by, point_id = %held, expected, "an unusual change was cleared");
        Ok(self.shown_durably(&[held], effect).await)
    }
}
