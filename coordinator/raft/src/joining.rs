//! Determines which fabric a coordinator with an empty database belongs to, and whether it is a
//! member.
//!
//! The configuration file lists where others may be found, but only the log records who the members
//! are. So the coordinator asks the others. If none of them knows of any members, the fabric is
//! new, and the coordinators in the file create it. A coordinator that the members do not list
//! waits until it is added and serves no requests. A removed coordinator waits as well.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::Vote;
use outrider_process::identity::Identity;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::admission::AdmissionRefusal;
use crate::member::{Member, StartError};
use crate::peers::{MemberFacts, MembershipView};
use crate::{inquiry, peers};

/// Interval between two rounds of questions.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between two log lines with the same message.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Whether the fabric lists this coordinator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipStatus {
    /// It is a member, as far as is known.
    Inside,
    /// It was never added.
    Waiting,
    /// It was removed.
    Removed,
}

/// A [`MembershipStatus`] that several tasks watch.
#[derive(Debug)]
pub(super) struct SharedStatus(watch::Sender<MembershipStatus>);

impl Default for SharedStatus {
    fn default() -> Self {
        Self(watch::Sender::new(MembershipStatus::Inside))
    }
}

impl SharedStatus {
    pub(super) fn get(&self) -> MembershipStatus {
        *self.0.borrow()
    }

    /// Watches the place.
    pub(super) fn watch(&self) -> watch::Receiver<MembershipStatus> {
        self.0.subscribe()
    }

    /// Sets the place. Returns whether it changed.
    fn set(&self, place: MembershipStatus) -> bool {
        self.0.send_if_modified(|now| std::mem::replace(now, place) != place)
    }
}

/// The conclusion from the answers so far.
#[derive(Debug, PartialEq, Eq)]
enum DiscoveryResult {
    /// The answers do not suffice yet.
    NotYet,
    /// The fabric is new, and the coordinators in the file create it.
    New,
    /// The members that must answer before this one takes part.
    Fabric(BTreeMap<u64, String>),
    /// The fabric exists, and this coordinator is not a member.
    Outside,
}

/// Draws the conclusion from the answers. `listed`: the coordinators in the file. Pure.
fn find(
    id: u64,
    listed: &BTreeMap<u64, String>,
    answers: &BTreeMap<u64, MemberFacts>,
) -> DiscoveryResult {
    let rolls = answers.values().map(|facts| &facts.membership);
    let latest = rolls.filter(|roll| !roll.members.is_empty()).max_by_key(|roll| roll.at);
    let Some(roll) = latest else {
        let others = listed.keys().filter(|other| **other != id);
        return if others.clone().all(|other| answers.contains_key(other)) {
            DiscoveryResult::New
        } else {
            DiscoveryResult::NotYet
        };
    };
    // A quorum of the previous voters knows of each membership change.
    let heard = roll.voters.iter().filter(|voter| answers.contains_key(voter)).count();
    let quorum = heard * 2 > roll.voters.len();
    match (roll.members.contains_key(&id), roll.voters.contains(&id)) {
        (true, true) => DiscoveryResult::Fabric(roll.members.clone()),
        _ if !quorum => DiscoveryResult::NotYet,
        (false, _) => DiscoveryResult::Outside,
        // This member never voted, so unreachable members know of no promise that it made.
        (true, false) => {
            let heard = roll
                .members
                .iter()
                .filter(|(other, _)| **other == id || answers.contains_key(other));
            DiscoveryResult::Fabric(heard.map(|(id, address)| (*id, address.clone())).collect())
        }
    }
}

/// Finds the fabric through the coordinators in the configuration file, then brings this member to
/// take part in it.
///
/// # Errors
/// [`StartError`].
pub async fn settle(
    member: &Member,
    identity: &Arc<Identity>,
    listed: &BTreeMap<u64, String>,
    stop: CancellationToken,
) -> Result<(), StartError> {
    let members = member.find_fabric(listed, &stop).await?;
    if stop.is_cancelled() {
        return Ok(());
    }
    inquiry::settle(member, identity, &members, stop).await
}

impl Member {
    /// Waits until the members are known and include this one. Returns their addresses by id.
    ///
    /// # Errors
    /// [`StartError::Even`].
    async fn find_fabric(
        &self,
        listed: &BTreeMap<u64, String>,
        stop: &CancellationToken,
    ) -> Result<BTreeMap<u64, String>, StartError> {
        let own = self.membership();
        if !own.members.is_empty() {
            return Ok(own.members);
        }
        let mut next_warning = Instant::now() + LOG_INTERVAL / 3;
        let mut known = listed.clone();
        // If the file lists no others, only a folder that was set aside shows that the fabric
        // exists.
        let strayed = listed.len() == 1 && self.admission().gave_way();
        if strayed {
            tracing::error!(
                "another coordinator leads this fabric, and `members` in the configuration lists only this one: list the others there \
                 and start this coordinator again. It serves no requests before that. If the fabric is to begin anew here, move the folders \
                 raft-contradicted-* out of data_dir first"
            );
        }
        loop {
            let others = known.iter().filter(|(id, _)| **id != self.id());
            let asked = others.map(async |(id, address)| {
                Some((*id, peers::ask(self.network(), address).await.ok()?))
            });
            let answers: BTreeMap<u64, MemberFacts> = tokio::select! {
                () = stop.cancelled() => return Ok(known),
                answers = futures::future::join_all(asked) => answers.into_iter().flatten().collect(),
            };
            match find(self.id(), listed, &answers) {
                DiscoveryResult::New if strayed => {}
                DiscoveryResult::New if known.len().is_multiple_of(2) => {
                    return Err(StartError::Even { found: known.len() });
                }
                DiscoveryResult::New => return Ok(listed.clone()),
                DiscoveryResult::Fabric(members) => {
                    self.set_status(MembershipStatus::Inside);
                    return Ok(members);
                }
                DiscoveryResult::Outside => {
                    self.set_status(MembershipStatus::Waiting);
                }
                DiscoveryResult::NotYet if Instant::now() >= next_warning => {
                    next_warning = Instant::now() + LOG_INTERVAL;
                    let unreachable = known.iter().filter(|(id, _)| !answers.contains_key(id));
                    let unreachable = unreachable.filter(|(id, _)| **id != self.id());
                    let unreachable: Vec<&str> =
                        unreachable.map(|(_, address)| address.as_str()).collect();
                    tracing::warn!(
                        unreachable = unreachable.join(", "),
                        "this coordinator's database is empty, and too few others answer to know whether the fabric exists already: \
                         start those that are unreachable"
                    );
                }
                DiscoveryResult::NotYet => {}
            }
            for facts in answers.into_values() {
                known.extend(facts.membership.members);
            }
            tokio::select! {
                () = stop.cancelled() => return Ok(known),
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Refuses a leader if its vote shows that this member created a fabric of its own although one
    /// existed.
    ///
    /// # Errors
    /// [`AdmissionRefusal::Contradicted`].
    pub(super) fn check_foreign_vote(&self, vote: &Vote<u64>) -> Result<(), AdmissionRefusal> {
        let alone = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow();
            // Uses the last membership in the log, applied or not.
            let voters = metrics.membership_config.membership().get_joint_config();
            matches!(voters.as_slice(), [only] if only.len() == 1 && only.contains(&self.id()))
        };
        if alone { self.admission().strays(vote) } else { Ok(()) }
    }

    /// Checks whether another member knows of a membership change that removed this one.
    pub(super) fn await_membership(&self, latest: &MembershipView) {
        let own = self.membership();
        if own.members.is_empty() || latest.members.is_empty() {
            return;
        }
        let latest = if latest.at > own.at { latest } else { &own };
        self.set_status(match latest.members.contains_key(&self.id()) {
            true => MembershipStatus::Inside,
            false => MembershipStatus::Removed,
        });
    }

    fn set_status(&self, place: MembershipStatus) {
        if !self.shown().set(place) {
            return;
        }
        let (id, address) = (self.id(), self.listed().get(&self.id()).cloned().unwrap_or_default());
        match place {
            MembershipStatus::Inside => {
                if *self.takes_part().borrow() {
                    self.stand();
                }
                tracing::info!(id, "the fabric knows this coordinator");
            }
            MembershipStatus::Waiting => tracing::warn!(
                id,
                "this coordinator is not a member of its fabric and serves no requests; add it with `outrider coordinator add {id} {address}`"
            ),
            MembershipStatus::Removed => {
                self.update_candidacy(|it| it.is_admitted = false);
                tracing::warn!(
                    id,
                    "this coordinator was removed from its fabric and serves no requests; stop it, or give it a new id and an empty \
                     data_dir and add it again"
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listed(ids: &[u64]) -> BTreeMap<u64, String> {
        ids.iter().map(|id| (*id, format!("a:{id}"))).collect()
    }

    fn says(voters: &[u64], listens: &[u64], index: u64) -> MemberFacts {
        let leader = openraft::CommittedLeaderId::new(1, 1);
        let members: Vec<u64> = voters.iter().chain(listens).copied().collect();
        let at = (!members.is_empty()).then(|| openraft::LogId::new(leader, index));
        let roll = MembershipView { at, voters: voters.to_vec(), members: listed(&members) };
        MemberFacts { membership: roll, ..MemberFacts::default() }
    }

    #[test]
    fn a_fabric_is_new_only_if_all_in_the_file_say_so() {
        let file = listed(&[1, 2, 3]);
        let mut answers = BTreeMap::from([(2, says(&[], &[], 0))]);
        assert_eq!(find(1, &file, &answers), DiscoveryResult::NotYet);
        answers.insert(3, says(&[], &[], 0));
        assert_eq!(find(1, &file, &answers), DiscoveryResult::New);
        assert_eq!(find(1, &listed(&[1]), &BTreeMap::new()), DiscoveryResult::New);
    }

    #[test]
    fn the_log_says_who_the_members_are_whatever_the_file_lists() {
        let file = listed(&[1, 4]);
        let mut answers = BTreeMap::from([(1, says(&[1, 2, 3], &[], 5))]);
        assert_eq!(
            find(4, &file, &answers),
            DiscoveryResult::NotYet,
            "1 alone may not know the latest"
        );
        answers.insert(2, says(&[1, 2, 3], &[], 5));
        assert_eq!(find(4, &file, &answers), DiscoveryResult::Outside);
        answers.insert(2, says(&[1, 2, 3], &[4], 9));
        assert_eq!(
            find(4, &file, &answers),
            DiscoveryResult::Fabric(listed(&[1, 2, 4])),
            "3 is dead"
        );
        assert_eq!(
            find(3, &file, &answers),
            DiscoveryResult::Fabric(listed(&[1, 2, 3, 4])),
            "one that has voted hears from all"
        );
    }
}
