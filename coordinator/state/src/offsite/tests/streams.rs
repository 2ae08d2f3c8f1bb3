//! Retention of streams and WAL files, in the fabric and on a target.

use outrider_postgres::{Admission, BaseBackup, LogEntry, SegmentRun, WalPosition};
use outrider_proto::ids::{FabricId, VmGuid};
use outrider_proto::time::DAY_MS;

use super::*;
use crate::facts::DiskInfo;
use crate::inventory::vms::VmReport;
use crate::retention::locks::ReportedLock;

/// Its `vm` is a stream with a WAL archive. The target gets only latest points, and keeps five.
fn scene() -> Scene {
    let mut s = Scene::new(CopyPolicySettings { select: CopySelection::Latest, ..keeping(5) });
    s.vm.guid = VmGuid::of_stream(FabricId::random(), "hv1", "main");
    for (key, name) in [(s.vm.clone(), "main"), (s.vm.wal_archive(), "main.wal")] {
        s.w.apply(Change::VmSeen(VmReport::of_stream(key.clone(), name.into(), true).into()));
        s.w.place(&key, "hv1");
    }
    s.edit_group(GroupEdit { patterns: Some(vec!["main".into()]), ..GroupEdit::default() });
    s
}

fn commit(s: &mut Scene, vm: &VmKey, segment: u64) -> PointId {
    commit_with(s, vm, segment, None)
}

fn commit_with(s: &mut Scene, vm: &VmKey, segment: u64, log: Option<LogEntry>) -> PointId {
    let (job, epoch) = s.w.leased(vm, "hv1");
    let mut proposal = s.w.proposal(job, epoch);
    (proposal.taken_ms, proposal.log) = (s.w.now, log.map(Into::into));
    proposal.checkpoint =
        WalPosition::to_checkpoint(Some(WalPosition { timeline: 1, lsn: segment << 24 }))
            .to_string();
    proposal.disks = vec![DiskInfo {
        id: segment.to_string(),
        size_bytes: 1 << 24,
        slot: format!("00000001{segment:016X}"),
    }];
    let point = proposal.point;
    assert_eq!(s.w.apply(Change::Commit(proposal.into())), Outcome::Committed(point));
    s.w.finish(job, epoch, true, None);
    point
}

fn expire(s: &mut Scene) {
    let points =
        s.w.state.expired(s.w.now).into_iter().map(|id| (id, CleanupTaskId::random())).collect();
    let delete = RetentionChange::Delete {
        points,
        by: String::new(),
        why: String::new(),
        mode: DeleteMode::Expired,
    };
    s.w.apply(Change::Retention(delete.into()));
}

#[test]
fn each_place_keeps_the_wal_of_its_own_base_backups() {
    let mut s = scene();
    let (stream, archive, mut bases, mut files) =
        (s.vm.clone(), s.vm.wal_archive(), Vec::new(), Vec::new());
    for first in (0..28).step_by(4) {
        s.w.now += 2 * DAY_MS;
        bases.push(commit(&mut s, &stream, first));
        files.extend((first..first + 4).map(|segment| commit(&mut s, &archive, segment)));
        assert_eq!(s.queue().len(), 5, "no file is superseded by a later one");
        s.queue().into_iter().for_each(|point| store_copy(&mut s.w, s.target, point));
    }
    let listed =
        |s: &Scene| Vec::from_iter(s.w.state.history(&archive).iter().map(|point| point.id));
    expire(&mut s);
    expire(&mut s);
    assert_eq!(listed(&s), files[16..]);
    assert_eq!(s.expired(), bases[..2].iter().copied().collect());
    let copies = &mut s
        .w
        .state
        .offsite
        .targets
        .get_mut(&s.target)
        .expect("a target")
        .repositories
        .get_mut("")
        .expect("one")
        .copies;
    bases[..2].iter().for_each(|base| _ = copies.remove(base));
    assert_eq!(s.expired(), files[..8].iter().copied().collect());

    s.w.apply(Change::Retention(
        RetentionChange::Undelete { points: vec![bases[3]], hold_by: None }.into(),
    ));
    assert_eq!(listed(&s), files[12..]);
}

#[test]
fn a_flood_of_new_points_does_not_displace_those_of_earlier_days() {
    let mut s = scene();
    let earlier = s.copied(1)[0];
    s.w.now += DAY_MS;
    let flood = s.copied(10);
    assert_eq!(s.w.state.expired(s.w.now), flood[..7]);
    assert!(!s.expired().contains(&earlier));
}

#[test]
fn a_run_gives_way_to_a_longer_one_unless_it_is_in_use() {
    let mut s = scene();
    let log = s.vm.wal_archive();
    let [copying, held, free, longest] = [1, 2, 3, 4].map(|count| {
        let segments = (0..count).map(|hash| (hash, (0, 0))).collect();
        let run = SegmentRun { system: 1, segment_bytes: 1 << 24, segments, ..Default::default() };
        commit_with(&mut s, &log, count - 1, Some(LogEntry::Run(run)))
    });
    assert_eq!(s.w.state.jobs.iter().filter(|job| job.vm == log).count(), 1);
    let hold = RetentionChange::Hold { points: vec![held], by: "ann".into(), why: String::new() };
    s.w.apply(Change::Retention(hold.into()));
    assert_eq!(s.w.state.superseded_runs(s.w.now), [(free, longest)]);

    let supersede = |s: &mut Scene| {
        let runs = [copying, held, free].map(|id| (id, longest)).into();
        s.w.apply(Change::Retention(RetentionChange::Supersede { runs }.into()));
        Vec::from_iter(s.w.state.history(&log).iter().map(|point| point.id))
    };
    assert_eq!(supersede(&mut s), [copying, held, longest]);
    store_copy(&mut s.w, s.target, copying);
    assert_eq!((supersede(&mut s), s.expired()), (vec![held, longest], [].into()));
    store_copy(&mut s.w, s.target, longest);
    assert_eq!(s.expired(), [copying].into());
    for (damaged, is_expired) in [(copying, true), (longest, false)] {
        s.update(CopyUpdate::Damaged(vec![damaged]));
        assert_eq!(s.expired().contains(&copying), is_expired);
    }
}

#[test]
fn a_deleted_base_backup_takes_along_the_wal_that_no_other_needs() {
    let mut s = scene();
    let (stream, log) = (s.vm.clone(), s.vm.wal_archive());
    let days = [0, 1, 2].map(|segment| {
        s.w.now += DAY_MS;
        (commit(&mut s, &stream, segment), commit(&mut s, &log, segment))
    });
    for (day, files_left) in [(1, 3), (0, 1)] {
        let (points, (by, why)) =
            (vec![(days[day].0, CleanupTaskId::random())], Default::default());
        let delete = RetentionChange::Delete { points, by, why, mode: DeleteMode::Asked };
        assert_eq!(s.w.apply(Change::Retention(delete.into())), Outcome::Done);
        assert_eq!(s.w.state.points.of(&log).count(), files_left);
    }
}

/// Archives a segment as agent and leader do, and copies it. It ends at its number in milliseconds.
fn archive(s: &mut Scene, segment: u64) -> PointId {
    let log = s.vm.wal_archive();
    let new = SegmentRun {
        system: 1,
        start: WalPosition { timeline: 1, lsn: segment << 24 },
        segment_bytes: 1 << 24,
        segments: vec![(segment, (0, 0))],
        first_ms: segment,
        until_ms: segment,
        ..SegmentRun::default()
    };
    let Admission::Extends(open) = s.w.state.database(&log).admit(&new) else { panic!("new") };
    let run = open
        .iter()
        .try_rfold(new, |run, id| s.w.state.points.get(id)?.log.as_ref()?.run()?.extended(&run));
    let point = commit_with(s, &log, segment, run.map(LogEntry::Run));
    store_copy(&mut s.w, s.target, point);
    let runs = s.w.state.superseded_runs(s.w.now);
    retain(s, RetentionChange::Supersede { runs });
    point
}

fn base_backup(s: &mut Scene, segment: u64) -> PointId {
    let (stream, start) = (s.vm.clone(), WalPosition { timeline: 1, lsn: segment << 24 });
    let base = BaseBackup { system: 1, start, consistent_ms: segment, ..BaseBackup::default() };
    let point = commit_with(s, &stream, segment, Some(LogEntry::Base(base)));
    store_copy(&mut s.w, s.target, point);
    point
}

fn retain(s: &mut Scene, change: RetentionChange) {
    assert_eq!(s.w.apply(Change::Retention(change.into())), Outcome::Done);
}

/// In the fabric, then on the target.
fn windows(s: &Scene) -> Vec<(u64, u64)> {
    let all = [s.w.state.database(&s.vm).windows(""), s.w.state.offsite_windows(&s.vm)].concat();
    all.iter().map(|it| (it.from_unix_ms, it.until_unix_ms)).collect()
}

/// Nothing expires, so each period of 1,400 minutes adds as much as the first.
#[test]
fn a_year_of_locked_held_and_copied_wal_takes_fewer_than_10_000_entries_in_each_place() {
    let (mut s, minutes) = (scene(), 1400);
    s.edit_group(GroupEdit { lock_for_ms: Some(366 * DAY_MS), ..GroupEdit::default() });
    archive(&mut s, 1);
    let (points, by) = (vec![base_backup(&mut s, 1)], String::new);
    s.w.now += 1;
    let until_ms = s.w.now + 400 * DAY_MS;
    retain(&mut s, RetentionChange::Lock { points: points.clone(), by: by(), until_ms });
    retain(&mut s, RetentionChange::Hold { points, by: by(), why: String::new() });
    for segment in 2..=minutes {
        s.w.now += 60_000;
        archive(&mut s, segment);
    }
    let before_maintenance = s.target().repositories[""].copies.len();
    s.update(CopyUpdate::Superseded(Vec::from_iter(s.expired())));
    let (state, copies) = (&s.w.state, s.target().repositories[""].copies.len());
    for entries in [state.points.len(), state.retention.locks.len(), copies] {
        assert!(entries * 376 + before_maintenance < 10_000, "{entries}");
    }
    assert!(state.retention.removing.is_empty(), "no locked root record is removed");
    assert_eq!(windows(&s), [(1, minutes); 2]);
}

#[test]
fn a_superseded_run_keeps_its_root_record_until_its_lock_ends() {
    let mut s = scene();
    let [point, locked_longer, _] = [(1, 2), (2, 2), (3, 1)].map(|(segment, days)| {
        s.edit_group(GroupEdit { lock_for_ms: Some(days * DAY_MS), ..GroupEdit::default() });
        archive(&mut s, segment)
    });
    assert_eq!([point, locked_longer].map(|id| s.w.state.points.contains_key(&id)), [false, true]);
    let until_ms = s.w.state.retention.superseded[&point];
    let found = |until_ms| ReportedLock { point, node: "s1".into(), until_ms, left_ms: 1 };
    assert_eq!([0, 1].map(|more| s.w.state.lacks_lock(&found(until_ms + more))), [false, true]);
    retain(&mut s, RetentionChange::EndLocks { locks: vec![(point, until_ms)] });
    assert_eq!(Vec::from_iter(s.w.state.retention.removing.keys()), [&point]);
}

#[test]
fn a_target_shows_and_keeps_the_intact_files_of_a_damaged_run() {
    let mut s = scene();
    base_backup(&mut s, 1);
    let runs = Vec::from_iter((1..=100).map(|segment| archive(&mut s, segment)));
    // A short run is left that has the first files, too.
    s.update(CopyUpdate::Removed(runs[4..99].to_vec()));
    s.update(CopyUpdate::Damaged(vec![runs[99]]));
    assert_eq!(windows(&s), [(1, 100), (1, 4)]);
    let intact_files = [(runs[99], (0..100).filter(|index| *index != 60).collect())].into();
    s.update(CopyUpdate::Findings(TargetFindings { intact_files, ..TargetFindings::default() }));
    retain(&mut s, RetentionChange::Removed { points: vec![runs[99]] });
    assert_eq!(windows(&s), [(1, 60)]);
    assert!(!s.expired().contains(&runs[99]));
}

#[test]
fn each_place_keeps_the_base_backup_behind_a_gap_while_it_keeps_an_older_one() {
    let mut s = scene();
    s.set_policy("p", keeping(3));
    let back_up = |s: &mut Scene, segment: u64| {
        archive(s, segment);
        let base = base_backup(s, segment);
        archive(s, segment + 1);
        base
    };
    let before_gap = back_up(&mut s, 1);
    s.w.now += DAY_MS;
    let behind_gap = [10, 12, 14, 16, 18].map(|segment| back_up(&mut s, segment));
    assert_eq!(windows(&s), [(1, 2), (10, 19), (1, 2), (10, 19)]);

    let expiring_bases = |s: &Scene| {
        let is_base = |id: &PointId| *id == before_gap || behind_gap.contains(id);
        let in_fabric = s.w.state.expired(s.w.now).into_iter().filter(is_base);
        [BTreeSet::from_iter(in_fabric), s.expired().into_iter().filter(is_base).collect()]
    };
    assert_eq!(expiring_bases(&s), [[behind_gap[1]].into(), [behind_gap[1]].into()]);

    for segment in [20, 22, 24] {
        s.w.now += DAY_MS;
        back_up(&mut s, segment);
    }
    assert_eq!(expiring_bases(&s).map(|bases| bases.len()), [6, 6]);
}
