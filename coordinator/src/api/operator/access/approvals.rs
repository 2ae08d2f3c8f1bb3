//! Lets two operators decide together about deletions, if the coordinators are set up for that.
//!
//! The second operator runs the same command as the first one.

use outrider_control::approvals;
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
        match self.leader.settings().retention.needs_approval() {
            true => Box::pin(self.check_approval(change, identity)).await,
            false => Ok(()),
        }
    }

    async fn check_approval(&self, change: &Change, identity: &str) -> Result<(), Status> {
        let needs_local_approver = self.leader.settings().retention.local_approver;
        let may_approve = !needs_local_approver || self.read(actor::is_local);
        let by = self.read(|state| accountable(state, &self.caller.name))?;

        let (key, first) = match self.read(|state| approvals::find(state, identity, self.now())) {
            Some((key, first)) if first.by == by => (key, first),
            Some((key, first)) if may_approve => {
                let what = approvals::description(&key);
                tracing::info!(operator = by, first = first.by, what, "a second operator agrees");
                return Ok(());
            }
            // The request becomes this caller's, so a local user who asked first can approve.
            earlier => {
                let key = approvals::key(&self.describe_request(change), identity);
                self.ask(&key, &by, earlier.map(|(key, _)| key)).await?;
                (key, ApprovalRequest { by, at_ms: self.now() })
            }
        };

        let what = approvals::description(&key);
        let condition = approvals::condition(&first, needs_local_approver);
        let message = format!("{} has asked for this ({what}); {condition}", first.by);
        Err(status(&error_code::SECOND_OPERATOR, message))
    }

    /// Records a request, in the place of an earlier one.
    async fn ask(&self, key: &str, by: &str, earlier_key: Option<String>) -> Result<(), Status> {
        let ask = RetentionChange::Ask { what: key.to_owned(), by: by.to_owned() };
        let Some(what) = earlier_key else { return self.keep(ask).await };

        // As one change, the two have one entry, which does not claim an approval.
        let both =
            [RetentionChange::Settle { what }, ask].map(|it| Change::Retention(Box::new(it)));
        self.propose(Change::Many(both.into())).await.map(drop)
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
            Some((what, _)) => self.keep(RetentionChange::Settle { what }).await,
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
