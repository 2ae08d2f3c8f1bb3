//! Notices an idle standby on another host than its own. The state lists no such VM, and its own
//! host cannot tell a move from a deletion.

use std::collections::BTreeMap;

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{self, vm_change};
use outrider_proto::standby::{is_standby_name, standby_name};
use outrider_state::State;
use outrider_state::standby::{Standby, StandbyChange};

/// The names of the idle standbys in the inventory of each host, by their keys.
#[derive(Debug, Default)]
pub(crate) struct IdleStandbys(BTreeMap<String, BTreeMap<VmKey, String>>);

impl IdleStandbys {
    pub(crate) fn listed(&mut self, host: &str, inventory: &rpc::Inventory) {
        self.0.insert(host.to_owned(), BTreeMap::new());
        for facts in &inventory.vms {
            self.seen(host, facts);
        }
    }

    pub(crate) fn changed(&mut self, host: &str, change: &rpc::VmChange) {
        match &change.what {
            Some(vm_change::What::Seen(facts)) => self.seen(host, facts),
            Some(vm_change::What::Gone(vm)) => {
                if let Some((names, key)) = self.0.get_mut(host).zip(VmKey::try_from(vm).ok()) {
                    names.remove(&key);
                }
            }
            _ => {}
        }
    }

    fn seen(&mut self, host: &str, facts: &rpc::VmFacts) {
        let key = facts.vm.as_ref().and_then(|vm| VmKey::try_from(vm).ok());
        let Some((names, key)) = self.0.get_mut(host).zip(key) else { return };

        if facts.realized && is_standby_name(&facts.name) {
            names.insert(key, facts.name.clone());
        } else {
            names.remove(&key);
        }
    }

    /// The changes that bring [`Standby::stray_host`] up to date.
    pub(super) fn review(&self, state: &State) -> Vec<StandbyChange> {
        let mut hosts_by_name: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
        for (host, names) in self.0.iter().filter(|(host, _)| state.hosts.contains_key(*host)) {
            for name in names.values() {
                hosts_by_name.entry(name).or_default().push(host);
            }
        }

        let mut changes = Vec::new();
        for (vm, standby) in &state.standbys.vms {
            let hosts = idle_name(standby).and_then(|name| hosts_by_name.get(name.as_str()));
            let mut hosts = hosts.into_iter().flatten().copied();
            let stray_host = hosts.find(|host| **host != standby.host);

            // A new leader has not heard from every host yet.
            let is_unconfirmed = standby.stray_host.iter().any(|host| !self.0.contains_key(host));
            if stray_host != standby.stray_host.as_ref()
                && (stray_host.is_some() || !is_unconfirmed)
            {
                changes.push(StandbyChange::Locate {
                    vm: vm.clone(),
                    stray_host: stray_host.cloned(),
                });
            }
        }
        changes
    }
}

fn idle_name(standby: &Standby) -> Option<String> {
    Some(standby_name(&standby.report.name, standby.report.id.parse().ok()?))
}
