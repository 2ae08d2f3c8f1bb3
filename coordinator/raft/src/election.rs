//! Decides when openraft may start an election: the pre-vote of Raft, which openraft 0.9 lacks.
//!
//! A member that misses heartbeats through its own fault would raise the term again and again, and
//! depose a working leader each time. So it first asks whether the others miss them, too.
//!
//! Raft sends nothing while it waits for its disk, but its member still answers that question. So a
//! leader whose disk stalls for a moment is told apart from one that has died.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::Vote;

use crate::health::{DiskWait, MIN_SLOW_MS, millis};
use crate::member::Member;
use crate::outdated::can_read;
use crate::peers;

pub(super) const TICK: Duration = Duration::from_millis(100);
/// Time limit for the answers of one round.
const ROUND_TIMEOUT: Duration = Duration::from_millis(700);
/// How long a round that a quorum has granted waits for the other answers, which include the leader's.
/// With the default times, it ends before openraft's own timer.
const LAST_ANSWER_TIMEOUT: Duration = Duration::from_millis(400);
/// How long a member waits after a leader or a candidate has reported that it waits for its disk.
const DEFERRAL: Duration = Duration::from_secs(1);
/// After this many of them without a heartbeat, the disk is no excuse any more.
const MAX_DEFERRALS: u32 = 60;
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
    /// A leader or a candidate waits for its disk.
    Deferred,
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
        let timeout = self.times().election_max + self.health().disks.typical_allowance();
        last.is_some_and(|at| at.elapsed() < timeout)
    }

    /// What this member reports while its disk keeps it from acting as the leader or as a candidate.
    pub(super) fn disk_wait(&self) -> Option<DiskWait> {
        if !self.waits_for_disk() || self.is_paused() {
            return None;
        }

        // Raft's metrics show a new role only after the writes that begin it.
        let last_vote = self.log().last_vote().map(|last| last.vote);
        let chosen = last_vote.or_else(|| self.log().index().heard.vote)?.leader_id;
        let flush_ms = millis(self.log().flushes().running_for(Instant::now()));
        (chosen.node_id == self.id()).then_some(DiskWait { term: chosen.term, flush_ms })
    }

    fn waits_for_disk(&self) -> bool {
        millis(self.log().write_streak()) >= MIN_SLOW_MS
    }

    /// Runs until it is dropped.
    pub(super) async fn guard_elections(&self) {
        let mut leaderless_rounds = 0;
        let mut deferrals = 0;
        loop {
            if self.hears_leader() || self.leads().is_some() {
                deferrals = 0;
            }
            let outcome = tokio::select! {
                biased;
                () = self.until_waiting() => PreVote::LeaderAlive,
                outcome = self.pre_vote(deferrals < MAX_DEFERRALS) => outcome,
            };

            leaderless_rounds = match outcome {
                PreVote::Granted => MAX_LEADERLESS_ROUNDS,
                PreVote::LeaderAlive | PreVote::Deferred => 0,
                PreVote::NoQuorum => MAX_LEADERLESS_ROUNDS.min(leaderless_rounds + 1),
            };
            let is_held = leaderless_rounds < MAX_LEADERLESS_ROUNDS || self.is_waiting();
            self.update_candidacy(|it| it.is_held = is_held);

            if matches!(outcome, PreVote::Deferred) {
                deferrals += 1;
                tokio::time::sleep(DEFERRAL).await;
            } else {
                tokio::time::sleep(TICK).await;
            }
        }
    }

    async fn until_waiting(&self) {
        while !self.is_waiting() {
            tokio::time::sleep(TICK).await;
        }
    }

    /// Whether there is a leader, or slow disks may still be writing the votes for one.
    fn is_waiting(&self) -> bool {
        let own_flush = self.log().flushes().latency(Instant::now());
        let disks = self.health().disks;
        let is_voting = self.log().last_vote().is_some_and(|last| {
            let random = self.process().rotate_left(last.elections);
            last.at.elapsed() < disks.election_pause(own_flush, last.elections, random)
        });

        self.leads().is_some() || self.hears_leader() || is_voting || self.waits_for_disk()
    }

    async fn pre_vote(&self, may_defer: bool) -> PreVote {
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

        let last_answer_by = tokio::time::Instant::now() + LAST_ANSWER_TIMEOUT;
        let mut granted = 1;
        let mut otherwise = PreVote::NoQuorum;
        loop {
            let answer = if granted * 2 > membership.voters.len() {
                match tokio::time::timeout_at(last_answer_by, answers.next()).await {
                    Ok(Some(answer)) => answer,
                    Ok(None) | Err(_) => return PreVote::Granted,
                }
            } else {
                let Some(answer) = answers.next().await else { return otherwise };
                answer
            };

            let Ok(Ok(facts)) = answer else { continue };
            if !can_read(facts.level, self.reached_level()) {
                continue;
            }

            let health = facts.health.unwrap_or_default();
            if may_defer && health.disk_wait.is_some_and(|wait| self.is_excused(wait)) {
                return PreVote::Deferred;
            }
            if health.has_leader {
                otherwise = PreVote::LeaderAlive;
            } else {
                granted += 1;
            }
        }
    }

    /// Whether the other member has not been replaced yet, and its disk is only slow, not hung.
    fn is_excused(&self, wait: DiskWait) -> bool {
        let own_term = self.raft().metrics().borrow().current_term;
        wait.term >= own_term && wait.flush_ms < millis(self.health().disks.stall_limit())
    }
}
