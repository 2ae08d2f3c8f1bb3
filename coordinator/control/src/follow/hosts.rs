//! What agents report about their own hosts: their cluster nodes, and failing inventories.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_proto::node_name::NodeName;
use outrider_state::State;

use crate::alarm::{Alarm, AlarmCode};
use crate::sessions::SessionController;
use crate::time::Now;

/// A restart of the hypervisor's service takes less time.
const INVENTORY_ALARM_DELAY: Duration = Duration::from_secs(30);
const MAX_ERROR_CHARS: usize = 500;

/// By host. It outlives sessions: a cluster reports a node as down after its agent has gone.
#[derive(Debug, Default)]
pub(crate) struct HostReports {
    nodes: BTreeMap<String, NodeName>,
    /// Since when the inventory fails, and the last error.
    failures: BTreeMap<String, (Duration, String)>,
}

impl HostReports {
    pub(crate) fn set_node(&mut self, host: &str, realm: &str, node: NodeName, state: &State) {
        // The machine may have joined under another name before.
        self.nodes.retain(|other, known| {
            state.hosts.get(other).is_some_and(|it| it.realm != realm || *known != node)
        });
        self.nodes.insert(host.to_owned(), node);
    }

    /// Rule F20: the host that is this node of the realm's cluster, or else a name that no host of
    /// the realm has.
    pub(crate) fn host_of(&self, realm: &str, node: &str, state: &State) -> String {
        let wanted = NodeName::from(node);
        let is_member = |host: &str| state.hosts.get(host).is_some_and(|it| it.realm == realm);
        let reported = self.nodes.iter().find(|(host, it)| **it == wanted && is_member(host));
        if let Some((host, _)) = reported {
            return host.clone();
        }
        // Agents up to 0.3.0 report no node, and others have not attached to this leader yet.
        let may_be = |host: &str| is_member(host) && !self.nodes.contains_key(host);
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

    pub(crate) fn inventory_arrived(&mut self, host: &str) {
        self.failures.remove(host);
    }

    pub(crate) fn forget(&mut self, host: &str) {
        self.nodes.remove(host);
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
        alarms.collect()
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
        hosts.set_node("far", "other", "HV1".into(), &w.state);
        for spelling in ["hv1", "HV1", "Hv1.corp.example"] {
            assert_eq!(hosts.host_of("cluster", spelling, &w.state), "hv1");
        }
        hosts.set_node("hv1", "cluster", "HV2".into(), &w.state);
        assert_eq!(hosts.host_of("cluster", "hv2", &w.state), "hv1");
        assert_eq!(hosts.host_of("cluster", "hv1", &w.state), "node/hv1");
        hosts.set_node("hv2", "cluster", "hv2".into(), &w.state);
        assert_eq!(hosts.host_of("cluster", "HV2", &w.state), "hv2", "it has joined again");
        assert_eq!(hosts.host_of("other", "hv1", &w.state), "far");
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
