//! Lets two operators decide together about deletions, if the coordinators are set up for that.
//!
//! The second operator runs the same command as the first one.

use outrider_proto::error_code;
use outrider_proto::status::status;
use tonic::Status;

use super::OperatorService;
use crate::api::refused;
use crate::retention::Rule;
use crate::state::approvals::{Asked, PATIENCE_MS};
use crate::state::keeping::{KeepingChange, moment};
use crate::state::{Change, Command, Outcome, State};

impl OperatorService {
    /// Allows `by` to do `what`, if another operator has asked for the same.
    ///
    /// # Errors
    /// A second operator has to ask for it. The request is recorded.
    pub(super) async fn approved(&self, what: &str, by: &str) -> Result<(), Status> {
        if !self.leader.settings().retention.second_approver {
            return Ok(());
        }
        let now = self.now();
        let asked = self.read(|state| state.keeping.approvals.waiting(what, now).cloned());
        let first = match asked {
            Some(first) if first.by != by => {
                tracing::info!(operator = by, first = first.by, what, "a second operator agrees");
                return Ok(());
            }
            Some(first) => first,
            None => {
                let (what, by) = (what.to_owned(), by.to_owned());
                self.keep(KeepingChange::Ask { what, by: by.clone() }).await?;
                Asked { by, at_ms: now }
            }
        };
        let until = moment(first.at_ms.saturating_add(PATIENCE_MS));
        Err(status(
            &error_code::SECOND_OPERATOR,
            format!(
                "{} has asked for this; it is done when a second operator runs the same command before {until}",
                first.by
            ),
        ))
    }

    /// Refuses a change that the state would refuse, before a second operator is asked for.
    pub(super) fn check(&self, change: &KeepingChange) -> Result<(), Status> {
        let change = Change::Keep(Box::new(change.clone()));
        let mut state = self.read(State::clone);
        match state.apply(Command { at_ms: self.now(), change }) {
            Outcome::Refused(refusal) => Err(refused(&refusal)),
            _ => Ok(()),
        }
    }

    /// Ends the request after `what` was done.
    pub(super) async fn settled(&self, what: &str) -> Result<(), Status> {
        let now = self.now();
        if self.read(|state| state.keeping.approvals.waiting(what, now).is_none()) {
            return Ok(());
        }
        self.keep(KeepingChange::Settle { what: what.to_owned() }).await
    }
}

/// Whether points that the old rule keeps may expire under the new one.
pub(super) fn keeps_less(old: Rule, new: Rule) -> bool {
    let numbers = |rule: Rule| {
        [
            rule.last,
            rule.hourly,
            rule.daily,
            rule.weekly,
            rule.monthly,
            rule.quarterly,
            rule.yearly,
            rule.cycles,
        ]
    };
    let fewer = || numbers(old).iter().zip(numbers(new)).any(|(old, new)| new < *old);
    !new.keeps_all() && (old.keeps_all() || fewer())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rule_that_keeps_less_needs_a_second_operator() {
        let all = Rule::default();
        let week = Rule { daily: 7, ..all };
        let month = Rule { daily: 30, ..all };
        let both = Rule { weekly: 4, ..week };
        for (old, new, expected) in [
            (all, week, true),
            (week, all, false),
            (month, week, true),
            (week, month, false),
            (week, both, false),
            (both, month, true),
        ] {
            assert_eq!(keeps_less(old, new), expected, "{old:?} to {new:?}");
        }
    }
}
