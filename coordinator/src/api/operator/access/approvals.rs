//! Lets two operators decide together about deletions, if the coordinators are set up for that.
//!
//! The second operator approves the request of the first one, or makes the same request.

use outrider_api::advice;
use outrider_control::approvals::{self, WaitingRequest};
use outrider_proto::error_code;
use outrider_proto::status::status;
use outrider_state::offsite::TargetChange;
use outrider_state::retention::RetentionChange;
use outrider_state::retention::approvals::ApprovalRequest;
use outrider_state::{Change, Command, Outcome, State};
use tonic::Status;

use crate::access::{actor, values, wording};
use crate::api::operator::OperatorService;
use crate::api::refused;

/// Which of the two operators a caller is.
pub(crate) enum ApprovalRole {
    Asks { by: String },
    Approves { first: String },
}

impl OperatorService {
    /// Makes a change, if another operator has asked for the same. `identity` differs for any two
    /// requests that differ, and is never shown.
    ///
    /// # Errors
    /// A second operator has to ask for it. The request is recorded.
    pub(crate) async fn propose_approved(
        &self,
        change: Change,
        identity: &str,
    ) -> Result<(), Status> {
        self.require_approval(&change, identity).await?;
        self.propose(change).await?;
        self.settled(identity).await
    }

    /// For a caller that makes the change in parts, and then calls [`Self::settled`].
    pub(crate) async fn require_approval(
        &self,
        change: &Change,
        identity: &str,
    ) -> Result<(), Status> {
        match self.approval_role(identity)? {
            None => Ok(()),
            Some(ApprovalRole::Approves { first }) => {
                tracing::info!(operator = self.caller.name, first, "a second operator agrees");
                Ok(())
            }
            Some(ApprovalRole::Asks { by }) => Err(Box::pin(self.ask(change, identity, by)).await?),
        }
    }

    /// What a change with this identity would be for the caller. `None`: it needs no approval.
    pub(crate) fn approval_role(&self, identity: &str) -> Result<Option<ApprovalRole>, Status> {
        if !self.leader.settings().retention.needs_approval() {
            return Ok(None);
        }

        self.read(|state| {
            let by = accountable(state, &self.caller.name)?;
            let first = approvals::find(state, identity, self.now()).map(|first| first.request.by);

            Ok(Some(match first.filter(|first| *first != by && self.may_be_approver(state)) {
                Some(first) => ApprovalRole::Approves { first },
                None => ApprovalRole::Asks { by },
            }))
        })
    }

    pub(super) fn may_be_approver(&self, state: &State) -> bool {
        !self.leader.settings().retention.local_approver || actor::is_local(state)
    }

    /// Records a request unless it waits already, and returns the refusal that says so.
    async fn ask(&self, change: &Change, identity: &str, by: String) -> Result<Status, Status> {
        let state = self.read(State::clone);
        let key = approvals::key(&self.describe_request(change), identity);
        let mut operation = approvals::encode(&state, change);
        let record = |operation| {
            let ask = RetentionChange::Ask { what: key.clone(), by: by.clone(), operation };
            Change::Retention(Box::new(ask))
        };
        if !state.members.knows(&record(operation.clone())) {
            operation.clear();
        }

        let earlier = approvals::find(&state, identity, self.now());
        let is_same = |earlier: &WaitingRequest| {
            earlier.request.by == by
                && earlier.key == key
                && (operation.is_empty() || earlier.change(&state).is_ok())
        };
        let waiting = match earlier {
            Some(earlier) if is_same(&earlier) => earlier,
            // The request becomes this caller's, so a local user who asked first can approve.
            earlier => {
                self.replace_request(earlier, record(operation.clone())).await?;
                let request = ApprovalRequest { by, at_ms: self.now(), operation };
                WaitingRequest { key, request }
            }
        };

        let condition = waiting.condition(&state, self.leader.settings().retention.local_approver);
        let by = &waiting.request.by;
        let what = waiting.description();
        let advice = advice!("{by} has asked for this ({what}); {}", condition);
        Ok(advice.into_status(|message| status(&error_code::SECOND_OPERATOR, message)))
    }

    /// As one change, the two have one entry, which does not claim an approval.
    async fn replace_request(
        &self,
        earlier: Option<WaitingRequest>,
        ask: Change,
    ) -> Result<(), Status> {
        let change = match earlier {
            Some(WaitingRequest { key: what, .. }) => {
                let end = Change::Retention(Box::new(RetentionChange::Settle { what }));
                Change::Many(vec![end, ask])
            }
            None => ask,
        };

        self.propose(change).await.map(drop)
    }

    /// A request reads like the audit entry that it would make.
    fn describe_request(&self, change: &Change) -> String {
        let state = self.read(State::clone);
        let (action, object) = wording::describe(&state, change);

        let command = Command { at_ms: self.now(), change: change.clone() };
        let settings = match edits_settings(change) {
            true => values::changed_by(command, &state, &self.leader.kek()),
            false => Vec::new(),
        };
        match wording::names::list(settings.into_iter()).as_str() {
            "" => format!("{action}: {object}"),
            settings => format!("{action}: {object}, {settings}"),
        }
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

    /// Ends a request that was carried out.
    pub(crate) async fn settled(&self, identity: &str) -> Result<(), Status> {
        match self.read(|state| approvals::find(state, identity, self.now())) {
            Some(waiting) => self.keep(RetentionChange::Settle { what: waiting.key }).await,
            None => Ok(()),
        }
    }
}

/// A removal changes all settings of its object, which says nothing new.
fn edits_settings(change: &Change) -> bool {
    match change {
        Change::Retention(change) => matches!(**change, RetentionChange::SetRule { .. }),
        Change::Offsite(offsite) => {
            matches!(offsite.change, TargetChange::Set { .. } | TargetChange::SetPolicy { .. })
        }
        _ => false,
    }
}

/// The person behind a caller, so that one person cannot both ask and agree. An operator has the same
/// name with a certificate as in the console, and an API token stands for whoever created it.
pub(super) fn accountable(state: &State, caller: &str) -> Result<String, Status> {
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
