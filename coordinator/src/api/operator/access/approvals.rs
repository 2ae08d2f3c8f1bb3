//! Lets two operators decide together about deletions, if the coordinators are set up for that.
//!
//! The second operator runs the same command as the first one.

use outrider_proto::error_code;
use outrider_proto::status::status;
use outrider_state::retention::approvals::{APPROVAL_TIMEOUT_MS, ApprovalRequest};
use outrider_state::retention::{RetentionChange, moment};
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use crate::access::actor;
use crate::api::operator::OperatorService;
use crate::api::refused;

impl OperatorService {
    /// Allows the caller to do `what`, if another operator has asked for the same.
    ///
    /// # Errors
    /// A second operator has to ask for it. The request is recorded.
    pub(crate) async fn approved(&self, what: &str) -> Result<(), Status> {
        let settings = &self.leader.settings().retention;
        if !settings.needs_approval() {
            return Ok(());
        }
        let may_approve = !settings.local_approver || self.read(actor::is_local);
        let by = &self.read(|state| accountable(state, &self.caller.name))?;
        let now = self.now();
        let asked = self.read(|state| state.retention.approvals.waiting(what, now).cloned());
        let first = match asked {
            Some(first) if first.by != *by && may_approve => {
                tracing::info!(operator = by, first = first.by, what, "a second operator agrees");
                return Ok(());
            }
            Some(first) if first.by == *by => first,
            _ => {
                // The request becomes this caller's, so a local user who asked first can approve.
                self.settled(what).await?;
                let (what, by) = (what.to_owned(), by.to_owned());
                self.keep(RetentionChange::Ask { what, by: by.clone() }).await?;
                ApprovalRequest { by, at_ms: now }
            }
        };
        let until = moment(first.at_ms.saturating_add(APPROVAL_TIMEOUT_MS));
        let second = match settings.local_approver {
            true => "another person, as a local user or with a certificate,",
            false => "a second operator",
        };
        Err(status(
            &error_code::SECOND_OPERATOR,
            format!(
                "{} has asked for this; it is done when {second} runs the same command before \
                 {until}",
                first.by
            ),
        ))
    }

    /// The state as it would be after a change. Refuses what the state would refuse, before a second
    /// operator is asked for.
    pub(crate) fn check(&self, change: &RetentionChange) -> Result<State, Status> {
        let change = Change::Retention(Box::new(change.clone()));
        let mut state = self.read(State::clone);
        match state.apply(Command { at_ms: self.now(), change }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(state),
        }
    }

    /// Ends the request after `what` was done.
    pub(crate) async fn settled(&self, what: &str) -> Result<(), Status> {
        let now = self.now();
        if self.read(|state| state.retention.approvals.waiting(what, now).is_none()) {
            return Ok(());
        }
        self.keep(RetentionChange::Settle { what: what.to_owned() }).await
    }
}

/// The person behind a caller, so that one person cannot both ask and agree. An operator has the same
/// name on gRPC and on HTTP, and an API token stands for whoever created it.
fn accountable(state: &State, caller: &str) -> Result<String, Status> {
    let person = match caller.strip_prefix("token/") {
        Some(name) => {
            let token = state.access.tokens.values().find(|token| token.name == name);
            token.map(|token| token.created_by.as_str()).filter(|by| !by.starts_with("token/"))
        }
        None => Some(caller),
    };
    let person = person.ok_or_else(|| {
        let message = format!(
            "this needs two operators, and {caller} was created by another API token, so it does not represent an operator; use a \
             token that a user or an operator has created"
        );
        status(&error_code::SECOND_OPERATOR, message)
    })?;
    Ok(person.strip_prefix("operator/").unwrap_or(person).to_owned())
}
