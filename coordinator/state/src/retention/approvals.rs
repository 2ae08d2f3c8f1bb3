//! Deletions that wait for a second operator.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// How long a request waits for a second operator, milliseconds.
pub const APPROVAL_TIMEOUT_MS: u64 = 7 * 24 * 3_600_000;
/// Maximum number of waiting requests. The oldest ones end first.
const MAX_PENDING: usize = 100;

/// Requests by what they ask for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Approvals(BTreeMap<String, ApprovalRequest>);

/// The first operator who asked for something.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApprovalRequest {
    pub by: String,
    pub at_ms: u64,
    /// What an approval carries out, as the leader has encoded it. Empty: the second operator has to
    /// repeat the request.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub operation: String,
}

impl ApprovalRequest {
    pub fn expires_ms(&self) -> u64 {
        self.at_ms.saturating_add(APPROVAL_TIMEOUT_MS)
    }
}

impl Approvals {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The requests that still wait for a second operator.
    pub fn waiting(&self, now: u64) -> impl Iterator<Item = (&String, &ApprovalRequest)> {
        self.0.iter().filter(move |(_, asked)| asked.expires_ms() > now)
    }

    /// Records a request. One that waits already stays as it is.
    pub(crate) fn ask(&mut self, what: String, request: ApprovalRequest) {
        self.0.retain(|_, asked| asked.expires_ms() > request.at_ms);
        self.0.entry(what).or_insert(request);
        while self.0.len() > MAX_PENDING {
            let oldest = self.0.iter().min_by_key(|(_, asked)| asked.at_ms);
            let Some(oldest) = oldest.map(|(what, _)| what.clone()) else { return };
            self.0.remove(&oldest);
        }
    }

    /// Removes a request that was carried out or rejected.
    pub(crate) fn settle(&mut self, what: &str) {
        self.0.remove(what);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_waits_for_a_week_and_the_first_one_counts() {
        let request =
            |by: &str, at_ms| ApprovalRequest { by: by.into(), at_ms, operation: String::new() };
        let mut approvals = Approvals::default();
        approvals.ask("delete a".into(), request("anna", 1_000));
        approvals.ask("delete a".into(), request("ben", 2_000));
        let waiting = |approvals: &Approvals, now| {
            approvals
                .waiting(now)
                .find(|(what, _)| *what == "delete a")
                .map(|(_, it)| it.by.clone())
        };
        assert_eq!(waiting(&approvals, 3_000).as_deref(), Some("anna"));
        assert_eq!(waiting(&approvals, 1_000 + APPROVAL_TIMEOUT_MS), None);
        for n in 0..MAX_PENDING as u64 {
            approvals.ask(format!("delete {n}"), request("ben", 3_000 + n));
        }
        assert_eq!(
            (approvals.0.len(), waiting(&approvals, 4_000)),
            (MAX_PENDING, None),
            "it is bounded"
        );
        approvals.settle("delete 1");
        assert!(approvals.waiting(4_000).all(|(what, _)| what != "delete 1"));
    }
}
