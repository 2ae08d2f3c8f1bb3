//! Decides when openraft may start an election: the pre-vote of Raft, which openraft 0.9 lacks.
//!
//! A member that misses heartbeats through its own fault would raise the term again and again, and
//! depose a working leader each time. So it first asks whether the others miss them, too.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::Vote;

use crate::health::FLUSHES_PER_COMMIT;
use crate::member::Member;
use crate::peers;

pub(super) const TICK: Duration = Duration::from_millis(100);
/// Time limit for the answers of one round.
const ROUND_TIMEOUT: Duration = Duration::from_millis(700);
/// After this many rounds without word of a leader, a member stands even without a quorum, and so
/// stops naming the leader that it has lost.
const MAX_LEADERLESS_ROUNDS: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct Candidacy {
    /// The member belongs to the fabric and knows what it has acknowledged.
    pub(super) is_admitted: bool,
    /// The member is about to stop.
    pub(super) has_withdrawn: bool,
    /// No pre-vote has succeeded since a leader was last heard of.
    is_held: bool,
    last_heartbeat: Option<Instant>,
}

enum PreVote {
    Granted,
    LeaderAlive,
    NoQuorum,
}

impl Member {
    pub(super) fn update_candidacy(&self, change: impl FnOnce(&mut Candidacy)) {
        let mut now = self.candidacy();
        change(&mut now);
        self.raft().runtime_config().elect(now.is_admitted && !now.has_withdrawn && !now.is_held);
    }

    /// Records a leader's request when it arrives, however long Raft takes to get to it.
    pub(super) fn note_heartbeat(&self, vote: &Vote<u64>) {
        let own = self.raft().metrics().borrow().vote;
        if *vote >= own {
            let now = Some(Instant::now());
            self.update_candidacy(|it| (it.last_heartbeat, it.is_held) = (now, true));
        }
    }

    pub(super) fn hears_leader(&self) -> bool {
        let last = self.candidacy().last_heartbeat;
        last.is_some_and(|at| at.elapsed() < self.times().election_max + self.latency_allowance())
    }

    /// Runs until it is dropped.
    pub(super) async fn guard_elections(&self) {
        let mut leaderless_rounds = 0;
        loop {
            let outcome =
                if self.is_waiting() { PreVote::LeaderAlive } else { self.pre_vote().await };
            leaderless_rounds = match outcome {
                PreVote::Granted => MAX_LEADERLESS_ROUNDS,
                PreVote::LeaderAlive => 0,
                PreVote::NoQuorum => MAX_LEADERLESS_ROUNDS.min(leaderless_rounds + 1),
            };
            let is_held = leaderless_rounds < MAX_LEADERLESS_ROUNDS || self.is_waiting();
            self.update_candidacy(|it| it.is_held = is_held);
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether there is a leader, or slow disks may still be writing the votes for one.
    fn is_waiting(&self) -> bool {
        let own = self.log().flushes().latency(Instant::now()) * FLUSHES_PER_COMMIT;
        let wait = own.max(self.latency_allowance());
        let is_voting = self.log().last_vote().is_some_and(|at| at.elapsed() < wait);
        self.leads().is_some() || self.hears_leader() || is_voting
    }

    async fn pre_vote(&self) -> PreVote {
        let membership = self.membership();
        if !membership.voters.contains(&self.id()) {
            return PreVote::NoQuorum;
        }
        let mut answers = FuturesUnordered::new();
        for (id, address) in &membership.members {
            if *id != self.id() && membership.voters.contains(id) {
                let answer = peers::ask(self.network(), address);
                answers.push(tokio::time::timeout(ROUND_TIMEOUT, answer));
            }
        }
        let (mut granted, mut otherwise) = (1, PreVote::NoQuorum);
        while granted * 2 <= membership.voters.len() {
            match answers.next().await {
                Some(Ok(Ok(facts))) => match facts.and_then(|facts| facts.health) {
                    Some(health) if health.has_leader => otherwise = PreVote::LeaderAlive,
                    _ => granted += 1,
                },
                Some(_) => {}
                None => return otherwise,
            }
        }
        PreVote::Granted
    }
}
