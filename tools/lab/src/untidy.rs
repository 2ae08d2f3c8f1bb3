//! What real clusters do by themselves, and so does this one.

use crate::control::{Fault, FaultKind};
use crate::model::State;
use crate::vm::hardware::HostResources;

/// Lets Hyper-V's answers overtake the cluster's.
const QUERY_DELAY_MS: u64 = 2;
const WBEM_E_INVALID_PROPERTY: u32 = 0x8004_1031;

impl HostResources {
    /// Makes the host at this position unlike its neighbours.
    pub(crate) fn vary(&mut self, host: &str, position: usize) {
        let mut letters = host.chars();
        let first = letters.next().map(|it| it.to_ascii_uppercase());
        let capitalized = String::from_iter(first.into_iter().chain(letters));
        if position.is_multiple_of(2) {
            (self.node_name, self.owner_name) = (Some(host.to_uppercase()), Some(capitalized));
            return;
        }
        (self.node_name, self.owner_name) =
            (Some(capitalized), Some(format!("{host}.corp.example")));
        self.processors = 16;
        self.switches.iter_mut().for_each(|it| it.name.make_ascii_uppercase());
    }
}

impl State {
    /// The name of a host as the owner of a group.
    pub(crate) fn owner_name<'a>(&'a self, host: &'a str) -> &'a str {
        let own = self.hosts.get(host).and_then(|it| it.resources.owner_name.as_deref());
        own.unwrap_or_else(|| self.node_name(host))
    }

    /// Counts a query of the cluster, and returns how many milliseconds it takes.
    pub(crate) fn begin_cluster_query(&mut self, host: &str) -> u64 {
        if let Some(host) = self.hosts.get_mut(host) {
            host.cluster_queries += 1;
        }
        let slow = |kind: &FaultKind| match kind {
            FaultKind::SlowCluster { ms } => Some(*ms),
            _ => None,
        };
        self.trigger_fault(None, Some(host), slow).unwrap_or(QUERY_DELAY_MS)
    }

    /// After a group has left a host, its provider refuses one valid query.
    pub(crate) fn disturb_provider(&mut self, host: &str) {
        let (class, code) = ("MSCluster_Resource ".into(), WBEM_E_INVALID_PROPERTY);
        let kind = FaultKind::ClusterFails { class, code };
        if !self.has_fault(None, Some(host), |it| *it == kind) {
            // Only a fault that names a VM can be refused.
            let _ = self.set_fault(Fault::new(kind).on_host(host).times(1));
        }
    }
}
