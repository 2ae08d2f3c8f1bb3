//! Chooses the hosts that continue restores whose host is down.

use std::collections::BTreeMap;

use outrider_proto::ids::{VmGuid, VmKey, VmRole};
use outrider_state::State;
use outrider_state::jobs::{Restore, Work};

use super::{LeaderFacts, ScheduleDecision};

/// Each restore goes to the host with the fewest restores among those that can continue it.
pub(super) fn due(state: &State, live: &LeaderFacts) -> Vec<ScheduleDecision> {
    let all = state.jobs.restores();
    let stranded: Vec<_> = all.filter_map(|job| Some((job.id, state.stranded(job)?))).collect();
    if stranded.is_empty() {
        return Vec::new();
    }
    let mut restores = BTreeMap::<&String, usize>::new();
    for job in state.jobs.restores() {
        if let Work::Restore(restore) = &job.work {
            *restores.entry(&restore.host).or_default() += 1;
        }
    }
    let decisions = stranded.into_iter().filter_map(|(job, (restore, replaces))| {
        let hosts = candidates(state, restore, replaces).into_iter();
        let hosts = hosts.filter(|host| live.attached.contains_key(*host));
        let host = hosts.min_by_key(|host| restores.get(host).copied().unwrap_or_default())?;
        *restores.entry(host).or_default() += 1;
        Some(ScheduleDecision::TakeOver { job, host: host.clone() })
    });
    decisions.collect()
}

/// The hosts on which a restore replaces the same VM as on its own host, or likewise none.
fn candidates<'s>(
    state: &'s State,
    restore: &Restore,
    replaces: Option<VmGuid>,
) -> Vec<&'s String> {
    let Some(realm) = state.hosts.get(&restore.host).map(|host| &host.realm) else {
        return Vec::new();
    };
    let works = |host: &&String| {
        state.hosts.get(*host).is_some_and(|known| known.up && known.realm == *realm)
            && !state.is_draining(host)
    };
    if let Some(guid) = replaces {
        let old = state.vms.get(&VmKey { realm: realm.clone(), guid, role: VmRole::Primary });
        return old.and_then(|vm| vm.host.as_ref()).filter(works).into_iter().collect();
    }
    let namesakes = state.vms.values().filter(|vm| vm.name == restore.name);
    let taken: Vec<&String> = namesakes.filter_map(|vm| vm.host.as_ref()).collect();
    state.hosts.keys().filter(works).filter(|host| !taken.contains(host)).collect()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{ChunkId, JobId, LeaseEpoch};
    use outrider_state::jobs::takeover::TakeoverOffer;
    use outrider_state::testing::{World, backed_up};
    use outrider_state::{Change, Outcome};

    use super::*;

    /// A VM on the host with a recovery point, and its restore on `hv1` under the VM's name.
    fn restoring(w: &mut World, n: u8, host: &str) -> (VmKey, JobId, LeaseEpoch) {
        let vm = w.vm(n, host);
        let (backup, epoch) = w.leased(&vm, host);
        let Outcome::Committed(point) = w.commit(backup, epoch) else { panic!("not committed") };
        w.finish(backup, epoch, true, None);
        let name = w.state.vms[&vm].name.clone();
        let restore = Restore::copy(point, ChunkId([1; 32]), "hv1".into(), name);
        let job = w.create(&vm, Work::Restore(Box::new(restore))).expect("created");
        let Outcome::Leased(epoch) = w.lease(job, "hv1") else { panic!("not leased") };
        (vm, job, epoch)
    }

    fn offer(job: JobId, epoch: LeaseEpoch, replaces: Option<VmGuid>, withdrawn: bool) -> Change {
        Change::OfferRestore { job, offer: TakeoverOffer { epoch, replaces, withdrawn } }
    }

    fn lose_hv1(w: &mut World, attempts: &[(JobId, LeaseEpoch)]) {
        w.apply(Change::HostDown { host: "hv1".into() });
        for &(job, epoch) in attempts {
            w.apply(Change::SourcesClosed { job, epoch });
        }
    }

    fn chosen(w: &World) -> Vec<String> {
        let attached = w.state.hosts.keys().map(|host| (host.clone(), 1)).collect();
        let hosts = due(&w.state, &LeaderFacts { attached, ..LeaderFacts::default() })
            .into_iter()
            .map(|one| {
                let ScheduleDecision::TakeOver { host, .. } = one else { panic!("{one:?}") };
                host
            });
        hosts.collect()
    }

    #[test]
    fn a_copy_goes_to_a_host_of_the_same_cluster_without_a_vm_of_its_name() {
        let mut w = World::new();
        w.attach("elsewhere", "another cluster");
        let (_, job, epoch) = restoring(&mut w, 1, "hv2");
        w.apply(offer(job, epoch, None, false));
        w.apply(Change::HostDown { host: "hv1".into() });
        assert_eq!(chosen(&w), [""; 0], "the attempt may still hold its files");
        lose_hv1(&mut w, &[(job, epoch)]);
        assert_eq!(chosen(&w), ["hv3"]);
        let foreign = w.apply(Change::TakeOverRestore { job, host: "elsewhere".into() });
        assert!(matches!(foreign, Outcome::Refused(_)), "{foreign:?}");
        w.apply(Change::TakeOverRestore { job, host: "hv3".into() });
        let late = w.apply(offer(job, epoch, None, true));
        assert!(matches!(late, Outcome::Superseded(_)), "the old host makes no VM: {late:?}");
        assert!(matches!(w.lease(job, "hv3"), Outcome::Leased(_)));
    }

    #[test]
    fn restores_spread_over_the_remaining_hosts() {
        let mut w = World::new();
        let attempts = [1, 2].map(|n| {
            let (_, job, epoch) = restoring(&mut w, n, "hv1");
            w.apply(offer(job, epoch, None, false));
            (job, epoch)
        });
        lose_hv1(&mut w, &attempts);
        assert_eq!(chosen(&w), ["hv2", "hv3"]);
    }

    #[test]
    fn a_restore_in_place_waits_for_its_vm_and_follows_it() {
        let mut w = World::new();
        let (vm, job, epoch) = restoring(&mut w, 1, "hv1");
        w.apply(offer(job, epoch, Some(vm.guid), false));
        lose_hv1(&mut w, &[(job, epoch)]);
        assert_eq!(chosen(&w), [""; 0]);
        w.place(&vm, "hv3");
        assert_eq!(chosen(&w), ["hv3"]);
    }

    /// A VM on `hv1`, and its restore in place on `host`.
    fn replacing(host: &str) -> (World, VmKey, JobId) {
        let mut w = World::new();
        let (vm, point) = backed_up(&mut w, 1, "hv1");

        let name = w.state.vms[&vm].name.clone();
        let mut restore = Restore::copy(point, ChunkId([1; 32]), host.into(), name);
        restore.options.overwrite = true;
        let job = w.create(&vm, Work::Restore(Box::new(restore))).expect("created");
        (w, vm, job)
    }

    fn lease(w: &mut World, job: JobId, host: &str) -> LeaseEpoch {
        let Outcome::Leased(epoch) = w.lease(job, host) else { panic!("not leased to {host}") };
        epoch
    }

    #[test]
    fn a_waiting_restore_moves_with_its_vm_unless_it_was_sent_to_another_host() {
        let (mut w, vm, job) = replacing("hv1");
        w.place(&vm, "hv2");
        lease(&mut w, job, "hv2");

        let (mut w, vm, job) = replacing("hv3");
        w.place(&vm, "hv2");
        lease(&mut w, job, "hv3");
    }

    #[test]
    fn a_running_restore_moves_only_when_its_host_has_closed_the_files() {
        let (mut w, vm, job) = replacing("hv1");
        let epoch = lease(&mut w, job, "hv1");
        w.apply(offer(job, epoch, Some(vm.guid), true));
        w.place(&vm, "hv2");
        w.place(&vm, "hv3");

        let running = w.state.jobs.get(job).expect("there");
        assert!(running.current(epoch).is_some());
        assert_eq!(w.state.new_owner(running).map(String::as_str), Some("hv3"));

        assert_eq!(w.apply(Change::HandOverRestore { job, epoch }), Outcome::Done);
        lease(&mut w, job, "hv3");
        let repeated = w.apply(Change::HandOverRestore { job, epoch });
        assert!(matches!(repeated, Outcome::Superseded(_)), "{repeated:?}");

        let moved = w.state.jobs.get(job).expect("there");
        assert!(moved.failures == 0 && !moved.must_resume(), "{moved:?}");
    }

    #[test]
    fn after_a_failover_a_restore_starts_over_only_if_it_has_changed_no_vm() {
        for has_withdrawn in [false, true] {
            let (mut w, vm, job) = replacing("hv1");
            let epoch = lease(&mut w, job, "hv1");
            if has_withdrawn {
                w.apply(offer(job, epoch, Some(vm.guid), true));
            }
            lose_hv1(&mut w, &[(job, epoch)]);
            w.place(&vm, "hv2");
            assert_eq!(chosen(&w), ["hv2"]);

            w.apply(Change::TakeOverRestore { job, host: "hv2".into() });
            assert_eq!(w.state.jobs.get(job).expect("there").must_resume(), has_withdrawn);
        }
    }

    #[test]
    fn a_restore_stays_unless_its_last_attempt_offers_it_and_its_host_is_down() {
        let mut w = World::new();
        let (_, silent, first) = restoring(&mut w, 1, "hv1");
        w.apply(offer(silent, first, None, false));
        let why = "silent".to_owned();
        w.apply(Change::LeaseLost { job: silent, epoch: first, why, not_before_ms: 0 });
        w.apply(Change::SourcesClosed { job: silent, epoch: first });
        assert_eq!(chosen(&w), [""; 0], "the host is up");
        let Outcome::Leased(second) = w.lease(silent, "hv1") else { panic!("not leased") };

        let (_, defining, epoch) = restoring(&mut w, 2, "hv1");
        for withdrawn in [false, true, false] {
            w.apply(offer(defining, epoch, None, withdrawn));
        }
        lose_hv1(&mut w, &[(silent, second), (defining, epoch)]);
        assert_eq!(chosen(&w), [""; 0]);
    }
}
