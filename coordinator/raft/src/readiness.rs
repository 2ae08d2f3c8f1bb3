//! Determines whether a member can serve requests, for `/readyz`.

use outrider_process::telemetry::observability::Readiness;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::joining::MembershipStatus;
use crate::member::Member;

/// `works`: Raft has not stopped. `takes_part`: the member votes and acknowledges without bounds.
/// `led`: it knows a leader, and since its start it has heard from a leader or, as the leader, from a
/// quorum. Pure.
fn judge(works: bool, place: MembershipStatus, takes_part: bool, led: bool) -> Readiness {
    let because = |why: &str| Readiness::NotReady(why.to_owned());
    match (works, place) {
        (false, _) => because("Raft has stopped: this coordinator ends"),
        (_, MembershipStatus::Removed) => because(
            "this coordinator was removed from the fabric; stop it, or give it a new id and an empty data_dir and add it again",
        ),
        (_, MembershipStatus::Waiting) => because(
            "this coordinator is not a member of the fabric yet; add it with `outrider coordinator add`",
        ),
        (_, MembershipStatus::Inside) if !takes_part => because(
            "this member does not take part yet: it asks the others what it acknowledged, or has not caught up; all other coordinators must run",
        ),
        (_, MembershipStatus::Inside) if !led => {
            because("no leader is known; a quorum of coordinators must run")
        }
        (_, MembershipStatus::Inside) => Readiness::Ready,
    }
}

impl Member {
    /// Reports readiness until the token is cancelled or Raft has stopped.
    pub async fn watch_readiness(
        &self,
        readiness: watch::Sender<Readiness>,
        stop: CancellationToken,
    ) {
        let (mut raft, mut takes_part) = (self.raft().metrics(), self.takes_part());
        let (mut place, mut leader_seen) = (self.place(), self.leader_seen().subscribe());
        loop {
            let (led, works) = {
                let raft = raft.borrow_and_update();
                let in_contact =
                    *leader_seen.borrow_and_update() || raft.millis_since_quorum_ack.is_some();
                (raft.current_leader.is_some() && in_contact, raft.running_state.is_ok())
            };
            let takes_part_now = *takes_part.borrow_and_update();
            let mut now = judge(works, *place.borrow_and_update(), takes_part_now, led);
            if let Readiness::NotReady(why) = &mut now
                && let Some(outdated) = self.views().into_iter().find_map(|view| view.outdated)
            {
                *why = format!("{why}; {outdated}");
            }
            readiness.send_if_modified(|before| {
                let differs = *before != now;
                *before = now;
                differs
            });
            tokio::select! {
                () = stop.cancelled() => return,
                changed = raft.changed() => if changed.is_err() { return },
                changed = takes_part.changed() => if changed.is_err() { return },
                changed = place.changed() => if changed.is_err() { return },
                changed = leader_seen.changed() => if changed.is_err() { return },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_takes_part_and_knows_a_leader_is_ready() {
        assert_eq!(judge(true, MembershipStatus::Inside, true, true), Readiness::Ready);
        let table = [
            ((false, MembershipStatus::Inside, true, true), "has stopped"),
            ((true, MembershipStatus::Removed, true, true), "was removed"),
            ((true, MembershipStatus::Waiting, false, false), "coordinator add"),
            ((true, MembershipStatus::Inside, false, true), "does not take part yet"),
            ((true, MembershipStatus::Inside, true, false), "no leader is known"),
        ];
        for ((works, place, takes_part, led), expected) in table {
            match judge(works, place, takes_part, led) {
                Readiness::NotReady(why) => assert!(why.contains(expected), "{why}"),
                other => panic!("{expected}: {other:?}"),
            }
        }
    }
}
