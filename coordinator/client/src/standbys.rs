//! Standby VMs and their policies.

use std::time::Duration;

use outrider_api as api;
use outrider_proto::rpc;
use tonic::Status;

use super::{OUTAGE_TIMEOUT, Operator};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

impl Operator {
    /// The standbys, and their policies.
    pub async fn standbys(&self) -> Result<api::StandbyList, Status> {
        self.call(api::standby_calls::list(), &()).await
    }

    /// Keeps each of `standbys` current until its operation `id` has ended, and passes it to `on_step` at each
    /// new step. Removed ones leave the list.
    pub async fn follow_standbys(
        &self,
        id: &str,
        standbys: &mut Vec<api::Standby>,
        on_step: impl Fn(&api::Standby, &str),
    ) -> Result<(), Status> {
        standbys
            .iter()
            .for_each(|it| step_of(it, id).into_iter().for_each(|step| on_step(it, step)));
        while standbys.iter().any(|it| step_of(it, id).is_some()) {
            tokio::time::sleep(POLL_INTERVAL).await;
            let all = self.outlast(OUTAGE_TIMEOUT, || self.standbys()).await?.standbys;
            standbys.retain_mut(|known| {
                let Some(progress) = known.progress.clone().filter(|it| it.id == id) else {
                    // A VM that has switched returns if another one of its group fails.
                    let current = all.iter().find(|standby| standby.vm == known.vm);
                    if let Some(current) = current.filter(|current| takes_part(current, id)) {
                        known.clone_from(current);
                    }
                    return true;
                };
                // A rebuilt original may have another key.
                let rebuilt = all
                    .iter()
                    .filter(|standby| standby.name == known.name && takes_part(standby, id));
                let Some(now) = all.iter().filter(|it| it.vm == known.vm).chain(rebuilt).next()
                else {
                    return false;
                };
                known.clone_from(now);
                step_of(now, id)
                    .filter(|step| *step != progress.step)
                    .into_iter()
                    .for_each(|step| on_step(now, step));
                // A policy replaces a removed standby at once.
                progress.operation != rpc::StandbyOperation::Remove || takes_part(now, id)
            });
        }
        Ok(())
    }
}

fn takes_part(standby: &api::Standby, id: &str) -> bool {
    step_of(standby, id).is_some() || result_of(standby, id).is_some()
}

/// What the operation `id` is doing, until it ends.
#[must_use]
pub fn step_of<'s>(standby: &'s api::Standby, id: &str) -> Option<&'s str> {
    standby.progress.as_ref().filter(|it| it.id == id).map(|it| it.step.as_str())
}

/// How the operation `id` has ended, unless it goes on, or another one has taken its place.
#[must_use]
pub fn result_of<'s>(standby: &'s api::Standby, id: &str) -> Option<&'s api::StandbyResult> {
    [&standby.last_update, &standby.last_test, &standby.last_operation]
        .into_iter()
        .flatten()
        .find(|result| result.id == id && step_of(standby, id).is_none())
}
