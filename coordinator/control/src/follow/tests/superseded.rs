//! Rule F22.

use outrider_proto::ids::{ChunkId, GroupId, JobId, LeaseEpoch};
use outrider_state::Outcome;
use outrider_state::inventory::images::ImageFile;
use outrider_state::jobs::{
    AttemptReport, Continuation, Restore, RestoreOptions, RestorePurpose, Work,
};

use super::*;
use crate::alarm::AlarmCode;
use crate::protection::ProtectionOverview;

/// VM 1 has a point and a group, runs on hv1, and is being recovered on hv2.
struct Recovery {
    lead: Lead,
    group: GroupId,
    job: JobId,
    epoch: LeaseEpoch,
    /// As on libvirt. Otherwise it is a Hyper-V VM without a cluster role.
    has_images: bool,
}

/// Both hosts have their image at the same path.
fn instance(has_images: bool, inode: u64, power: &str) -> VmInstance {
    let mut instance = alone(&key(1));
    instance.facts.state = power.into();

    if has_images {
        let image = ImageFile { path: "/images/vm".into(), inode, created_ns: inode };
        instance.facts.traits.images =
            VmImages { top: vec![image], process: "libvirt".into(), ..VmImages::default() };
    }
    instance
}

impl Recovery {
    fn begin(has_images: bool) -> Self {
        let vm = key(1);
        let mut lead = Lead::new();
        lead.inventory("hv1", vec![instance(has_images, 10, "running")]);
        lead.inventory("hv2", vec![]);
        lead.hear(FollowEvent::Review);

        let group = lead.w.group_with("all", &vm);
        lead.w.state.groups.get_mut(&group).expect("a group").patterns = vec!["*".into()];
        let (backup, epoch) = lead.w.leased(&vm, "hv1");
        let Outcome::Committed(point) = lead.w.commit(backup, epoch) else { panic!("no point") };
        lead.w.finish(backup, epoch, true, None);
        lead.w.now += 1000;

        let options = RestoreOptions {
            keep_guid: true,
            purpose: Some(RestorePurpose::Recover),
            continues: Continuation::Workload(lead.w.state.workload_id(&vm)),
            ..RestoreOptions::default()
        };
        let copy = Restore::copy(point, ChunkId([3; 32]), "hv2".into(), "vm".into());
        let work = Work::Restore(Box::new(Restore { options, ..copy }));
        let job = lead.w.create(&vm, work).expect("a job");
        let Outcome::Leased(epoch) = lead.w.lease(job, "hv2") else { panic!("no lease") };

        Self { lead, group, job, epoch, has_images }
    }

    /// The recovered VM runs on hv2, and so does its original on hv1.
    fn with_both_running(has_images: bool) -> Self {
        let mut recovery = Self::begin(has_images);
        recovery.report_recovered("running");
        recovery.complete();
        recovery.report_original("running");
        recovery
    }

    fn report_original(&mut self, power: &str) {
        self.lead.inventory("hv1", vec![instance(self.has_images, 10, power)]);
        self.review();
    }

    fn report_recovered(&mut self, power: &str) {
        self.lead.inventory("hv2", vec![instance(self.has_images, 20, power)]);
        self.review();
    }

    fn complete(&mut self) {
        let report = Box::new(AttemptReport {
            data_safe: true,
            host_clean: true,
            restored_vm: Some(key(1)),
            ..AttemptReport::default()
        });
        let (job, epoch) = (self.job, self.epoch);
        self.lead.w.apply(Change::Finish { job, epoch, report, retry_at_ms: None });
        self.review();
    }

    fn review(&mut self) {
        for _ in 0..3 {
            if self.lead.follow.needs_review(&self.lead.w.state) {
                self.lead.hear(FollowEvent::Review);
            }
        }
        assert!(!self.lead.follow.needs_review(&self.lead.w.state), "the reviews never end");
    }

    fn others(&self) -> Vec<VmKey> {
        self.lead.w.state.vms.keys().filter(|vm| **vm != key(1)).cloned().collect()
    }

    /// The codes and the advice of the alarms about the other instances.
    fn alarms(&self) -> Vec<(AlarmCode, String)> {
        let overview = ProtectionOverview::of(&self.lead.w.state, self.lead.w.now);
        let others = self.others();
        let alarms = others.iter().flat_map(|vm| overview.vms[vm].alarms());

        alarms.map(|(code, _, next)| (code, next.text.clone())).collect()
    }

    #[track_caller]
    fn assert_vm_is_on(&self, host: &str, inode: u64, case: &str) {
        let state = &self.lead.w.state;
        let vm = &state.vms[&key(1)];
        let inodes = Vec::from_iter(vm.traits.images.top.iter().map(|image| image.inode));

        assert_eq!((vm.host.as_deref(), vm.is_workable()), (Some(host), true), "{case}");
        assert_eq!(inodes, Vec::from_iter(self.has_images.then_some(inode)), "{case}");
        assert_eq!(state.members(self.group), [key(1)], "{case}");
    }
}

#[test]
fn f22_the_recovered_vm_is_the_vm_in_any_order_of_events() {
    const STEPS: u32 = 4;

    let cases = (0..5_u32.pow(STEPS)).flat_map(|order| [(true, order), (false, order)]);
    for (has_images, order) in cases {
        let case = format!("images: {has_images}, order {order}");
        let mut recovery = Recovery::begin(has_images);
        let mut is_complete = false;
        let mut is_reported = [false; 2];

        for step in (0..STEPS).map(|n| order / 5_u32.pow(n) % 5).chain([0, 1, 2]) {
            match step {
                0 if !std::mem::replace(&mut is_complete, true) => recovery.complete(),
                1 if !std::mem::replace(&mut is_reported[0], true) => {
                    recovery.report_recovered("running");
                }
                2 if !std::mem::replace(&mut is_reported[1], true) => {
                    recovery.report_original("running");
                }
                3 if !is_reported[1] => recovery.lead.silent("hv1", true),
                4 => {
                    recovery.lead.follow = PlacementTracker::default();
                    is_reported = [false; 2];
                }
                _ => {}
            }
            recovery.review();
        }

        recovery.assert_vm_is_on("hv2", 20, &case);
        let alarms = recovery.alarms();
        let [(AlarmCode::SplitBrain, advice)] = &alarms[..] else { panic!("{case}: {alarms:?}") };
        assert!(advice.starts_with("turn off the one on host hv1"), "{case}: {advice}");
        assert_eq!(recovery.lead.follow.conflicts(), [], "{case}");
    }
}

#[test]
fn f22_a_backup_of_the_original_during_the_recovery_does_not_keep_it_in_its_place() {
    for has_images in [true, false] {
        let mut recovery = Recovery::begin(has_images);
        recovery.report_original("running");
        recovery.lead.w.now += 1000;
        let (backup, epoch) = recovery.lead.w.leased(&key(1), "hv1");
        assert!(matches!(recovery.lead.w.commit(backup, epoch), Outcome::Committed(_)));
        recovery.lead.w.finish(backup, epoch, true, None);

        recovery.report_recovered("running");
        recovery.complete();

        recovery.assert_vm_is_on("hv2", 20, "backed up");
        assert!(matches!(&recovery.alarms()[..], [(AlarmCode::SplitBrain, _)]));
    }
}

#[test]
fn f22_the_last_report_of_a_host_that_stays_lost_is_neither_listed_nor_an_alarm() {
    for (has_images, is_silent) in [(true, true), (true, false), (false, true), (false, false)] {
        let mut recovery = Recovery::begin(has_images);
        recovery.lead.silent("hv1", is_silent);

        recovery.report_recovered("running");
        recovery.complete();

        let case = format!("images: {has_images}, silent: {is_silent}");
        recovery.assert_vm_is_on("hv2", 20, &case);
        assert_eq!(recovery.others(), [], "{case}");
    }
}

#[test]
fn f22_the_original_does_not_take_the_place_of_a_recovered_vm_that_is_off_or_unreachable() {
    for has_images in [true, false] {
        let mut recovery = Recovery::with_both_running(has_images);

        recovery.report_recovered("off");
        recovery.lead.silent("hv2", true);
        recovery.report_original("running");

        recovery.assert_vm_is_on("hv2", 20, "off");
        let alarms = recovery.alarms();
        let [(AlarmCode::SplitBrain, advice)] = &alarms[..] else { panic!("{alarms:?}") };
        assert!(!advice.contains("inherit"), "{advice}");

        recovery.report_original("off");
        assert_eq!(recovery.alarms(), []);
    }
}

#[test]
fn f22_once_the_recovered_vm_is_deleted_an_operator_can_go_on_with_the_original() {
    for has_images in [true, false] {
        let mut recovery = Recovery::with_both_running(has_images);
        recovery.lead.gone("hv2", &key(1));
        recovery.review();

        let original = recovery.others().remove(0);
        let command = format!("`outrider vm inherit {original} --from {}`", key(1));
        let alarms = recovery.alarms();
        assert!(matches!(&alarms[..], [(_, next)] if next.contains(&command)), "{alarms:?}");

        let inherit = Change::InheritVm { vm: original, from: key(1) };
        assert_eq!(recovery.lead.w.apply(inherit), Outcome::Done);
        recovery.review();

        recovery.assert_vm_is_on("hv1", 10, "inherited");
        assert_eq!(recovery.others(), []);
    }
}

#[test]
fn f22_once_the_original_is_deleted_the_recovered_vm_can_migrate_to_its_host() {
    for has_images in [true, false] {
        let mut recovery = Recovery::with_both_running(has_images);
        recovery.lead.gone("hv1", &key(1));
        assert_eq!(recovery.others(), []);

        recovery.lead.seen("hv1", instance(has_images, 20, "running"));
        recovery.lead.gone("hv2", &key(1));
        recovery.review();

        recovery.assert_vm_is_on("hv1", 20, "migrated");
        assert_eq!(recovery.others(), []);
    }
}
