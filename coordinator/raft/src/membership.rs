//! Changes the members and their leader while the coordinators run.
//!
//! Each change can be requested again and continues where it was interrupted. A new member first
//! receives the whole state and votes only afterwards, so a quorum never depends on a member that
//! is still empty.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::{BasicNode, ChangeMembers};
use outrider_state::Change;
use tokio::sync::MutexGuard;

use crate::member::{Member, ProposeError};
use crate::network;
use crate::outdated::can_read;
use crate::peers;
use crate::peers::{MemberFacts, MembershipView};

/// How long one call waits for a new member to catch up, or for a target to lead.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of members. More would slow down each change and hardly improve availability.
const MAX_MEMBERS: usize = 7;

/// Why the members were not changed. Nothing was changed unless the message says so.
#[derive(Debug, thiserror::Error)]
pub enum MembershipError {
    #[error(
        "coordinator {id} is a member already, at {address}; to move it, change `listen` and \
         `members` in its configuration and restart it"
    )]
    Held { id: u64, address: String },
    #[error("coordinator {id} is reached at {address} already; give the address of the new one")]
    AddressHeld { id: u64, address: String },
    #[error(
        "id {id} belonged to a coordinator that was removed, and what that one promised would bind the new one: take an id that was \
         never used, and set it as `id` in the new coordinator's configuration"
    )]
    Used { id: u64 },
    #[error(
        "there are {MAX_MEMBERS} coordinators already; remove one first with `outrider coordinator remove`"
    )]
    TooMany,
    #[error(
        "no coordinator answers at {address} ({why}); start it there with `outrider coordinator --config FILE`, where it waits to be \
         added"
    )]
    Unreachable { address: String, why: String },
    #[error(
        "the coordinator at {address} runs Outrider {release}, which is too old for this fabric; \
         install this release there first"
    )]
    Old { address: String, release: String },
    #[error(
        "the coordinator at {address} is {name} with id {found}, not {id}; add it as {found}, or correct `id` in its configuration"
    )]
    Another { address: String, name: String, id: u64, found: u64 },
    #[error(
        "coordinator {id} at {address} has a database of its own, perhaps of a fabric that it started alone: stop it, move its \
         `data_dir` away, list the coordinators of this fabric in its `members`, and start it again"
    )]
    NotEmpty { address: String, id: u64 },
    #[error("no coordinator has id {id}; list them with `outrider coordinator list`")]
    Unknown { id: u64 },
    #[error(
        "coordinator {id} is the only one; add another one first with `outrider coordinator add`"
    )]
    Last { id: u64 },
    #[error(
        "without coordinator {id}, {reachable} of {left} would answer, which is not a quorum: start those that are down, or remove \
         them first"
    )]
    NoMajority { id: u64, reachable: usize, left: usize },
    #[error("coordinator {id} cannot lead now: {why}")]
    Unfit { id: u64, why: &'static str },
    #[error(
        "no other coordinator can lead now; start one that votes, and see `outrider coordinator list`"
    )]
    NobodyElse,
    #[error(
        "coordinator {id} did not take over in time; this one continues leading, and the transfer may be tried again"
    )]
    NotTaken { id: u64 },
    #[error("another change of the coordinators is under way; ask again when it has ended")]
    Busy,
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// Checks that the id and the address of a new member are free. Pure.
fn check_new(
    roll: &MembershipView,
    used: &BTreeSet<u64>,
    id: u64,
    address: &str,
) -> Result<(), MembershipError> {
    if let Some(held) = roll.members.get(&id) {
        return match held == address {
            true => Ok(()),
            false => Err(MembershipError::Held { id, address: held.clone() }),
        };
    }
    if let Some((other, _)) = roll.members.iter().find(|(_, held)| *held == address) {
        return Err(MembershipError::AddressHeld { id: *other, address: address.to_owned() });
    }
    if used.contains(&id) {
        return Err(MembershipError::Used { id });
    }
    if roll.members.len() >= MAX_MEMBERS {
        return Err(MembershipError::TooMany);
    }
    Ok(())
}

/// Checks that the remaining members still have a quorum without this one. `reachable` lists
/// those that answer now. Pure.
fn check_removal(
    roll: &MembershipView,
    reachable: &BTreeSet<u64>,
    id: u64,
) -> Result<(), MembershipError> {
    let left: Vec<u64> = roll.voters.iter().copied().filter(|voter| *voter != id).collect();
    if left.is_empty() {
        return Err(MembershipError::Last { id });
    }
    let answering = left.iter().filter(|voter| reachable.contains(voter)).count();
    if answering * 2 <= left.len() {
        return Err(MembershipError::NoMajority { id, reachable: answering, left: left.len() });
    }
    Ok(())
}

impl Member {
    /// The membership, as far as this member knows.
    pub fn membership(&self) -> MembershipView {
        self.with_current_addresses(MembershipView::of(&self.raft().metrics().borrow()))
    }

    /// Adds a running coordinator that waits to join. Returns what is still missing before it
    /// votes; empty once it does.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn add(&self, id: u64, address: &str) -> Result<Vec<String>, MembershipError> {
        self.confirm_leadership().await?;
        let _changing = self.begin_change().await?;
        self.end_change().await?;
        let roll = self.membership();
        let used = self.replica().read(|state| state.members.known.clone());
        check_new(&roll, &used, id, address)?;
        if roll.voters.contains(&id) {
            return Ok(Vec::new());
        }
        let facts = self.ask_new(id, address).await?;
        if !roll.members.contains_key(&id) {
            if facts.last_log.is_some() {
                return Err(MembershipError::NotEmpty { address: address.to_owned(), id });
            }
            self.change(ChangeMembers::AddNodes(BTreeMap::from([(id, BasicNode::new(address))])))
                .await?;
            tracing::info!(id, address, "a coordinator was added; it votes once it has the state");
        }
        self.know(&self.membership()).await?;
        let deadline = tokio::time::Instant::now() + CHANGE_TIMEOUT;
        loop {
            if let Some(waits) = self.lacks(id, address).await {
                if tokio::time::Instant::now() >= deadline {
                    return Ok(vec![waits]);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await?;
            tracing::info!(id, address, "the new coordinator votes");
            return Ok(Vec::new());
        }
    }

    async fn ask_new(&self, id: u64, address: &str) -> Result<MemberFacts, MembershipError> {
        let address = address.to_owned();
        let facts = match peers::ask(self.network(), &address).await {
            Ok(facts) => facts,
            Err(status) => {
                let why = status.message().to_owned();
                return Err(MembershipError::Unreachable { address, why });
            }
        };
        if !can_read(facts.level, self.reached_level()) {
            return Err(MembershipError::Old { address, release: facts.release });
        }
        if facts.id != id {
            let MemberFacts { name, id: found, .. } = facts;
            return Err(MembershipError::Another { address, name, id, found });
        }
        Ok(facts)
    }

    /// What a learner still lacks before it may vote.
    async fn lacks(&self, id: u64, address: &str) -> Option<String> {
        let (has, last) = {
            let metrics = self.raft().metrics();
            let metrics = metrics.borrow();
            let replication = metrics.replication.as_ref();
            let matched = replication.and_then(|all| all.get(&id).copied()).flatten();
            (matched.map_or(0, |id| id.index), metrics.last_log_index.unwrap_or_default())
        };
        // Entries continue to be written meanwhile.
        if has + 10 < last {
            return Some(format!(
                "coordinator {id} takes over the state: it has entry {has} of {last}"
            ));
        }
        match peers::ask(self.network(), address).await {
            Ok(facts) if facts.takes_part => None,
            Ok(_) => Some(format!("coordinator {id} has to hear from the others before it votes")),
            Err(_) => Some(format!("coordinator {id} does not answer; start it")),
        }
    }

    /// Removes a coordinator, dead or alive. When this returns, the others continue without it.
    ///
    /// # Errors
    /// [`MembershipError`]. If this member was to be removed and another one leads now,
    /// [`ProposeError::NotLeader`]: retry there.
    pub async fn remove(&self, id: u64) -> Result<(), MembershipError> {
        self.confirm_leadership().await?;
        let roll = {
            let _changing = self.begin_change().await?;
            self.end_change().await?;
            self.membership()
        };
        if !roll.members.contains_key(&id) {
            let known = self.replica().read(|state| state.members.known.contains(&id));
            return if known { Ok(()) } else { Err(MembershipError::Unknown { id }) };
        }
        if roll.voters.contains(&id) {
            // The last check may be from before one of them was lost.
            self.poll_all().await;
            let answering = self.views().into_iter().filter(|view| view.reachable);
            check_removal(&roll, &answering.map(|view| view.id).collect(), id)?;
        }
        if id == self.id() {
            self.transfer(None).await?;
            return Err(ProposeError::NotLeader { leader: self.leader_address() }.into());
        }
        let _changing = self.begin_change().await?;
        self.know(&roll).await?;
        let one = BTreeSet::from([id]);
        if roll.voters.contains(&id) {
            self.change(ChangeMembers::RemoveVoters(one)).await?;
        } else {
            self.change(ChangeMembers::RemoveNodes(one)).await?;
        }
        tracing::info!(id, "a coordinator was removed");
        Ok(())
    }

    /// Hands leadership to `to`, or to the nearest member that can lead. Returns the new leader.
    ///
    /// Members vote for another leader only after they have not heard from the current one for a
    /// while. So this leader sends nothing until then, and asks the target, which has all entries,
    /// to stand for election before any other member does.
    ///
    /// # Errors
    /// [`MembershipError`].
    pub async fn transfer(&self, to: Option<u64>) -> Result<u64, MembershipError> {
        let term = self.confirm_leadership().await?;
        if to == Some(self.id()) {
            return Ok(self.id());
        }
        let _changing = self.begin_change().await?;
        self.poll_all().await;
        let mut fit: Vec<_> = self
            .views()
            .into_iter()
            .filter(|view| view.id != self.id() && to.is_none_or(|to| to == view.id))
            .collect();
        fit.sort_by_key(|view| (view.impairment.is_some(), view.round_trip));
        if let (Some(id), None) = (to, fit.iter().find(|view| view.member)) {
            return Err(MembershipError::Unknown { id });
        }
        let takes_part = |facts: &MemberFacts| facts.takes_part;
        let can = |view: &&peers::PeerView| {
            view.votes && view.reachable && view.facts.as_ref().is_some_and(takes_part)
        };
        let Some(target) = fit.iter().find(can) else {
            return Err(match to {
                Some(id) => MembershipError::Unfit {
                    id,
                    why: "it does not answer, does not vote, or is outdated; see `outrider \
                          coordinator list`",
                },
                None => MembershipError::NobodyElse,
            });
        };
        let (id, address) = (target.id, target.address.clone());
        tracing::info!(to = id, "leadership is handed over");
        let _paused = self.pause();
        self.hand_over(id, &address, term).await.ok_or(MembershipError::NotTaken { id })
    }

    async fn hand_over(&self, id: u64, address: &str, term: u64) -> Option<u64> {
        let mut metrics = self.raft().metrics();
        let complete = metrics.wait_for(|now| {
            let has = now.replication.as_ref().and_then(|all| all.get(&id).copied()).flatten();
            now.current_term != term || has.map(|id| id.index) == now.last_log_index
        });
        self.within(CHANGE_TIMEOUT, complete).await?.ok()?;
        // The last request may still be on its way to a distant member.
        tokio::time::sleep(self.handover_pause()).await;
        let mut client = self.network().client(address).ok()?;
        let question = network::request(Vec::new());
        let asked = tokio::time::timeout(CHANGE_TIMEOUT, client.take_over(question));
        if let Err(status) = asked.await.ok()? {
            tracing::warn!(id, %status, "the other coordinator does not take over");
            return None;
        }
        let led = metrics.wait_for(|now| {
            now.current_term != term && now.current_leader.is_some_and(|leader| leader != self.id())
        });
        self.within(CHANGE_TIMEOUT, led).await?.ok()?.current_leader
    }

    /// Completes what an interrupted command left: an incomplete change of the voters, and members
    /// that were added but do not vote yet. Does nothing unless this member leads.
    pub(super) async fn finish_changes(&self) {
        if self.leads().is_none() {
            return;
        }
        let mut ready = Vec::new();
        for view in self.views() {
            let listens = view.member && !view.votes && view.reachable;
            if listens && self.lacks(view.id, &view.address).await.is_none() {
                ready.push(view.id);
            }
        }
        if (!ready.is_empty() || self.unfinished().is_some())
            && let Err(error) = self.finish(ready).await
        {
            tracing::debug!(%error, "a change of the coordinators is not complete yet");
        }
    }

    async fn finish(&self, ready: Vec<u64>) -> Result<(), MembershipError> {
        self.confirm_leadership().await?;
        // If another change is running, it completes the work itself.
        let _changing = self.changing().try_lock().map_err(|_| MembershipError::Busy)?;
        self.end_change().await?;
        for id in ready {
            let roll = self.membership();
            if roll.members.contains_key(&id) && !roll.voters.contains(&id) {
                self.change(ChangeMembers::AddVoterIds(BTreeSet::from([id]))).await?;
                tracing::info!(id, "the new coordinator votes");
            }
        }
        Ok(())
    }

    /// Waits for a running change to end. Most take only a moment.
    async fn begin_change(&self) -> Result<MutexGuard<'_, ()>, MembershipError> {
        let begun = tokio::time::timeout(CHANGE_TIMEOUT, self.changing().lock()).await;
        begun.map_err(|_| MembershipError::Busy)
    }

    /// The target voters of a change that is not complete.
    fn unfinished(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        let configs = metrics.membership_config.membership().get_joint_config();
        configs.last().filter(|_| configs.len() > 1).cloned()
    }

    /// Completes a change that another leader started.
    async fn end_change(&self) -> Result<(), MembershipError> {
        match self.unfinished() {
            Some(goal) => self.change(ChangeMembers::ReplaceAllVoters(goal)).await,
            None => Ok(()),
        }
    }

    /// Records these ids, so that they are never given to other members.
    async fn know(&self, roll: &MembershipView) -> Result<(), MembershipError> {
        let known = self.replica().read(|state| state.members.known.clone());
        let new: Vec<u64> = roll.members.keys().copied().filter(|id| !known.contains(id)).collect();
        if !new.is_empty() {
            self.propose(Change::KnowMembers { ids: new }).await?;
        }
        Ok(())
    }

    pub(super) async fn change(
        &self,
        change: ChangeMembers<u64, BasicNode>,
    ) -> Result<(), MembershipError> {
        self.require_floor()?;
        let changed = self.raft().change_membership(change, false);
        let Some(changed) = self.within(CHANGE_TIMEOUT * 2, changed).await else {
            return Err(ProposeError::NoMajority.into());
        };
        match changed {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
                let reported = to.leader_node.map(|node| node.addr);
                Err(ProposeError::NotLeader { leader: self.leader_address().or(reported) }.into())
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                if !matches!(error, ChangeMembershipError::InProgress(_)) {
                    tracing::warn!(%error, "Raft refuses a change of the coordinators");
                }
                Err(MembershipError::Busy)
            }
            Err(RaftError::Fatal(fatal)) => Err(ProposeError::Stopped(Box::new(fatal)).into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn roll(voters: &[u64], others: &[u64]) -> MembershipView {
        let all = voters.iter().chain(others);
        let members = all.map(|id| (*id, format!("a:{id}"))).collect();
        MembershipView { at: None, voters: voters.to_vec(), members }
    }

    #[test]
    fn who_may_be_added() {
        let used = BTreeSet::from([1, 2, 3]);
        let check = |id, address| check_new(&roll(&[1, 2], &[]), &used, id, address);
        assert!(check(4, "a:4").is_ok());
        assert!(check(2, "a:2").is_ok(), "asked for again");
        assert!(matches!(check(2, "b:9"), Err(MembershipError::Held { .. })));
        assert!(matches!(check(4, "a:1"), Err(MembershipError::AddressHeld { id: 1, .. })));
        assert!(matches!(check(3, "a:3"), Err(MembershipError::Used { id: 3 })));
        let full = roll(&[1, 2, 3, 4, 5, 6, 7], &[]);
        assert!(matches!(check_new(&full, &used, 8, "a:8"), Err(MembershipError::TooMany)));
    }

    #[test]
    fn who_may_be_removed() {
        let up = |ids: &[u64]| ids.iter().copied().collect::<BTreeSet<u64>>();
        let three = roll(&[1, 2, 3], &[]);
        assert!(check_removal(&three, &up(&[1, 2]), 3).is_ok(), "a dead one");
        let refused = check_removal(&three, &up(&[1, 2]), 2);
        assert!(matches!(refused, Err(MembershipError::NoMajority { reachable: 1, left: 2, .. })));
        assert!(check_removal(&roll(&[1, 2], &[]), &up(&[1, 2]), 2).is_ok());
        assert!(matches!(
            check_removal(&roll(&[1], &[]), &up(&[1]), 1),
            Err(MembershipError::Last { .. })
        ));
    }
}
