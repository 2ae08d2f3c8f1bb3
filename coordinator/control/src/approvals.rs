//! The requests that wait for a second operator. Pure.
//!
//! The key of a request in the state has two lines. The first describes it for people. The last is
//! its identity, which has ids and exact values, and alone decides whether two requests are the same.

mod operation;

use outrider_api::{Advice, Remedy, advice};
use outrider_state::retention::approvals::ApprovalRequest;
use outrider_state::retention::moment;
use outrider_state::{Change, State};

pub use self::operation::encode;
use crate::alarm::{Alarm, AlarmCode};

pub fn key(description: &str, identity: &str) -> String {
    format!("{}\n{identity}", description.replace('\n', "\\n"))
}

/// A key that 0.6.0 has stored is only an identity, which then also describes its request.
fn parts(key: &str) -> (&str, &str) {
    key.split_once('\n').unwrap_or((key, key))
}

pub fn description(key: &str) -> &str {
    parts(key).0
}

/// A request with its key.
#[derive(Debug, Clone)]
pub struct WaitingRequest {
    pub key: String,
    pub request: ApprovalRequest,
}

impl WaitingRequest {
    /// What operators call it. It covers the operation, so an approval cannot reach another one.
    pub fn id(&self) -> String {
        let mut hasher = blake3::Hasher::new();
        hasher.update(self.key.as_bytes()).update(self.request.operation.as_bytes());

        format!("{:.16}", hasher.finalize().to_hex().as_str())
    }

    pub fn description(&self) -> &str {
        description(&self.key)
    }

    pub fn identity(&self) -> &str {
        parts(&self.key).1
    }

    /// What an approval carries out.
    ///
    /// # Errors
    /// Why it cannot be approved by its id.
    pub fn change(&self, state: &State) -> Result<Change, &'static str> {
        operation::decode(state, &self.request.operation)
    }

    /// Who has to do what, so that it is carried out.
    pub fn condition(&self, state: &State, needs_local_approver: bool) -> Advice {
        let second = if needs_local_approver {
            "another person, as a local user or with a certificate,"
        } else {
            "a second operator"
        };
        let until = moment(self.request.expires_ms());

        if self.change(state).is_err() {
            return format!("it is done when {second} runs the same command before {until}").into();
        }
        let approval = Remedy::ApproveRequest { request: self.id() };
        advice!("it is done when {second} approves it with {} before {until}", approval)
    }
}

/// All requests that wait, oldest first.
pub fn waiting(state: &State, now_ms: u64) -> Vec<WaitingRequest> {
    let stored = state.retention.approvals.waiting(now_ms);
    let mut requests = Vec::from_iter(
        stored.map(|(key, request)| WaitingRequest { key: key.clone(), request: request.clone() }),
    );

    requests.sort_by_key(|waiting| waiting.request.at_ms);
    requests
}

/// The waiting request with this identity.
pub fn find(state: &State, identity: &str, now_ms: u64) -> Option<WaitingRequest> {
    let mut waiting = state.retention.approvals.waiting(now_ms);
    let (key, request) = waiting.find(|(key, _)| parts(key).1 == identity)?;

    Some(WaitingRequest { key: key.clone(), request: request.clone() })
}

/// One alarm for each waiting request.
pub fn alarms(state: &State, needs_local_approver: bool, now_ms: u64) -> Vec<Alarm> {
    let alarm = |waiting: &WaitingRequest| {
        let object = format!("request/{}", waiting.id());
        let by = &waiting.request.by;
        let what = format!("{by} has asked for approval ({})", waiting.description());

        let next = waiting.condition(state, needs_local_approver);
        Alarm::new(AlarmCode::ApprovalPending, object, what, next)
    };

    waiting(state, now_ms).iter().map(alarm).collect()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::GroupId;
    use outrider_settings::retention::RetentionRule;
    use outrider_state::Command;
    use outrider_state::retention::RetentionChange;
    use outrider_state::retention::approvals::APPROVAL_TIMEOUT_MS;

    use super::*;

    fn ask(state: &mut State, what: String, operation: String) {
        let ask = RetentionChange::Ask { what, by: "ann".into(), operation };

        state.apply(Command { at_ms: 0, change: Change::Retention(Box::new(ask)) });
    }

    #[test]
    fn only_its_identity_finds_a_request_and_only_its_description_is_shown() {
        let mut state = State::default();
        for what in [key("delete: web\nb", "a"), key(r"delete: web\nb", "c"), "stored".to_owned()] {
            ask(&mut state, what, String::new());
        }

        let is_found = |identity| find(&state, identity, 1).is_some();
        assert_eq!(["a", "c", "stored"].map(is_found), [true; 3]);
        assert_eq!(["b", "b\na", r"delete: web\nb"].map(is_found), [false; 3]);

        let shown = alarms(&state, false, 1);
        assert_eq!(
            shown[0].to_string(),
            "ann has asked for approval (delete: web\\nb); it is done when a second operator runs \
             the same command before 1970-01-08 00:00:00 UTC"
        );
        assert_ne!(shown[0].key(), shown[1].key());
        assert_eq!(alarms(&state, false, APPROVAL_TIMEOUT_MS), []);
    }

    #[test]
    fn a_request_cannot_be_approved_once_what_it_replaces_has_changed() {
        let mut state = State::default();
        let group = GroupId::random();
        let rule = RetentionRule { last: 1, ..RetentionRule::default() };
        let change = Change::Retention(Box::new(RetentionChange::SetRule { group, rule }));
        let operation = encode(&state, &change);
        ask(&mut state, key("change retention", "a"), operation);
        let request = find(&state, "a", 1).expect("it waits");

        assert_eq!(request.change(&state), Ok(change));
        let approval = Remedy::ApproveRequest { request: request.id() };
        assert_eq!(alarms(&state, false, 1)[0].remedies, [approval]);

        state.retention.rules.insert(group, RetentionRule { yearly: 10, ..rule });
        assert!(request.change(&state).is_err());
        assert_eq!(alarms(&state, false, 1)[0].remedies, []);
    }
}
