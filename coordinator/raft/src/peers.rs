//! What this member knows of the others. It asks each one about once a second.
//!
//! Raft's safety does not rest on it. It is shown to operators, alarms are derived from it, and
//! [`outrider_state::levels`] depends on it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use openraft::{RaftMetrics, ServerState};
use outrider_process::identity::unix_now;
use outrider_proto::rpc;
use outrider_state::coordinators::settings::StatedSettings;
use outrider_state::levels;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::LogId;
use crate::health::{HealthReport, Impairment};
use crate::member::Member;
use crate::network::{RaftNetworkPool, request};
use crate::outdated::Outdated;
use crate::store::{decode, encode};

/// Interval between two rounds of questions.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A member that does not answer within this time counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a member reports about itself. Fields are added, never renamed or retyped.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberFacts {
    /// The member's number.
    pub id: u64,
    /// The name in its certificate.
    pub name: String,
    /// The member's Raft role: `leader`, `follower`, `candidate`, `learner`, `stopped`.
    pub role: String,
    /// The latest term that the member has seen.
    pub term: u64,
    /// The leader, as far as the member knows.
    pub leader: Option<u64>,
    /// Index of the last entry in the log.
    pub last_log: Option<u64>,
    /// Index of the last entry that was applied to the state.
    pub applied: Option<u64>,
    /// Version of the member's release.
    pub release: String,
    /// The level of commands that the member understands: see [`outrider_state::levels`].
    pub level: u32,
    /// The level that the fabric has reached, as far as the member knows.
    pub reached: u32,
    /// The member's wall clock when it answered, Unix milliseconds.
    pub clock_ms: u64,
    /// Expiry of the member's certificate, Unix milliseconds.
    pub certificate_ends_ms: u64,
    /// Whether the certificate expires soon although it should have been renewed.
    pub certificate_ends_soon: bool,
    /// Free bytes on the file system of the data folder. `None` if unknown.
    pub free_bytes: Option<u64>,
    /// Whether the member votes and acknowledges without bounds.
    pub takes_part: bool,
    /// A random number of the process.
    pub process: u64,
    /// Ids of the keys in the member's key file, oldest first.
    pub key_ids: Vec<String>,
    /// Its failure domain; empty if none is configured.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The address at which clients reach it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertised: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthReport>,
    /// The fabric-wide keys of its configuration file.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<StatedSettings>,
    /// The membership, as far as the member knows.
    #[serde(rename = "roll")]
    pub membership: MembershipView,
}

impl MemberFacts {
    /// Whether another process reports itself as the same member.
    fn is_clone(&self, other: &Self) -> bool {
        self.id == other.id && self.process != other.process && other.role != "stopped"
    }
}

/// The membership of the fabric, as recorded in the log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MembershipView {
    /// The log entry that set this membership. The latest one is valid.
    pub at: Option<LogId>,
    /// Members that vote. During a change, both the old and the new ones.
    pub voters: Vec<u64>,
    /// Addresses of all members, including learners.
    pub members: BTreeMap<u64, String>,
}

/// Another member, as seen by this one.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PeerView {
    /// The number of the member, from the log or the configuration file.
    pub id: u64,
    /// The address that questions are sent to.
    pub address: String,
    /// Whether the coordinator belongs to the fabric. The configuration file may list others.
    pub member: bool,
    /// Whether the member votes.
    pub votes: bool,
    /// Whether the member answered the last question, and is not outdated.
    pub reachable: bool,
    /// Set while it answers with a release that cannot take part.
    pub outdated: Option<Outdated>,
    /// Time since the last answer. `None` if it never answered.
    pub heard: Option<Duration>,
    /// Round trip of the last answer.
    pub round_trip: Duration,
    /// The member's wall clock minus this one's, milliseconds; accurate to half a round trip.
    pub clock_offset_ms: i64,
    /// The last answer. `None` if the member never answered.
    pub facts: Option<MemberFacts>,
    /// A fault that has lasted for a while.
    pub impairment: Option<Impairment>,
}

impl PeerView {
    /// Whether the others cannot count on its vote yet: it is new, or has lost its database.
    pub fn is_catching_up(&self) -> bool {
        !self.votes || self.facts.as_ref().is_some_and(|facts| !facts.takes_part)
    }
}

/// The last answers of all members. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Peers {
    seen: Arc<Mutex<BTreeMap<u64, PeerObservation>>>,
    /// What this member answers as [`MemberFacts::key_ids`].
    own_key_ids: Arc<Mutex<Vec<String>>>,
    own_zone: Arc<OnceLock<String>>,
    own_address: Arc<OnceLock<String>>,
    own_settings: Arc<OnceLock<StatedSettings>>,
}

#[derive(Debug, Clone)]
struct PeerObservation {
    /// Time of the answer, by the monotonic clock.
    at: Duration,
    address: String,
    reachable: bool,
    round_trip: Duration,
    clock_offset_ms: i64,
    facts: MemberFacts,
}

impl MembershipView {
    pub(super) fn of(metrics: &RaftMetrics<u64, openraft::BasicNode>) -> Self {
        let stored = &metrics.membership_config;
        Self {
            at: *stored.log_id(),
            voters: stored.voter_ids().collect(),
            members: stored.nodes().map(|(id, node)| (*id, node.addr.clone())).collect(),
        }
    }
}

impl Peers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, PeerObservation>> {
        // Ignore poisoning: only plain assignments happen while the lock is held.
        self.seen.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn own_key_ids(&self) -> MutexGuard<'_, Vec<String>> {
        self.own_key_ids.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The latest membership that any other member reported.
    pub(super) fn latest_membership(&self) -> MembershipView {
        let seen = self.lock();
        let rolls = seen.values().map(|seen| &seen.facts.membership);
        rolls.max_by_key(|roll| roll.at).cloned().unwrap_or_default()
    }

    fn view(&self, id: u64, address: &str, now: Duration, reached: u32) -> PeerView {
        let view = PeerView { id, address: address.to_owned(), ..PeerView::default() };
        let Some(seen) = self.lock().get(&id).filter(|seen| seen.address == address).cloned()
        else {
            return view;
        };

        let outdated =
            Outdated::of_coordinator(id, &seen.facts, reached).filter(|_| seen.reachable);
        PeerView {
            reachable: seen.reachable && outdated.is_none(),
            outdated,
            heard: Some(now.saturating_sub(seen.at)),
            round_trip: seen.round_trip,
            clock_offset_ms: seen.clock_offset_ms,
            facts: Some(seen.facts),
            ..view
        }
    }
}

impl Member {
    /// What this member reports about itself.
    pub fn facts(&self) -> MemberFacts {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        let identity = self.network().identity();
        let ends = u64::try_from(identity.not_after_unix()).unwrap_or_default();
        MemberFacts {
            id: self.id(),
            name: identity.peer().name.clone(),
            role: match metrics.state {
                ServerState::Leader => "leader",
                ServerState::Follower => "follower",
                ServerState::Candidate => "candidate",
                ServerState::Learner => "learner",
                ServerState::Shutdown => "stopped",
            }
            .to_owned(),
            term: metrics.current_term,
            leader: metrics.current_leader,
            last_log: metrics.last_log_index,
            applied: metrics.last_applied.map(|id| id.index),
            release: env!("CARGO_PKG_VERSION").to_owned(),
            level: levels::LEVEL,
            reached: self.reached_level(),
            clock_ms: self.clock().unix_millis(),
            certificate_ends_ms: ends.saturating_mul(1000),
            certificate_ends_soon: identity.validity().expires_soon(unix_now()),
            free_bytes: self.space().free(),
            takes_part: *self.takes_part().borrow(),
            process: self.process(),
            key_ids: self.peers().own_key_ids().clone(),
            membership: self.with_current_addresses(MembershipView::of(&metrics)),
            settings: self.peers().own_settings.get().cloned(),
            advertised: self.reported_address(self.id()),
            health: Some(self.health_report()),
            zone: self.peers().own_zone.get().cloned().unwrap_or_default(),
        }
    }

    /// Sets the settings that this member reports.
    pub fn report_settings(&self, settings: StatedSettings) {
        self.peers().own_settings.get_or_init(|| settings);
    }

    /// Sets the zone that this member reports.
    pub fn report_zone(&self, zone: &str) {
        self.peers().own_zone.get_or_init(|| zone.to_owned());
    }

    /// Sets the address for clients that this member reports.
    pub fn report_address(&self, address: String) {
        self.peers().own_address.get_or_init(|| address);
    }

    pub(super) fn reported_address(&self, id: u64) -> Option<String> {
        if id == self.id() {
            return self.peers().own_address.get().cloned();
        }
        self.peers().lock().get(&id).filter(|seen| seen.facts.id == id)?.facts.advertised.clone()
    }

    /// Sets the key ids that this member reports.
    pub fn report_key_ids(&self, ids: Vec<String>) {
        *self.peers().own_key_ids() = ids;
    }

    /// Whether another process runs as this member at `address`, where the others reach this member.
    /// The two would vote and acknowledge for each other. False if nothing answers there.
    pub(super) async fn has_clone(&self, address: &str) -> bool {
        let found = ask(self.network(), address).await;
        matches!(found, Ok(found) if self.facts().is_clone(&found))
    }

    /// All members of the fabric and all coordinators in the configuration file, including this
    /// one, by number.
    pub fn views(&self) -> Vec<PeerView> {
        let now = self.clock().monotonic();
        let own = self.facts();
        let roll = &own.membership;
        self.to_ask()
            .iter()
            .map(|(id, address)| {
                let seen = if *id == own.id {
                    PeerView {
                        id: *id,
                        address: address.clone(),
                        reachable: true,
                        outdated: Outdated::of_coordinator(*id, &own, own.reached),
                        heard: Some(Duration::ZERO),
                        facts: Some(own.clone()),
                        ..PeerView::default()
                    }
                } else {
                    self.peers().view(*id, address, now, own.reached)
                };
                let member = roll.members.contains_key(id);
                let impairment = self.impairment(*id);
                PeerView { member, votes: roll.voters.contains(id), impairment, ..seen }
            })
            .collect()
    }

    /// The members in the log, and the coordinators that only the file lists.
    fn to_ask(&self) -> BTreeMap<u64, String> {
        let mut all = self.listed().clone();
        all.extend(self.membership().members);
        all
    }

    /// Asks the others regularly, and acts on their answers, until `stop` is cancelled.
    pub async fn observe(&self, stop: CancellationToken) {
        let poll = async {
            loop {
                self.poll_all().await;
                self.snapshot_if_due().await;
                self.await_membership(&self.peers().latest_membership());
                self.finish_changes().await;
                self.record_addresses().await;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let all = futures::future::join4(
            poll,
            self.guard_elections(),
            self.check_health(),
            self.give_way_when_impaired(),
        );
        stop.run_until_cancelled(Box::pin(all)).await;
    }

    /// Asks each of the others once, now.
    pub async fn poll_all(&self) {
        let others = self.to_ask().into_iter().filter(|(id, _)| *id != self.id());
        let asked = others.map(async |(id, address)| {
            if !self.poll_peer(id, address.clone()).await {
                self.find_moved(id, &address).await;
            }
        });
        futures::future::join_all(asked).await;
    }

    /// Returns whether that member has answered, and not another one.
    async fn poll_peer(&self, id: u64, address: String) -> bool {
        let asked = self.clock().monotonic();
        let asked_ms = self.clock().unix_millis();
        let answer = ask(self.network(), &address).await;
        let at = self.clock().monotonic();
        let round_trip = at.saturating_sub(asked);
        let has_answered = answer.as_ref().is_ok_and(|facts| facts.id == id);
        let mut seen = self.peers().lock();
        match answer {
            Ok(facts) => {
                let half = u64::try_from(round_trip.as_millis() / 2).unwrap_or_default();
                let offset =
                    facts.clock_ms.cast_signed().saturating_sub((asked_ms + half).cast_signed());
                // A process whose Raft has stopped may still answer while it shuts down.
                let stopped = facts.role == "stopped";
                let now = PeerObservation {
                    at,
                    address,
                    reachable: !stopped,
                    round_trip,
                    clock_offset_ms: offset,
                    facts,
                };
                seen.insert(id, now);
            }
            Err(status) => {
                if let Some(seen) = seen.get_mut(&id)
                    && std::mem::take(&mut seen.reachable)
                {
                    tracing::warn!(id, address, %status, "another coordinator does not answer");
                }
            }
        }
        has_answered
    }
}

/// Asks the coordinator at this address for its [`MemberFacts`].
pub(super) async fn ask(
    network: &RaftNetworkPool,
    address: &str,
) -> Result<MemberFacts, tonic::Status> {
    let unusable = |e: tonic::transport::Error| {
        tonic::Status::invalid_argument(format!("{address:?} cannot be an address: {e}"))
    };
    let mut client = network.client(address).map_err(unusable)?;
    let mut question = request(encode(&network.own_address())).map(padded);
    question.set_timeout(RESPONSE_TIMEOUT);

    let facts = match tokio::time::timeout(RESPONSE_TIMEOUT, client.observe(question)).await {
        Ok(Ok(answer)) => decode(&answer.into_inner().body).map_err(|error| {
            tonic::Status::internal(format!("its answer cannot be read: {error}"))
        }),
        Ok(Err(status)) => Err(status),
        Err(_) => Err(tonic::Status::deadline_exceeded("no answer in time")),
    };
    network.record_answer(address, &facts);
    facts
}

/// Makes a message of JSON larger than an Ethernet frame. A link with a wrong MTU carries heartbeats
/// but no work, and has to count as down.
pub(super) fn padded(mut message: rpc::RaftMessage) -> rpc::RaftMessage {
    message.body.resize(message.body.len().max(2048), b' ');
    message
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duplicate_member_is_another_process_with_the_same_id() {
        let own = MemberFacts { id: 2, process: 7, ..MemberFacts::default() };
        let other = |id, process| MemberFacts { id, process, ..MemberFacts::default() };
        assert!(own.is_clone(&other(2, 8)));
        assert!(!own.is_clone(&other(2, 7)), "itself");
        assert!(!own.is_clone(&other(3, 8)));
        let ending = MemberFacts { role: "stopped".into(), ..other(2, 8) };
        assert!(!own.is_clone(&ending), "the process before this one");
    }
}
