//! VMs with one identity that run on two hosts: one is a copy of the other.

use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_control::follow::Event;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc::agent_down::What;
use outrider_proto::rpc::{self};
use outrider_raft::ProposeError;
use outrider_state::{Change, State, levels};

use super::Leader;

/// A migration may show a VM on both hosts for as long.
const TRAVELS: Duration = Duration::from_secs(60);
/// After this time, the VM on the other host is taken for a copy, and does not take the place of the
/// original when that is turned off. No agent takes as long to report the end of a migration.
const LASTS: Duration = Duration::from_secs(600);

impl Leader {
    /// VMs that two hosts have been running for longer than this, with the hosts.
    fn run_twice(&self, for_longer_than: Duration) -> Vec<(VmKey, Vec<String>)> {
        let now = self.member().clock().monotonic();
        let lasting = self.with_term(|term| {
            let twice = term.follow.twice();
            term.twice.retain(|vm, _| twice.iter().any(|(twin, _)| twin == vm));
            let since = |(vm, hosts): (VmKey, Vec<String>)| {
                let since = *term.twice.entry(vm.clone()).or_insert(now);
                (now.saturating_sub(since) > for_longer_than).then_some((vm, hosts))
            };
            twice.into_iter().filter_map(since).collect::<Vec<_>>()
        });
        lasting.unwrap_or_default()
    }

    /// Records which hosts run copies.
    pub(super) async fn note_copies(&self) -> Result<(), ProposeError> {
        let lasting = self.run_twice(LASTS);
        let new = self.member().replica().read(|state| match state.members.level {
            level if level < levels::COPIES => Vec::new(),
            _ => lasting.iter().flat_map(|(vm, hosts)| new_copies(state, vm, hosts)).collect(),
        });
        if !new.is_empty() {
            self.propose(Change::Many(new)).await?;
        }
        Ok(())
    }

    /// Lets follow decide again where the state has changed what is a clone, and tells hosts with
    /// clones which images the originals have. If a queue is full, the next step tries again.
    pub(super) fn review_clones(&self, term: u64) {
        self.with_term(|leader_term| {
            let super::LeaderTerm { follow, agents, .. } = leader_term;
            self.member().replica().read(|state| {
                if follow.needs_review(state) {
                    let _ = self.events.try_send((term, Event::Review));
                }
                follow.announce_originals(state, |host, guid, paths| {
                    let original =
                        rpc::OriginalImages { guid: guid.to_string(), paths: paths.to_vec() };
                    let message = rpc::AgentDown { what: Some(What::Original(original)) };
                    agents.get(host).is_some_and(|agent| agent.down.try_send(Ok(message)).is_ok())
                });
            });
        });
    }

    pub(super) fn twin_alarms(&self) -> Vec<Alarm> {
        let lasting = self.run_twice(TRAVELS);
        self.member().replica().read(|state| {
            let both = lasting.into_iter().filter_map(|(key, hosts)| {
                let vm = state.vms.get(&key)?;
                let backed_up = vm.host.as_deref().unwrap_or_default();
                let what = format!(
                    "VM {:?} ({key}) runs on {} at the same time: one is a copy with the UUID of the other, and only the one on \
                     {backed_up} is backed up",
                    vm.name,
                    hosts.join(" and ")
                );
                Some(alarm(&key, what, "start the copy with a UUID of its own"))
            });
            both.chain(left_alone(state)).collect()
        })
    }
}

fn alarm(vm: &VmKey, what: String, next: &str) -> Alarm {
    Alarm::new(Code::VmTwice, format!("vm/{vm}"), what, next)
}

fn new_copies(state: &State, vm: &VmKey, hosts: &[String]) -> Vec<Change> {
    let Some(known) = state.vms.get(vm) else { return Vec::new() };
    let is_new =
        |host: &&String| known.host.as_ref() != Some(*host) && !known.copies.contains(*host);
    let copied = |host: &String| {
        tracing::warn!(%vm, host, "this host runs a copy with the identity of a VM of another host");
        Change::VmCopied { vm: vm.clone(), host: host.clone(), runs: true }
    };
    hosts.iter().filter(is_new).map(copied).collect()
}

/// Copies that run while their original is off. Nothing that they write is backed up.
fn left_alone(state: &State) -> impl Iterator<Item = Alarm> {
    let off =
        state.vms.iter().filter(|(_, vm)| vm.gone_since_ms.is_some() && !vm.copies.is_empty());
    off.map(|(key, vm)| {
        let hosts: Vec<&str> = vm.copies.iter().map(String::as_str).collect();
        let what = format!(
            "VM {:?} ({key}) is off on {}, and a copy with its UUID runs on {}, which is not backed up",
            vm.name,
            vm.host.as_deref().unwrap_or("its host"),
            hosts.join(" and ")
        );
        alarm(
            key,
            what,
            "start the copy with a UUID of its own; if it is to take the place of the original, turn it off and start it again",
        )
    })
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_copy_is_noted_once_and_is_an_alarm_while_its_original_is_off() {
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let hosts = ["hv1".to_owned(), "hv2".to_owned()];
        let noted = new_copies(&w.state, &vm, &hosts);
        assert_eq!(noted, [Change::VmCopied { vm: vm.clone(), host: "hv2".into(), runs: true }]);
        w.apply(Change::Many(noted));
        assert_eq!(new_copies(&w.state, &vm, &hosts), []);
        assert_eq!(left_alone(&w.state).count(), 0, "the leader tells while both run");
        w.apply(Change::VmGone { vm: vm.clone() });
        let reported: Vec<String> = left_alone(&w.state).map(|alarm| alarm.what).collect();
        assert!(reported.len() == 1 && reported[0].contains("off on hv1"), "{reported:?}");
        w.place(&vm, "hv2");
        assert!(w.state.vms[&vm].copies.is_empty(), "it is the VM now");
    }
}
