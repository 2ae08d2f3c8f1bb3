//! Rules F8 and F14 in a fabric whose histories pass on only with evidence.

use outrider_state::Outcome;

use super::*;
use crate::alarm::AlarmCode;
use crate::protection::{Condition, ProtectionOverview};

/// A VM with a recovery point in a group, and its key in another cluster.
fn protected() -> (Lead, VmKey, VmKey) {
    let mut lead = Lead::new();
    lead.w.attach("far", "other");
    let old = key(1);
    lead.seen("hv1", clustered(&old, "hv1"));
    lead.w.group_with("gold", &old);

    let (job, epoch) = lead.w.leased(&old, "hv1");
    lead.w.commit(job, epoch);
    lead.w.finish(job, epoch, true, None);

    let new = elsewhere(&old);
    (lead, old, new)
}

fn off(mut instance: VmInstance) -> VmInstance {
    instance.facts.state = "off".into();
    instance
}

/// The codes and the advice of the alarms about a VM.
fn alarms(lead: &Lead, vm: &VmKey, silent_hosts: &[String]) -> Vec<(AlarmCode, String)> {
    let overview =
        ProtectionOverview::with_silent_hosts(&lead.w.state, &[], silent_hosts, lead.w.now);
    overview.vms[vm].alarms().map(|(code, _, next)| (code, next.text.clone())).collect()
}

fn advises_inheriting(alarms: &[(AlarmCode, String)], heir: &VmKey, from: &VmKey) -> bool {
    let command = format!("`outrider vm inherit {heir} --from {from}`");
    matches!(alarms, [(_, next)] if next.contains(&command))
}

#[test]
fn f8_a_duplicate_that_runs_is_an_alarm_until_it_is_off_or_has_taken_over() {
    let (mut lead, old, new) = protected();
    lead.seen("far", off(alone(&new)));
    assert_eq!(alarms(&lead, &new, &[]), []);

    lead.seen("far", alone(&new));
    let while_both_run = alarms(&lead, &new, &[]);
    assert_eq!(while_both_run[0].0, AlarmCode::BackupMissing);
    assert!(!advises_inheriting(&while_both_run, &new, &old), "it would be refused");
    assert!(advises_inheriting(&alarms(&lead, &new, &["hv1".into()]), &new, &old));

    lead.seen("hv1", off(clustered(&old, "hv1")));
    assert!(advises_inheriting(&alarms(&lead, &new, &[]), &new, &old));
    let inherit = Change::SupersedeVm { vm: new.clone(), from: old.clone(), is_silent: false };
    assert_eq!(lead.w.apply(inherit), Outcome::Done);
    assert!(lead.follow.needs_review(&lead.w.state));
    lead.hear(FollowEvent::Review);

    assert!(lead.w.state.vms[&new].is_workable() && lead.w.state.group_of(&new).is_some());
    assert_eq!([alarms(&lead, &new, &[]), alarms(&lead, &old, &[])], [[], []]);
    assert!(!lead.follow.needs_review(&lead.w.state));
}

#[test]
fn f8_a_duplicate_is_followed_once_the_host_of_its_original_is_removed() {
    let (mut lead, _, new) = protected();
    lead.seen("far", alone(&new));

    lead.w.apply(Change::ForgetHost { host: "hv1".into(), by: "ann".into(), force: true });
    lead.hear(FollowEvent::Forgotten { host: "hv1".into() });
    lead.hear(FollowEvent::Review);

    assert_eq!(lead.at(&new), Some(("far", 1)));
}

#[test]
fn f8_a_duplicate_that_is_deleted_leaves_the_list() {
    let (mut lead, old, new) = protected();
    lead.seen("far", alone(&new));

    lead.gone("far", &new);

    assert_eq!(Vec::from_iter(lead.w.state.vms.keys()), [&old]);
}

#[test]
fn a_lost_vm_that_runs_again_beside_its_successor_is_an_alarm_with_either_guid() {
    for keeps_guid in [true, false] {
        let (mut lead, old, twin) = protected();
        let new = if keeps_guid { twin } else { elsewhere(&key(2)) };
        lead.seen("far", alone(&new));
        lead.w.apply(Change::SupersedeVm { vm: new, from: old.clone(), is_silent: true });
        lead.hear(FollowEvent::Review);

        lead.inventory("hv1", vec![clustered(&old, "hv1")]);
        let codes = Vec::from_iter(alarms(&lead, &old, &[]).into_iter().map(|(code, _)| code));
        assert_eq!(codes, [AlarmCode::SplitBrain], "{keeps_guid}");

        lead.seen("hv1", off(clustered(&old, "hv1")));
        assert_eq!(alarms(&lead, &old, &[]), []);
    }
}

#[test]
fn f14_after_a_reversed_replication_the_running_vm_is_in_the_group_at_once() {
    for is_reversed_first in [false, true] {
        let (mut lead, old, new) = protected();
        lead.seen("far", alone(&replica(&new)));

        let mut events = [("far", alone(&new)), ("hv1", clustered(&replica(&old), "hv1"))];
        events.rotate_left(usize::from(is_reversed_first));
        for (host, instance) in events {
            lead.seen(host, instance);
        }

        assert!(lead.w.state.vms[&new].is_workable() && lead.w.state.group_of(&new).is_some());
        assert!(advises_inheriting(&alarms(&lead, &old, &[]), &new, &old));
        let inherit = Change::InheritVm { vm: new.clone(), from: old.clone() };
        assert_eq!(lead.w.apply(inherit), Outcome::Done);
        assert_eq!(Vec::from_iter(lead.w.state.vms.keys().cloned()), [replica(&old), new]);
    }
}

#[test]
fn a_copy_that_runs_under_the_name_of_its_stopped_original_is_an_alarm_that_names_its_id() {
    let (mut lead, old, _) = protected();
    let copy = key(2);
    lead.seen("hv2", clustered(&copy, "hv2"));
    lead.w.state.vms[&copy].restored_from = Some(old.clone());
    assert_eq!(alarms(&lead, &copy, &[]), []);

    lead.seen("hv1", off(clustered(&old, "hv1")));

    let advice = format!("protect it with `outrider group edit gold --vm {copy}`");
    assert_eq!(alarms(&lead, &copy, &[]), [(AlarmCode::BackupMissing, advice)]);
    let overview = ProtectionOverview::of(&lead.w.state, lead.w.now);
    assert_eq!(overview.vms[&copy].condition, Condition::Ungrouped);
}
