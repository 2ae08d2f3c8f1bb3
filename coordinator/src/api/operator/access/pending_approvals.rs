//! Lists the requests that wait for a second operator, and approves or rejects one by its id.

use outrider_api as api;
use outrider_control::approvals::{self, WaitingRequest};
use outrider_proto::error_code::SECOND_OPERATOR;
use outrider_proto::ids::PointId;
use outrider_proto::status::status;
use outrider_state::offsite::TargetChange;
use outrider_state::retention::{DeleteMode, RetentionChange};
use outrider_state::{Change, State};
use tonic::Status;

use super::approvals::accountable;
use crate::access::actor::noted;
use crate::api::operator::OperatorService;

impl OperatorService {
    pub fn list_approvals(&self) -> api::PendingApprovals {
        let state = self.read(State::clone);
        let requests = self.waiting_requests(&state);

        api::PendingApprovals {
            requests: requests.iter().map(|waiting| self.approval_view(&state, waiting)).collect(),
        }
    }

    pub async fn approve_request(&self, id: &str) -> Result<api::PendingApproval, Status> {
        self.as_previewed(|state| self.preview_approval(state, id))?;

        let state = self.read(State::clone);
        let waiting = self.waiting_request(&state, id)?;
        let change = self.approvable_change(&state, &waiting)?;

        Box::pin(self.carry_out(change, waiting.identity())).await?;
        self.settled(waiting.identity()).await?;
        Ok(self.approval_view(&state, &waiting))
    }

    pub async fn reject_request(&self, id: &str) -> Result<api::PendingApproval, Status> {
        let state = self.read(State::clone);
        let waiting = self.waiting_request(&state, id)?;
        let view = self.approval_view(&state, &waiting);

        // By itself, the end of a request is audited as its approval.
        let action = if view.is_own { "withdraw request" } else { "reject request" };
        let mut end = Change::Retention(Box::new(RetentionChange::Settle { what: waiting.key }));
        if let Some(Change::Audited(mut entry)) = noted(action, &view.what) {
            entry.change = Some(Box::new(end));
            end = Change::Audited(entry);
        }

        self.propose(end).await?;
        Ok(view)
    }

    pub(in crate::api::operator) fn waiting_request(
        &self,
        state: &State,
        id: &str,
    ) -> Result<WaitingRequest, Status> {
        let id = id.trim_start_matches("request/");
        let found = self.waiting_requests(state).into_iter().find(|waiting| waiting.id() == id);

        found.ok_or_else(|| {
            Status::not_found(format!(
                "no request {id:?} waits: it was approved, rejected or replaced, or it has lapsed"
            ))
        })
    }

    /// What an approval by the caller would carry out.
    pub(in crate::api::operator) fn approvable_change(
        &self,
        state: &State,
        waiting: &WaitingRequest,
    ) -> Result<Change, Status> {
        let refusal = |why| status(&SECOND_OPERATOR, format!("you cannot approve this: {why}"));

        if accountable(state, &self.caller.name)? == waiting.request.by {
            return Err(refusal("you have asked for it yourself"));
        }
        if !self.may_be_approver(state) {
            return Err(refusal("that needs a local user, or an operator's certificate"));
        }
        waiting.change(state).map_err(refusal)
    }

    fn waiting_requests(&self, state: &State) -> Vec<WaitingRequest> {
        if self.leader.settings().retention.needs_approval() {
            approvals::waiting(state, self.now())
        } else {
            Vec::new()
        }
    }

    fn approval_view(&self, state: &State, waiting: &WaitingRequest) -> api::PendingApproval {
        let request = &waiting.request;
        let refusal = self.approvable_change(state, waiting).err();

        api::PendingApproval {
            id: waiting.id(),
            what: waiting.description().to_owned(),
            asked_by: request.by.clone(),
            asked_unix_ms: request.at_ms,
            expires_unix_ms: request.expires_ms(),
            is_own: accountable(state, &self.caller.name).is_ok_and(|person| person == request.by),
            obstacle: refusal.map(|refusal| refusal.message().to_owned()),
        }
    }

    /// Uses the operation that has asked, wherever that has checks which the state does not make.
    async fn carry_out(&self, change: Change, identity: &str) -> Result<(), Status> {
        match change {
            Change::Retention(change) => self.carry_out_retention(*change, identity).await,
            Change::Offsite(offsite) => {
                if let TargetChange::DeleteCopies { points } = &offsite.change {
                    let points = points.iter().copied().collect();
                    self.check_copy_deletion(offsite.target, &points).await?;
                }
                self.change(offsite.target, offsite.change, Some(identity)).await
            }
            Change::Layout(change) => self.repeat_layout_change(*change).await.map(drop),
            Change::ClearUnusualChange { vm, expected }
            | Change::AcceptUnassessed { vm, expected, .. } => {
                let request = api::ClearChangeRequest { expected, dry_run: false };
                self.clear_unusual_change(&vm.to_string(), request).await.map(drop)
            }
            change => self.propose_approved(change, identity).await,
        }
    }

    async fn carry_out_retention(
        &self,
        change: RetentionChange,
        identity: &str,
    ) -> Result<(), Status> {
        match change {
            RetentionChange::Delete { points, why, mode, .. } => {
                let points = Vec::from_iter(points.into_iter().map(|(point, _)| point));
                self.leader.wait_for_locks().await;
                self.delete_listed_points(&[points], &why, mode == DeleteMode::EvenLast).await
            }
            RetentionChange::RemoveLost { point, .. } => self.give_up_if_lost(point).await,
            change => {
                self.propose_approved(Change::Retention(Box::new(change)), identity).await?;
                // A recovery of the coordinators must not bring back the former policy.
                let _ = self.leader.await_durability().await;
                Ok(())
            }
        }
    }

    async fn give_up_if_lost(&self, point: PointId) -> Result<(), Status> {
        let ids = [point.to_string()];
        self.leader.wait_for_locks().await;

        if let Some(root) = self.lost_point(&ids) {
            self.remove_lost_point(&root).await
        } else if self.unreadable_point(&ids).is_some() {
            self.remove_unreadable_point(point).await
        } else {
            Err(Status::failed_precondition(format!(
                "recovery point {point} is not lost any more, so it stays; reject the request"
            )))
        }
    }
}
