use outrider_proto::ids::ChunkId;
use outrider_state::offsite::{CopyUpdate, TargetFindings};

use super::*;

/// A survey by which a pack and these points are damaged, or nothing if there are none.
fn surveyed(damaged: &[PointId]) -> rpc::TargetJobOutcome {
    let damaged_objects = Vec::from_iter(damaged.first().map(|_| "pack".to_owned()));
    rpc::TargetJobOutcome {
        damaged: damaged.iter().map(ToString::to_string).collect(),
        findings: Some(rpc::TargetFindings { damaged_objects, ..Default::default() }),
        ..Default::default()
    }
}

#[test]
fn a_copy_that_the_fabric_cannot_make_again_is_rebuilt_and_only_explained_damage_is_cleared() {
    for is_explained in [true, false] {
        let mut s = Scene::new();
        let points = s.copied::<1>();
        let (job, _) = s.maintain();
        s.end(&job, &points, surveyed(&points));
        let [copy] = s.round();
        assert_eq!(copy.suspects, ["pack"]);

        // Stored damage may have no findings.
        if !is_explained {
            let update = CopyUpdate::Findings(TargetFindings::default());
            s.apply(TargetChange::Update { repository: String::new(), update });
        }
        s.end(&copy, &[], failure(false));
        let [job] = s.round();
        assert!(
            matches!(&job.work, Work::Maintain(work) if work.repair == [points[0].to_string()])
        );
        s.end(&job, &points, surveyed(&[]));
        let [] = s.round();
        assert_eq!(s.has_alarm(AlarmCode::CopyDamaged), !is_explained);
    }
}

#[test]
fn a_copy_that_ran_while_damage_was_found_is_judged_again() {
    let mut s = Scene::new();
    let point = s.back_up();
    let [copy] = s.round();
    let (job, _) = s.maintain();
    s.leader.pass(SECOND);
    s.end(&job, &[], rpc::TargetJobOutcome { damaged: Vec::new(), ..surveyed(&[point]) });
    let [] = s.round();
    s.end(&copy, &[point], Default::default());
    let [next] = s.round();
    assert!(matches!(next.work, Work::Maintain(_)));
}

#[test]
fn a_failed_maintenance_still_reports_lost_locks_and_unreadable_objects() {
    let mut s = Scene::new();
    let point = s.back_up();
    let [copy] = s.round();
    s.end(&copy, &[point], rpc::TargetJobOutcome { needs_maintenance: true, ..Default::default() });
    let [job] = s.round();
    assert!(s.repository().copies[&point].immutable_until_ms > 0);

    let sealed = rpc::SealedPoint { point_id: point.to_string(), ..Default::default() };
    let findings =
        rpc::TargetFindings { archived_objects: 1, unreadable_objects: 1, ..Default::default() };
    let report = rpc::TargetJobReport {
        notes: Vec::new(),
        job_id: job.id,
        done_bytes: 0,
        total_bytes: 0,
        copies: vec![rpc::StoredCopy { point: Some(sealed), ..Default::default() }],
        outcome: Some(rpc::TargetJobOutcome { findings: Some(findings), ..failure(false) }),
    };
    s.leader.storage_sends(&job.node, storage_up::What::TargetJob(Box::new(report)));
    let [] = s.round();
    let repository = s.repository();
    assert_eq!(
        (repository.copies[&point].immutable_until_ms, repository.immutable_until_ms),
        (0, 0)
    );
    let codes =
        [AlarmCode::CopyLockExpiring, AlarmCode::TargetArchived, AlarmCode::TargetUnreadable];
    assert_eq!(codes.map(|code| s.has_alarm(code)), [true; 3]);
}

#[test]
fn a_locked_copy_of_a_superseded_run_stays_expired_without_an_entry_until_it_is_gone() {
    use outrider_postgres::{LogEntry, SegmentRun};
    use outrider_proto::ids::{FabricId, VmGuid};

    let mut s = Scene::new();
    s.vm.guid = VmGuid::of_stream(FabricId::random(), "hv1", "main");
    let [short, long] = [1, 2].map(|count| {
        let segments = (0..count).map(|hash| (hash, (0, 0))).collect();
        let run = SegmentRun { system: 1, segment_bytes: 1 << 24, segments, ..Default::default() };
        let mut copy = OffsiteCopy::new(s.vm.wal_archive(), ChunkId::HOLE, s.leader.w.now);
        (copy.log, copy.policies) = (Some(LogEntry::Run(run).into()), ["p".into()].into());
        let id = PointId::random();
        let update = CopyUpdate::Stored(vec![(id, copy)]);
        s.apply(TargetChange::Update { repository: String::new(), update });
        id
    });
    for listed in [&[short, long][..], &[short, long], &[long]] {
        let (job, expired) = s.maintain();
        assert_eq!(expired, [short]);
        s.end(&job, listed, surveyed(&[]));
        let [] = s.round();
        assert_eq!(Vec::from_iter(s.repository().copies.keys()), [&long]);
    }
    assert!(s.maintain().1.is_empty());
}

#[test]
fn a_maintenance_is_told_the_kept_copies_and_its_obstacle_is_shown_until_the_next_one() {
    let mut s = Scene::new();
    let [_expired, mut kept @ ..] = s.copied::<4>();
    kept.sort();
    let (job, _) = s.maintain();
    let Work::Maintain(work) = &job.work else { panic!("{:?}", job.work) };
    assert_eq!(work.kept[..], kept.map(PointId::to_bytes).concat());
    assert!(work.is_complete);

    let deletion_obstacle = "a root is missing".to_owned();
    s.end(&job, &kept, rpc::TargetJobOutcome { deletion_obstacle, ..surveyed(&[]) });
    let [] = s.round();
    assert_eq!(s.repository().deletion_obstacle(), Some("a root is missing"));

    let (job, _) = s.maintain();
    s.end(&job, &kept, surveyed(&[]));
    let [] = s.round();
    assert_eq!(s.repository().deletion_obstacle(), None);
}

#[test]
fn a_copy_that_a_listing_has_omitted_does_not_expire_for_that_reason() {
    let mut s = Scene::new();
    let [last_good, later @ ..] = [true, false, false, false].map(|good| {
        s.leader.w.now += 1000;
        let copy = OffsiteCopy::new(s.vm.clone(), ChunkId::HOLE, s.leader.w.now);
        let copy = OffsiteCopy { good, policies: ["p".into()].into(), ..copy };
        let id = PointId::random();
        let update = CopyUpdate::Stored(vec![(id, copy)]);
        s.apply(TargetChange::Update { repository: String::new(), update });
        id
    });
    let (job, expired) = s.maintain();
    assert_eq!(expired, []);

    s.end(&job, &later, surveyed(&[]));
    let [rebuild] = s.round();
    assert_eq!(s.repository().damaged, [last_good].into());
    assert!(matches!(&rebuild.work, Work::Maintain(work) if work.expired.is_empty()));
}
