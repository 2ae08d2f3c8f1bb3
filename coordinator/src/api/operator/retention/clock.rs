//! The commands' checks of the leader's clock, and its confirmation by an operator.

use outrider_api as api;
use outrider_control::Controllers;
use outrider_proto::error_code;
use outrider_proto::status::status;
use outrider_state::retention::RetentionChange;
use tonic::Status;

use crate::api::operator::OperatorService;

/// Maximum number of points in one command.
const MAX_BATCH: usize = 500;

impl OperatorService {
    /// Refuses unless most machines agree with the leader's clock.
    pub(in crate::api::operator) async fn check_clock(&self) -> Result<(), Status> {
        self.leader.wait_for_clocks().await;
        let clocks = self.leader.ask(Controllers::clocks);
        let why = if clocks.is_trusted() {
            return Ok(());
        } else if clocks.is_empty() {
            "no host or storage node is connected, so the leading coordinator cannot check its clock; start one"
        } else if clocks.is_behind() {
            "the clock of the leading coordinator is behind most others; correct it"
        } else {
            "the clock of the leading coordinator differs from most others; correct it"
        };
        Err(status(&error_code::BUSY, format!("{why} (see `outrider status`), and try again")))
    }

    /// Marks the points that are dated in the future as misdated.
    pub async fn confirm_clock(&self) -> Result<api::ClockConfirmation, Status> {
        self.check_clock().await?;
        self.as_previewed(|state| self.preview_clock(state))?;

        let now_unix_ms = self.now();
        let future = self.read_copy(|state| state.date_conflicts(now_unix_ms).future);
        let points = Vec::from_iter(future.into_keys());
        for batch in points.chunks(MAX_BATCH) {
            self.keep(RetentionChange::MarkMisdated { points: batch.to_vec() }).await?;
        }
        Ok(api::ClockConfirmation { now_unix_ms, misdated_points: points.len() as u64 })
    }
}
