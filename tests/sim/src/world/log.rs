//! Stands in for Raft: one leader a term, elected by a quorum whose logs are not ahead of its own, and
//! entries that a quorum has before they are applied.
//!
//! Members that the leader does not reach lag. A leader that is cut off believes that it leads until it
//! hears of a later term. Unlike the product, nothing here notices a database that was set back, so
//! such members can elect a leader with an old state.

mod member;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use openraft::{BasicNode, CommittedLeaderId, EntryPayload, Membership, ServerState};
use outrider_raft::{AppliedState, Entry, LogId, MemberMetrics, Replica, Types};
use outrider_state::{Change, Outcome};
use parking_lot::Mutex;
use tokio::sync::watch;

pub(super) use self::member::LogMember;
use super::claims::Claims;
use super::network::Network;
use super::recorder::Recorder;

/// The data folder of a coordinator.
#[derive(Clone, Default)]
pub(super) struct Database {
    /// Shared, because each heartbeat hands it to all members.
    pub(super) applied: Arc<AppliedState>,
    /// The latest term that the member has seen.
    pub(super) term: u64,
    /// Members of different groups refuse each other. Each new fabric and each recovery begins one.
    /// 0: the folder is empty.
    pub(super) group: u64,
}

pub(super) struct Log {
    network: Arc<Network>,
    claims: Arc<Claims>,
    recorder: Arc<Recorder>,
    members: Mutex<Members>,
}

struct Members {
    slots: BTreeMap<u64, Slot>,
    /// Number of the last group.
    groups: u64,
}

#[derive(Default)]
struct Slot {
    database: Database,
    process: Option<Process>,
}

struct Process {
    replica: Replica,
    metrics: Arc<watch::Sender<MemberMetrics>>,
    leader: Option<u64>,
}

fn name(id: u64) -> String {
    format!("c{id}")
}

fn membership(voters: BTreeSet<u64>) -> EntryPayload<Types> {
    let nodes: BTreeMap<_, _> = voters.iter().map(|id| (*id, BasicNode::new(name(*id)))).collect();
    EntryPayload::Membership(Membership::new(vec![voters], nodes))
}

impl Slot {
    fn voters(&self) -> BTreeSet<u64> {
        self.database.applied.membership.voter_ids().collect()
    }

    fn leader(&self) -> Option<u64> {
        self.process.as_ref()?.leader
    }

    /// Makes the database and the leader visible to the coordinator.
    fn publish(&mut self, leader: Option<u64>) {
        let Database { applied, term, .. } = &self.database;
        let Some(process) = &mut self.process else { return };
        process.leader = leader;
        if process.replica.with_applied(|own| own.last) != applied.last {
            process.replica.update(|own| own.clone_from(applied));
        }
        process.metrics.send_if_modified(|metrics| {
            let now = (*term, leader, applied.last);
            let before = (metrics.current_term, metrics.current_leader, metrics.last_applied);
            (metrics.current_term, metrics.current_leader, metrics.last_applied) = now;
            let leads = leader == Some(metrics.id);
            metrics.state = if leads { ServerState::Leader } else { ServerState::Follower };
            now != before
        });
    }
}

impl Members {
    fn slot(&mut self, id: u64) -> &mut Slot {
        self.slots.get_mut(&id).expect("a coordinator of the story's shape")
    }
}

impl Log {
    pub(super) fn new(
        ids: impl Iterator<Item = u64>,
        network: Arc<Network>,
        claims: Arc<Claims>,
        recorder: Arc<Recorder>,
    ) -> Self {
        let members = Members { slots: ids.map(|id| (id, Slot::default())).collect(), groups: 0 };
        Self { network, claims, recorder, members: Mutex::new(members) }
    }

    pub(super) fn database(&self, id: u64) -> Database {
        self.members.lock().slot(id).database.clone()
    }

    /// Replaces the database of a member that does not run.
    pub(super) fn set_database(&self, id: u64, database: Database) {
        *self.members.lock().slot(id) = Slot { database, process: None };
    }

    /// Gives a member that does not run the result of a recovery.
    pub(super) fn begin_group(&self, id: u64, applied: AppliedState) {
        let mut members = self.members.lock();
        members.groups += 1;
        let term = applied.last.map_or(0, |last| last.leader_id.term);
        members.slot(id).database =
            Database { applied: Arc::new(applied), term, group: members.groups };
    }

    pub(super) fn stop(&self, id: u64) {
        self.members.lock().slot(id).process = None;
    }

    /// The members that believe that they lead.
    pub(super) fn leaders(&self) -> Vec<u64> {
        let members = self.members.lock();
        let leaders = members.slots.iter().filter(|(id, slot)| slot.leader() == Some(**id));
        leaders.map(|(id, _)| *id).collect()
    }

    /// Heartbeats, and elections where none arrive.
    pub(super) fn tick(&self) {
        let members = &mut *self.members.lock();
        let mut ids: Vec<u64> = members.slots.keys().copied().collect();
        let is_new = |id: &u64| {
            let slot = &members.slots[id];
            slot.database.group == 0
                && slot.process.is_some()
                && self.network.answers("c1", &name(*id))
        };
        if ids.iter().all(is_new) {
            members.groups += 1;
            members.slot(1).database.group = members.groups;
            self.append(members, 1, membership(ids.iter().copied().collect()));
        }
        ids.retain(|id| {
            members.slots[id].process.is_some() && self.network.pause_left(&name(*id)).is_zero()
        });
        let first = rand::random_range(..ids.len().max(1));
        ids.rotate_left(first);
        let mut led = BTreeSet::new();
        for id in &ids {
            led.extend(self.replicate(members, *id));
        }
        for id in ids {
            if !led.contains(&id) && self.elect(members, id) {
                led.extend(self.peers(members, id));
            }
        }
        if members.slots.iter().filter(|(id, slot)| slot.leader() == Some(**id)).count() > 1 {
            self.recorder.reach("two coordinators led at once");
        }
    }

    /// The voters that answer a member, itself included.
    fn peers(&self, members: &Members, id: u64) -> Vec<u64> {
        let own = &members.slots[&id];
        let answers = |peer: &u64| {
            let slot = &members.slots[peer];
            slot.process.is_some()
                && [0, own.database.group].contains(&slot.database.group)
                && self.network.answers(&name(id), &name(*peer))
        };
        own.voters().into_iter().filter(answers).collect()
    }

    fn elect(&self, members: &mut Members, id: u64) -> bool {
        let (own, mut votes) = (&members.slots[&id], self.peers(members, id));
        let term =
            votes.iter().map(|peer| members.slots[peer].database.term).max().unwrap_or(0) + 1;
        // An emptied member does not know what it has promised, and votes only in a new fabric.
        let is_first = own.database.term == 0;
        votes.retain(|peer| {
            let Database { applied, group, .. } = &members.slots[peer].database;
            applied.last <= own.database.applied.last && (*group != 0 || is_first)
        });
        if !votes.contains(&id) || votes.len() * 2 <= own.voters().len() {
            if own.leader() != Some(id) {
                members.slot(id).publish(None);
            }
            return false;
        }
        self.recorder.tell(format!("{} leads", name(id)));
        members.slot(id).database.term = term;
        members.slot(id).publish(Some(id));
        self.append(members, id, EntryPayload::Blank);
        true
    }

    /// Brings the members that a leader reaches up to date, and returns them. Empty unless it leads.
    fn replicate(&self, members: &mut Members, id: u64) -> Vec<u64> {
        if members.slots[&id].leader() != Some(id) {
            return Vec::new();
        }
        let (peers, own) = (self.peers(members, id), members.slots[&id].database.clone());
        let latest = peers.iter().map(|peer| members.slots[peer].database.term).max().unwrap_or(0);
        if latest > own.term || !peers.contains(&id) {
            members.slot(id).database.term = latest.max(own.term);
            members.slot(id).publish(None);
            return Vec::new();
        }
        for peer in &peers {
            members.slot(*peer).database.clone_from(&own);
            members.slot(*peer).publish(Some(id));
        }
        peers
    }

    /// Whether a quorum confirms that the member leads.
    fn has_quorum(&self, members: &mut Members, id: u64) -> bool {
        self.replicate(members, id).len() * 2 > members.slots[&id].voters().len()
    }

    fn append(&self, members: &mut Members, id: u64, payload: EntryPayload<Types>) -> Outcome {
        let Database { applied, term, group } = &mut members.slot(id).database;
        let index = applied.last.map_or(0, |last| last.index + 1);
        let log_id = LogId::new(CommittedLeaderId::new(*term, id), index);
        let change = match &payload {
            EntryPayload::Normal(command) => match &command.change {
                Change::Audited(audited) => audited.change.as_deref().cloned(),
                change => Some(change.clone()),
            },
            EntryPayload::Blank | EntryPayload::Membership(_) => None,
        };
        let before = Arc::clone(applied);
        let outcome = Arc::make_mut(applied).apply(Entry { log_id, payload });
        self.claims.applied(*group, change.as_ref(), &before.state, &applied.state);
        self.replicate(members, id);
        outcome
    }
}
