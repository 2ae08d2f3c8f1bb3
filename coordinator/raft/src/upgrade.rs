//! Holds back commands that some members do not understand yet. [`outrider_state::levels`] defines the
//! level of each command.

use crate::peers::PeerView;

/// Some members do not understand the command yet.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("waits until all coordinators run this release: {}", .behind.join(", "))]
pub struct UpgradePending {
    behind: Vec<String>,
}

/// Checks whether a command of level `required` may be proposed. `reached` is the level in the log.
///
/// # Errors
/// [`UpgradePending`]: retry later.
pub(super) fn check(required: u32, reached: u32, views: &[PeerView]) -> Result<(), UpgradePending> {
    if required <= reached {
        return Ok(());
    }
    let behind: Vec<String> = views
        .iter()
        .filter(|view| view.member)
        .filter_map(|view| match (&view.facts, view.reachable) {
            (Some(facts), true) if facts.level >= required => None,
            (Some(facts), true) => Some(format!("{} still runs {}", facts.name, facts.release)),
            (None, true) => Some(format!("coordinator {} still runs an older release", view.id)),
            (_, false) => Some(format!("coordinator {} does not answer", view.id)),
        })
        .collect();
    if behind.is_empty() { Ok(()) } else { Err(UpgradePending { behind }) }
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::levels::level_of;

    use super::*;
    use crate::peers::MemberFacts;

    fn view(id: u64, level: Option<u32>) -> PeerView {
        let facts = level.map(|level| MemberFacts {
            name: format!("c{id}"),
            release: "0.1.0".into(),
            level,
            ..MemberFacts::default()
        });
        PeerView { id, member: true, reachable: true, facts, ..PeerView::default() }
    }

    #[test]
    fn the_level_is_not_raised_above_that_of_an_older_member() {
        let required = level_of(&Change::RaiseLevel { level: 8 });
        assert!(check(required, 7, &[view(1, Some(8)), view(2, Some(7))]).is_err());
        assert_eq!(check(required, 7, &[view(1, Some(8)), view(2, Some(8))]), Ok(()));
    }

    #[test]
    fn a_new_command_waits_for_the_last_member_and_names_it() {
        let old = [view(1, Some(1)), view(2, Some(0)), view(3, Some(1))];
        assert_eq!(check(0, 0, &old), Ok(()), "old commands never wait");
        assert_eq!(
            check(1, 0, &old).expect_err("c2 is old").to_string(),
            "waits until all coordinators run this release: c2 still runs 0.1.0"
        );
        let mut new = [view(1, Some(1)), view(2, Some(1)), view(3, None)];
        let error = check(1, 0, &new).expect_err("it does not have the question");
        assert!(error.to_string().ends_with("coordinator 3 still runs an older release"));
        new[2] = view(3, Some(1));
        assert_eq!(check(1, 0, &new), Ok(()));
        new[1].reachable = false;
        assert!(check(1, 0, &new).is_err(), "it may come back with the old release");
        assert_eq!(check(1, 1, &new), Ok(()), "the log holds the level already");
        new[1].member = false;
        assert_eq!(check(1, 0, &new), Ok(()), "only members count");
    }
}
