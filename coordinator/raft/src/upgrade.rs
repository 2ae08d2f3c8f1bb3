//! Raises the log to the lowest level that live code works with, and holds back commands that some
//! members do not understand yet. [`outrider_state::levels`] defines the level of each command.

use outrider_state::levels::FLOOR;
use outrider_state::{Change, Command, State};

use crate::member::{Member, ProposeError};
use crate::peers::PeerView;

/// Raises a state that comes from outside the log, such as a state backup, to [`FLOOR`].
pub fn raise_to_floor(state: &mut State) {
    // A raise is never refused, and does not depend on the time.
    let _ = state.apply(Command { at_ms: 0, change: Change::RaiseLevel { level: FLOOR } });
}

impl Member {
    /// The level of the log, as far as it is applied here.
    pub(super) fn reached_level(&self) -> u32 {
        self.replica().read(|state| state.members.level)
    }

    /// Raises the log to [`FLOOR`]. A quorum suffices, because a member that does not understand
    /// that level gets no entry.
    pub(super) async fn reach_floor(&self) -> Result<(), ProposeError> {
        if self.reached_level() < FLOOR {
            self.write(Change::RaiseLevel { level: FLOOR }).await?;
        }
        Ok(())
    }

    /// Refuses to write anything before [`Self::reach_floor`]. The caller has decided from a state
    /// that was not raised, and has to ask again.
    pub(super) fn require_floor(&self) -> Result<(), ProposeError> {
        if self.reached_level() < FLOOR {
            return Err(ProposeError::NotLeader { leader: None });
        }
        Ok(())
    }
}

/// Some members do not understand the command yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("waits until all coordinators run this release: {}", .behind.join(", "))]
pub struct UpgradePending {
    behind: Vec<String>,
}

/// Checks whether all members understand a command whose level the log has not reached.
///
/// # Errors
/// [`UpgradePending`]: retry later.
pub(super) fn check(required: u32, views: &[PeerView]) -> Result<(), UpgradePending> {
    let obstacle = |view: &PeerView| {
        if let Some(outdated) = &view.outdated {
            return Some(outdated.to_string());
        }
        match view.facts.as_ref().filter(|_| view.reachable) {
            Some(facts) if facts.level >= required => None,
            Some(facts) => Some(format!("{} still runs {}", facts.name, facts.release)),
            None => Some(format!("coordinator {} does not answer", view.id)),
        }
    };

    let behind: Vec<String> =
        views.iter().filter(|view| view.member).filter_map(obstacle).collect();
    if behind.is_empty() { Ok(()) } else { Err(UpgradePending { behind }) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peers::MemberFacts;

    fn view(id: u64, level: u32) -> PeerView {
        let name = format!("c{id}");
        let facts = MemberFacts { name, release: "0.6.0".into(), level, ..MemberFacts::default() };
        PeerView { id, member: true, reachable: true, facts: Some(facts), ..PeerView::default() }
    }

    #[test]
    fn a_new_command_waits_for_the_last_member_and_names_it() {
        let next = FLOOR + 1;
        let mut views = [view(1, next), view(2, FLOOR), view(3, next)];
        assert_eq!(
            check(next, &views).expect_err("c2 is behind").to_string(),
            "waits until all coordinators run this release: c2 still runs 0.6.0"
        );

        views[1] = view(2, next);
        assert_eq!(check(next, &views), Ok(()));
        views[1].reachable = false;
        assert!(check(next, &views).is_err(), "it may come back with the other release");
        views[1].member = false;
        assert_eq!(check(next, &views), Ok(()), "only members count");
    }

    #[test]
    fn a_state_is_raised_to_the_floor_and_never_lowered() {
        let mut state = State::default();
        raise_to_floor(&mut state);
        assert_eq!(state.members.level, FLOOR);

        state.members.level = FLOOR + 1;
        raise_to_floor(&mut state);
        assert_eq!(state.members.level, FLOOR + 1);
    }
}
