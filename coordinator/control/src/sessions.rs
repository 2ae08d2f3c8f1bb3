//! Sessions: which agents and storage nodes are attached to this leader, and what each was sent about
//! the fabric. The other controllers read them, and keep their own memory in a `PerSession`.

mod announcements;
mod bandwidth;
mod certificates;
mod identity;
mod pauses;
mod per_session;
mod storage_health;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

pub use announcements::wire_layout;
pub use certificates::expiry_alarm;
pub use identity::Claimant;
use outrider_proto::ids::NodeIncarnation;
use outrider_proto::layout::StorageNode;
use outrider_proto::rpc;
pub(crate) use per_session::PerSession;

use crate::action::Action;
use crate::context::Context;
use crate::events::FollowEvent;
use crate::ids::SessionId;
use crate::time::Now;

/// The attached agents and storage nodes.
#[derive(Debug, Default)]
pub struct SessionController {
    agents: BTreeMap<String, AgentSession>,
    storage: BTreeMap<String, StorageSession>,
    /// Validity of the certificates of attached members, by alarm object.
    certificates: BTreeMap<String, certificates::KnownCertificate>,
    /// Processes that were refused because their identity is in use, by alarm object.
    refused: BTreeMap<String, identity::RefusedProcess>,
    /// The refused processes of each guest, by their boot ids.
    refused_guests: BTreeMap<String, BTreeMap<u64, identity::RefusedProcess>>,
    health: storage_health::StorageHealth,
    pauses: pauses::PauseWatch,
    liveness: BTreeMap<String, HostLiveness>,
    /// When each agent last sent a message, Unix milliseconds. It outlives the agent's session.
    last_seen_ms: BTreeMap<String, u64>,
}

/// What an agent declares when it attaches.
#[derive(Debug, Clone)]
pub struct AgentHello {
    pub realm: String,
    /// Identifies the start of the agent's process.
    pub boot_id: u64,
    /// The address that it connected from.
    pub address: String,
}

#[derive(Debug)]
pub(crate) struct AgentSession {
    pub(crate) id: SessionId,
    pub(crate) hello: AgentHello,
    /// Number of the latest heartbeat; 0: none yet.
    pub(crate) beat: u64,
    pub(crate) is_welcomed: bool,
    last_seen: Duration,
    sent_layout: Option<rpc::Layout>,
    sent_limits: rpc::BandwidthLimits,
}

#[derive(Debug)]
pub(crate) struct StorageSession {
    pub(crate) id: SessionId,
    /// The node's last status report.
    pub(crate) status: Option<rpc::StorageStatus>,
    /// Whether it works on off-site targets.
    pub(crate) runs_target_jobs: bool,
    release: String,
    incarnation: NodeIncarnation,
    /// The addresses that it serves on.
    address: String,
    last_seen: Duration,
    sent_facts: bool,
    sent_layout: Option<rpc::Layout>,
    sent_revocations: Option<rpc::RefusedCertificates>,
}

#[derive(Debug)]
struct HostLiveness {
    last_seen: Duration,
    /// What was last reported to the follow controller.
    reported_unreachable: bool,
}

impl SessionController {
    /// Replaces an earlier session of the host.
    pub(crate) fn attach_agent(&mut self, id: SessionId, hello: AgentHello, now: Now) {
        self.last_seen_ms.insert(id.name.clone(), now.unix_ms);
        let last_seen = now.monotonic;
        let agent = AgentSession {
            id,
            hello,
            beat: 0,
            is_welcomed: false,
            last_seen,
            sent_layout: None,
            sent_limits: rpc::BandwidthLimits::default(),
        };
        self.agents.insert(agent.id.name.clone(), agent);
    }

    /// Replaces an earlier session of the node, which must have been admitted.
    pub fn attach_storage(
        &mut self,
        id: SessionId,
        node: &StorageNode,
        hello: &rpc::StorageHello,
        now: Now,
    ) {
        let session = StorageSession {
            id,
            status: None,
            runs_target_jobs: hello.runs_target_jobs,
            release: hello.version.clone(),
            incarnation: node.incarnation,
            address: node.addresses.join(", "),
            last_seen: now.monotonic,
            sent_facts: false,
            sent_layout: None,
            sent_revocations: None,
        };
        self.health.attached(&session.id.name, node.incarnation);
        self.storage.insert(session.id.name.clone(), session);
    }

    /// The release of each attached storage node.
    pub fn storage_releases(&self) -> BTreeMap<String, String> {
        self.storage.iter().map(|(name, node)| (name.clone(), node.release.clone())).collect()
    }

    /// Returns whether the session was current. The agent's leases remain valid until they expire.
    pub fn detach_agent(&mut self, id: &SessionId) -> bool {
        self.agent(id).is_some() && self.agents.remove(&id.name).is_some()
    }

    /// Returns whether the session was current.
    pub fn detach_storage(&mut self, id: &SessionId) -> bool {
        self.storage_session(id).is_some() && self.storage.remove(&id.name).is_some()
    }

    /// Drops everything about a host that was removed from the fabric.
    pub(crate) fn forget_host(&mut self, host: &str) {
        self.agents.remove(host);
        self.liveness.remove(host);
        self.last_seen_ms.remove(host);
        self.certificates.remove(&format!("host/{host}"));
    }

    /// Records a heartbeat that arrived at `received`. `None` if its session has ended.
    pub(crate) fn heartbeat(
        &mut self,
        id: &SessionId,
        beat: u64,
        received: Duration,
        now: Now,
    ) -> Option<&AgentSession> {
        let agent = self.agents.get_mut(&id.name).filter(|agent| agent.id == *id)?;
        agent.beat = agent.beat.max(beat);
        agent.last_seen = received;
        self.last_seen_ms.insert(id.name.clone(), now.unix_ms);
        Some(agent)
    }

    /// Records a status report. News of damage starts the next round at once.
    pub(crate) fn record_status(
        &mut self,
        id: &SessionId,
        status: rpc::StorageStatus,
        now: Now,
    ) -> Vec<Action> {
        let node = self.storage.get_mut(&id.name).filter(|node| node.id == *id);
        let Some(node) = node else { return Vec::new() };
        let damage = node.status.as_ref().and_then(|last| last.harm.as_ref());
        let is_news = damage != status.harm.as_ref();
        self.health.node_reported(&id.name, status.peer_faults.clone());
        (node.status, node.last_seen) = (Some(status), now.monotonic);
        Vec::from_iter(is_news.then_some(Action::Wake))
    }

    /// Reports which hosts have been unreachable for longer than any lease, and which are back. A new
    /// leader counts from the start of its term.
    pub(crate) fn check_liveness(&mut self, cx: &Context<'_>) -> Vec<Action> {
        let now = cx.now.monotonic;
        let mut actions = Vec::new();
        for host in cx.state.hosts.keys() {
            let new = HostLiveness { last_seen: now, reported_unreachable: false };
            let liveness = self.liveness.entry(host.clone()).or_insert(new);
            if let Some(agent) = self.agents.get(host) {
                liveness.last_seen = liveness.last_seen.max(agent.last_seen);
            }
            let silent = cx.now.since(liveness.last_seen) > cx.settings.lease.duration;
            if silent != liveness.reported_unreachable {
                let event = FollowEvent::Unreachable { host: host.clone(), silent };
                actions.push(Action::TryReport(Box::new(event)));
            }
        }
        actions
    }

    /// Records that a result of [`Self::check_liveness`] was queued. Until then it is repeated.
    pub(crate) fn liveness_reported(&mut self, host: &str, unreachable: bool) {
        let Some(liveness) = self.liveness.get_mut(host) else { return };
        liveness.reported_unreachable = unreachable;
        if unreachable {
            tracing::info!(host, "agent timed out");
        } else {
            tracing::info!(host, "agent is back");
        }
    }

    /// The hosts whose agents have timed out.
    pub(crate) fn unreachable_hosts(&self) -> impl Iterator<Item = &String> {
        self.liveness.iter().filter(|(_, it)| it.reported_unreachable).map(|(host, _)| host)
    }

    /// The numbers of attached agents and storage nodes.
    pub fn counts(&self) -> (usize, usize) {
        (self.agents.len(), self.storage.len())
    }

    /// When each agent last sent a message to this leader, Unix milliseconds.
    pub fn last_seen_ms(&self) -> BTreeMap<String, u64> {
        self.last_seen_ms.clone()
    }

    /// The last status reports of the attached storage nodes, by name.
    pub fn storage_statuses(&self) -> BTreeMap<String, Option<rpc::StorageStatus>> {
        let judged = |(name, node): (&String, &StorageSession)| {
            let mut status = node.status.clone();
            if let Some((status, state)) = status.as_mut().zip(self.unhealthy_state(name)) {
                status.state = state.to_owned();
            }
            (name.clone(), status)
        };
        self.storage.iter().map(judged).collect()
    }

    pub(crate) fn agents(&self) -> impl Iterator<Item = &AgentSession> {
        self.agents.values()
    }

    pub(crate) fn agent_of(&self, host: &str) -> Option<&AgentSession> {
        self.agents.get(host)
    }

    /// `None` if the session has ended.
    pub(crate) fn agent(&self, id: &SessionId) -> Option<&AgentSession> {
        self.agent_of(&id.name).filter(|agent| agent.id == *id)
    }

    pub(crate) fn storage_nodes(&self) -> impl Iterator<Item = &StorageSession> {
        self.storage.values()
    }

    pub(crate) fn storage_node(&self, name: &str) -> Option<&StorageSession> {
        self.storage.get(name)
    }

    /// `None` if the session has ended.
    pub(crate) fn storage_session(&self, id: &SessionId) -> Option<&StorageSession> {
        self.storage_node(&id.name).filter(|node| node.id == *id)
    }

    /// Whether a storage node is online, and has not reported that it is full or read-only.
    pub(crate) fn takes_data(&self, node: &str) -> bool {
        self.storage_node(node).is_some_and(|session| {
            let state = session.status.as_ref().map(|status| status.state.as_str());
            !matches!(state, Some("full" | "read-only"))
        })
    }

    pub(crate) fn is_online(&self, node: &str) -> bool {
        self.storage.contains_key(node)
    }
}
