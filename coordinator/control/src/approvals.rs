//! The requests that wait for a second operator. Pure.
//!
//! The key of a request in the state has two lines. The first describes it for people. The last is
//! its identity, which has ids and exact values, and alone decides whether two requests are the same.

use outrider_state::State;
use outrider_state::retention::approvals::ApprovalRequest;
use outrider_state::retention::moment;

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

/// The waiting request with this identity, and its key.
pub fn find(state: &State, identity: &str, now_ms: u64) -> Option<(String, ApprovalRequest)> {
    let mut waiting = state.retention.approvals.waiting(now_ms);
    let (key, request) = waiting.find(|(key, _)| parts(key).1 == identity)?;

    Some((key.clone(), request.clone()))
}

/// Who has to do what, so that a request is carried out.
pub fn condition(request: &ApprovalRequest, needs_local_approver: bool) -> String {
    let second = match needs_local_approver {
        true => "another person, as a local user or with a certificate,",
        false => "a second operator",
    };

    let until = moment(request.expires_ms());
    format!("it is done when {second} runs the same command before {until}")
}

/// One alarm for each waiting request.
pub fn alarms(state: &State, needs_local_approver: bool, now_ms: u64) -> Vec<Alarm> {
    let alarm = |(key, request): (&String, &ApprovalRequest)| {
        let (description, identity) = parts(key);
        let object = format!("request/{:.8}", blake3::hash(identity.as_bytes()).to_hex().as_str());
        let what = format!("{} has asked for approval ({description})", request.by);

        let next = condition(request, needs_local_approver);
        Alarm::new(AlarmCode::ApprovalPending, object, what, next)
    };

    state.retention.approvals.waiting(now_ms).map(alarm).collect()
}

#[cfg(test)]
mod tests {
    use outrider_state::retention::RetentionChange;
    use outrider_state::retention::approvals::APPROVAL_TIMEOUT_MS;
    use outrider_state::{Change, Command};

    use super::*;

    #[test]
    fn only_its_identity_finds_a_request_and_only_its_description_is_shown() {
        let mut state = State::default();
        for what in [key("delete: web\nb", "a"), key(r"delete: web\nb", "c"), "stored".to_owned()] {
            let ask = RetentionChange::Ask { what, by: "ann".into() };
            state.apply(Command { at_ms: 0, change: Change::Retention(Box::new(ask)) });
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
}
