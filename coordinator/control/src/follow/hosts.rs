//! What agents report about their own hosts: their cluster nodes, and failing inventories.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::windows_names::NodeName;
use outrider_state::{Change, State};

use crate::action::Action;
use crate::alarm::{Alarm, AlarmCode};
use crate::sessions::SessionController;
use crate::time::Now;

/// A restart of the hypervisor's service takes less time.
const INVENTORY_ALARM_DELAY: Duration = Duration::from_secs(30);
const MAX_ERROR_CHARS: usize = 500;

/// By host. It outlives sessions: a cluster reports a node as down after its agent has gone.
#[derive(Debug, Default)]
pub(crate) struct HostReports {
    /// Realm and node. They count before the state has them.
    nodes: BTreeMap<String, (String, NodeName)>,
    /// The nodes that were up in its last inventory.
    peers: BTreeMap<String, Vec<NodeName>>,
    /// Since when the inventory fails, and the last error.
    failures: BTreeMap<String, (Duration, String)>,
}

impl HostReports {
    pub(crate) fn set_node(&mut self, host: &str, realm: &str, node: NodeName) {
        // The machine may have joined under another name before.
        let reported = (realm.to_owned(), node);
        self.nodes.retain(|_, known| *known != reported);
        self.nodes.insert(host.to_owned(), reported);
    }

    /// Stores the nodes for later leaders, to which a host that is down cannot report.
    pub(crate) fn record_nodes(&self, state: &State) -> Vec<Action> {
        let change = |(host, (realm, node)): (&String, &(String, NodeName))| {
            let stored = &state.hosts.get(host).filter(|it| it.realm == *realm)?.cluster_node;
            let is_new = !stored.as_ref().is_some_and(|it| node.is(it));
            is_new.then(|| Change::HostIsNode { host: host.clone(), node: node.to_string() })
        };
        let changes = Vec::from_iter(self.nodes.iter().filter_map(change));
        if changes.is_empty() {
            return Vec::new();
        }
        vec![Action::propose(Change::Many(changes))]
    }

    /// Rule F20: the host that is this node of the realm's cluster, or else a name that no host of
    /// the realm has.
    pub(crate) fn host_of(&self, realm: &str, node: &str, state: &State) -> String {
        let wanted = NodeName::from(node);
        let is_member = |host: &str| state.hosts.get(host).is_some_and(|it| it.realm == realm);
        let reported = self.nodes.iter().find(|(host, it)| it.1 == wanted && is_member(host));
        if let Some((host, _)) = reported {
            return host.clone();
        }
        let is_silent = |host: &str| is_member(host) && !self.nodes.contains_key(host);
        let stored = |host: &str| state.hosts.get(host)?.cluster_node.as_deref();
        let found = state.hosts.iter().find(|(host, it)| {
            it.cluster_node
                .as_ref()
                .is_some_and(|node| it.realm == realm && wanted.is(node) && is_silent(host))
        });
        if let Some((host, _)) = found {
            return host.clone();
        }
        // A host that last attached with 0.3 has no stored node, so only its name can match.
        let may_be = |host: &str| is_silent(host) && stored(host).is_none();
        if may_be(node) {
            return node.to_owned();
        }
        let hosts = state.hosts.keys().map(String::as_str);
        let mut alike = hosts.filter(|host| may_be(host) && NodeName::from(*host) == wanted);
        match (alike.next(), alike.next()) {
            (Some(host), None) => host.to_owned(),
            _ => format!("node/{node}"),
        }
    }

    pub(crate) fn inventory_failed(&mut self, host: &str, error: &str, now: Now) {
        let since = self.failures.get(host).map_or(now.monotonic, |(since, _)| *since);
        let error = error.chars().take(MAX_ERROR_CHARS).collect();
        self.failures.insert(host.to_owned(), (since, error));
    }

    pub(crate) fn inventory_arrived(&mut self, host: &str, nodes_up: &[String]) {
        self.peers.insert(host.to_owned(), nodes_up.iter().map(|it| it.as_str().into()).collect());
        self.failures.remove(host);
    }

    pub(crate) fn failing(&self) -> impl Iterator<Item = &String> {
        self.failures.keys()
    }

    pub(crate) fn forget(&mut self, host: &str) {
        self.nodes.remove(host);
        self.peers.remove(host);
        self.failures.remove(host);
    }

    pub(crate) fn alarms(&self, sessions: &SessionController, now: Now) -> Vec<Alarm> {
        let lasting = self.failures.iter().filter(|(host, (since, _))| {
            now.since(*since) >= INVENTORY_ALARM_DELAY && sessions.agent_of(host).is_some()
        });
        let alarms = lasting.map(|(host, (_, error))| {
            Alarm::new(
                AlarmCode::InventoryFailing,
                format!("host/{host}"),
                format!("host {host} cannot list its VMs, so they may miss backups: {error}"),
                "run `outrider node doctor` on that host",
            )
        });
        alarms.chain(self.nodes.keys().filter_map(|host| self.split_alarm(host))).collect()
    }

    /// Two hosts that list each other as nodes are in one cluster, whatever their realms are.
    fn split_alarm(&self, host: &str) -> Option<Alarm> {
        let ((realm, node), peers) = (self.nodes.get(host)?, self.peers.get(host)?);
        let (other, (theirs, _)) = self.nodes.iter().find(|(other, (theirs, peer))| {
            theirs < realm
                && peers.contains(peer)
                && self.peers.get(*other).is_some_and(|it| it.contains(node))
                // Clusters in two domains may have nodes of the same names.
                && self.nodes.values().all(|it| it.0 != *realm || it.1 != *peer)
        })?;
        Some(Alarm::new(
            AlarmCode::ClusterSplit,
            format!("host/{host}"),
            format!(
                "hosts {host} and {other} are in one cluster, but have the realms {realm:?} and \
                 {theirs:?}: a VM that migrates between them leaves its group"
            ),
            "set the same `realm` on all nodes of the cluster, and restart their agents",
        ))
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::rpc::{self, agent_up::What};
    use outrider_state::testing::World;

    use super::*;
    use crate::testing::TestLeader;

    #[test]
    fn f20_a_node_is_the_host_that_reports_it_or_else_its_namesake() {
        let (mut w, mut hosts) = (World::new(), HostReports::default());
        w.attach("far", "other");
        hosts.set_node("far", "other", "HV1".into());
        for spelling in ["hv1", "HV1", "Hv1.corp.example"] {
            assert_eq!(hosts.host_of("cluster", spelling, &w.state), "hv1");
        }
        hosts.set_node("hv1", "cluster", "HV2".into());
        assert_eq!(hosts.host_of("cluster", "hv2", &w.state), "hv1");
        assert_eq!(hosts.host_of("cluster", "hv1", &w.state), "node/hv1");
        hosts.set_node("hv2", "cluster", "hv2".into());
        assert_eq!(hosts.host_of("cluster", "HV2", &w.state), "hv2", "it has joined again");
        assert_eq!(hosts.host_of("other", "hv1", &w.state), "far");
    }

    #[test]
    fn f20_a_new_leader_knows_the_nodes_of_hosts_that_are_down() {
        let (mut w, mut hosts) = (World::new(), HostReports::default());
        for host in ["hv1", "hv2"] {
            hosts.set_node(host, "cluster", "Rack7".into());
            assert_eq!(hosts.record_nodes(&w.state).len(), 1);
            w.apply(Change::HostIsNode { host: host.into(), node: "Rack7".into() });
            w.attach(host, "cluster");
            assert!(hosts.record_nodes(&w.state).is_empty());
            assert_eq!(HostReports::default().host_of("cluster", "RACK7", &w.state), host);
        }
    }

    #[test]
    fn an_inventory_that_keeps_failing_is_an_alarm_until_one_arrives() {
        let mut leader = TestLeader::new();
        let id = leader.attach_agent("hv1");
        for expected in [0, 0, 1] {
            leader.agent_sends(&id, What::InventoryError("no cluster service".into()));
            assert_eq!(leader.alarms(AlarmCode::InventoryFailing).len(), expected);
            leader.pass(INVENTORY_ALARM_DELAY / 2);
        }
        leader.agent_sends(&id, What::Inventory(rpc::Inventory::default()));
        assert_eq!(leader.alarms(AlarmCode::InventoryFailing), []);
    }
}
