//! Groups and their policies.

use outrider_settings::policy::BackupOptions;

use super::*;
use crate::access::keys::GroupKeys;
use crate::groups::Group;
use crate::groups::calendar::Schedule;
use crate::groups::change::{GroupChange, GroupEdit, MemberFilters};
use crate::inventory::vms::{VmReport, VmTraits};
use crate::testing;

#[test]
fn a_vm_is_named_by_one_group_only_and_patterns_come_second() {
    let mut w = World::new();
    let (a, b) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let group = |name: &str, vms: &[&VmKey], patterns: &[&str]| NewGroup {
        id: GroupId::random(),
        name: name.into(),
        vms: vms.iter().map(|v| (*v).clone()).collect(),
        patterns: patterns.iter().map(|p| (*p).into()).collect(),
        policy: BackupPolicy::default(),
        created_ms: 1,
    };
    let all = group("all", &[], &["VM*"]);
    let one = group("one", &[&a], &[]);
    w.apply(Change::CreateGroup(Box::new(all.clone())));
    w.apply(Change::CreateGroup(Box::new(one.clone())));
    assert_eq!(w.state.group_of(&a).expect("in one").0, one.id);
    assert_eq!(w.state.members(all.id), vec![b]);
    let taken = w.apply(Change::CreateGroup(Box::new(group("two", &[&a], &[]))));
    assert!(matches!(taken, Outcome::Refused(Refusal::VmTaken { .. })));
    let taken = w.apply(Change::CreateGroup(Box::new(group("one", &[], &["x"]))));
    assert!(matches!(taken, Outcome::Refused(Refusal::NameTaken(_))));
    let unknown = w.apply(Change::CreateGroup(Box::new(group("three", &[&key(99)], &[]))));
    assert!(matches!(unknown, Outcome::Refused(Refusal::UnknownVm(_))));
}

#[test]
fn an_edited_policy_holds_from_then_on_and_an_old_one_reads_with_everything_new_switched_off() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    let id = GroupId::random();
    let new = NewGroup {
        id,
        name: "g".into(),
        vms: [vm].into(),
        patterns: vec![],
        policy: BackupPolicy::default(),
        created_ms: 1,
    };
    w.apply(Change::CreateGroup(Box::new(new)));
    let options = BackupOptions { allow_offline: true, ..BackupOptions::default() };
    let policy = BackupPolicy { every_ms: 1000, options, ..BackupPolicy::default() };
    let edited = w.apply(Change::EditGroup { group: id, policy: Box::new(policy.clone()) });
    assert_eq!(edited, Outcome::Group(id));
    assert_eq!(w.state.groups[&id].policy, policy);
    assert!(w.state.groups[&id].next_run_ms.is_some_and(|at| at > 1000), "it is scheduled now");
    let unknown = Change::EditGroup { group: GroupId::random(), policy: Box::new(policy) };
    assert!(matches!(w.apply(unknown), Outcome::Refused(Refusal::UnknownGroup(_))));
    let old = r#"{"every_ms":0,"wanted":"Application","minimum":"Crash","chunk_size":0,"require_all_disks":true}"#;
    let read: BackupPolicy = serde_json::from_str(old).expect("a policy of the past");
    assert_eq!(read, BackupPolicy::default());
    let stored = serde_json::to_value(&read).expect("JSON");
    assert_eq!(stored["require_all_disks"], true, "older coordinators find it there: {stored}");
}

#[test]
fn labels_and_folders_choose_vms_and_exclude_them() {
    let mut w = World::new();
    let traits = |notes: &str, folder: &str| VmTraits {
        notes: notes.into(),
        folders: vec![folder.into()],
        ..VmTraits::default()
    };
    let vms: Vec<VmKey> = (1..=4).map(|n| w.vm(n, "hv1")).collect();
    let facts = [
        traits("Owner: web team\nbackup=gold, tier=1", r"C:\ClusterStorage\Volume1\a"),
        VmTraits {
            cluster_group: "SQL Finance".into(),
            ..traits("backup=golden", r"C:\ClusterStorage\Volume1\b")
        },
        traits("backup=gold retired", r"C:\ClusterStorage\Volume1\c"),
        traits("backup=gold", r"C:\ClusterStorage\Volume2\d"),
    ];
    for (vm, traits) in vms.iter().zip(facts) {
        let facts = VmReport { traits, ..sighting(vm, "vm") };
        w.apply(Change::VmSeen(Box::new(facts)));
    }
    let mut members = |only: MemberFilters| {
        let id = GroupId::random();
        let group = Group { only, ..Group::new(id.to_string(), BackupPolicy::default(), 1) };
        let create = GroupChange::Create { id, group: Box::new(group), take: false, keys: None };
        w.apply(Change::Group(Box::new(create)));
        let members = w.state.members(id);
        w.apply(Change::Group(Box::new(GroupChange::Delete { id })));
        vms.iter().map(|vm| members.contains(vm)).collect::<Vec<_>>()
    };
    let texts = |text: &str| vec![text.to_owned()];
    let gold = MemberFilters { labels: texts("backup=gold"), ..MemberFilters::default() };
    assert_eq!(members(gold.clone()), [true, false, true, true], "a word, not a part of one");
    let phrase = MemberFilters { labels: texts("*web team*"), ..MemberFilters::default() };
    assert_eq!(members(phrase), [true, false, false, false], "the notes as a whole");
    let narrow =
        MemberFilters { folders: texts("Volume1"), except_labels: texts("retired"), ..gold };
    assert_eq!(members(narrow), [true, false, false, false]);
    for (pattern, is_in) in [("sql *", true), ("*", true), ("sql", false)] {
        let only = MemberFilters { cluster_groups: texts(pattern), ..MemberFilters::default() };
        assert_eq!(members(only), [false, is_in, false, false], "{pattern}");
    }
    let nothing = MemberFilters { except_labels: texts("retired"), ..MemberFilters::default() };
    assert_eq!(members(nothing), [false; 4], "an exclusion alone chooses none");
}

#[test]
fn new_points_of_a_group_are_locked_from_their_commit_and_its_days_begin_in_its_time_zone() {
    let mut w = World::new();
    let (vm, other) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let id = GroupId::random();
    let group = Group {
        vms: [vm.clone()].into(),
        zone: "Asia/Seoul".into(),
        lock_for_ms: 5_000,
        ..Group::new("g".into(), BackupPolicy::default(), 1)
    };
    let create = GroupChange::Create { id, group: Box::new(group), take: false, keys: None };
    w.apply(Change::Group(Box::new(create)));
    for vm in [&vm, &other] {
        let (job, epoch) = w.leased(vm, "hv1");
        w.commit(job, epoch);
    }
    let point = |vm: &VmKey| w.state.points.of(vm).next().expect("it committed").clone();
    let locked = w.state.lock_of(&point(&vm).id).expect("it is locked");
    assert_eq!(locked.until_ms, point(&vm).committed_ms + 5_000);
    assert!(w.state.lock_of(&point(&other).id).is_none(), "no group wants it");
    assert_eq!(w.state.retention.locks_revision, 1, "storage nodes receive it");

    let zone = |w: &World| w.state.retention_of(&vm).zone;
    assert_eq!(zone(&w), "Asia/Seoul");
    let schedule = Schedule { zone: "Europe/Berlin".into(), ..Schedule::default() };
    w.state.groups.get_mut(&id).expect("there").schedule = Some(schedule);
    assert_eq!(zone(&w), "Europe/Berlin", "its schedule has the last word");
}

#[test]
fn a_vm_with_a_policy_of_its_own_keeps_it_while_it_is_in_the_group() {
    let mut w = World::new();
    let (vm, other) = (w.vm(1, "hv1"), w.vm(2, "hv1"));
    let id = GroupId::random();
    let group = Group {
        patterns: vec!["vm*".into()],
        ..Group::new("g".into(), BackupPolicy::default(), 1)
    };
    let create = GroupChange::Create { id, group: Box::new(group), take: false, keys: None };
    w.apply(Change::Group(Box::new(create)));
    let strict = BackupPolicy { minimum: Consistency::Application, ..BackupPolicy::default() };
    let minima = |w: &mut World, own_policy| {
        let edit = Box::new(GroupEdit { own_policy, ..GroupEdit::default() });
        w.apply(Change::Group(Box::new(GroupChange::Edit { id, edit })));
        [&vm, &other].map(|vm| w.state.policy_of(vm).expect("in a group").minimum)
    };
    let own = minima(&mut w, Some((vm.clone(), Some(strict))));
    assert_eq!(own, [Consistency::Application, Consistency::Crash]);
    let text = serde_json::to_string(&w.state).expect("JSON");
    assert_eq!(serde_json::from_str::<State>(&text).expect("the same state"), w.state);
    assert_eq!(minima(&mut w, Some((vm.clone(), None))), [Consistency::Crash; 2]);
}

#[test]
fn a_job_keeps_the_keys_that_it_began_with_and_the_next_one_builds_on_no_point_under_others() {
    let mut w = World::new();
    let vm = w.vm(1, "hv1");
    w.apply(Change::CreateKeys(Box::new(testing::keys())));
    let id = GroupId::random();
    let group =
        Group { vms: [vm.clone()].into(), ..Group::new("g".into(), BackupPolicy::default(), 1) };
    let create = GroupChange::Create { id, group: Box::new(group), take: false, keys: None };
    w.apply(Change::Group(Box::new(create)));

    let (job, epoch) = w.leased(&vm, "hv1");
    let (domain, own) = testing::domain();
    let keys = Some(GroupKeys::Own(domain, Box::new(own)));
    let edit = Box::new(GroupEdit { keys, ..GroupEdit::default() });
    w.apply(Change::Group(Box::new(GroupChange::Edit { id, edit })));
    let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
    w.bind(job, epoch, point);
    w.finish(job, epoch, true, None);
    assert_eq!(
        w.state.points.get(&point).expect("committed").domain,
        None,
        "the job had begun before"
    );
    assert!(w.state.bases.contains_key(&vm));

    let (job, epoch) = w.leased(&vm, "hv1");
    assert!(!w.state.bases.contains_key(&vm), "other keys encrypt its point");
    assert!(
        w.state.missing_base_reasons[&vm].contains("encryption keys"),
        "{:?}",
        w.state.missing_base_reasons
    );
    assert_eq!(w.state.open_cleanup_tasks(&vm).count(), 1, "the host removes its reference point");
    let Outcome::Committed(point) = w.commit(job, epoch) else { panic!("not committed") };
    assert_eq!(w.state.points.get(&point).expect("committed").domain, Some(domain));
    assert!(w.state.has_domain(&domain));
}
