//! A restore keeps its workload in its protection group.

use outrider_state::groups::change::{GroupChange, GroupEdit};
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::inventory::vms::VmReport;
use outrider_state::testing::key;

use super::*;

fn labelled(vm: &VmKey, label: &str) -> VmReport {
    let mut report = sighting(vm, "vm1");
    report.traits.notes = label.to_owned();
    report
}

impl Site {
    /// A VM, its point, and the group that chooses it by the label `gold`.
    fn gold_vm(&mut self) -> (VmKey, PointId, GroupId) {
        let (vm, point) = self.vm(1, &["V1"]);
        self.report(labelled(&vm, "gold"));

        let id = GroupId::random();
        let mut group = Box::new(Group::new("gold".into(), BackupPolicy::default(), 1));
        group.only.labels = vec!["gold".into()];
        let create = GroupChange::Create { id, group, take: false, keys: None };
        self.world.apply(Change::Group(Box::new(create)));
        (vm, point, id)
    }

    /// Like the leader, proposes only what is new.
    fn report(&mut self, report: VmReport) {
        let vm = report.vm.clone();
        if !self.world.state.vms.get(&vm).is_some_and(|known| known.shows(&report)) {
            self.world.apply(Change::VmSeen(Box::new(report)));
        }
        if self.world.state.vms.get(&vm).is_some_and(|known| !known.is_workable()) {
            self.world.place(&vm, "hv1");
        }
    }
}

#[test]
fn a_vm_that_comes_back_without_its_label_stays_in_its_group_whenever_it_is_reported() {
    for case in 0..8 {
        let [keep_guid, is_lost, is_reported_early] = [1, 2, 4].map(|bit| case & bit != 0);
        let mut site = Site::new([100, 100]);
        let (vm, point, group) = site.gold_vm();
        let restored_vm = if keep_guid { vm.clone() } else { key(9) };
        if is_lost {
            site.world.apply(Change::VmGone { vm });
        }

        let mut spec = in_place();
        spec.options.keep_guid = keep_guid;
        let job = site.start(&site.plan(point, &spec), None);
        if is_reported_early {
            site.report(labelled(&restored_vm, ""));
        }
        site.end(job, "hv1", &restored_vm, "");
        site.report(labelled(&restored_vm, ""));

        let state = &site.world.state;
        assert_eq!(state.members(group), std::slice::from_ref(&restored_vm), "case {case}");
        assert_eq!(state.vms[&restored_vm].kept_group, None, "case {case}");
        assert!(state.dropouts().is_empty(), "case {case}");
    }
}

#[test]
fn the_patterns_count_again_for_a_restored_vm_that_they_still_match() {
    let mut site = Site::new([100, 100]);
    let (vm, point, group) = site.gold_vm();
    let mut spec = in_place();
    spec.options.keep_guid = true;
    site.complete(&site.plan(point, &spec), None, &vm);
    site.report(labelled(&vm, "gold"));

    site.report(labelled(&vm, "silver"));

    assert_eq!(site.world.state.members(group), []);
}

#[test]
fn an_operator_can_exclude_a_vm_while_it_is_restored() {
    let mut site = Site::new([100, 100]);
    let (vm, point, id) = site.gold_vm();
    let mut spec = in_place();
    spec.options.keep_guid = true;
    let job = site.start(&site.plan(point, &spec), None);

    let mut only = site.world.state.groups[&id].only.clone();
    only.except = vec!["vm1".into()];
    let edit = Box::new(GroupEdit { only: Some(only), ..GroupEdit::default() });
    site.world.apply(Change::Group(Box::new(GroupChange::Edit { id, edit })));
    site.end(job, "hv1", &vm, "");
    site.report(labelled(&vm, "gold"));

    assert_eq!(site.world.state.members(id), []);
}

#[test]
fn it_is_a_risk_if_the_group_of_another_vm_that_is_replaced_cannot_be_kept() {
    let mut site = Site::new([100, 100]);
    let (_, point) = site.vm(1, &["V1"]);
    let other_vm = site.world.vm(2, "hv2");
    site.world.group_with("lab", &other_vm);

    let spec = RestoreSpec { replace: Some(other_vm), ..copy_named("vm2") };

    let planned = site.plan(point, &spec);
    assert_eq!(risk_options(&planned), ["--force"]);
    assert!(planned.findings.obstacles.concat().contains("leave its group \"lab\""));
}
