//! Tests that each kind of failure leads to a message within five minutes, and that no VM counts as
//! protected when it is not.
//!
//! Each case harms a healthy fabric. The real state machine, alarm rules and pace of messages
//! decide, with a simulated clock and without processes. `tests/e2e/monitoring/prometheus.rs` has failures
//! of real processes.

mod scene;

use outrider_control::alarm::AlarmCode;
use outrider_control::alarm::AlarmCode::*;
use outrider_proto::error_code as error;
use outrider_proto::ids::VmKey;
use outrider_proto::time::{DAY_MS, HOUR_MS};
use outrider_state::Change;
use outrider_state::groups::change::PauseRecord;
use outrider_state::inventory::guardians::GuardianReport;
use outrider_state::inventory::vms::VmReport;
use outrider_state::jobs::{AttemptReport, Work};
use outrider_state::points::unusual_change;
use outrider_state::storage::disks::DiskState;
use outrider_state::testing::{add_target, attempt, sighting, store_copy};
use scene::Scene;

type Harm = fn(&mut Scene);

/// Failures after which the VM must not count as protected.
#[rustfmt::skip]
const OF_PROTECTION: &[(&str, AlarmCode, Harm)] = &[
    ("a scan finds a tool", ScanFinding, |s| s.w.scan_finding(s.point, &["/tool"])),
    ("no checkpoint can be made", BackupFailing, |s| s.fail(&error::CHECKPOINT_FAILED)),
    ("the VM's volume is full", BackupFailing, |s| s.fail(&error::LOW_SPACE)),
    ("a disk cannot be captured", BackupFailing, |s| s.fail(&error::DISK_UNSUPPORTED)),
    ("the guest cannot be quiesced", BackupFailing, |s| s.fail(&error::CONSISTENCY_UNREACHABLE)),
    ("the host cannot reach storage", BackupFailing, |s| s.fail(&error::STORAGE_UNREACHABLE)),
    ("an agent reports success without a commit", BackupFailing, |s| {
        let (job, epoch) = s.w.leased(&s.vm, "hv1");
        s.w.finish(job, epoch, true, None);
    }),
    ("the host refuses to work on the VM", BackupFailing, |s| {
        let seen = VmReport { held_back: "it has no UUID; give it one".into(), ..sighting(&s.vm, "vm1") };
        s.w.apply(Change::VmSeen(Box::new(seen)));
    }),
    ("a whole group fails", BackupFailing, |s| {
        for n in 1..=60 {
            s.vm = s.w.vm(n, "hv1");
            s.fail(&error::STORAGE_FULL);
        }
    }),
    ("the schedule does not run", BackupLate, |s| s.w.now += 2 * DAY_MS),
    ("a backup waits for ever", BackupLate, |s| {
        s.w.backup(&s.vm).expect("created");
        s.w.now += 2 * DAY_MS;
    }),
    ("a backup hangs", BackupLate, |s| {
        s.w.leased(&s.vm, "hv1");
        s.w.now += 2 * DAY_MS;
    }),
    ("the day's backup is cancelled", BackupLate, |s| {
        s.w.now += DAY_MS;
        let job = s.w.backup(&s.vm).expect("created");
        s.w.apply(Change::Cancel { job, by: "ann".into() });
        s.w.now += 7 * HOUR_MS;
    }),
    ("the old host commits after a migration", BackupLate, |s| {
        s.w.now += 2 * DAY_MS;
        let (job, epoch) = s.w.leased(&s.vm, "hv1");
        s.w.place(&s.vm, "hv2");
        s.w.commit(job, epoch);
    }),
    ("a wrong clock dated the newest point into the future", BackupLate, |s| {
        s.w.now += 30 * DAY_MS;
        s.back_up();
        s.w.now -= 28 * DAY_MS;
    }),
    ("a new VM misses its first run", BackupMissing, |s| {
        s.vm = s.w.vm(2, "hv1");
        s.w.now += 2 * DAY_MS;
    }),
    ("the VM leaves its group behind in another cluster", BackupMissing, |s| {
        s.w.attach("far", "other");
        s.w.apply(Change::VmGone { vm: s.vm.clone() });
        s.vm = VmKey { realm: "other".into(), ..s.vm.clone() };
        s.w.apply(Change::VmSeen(Box::new(sighting(&s.vm, "moved"))));
        s.w.place(&s.vm, "far");
    }),
    ("a test restore cannot write its disks", ProofFailed, |s| s.fail_proof(&error::HOST_UNFIT, false)),
    ("a test restore does not boot", ProofFailed, |s| s.fail_proof(&error::NOT_BOOTED, true)),
    ("all storage nodes are offline", StorageUnreadable, |s| s.storage.clear()),
    ("the VM is renamed and matches no pattern", BackupMissing, |s| {
        s.w.apply(Change::VmSeen(Box::new(sighting(&s.vm, "renamed"))));
    }),
    ("a pause is forgotten", BackupStopped, |s| {
        s.w.state.groups.values_mut().for_each(|g| g.paused = Some(PauseRecord { by: "ann".into(), since_ms: 1 }));
        s.w.now += 4 * DAY_MS;
    }),
    ("the pause of one VM is forgotten", BackupStopped, |s| {
        s.w.apply(Change::PauseVm { vm: s.vm.clone(), by: Some("ann".into()) });
        s.w.now += 4 * DAY_MS;
    }),
    ("a move to another cluster is not confirmed", VmMoved, |s| {
        s.w.apply(Change::VmGone { vm: s.vm.clone() });
        s.w.state.vms.get_mut(&s.vm).expect("known").relocated_to = Some("other".into());
    }),
    ("the VM stays away", BackupStopped, |s| {
        s.w.apply(Change::VmGone { vm: s.vm.clone() });
        s.w.now += 4 * DAY_MS;
    }),
    ("the only point is damaged", PointDamaged, |s| s.damage(&[s.point])),
    ("the newest point is damaged, and the one before is too old", PointDamaged, |s| {
        s.w.now += 2 * DAY_MS;
        let newest = s.back_up();
        s.damage(&[newest]);
    }),
    ("a chunk that many VMs share is lost", PointDamaged, |s| {
        let points: Vec<_> = (2..=60).map(|n| { s.vm = s.w.vm(n, "hv1"); s.back_up() }).collect();
        s.damage(&points);
    }),
    ("the VM is deleted during a backup", VmDeleted, |s| {
        s.leave_checkpoint();
        s.w.apply(Change::VmAbsent { vm: s.vm.clone() });
    }),
    ("only its host has the keys of a virtual TPM", GuardiansUnsaved, |s| {
        let report = GuardianReport { has_tpm: true, ..GuardianReport::default() };
        s.w.state.guardians.vms.insert(s.vm.clone(), report);
    }),
];

/// Failures that leave the VM with a recent, undamaged recovery point.
#[rustfmt::skip]
const OF_THE_FABRIC: &[(&str, AlarmCode, Harm)] = &[
    ("an older point is damaged", PointDamaged, |s| { s.back_up(); s.damage(&[s.point]); }),
    ("test restores do not run", ProofLate, |s| { s.w.now += 61 * DAY_MS; s.back_up(); }),
    ("imported history is not copied off-site", ImportNotCopied, |s| {
        let former_copy = Some(outrider_state::points::imports::FormerCopy::Mutable);
        let (by, why) = Default::default();
        let hold = outrider_state::retention::Hold { by, why, at_ms: 0, former_copy };
        s.w.state.retention.holds.insert(s.point, hold);
    }),
    ("a VM is no longer copied off-site", CopyStopped, |s| {
        let target = add_target(&mut s.w, Default::default());
        store_copy(&mut s.w, target, s.point);
    }),
    ("an objective is missed", ObjectiveMissed, |s| {
        s.w.state.groups.values_mut().for_each(|g| g.objectives.max_copy_age_ms = HOUR_MS);
        s.w.now += 2 * HOUR_MS;
    }),
    ("a cleanup fails", HostNotClean, |s| {
        s.leave_checkpoint();
        let job = s.w.create(&s.vm, Work::Cleanup { why: String::new() }).expect("created");
        attempt(&mut s.w, job, AttemptReport::default(), None);
    }),
    ("another product forgets a checkpoint", CheckpointOld, |s| s.survey(1, Some(DAY_MS), false)),
    ("a checkpoint without a date stays", CheckpointOld, |s| {
        s.survey(1, Some(0), false);
        s.w.now += 25 * HOUR_MS;
    }),
    ("a merge does not end", MergeStuck, |s| { s.survey(1, None, true); s.w.now += 5 * HOUR_MS; }),
    ("the chain of a disk grows", ChainGrows, |s| { s.survey(1, None, false); s.survey(3, None, false); }),
    ("child files stay without a checkpoint", ChainGrows, |s| {
        s.survey(2, None, false);
        s.w.now += 5 * HOUR_MS;
    }),
    ("a rollback cannot finish its write", WriteUnfinished, Scene::hide_disks),
    ("a guest encrypts its files", UnusualChange, |s| {
        let change = unusual_change::UnusualChange { noticed_ms: 1, excess_bytes: 2, limit_bytes: 1, ..Default::default() };
        s.w.state.changes.unusual.insert(s.point, change);
    }),
    ("the files of a backup cannot be compared", ChangeUnchecked, |s| {
        let open = unusual_change::ChangeAssessment {
            history: Default::default(),
            passed_limit_bytes: None,
            compare_with: Some(s.point),
        };
        s.w.state.changes.pending.insert(s.vm.clone(), (s.point, open));
        s.w.now += 2 * HOUR_MS;
    }),
    ("a group has lost the rules that it scans with", ScanFailing, |s| {
        s.w.state.groups.values_mut().for_each(|group| group.scan_rules = vec!["tools".into()]);
    }),
    ("an old key file is put back", KeyFileOutdated, |s| {
        s.w.apply(Change::CreateKeys(Box::new(outrider_state::testing::keys())));
        s.w.apply(Change::RotateKey { key_id: "new".into(), by: "ann".into(), after: 0 });
    }),
    ("a host is down", HostDown, |s| { s.w.apply(Change::HostDown { host: "hv2".into() }); }),
    ("an agent is unreachable", HostSilent, |s| { s.live.attached.remove("hv1"); }),
    ("a host's clock is ahead", ClockOff, |s| s.host_clock_ms = 9_000),
    ("there is no layout", NoLayout, |s| s.w.state.storage.layout.pgs.clear()),
    ("a storage node is offline", StorageOffline, |s| { s.storage.remove("s1"); }),
    ("a storage node starts without its disk", StorageEmpty, |s| { s.w.state.storage.disks.insert("s1".into(), DiskState::Missing); }),
    ("compaction has no room", CompactionFailing, |s| {
        s.node().collection.get_or_insert_default().compaction.get_or_insert_default().missing_bytes = Some(1);
    }),
    ("a storage node is full", StorageFull, |s| s.node().state = "full".into()),
    ("a storage node cannot write", StorageReadOnly, |s| s.node().state = "read-only".into()),
    ("a storage node is full in three days", StorageFills, |s| s.node().full_in_days = Some(3)),
    ("a new storage node gets no data", StorageUnused, |s| { s.w.storage("s4", 1); s.storage.insert("s4".into(), None); }),
    ("a coordinator stops answering", MemberUnreachable, |s| s.members[1].reachable = false),
    ("a coordinator never starts", MemberUnreachable, |s| (s.members[1].reachable, s.members[1].heard) = (false, None)),
    ("a configured coordinator is not a member", MemberUnknown, |s| s.members[1].member = false),
    ("two coordinators have one id", MemberMixedUp, |s| s.member().id = 3),
    ("a coordinator has lost its database", MemberEmpty, |s| s.member().takes_part = false),
    ("a coordinator's disk hangs", MemberDiskSlow, |s| s.members[1].impairment = Some(outrider_raft::health::Impairment::Disk { flush_ms: 40_000 })),
    ("a coordinator falls behind", MemberBehind, |s| s.member().applied = Some(1)),
    ("a coordinator is downgraded", MemberOutdated, |s| {
        s.member().level = 1;
        s.members[1].outdated = outrider_raft::Outdated::of_coordinator(2, s.member(), 0);
    }),
    ("a coordinator's disk fills", DiskSpace, |s| s.member().free_bytes = Some(0)),
    ("a certificate is not renewed", CertificateEnds, |s| s.member().certificate_ends_soon = true),
    ("a coordinator's clock is behind", ClockOff, |s| s.members[1].clock_offset_ms = -9_000),
];

#[test]
fn fifty_kinds_of_failure_are_each_reported_within_five_minutes() {
    let mut healthy = Scene::healthy();
    assert_eq!((healthy.is_protected(), healthy.sent_within_five_minutes()), (true, vec![]));
    assert!(OF_PROTECTION.len() + OF_THE_FABRIC.len() >= 50);
    let mut wrong = Vec::new();
    for (cases, protected) in [(OF_PROTECTION, false), (OF_THE_FABRIC, true)] {
        for (name, code, harm) in cases {
            let mut scene = Scene::healthy();
            harm(&mut scene);
            let (found, sent) = (scene.is_protected(), scene.sent_within_five_minutes());
            let named = sent.iter().any(|alarm| alarm.code == *code && !alarm.next.is_empty());
            if found != protected || !named {
                wrong.push(format!("{name}: protected: {found}, sent: {sent:?}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn what_operators_do_on_purpose_ends_the_protection_without_an_alarm() {
    let cases: [(&str, Harm); 4] = [
        ("the VM is paused", |s| {
            drop(s.w.apply(Change::PauseVm { vm: s.vm.clone(), by: Some("ann".into()) }));
        }),
        ("the VM is deleted", |s| drop(s.w.apply(Change::VmGone { vm: s.vm.clone() }))),
        ("the group is deleted", |s| s.w.state.groups.clear()),
        ("the group is paused", |s| {
            for group in s.w.state.groups.values_mut() {
                group.paused = Some(PauseRecord { by: "ann".into(), since_ms: 1 });
            }
        }),
    ];
    for (name, change) in cases {
        let mut scene = Scene::healthy();
        change(&mut scene);
        assert_eq!(
            (scene.is_protected(), scene.sent_within_five_minutes()),
            (false, vec![]),
            "{name}"
        );
    }
}
