mod findings;
mod reading;

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::storage_up;
use outrider_proto::rpc::target_job::Work;
use outrider_proto::time::{DAY, HOUR, SECOND};
use outrider_settings::retention::RetentionRule;
use outrider_state::offsite::{CopyPolicySettings, Repository};
use outrider_state::testing::{add_target, back_up_compared, store_copy};

use super::*;
use crate::alarm::AlarmCode;
use crate::state_backups::{Objection, StateBackupController};
use crate::testing::TestLeader;
use crate::time::millis;
use crate::{Controllers, Round};

/// A VM, and a target that keeps three of its points under locks of 30 days.
struct Scene {
    leader: TestLeader,
    vm: VmKey,
    target: TargetId,
}

/// A job, with the storage node that was told to start it.
struct StartedJob {
    node: String,
    id: String,
    work: Work,
    suspects: Vec<String>,
    newest_point: String,
}

impl Scene {
    fn new() -> Self {
        let mut leader = TestLeader::with_storage();
        let vm = leader.w.vm(1, "hv1");
        leader.w.group_with("g", &vm);
        let settings = TargetSettings { immutable_for_ms: millis(30 * DAY), ..Default::default() };
        let target = add_target(&mut leader.w, settings);
        let mut scene = Self { leader, vm, target };
        scene.keep_last(3);
        let [first] = scene.round();
        scene.end(&first, &[], rpc::TargetJobOutcome::default());
        let [] = scene.round();
        scene
    }

    fn keep_last(&mut self, last: u32) {
        let settings = CopyPolicySettings {
            group: self.leader.w.state.groups.keys().next().copied(),
            keep: RetentionRule { last, ..Default::default() },
            alarm_after_ms: millis(HOUR),
            hold_for_ms: millis(3 * HOUR),
            ..Default::default()
        };
        self.apply(TargetChange::SetPolicy {
            name: "p".into(),
            settings,
            next_run_ms: None,
            points: vec![],
        });
    }

    fn apply(&mut self, change: TargetChange) {
        self.leader.w.apply(change.of(self.target));
    }

    fn back_up(&mut self) -> PointId {
        let now = self.leader.w.now;
        back_up_compared(&mut self.leader.w, &self.vm, None, (now, now), None)
    }

    fn copied<const N: usize>(&mut self) -> [PointId; N] {
        std::array::from_fn(|_| {
            let point = self.back_up();
            store_copy(&mut self.leader.w, self.target, point);
            point
        })
    }

    /// Runs a round that starts exactly `N` jobs, besides readings, which find nothing.
    #[track_caller]
    fn round<const N: usize>(&mut self) -> [StartedJob; N] {
        let (readings, mut started): (Vec<_>, Vec<_>) =
            self.started_jobs().into_iter().partition(StartedJob::is_reading);
        for reading in &readings {
            self.end(reading, &[], rpc::TargetJobOutcome::default());
        }
        if !readings.is_empty() {
            started.extend(self.started_jobs());
        }

        let works: Vec<_> = started.iter().map(|job| job.work.clone()).collect();
        started.try_into().unwrap_or_else(|_| panic!("not {N} jobs: {works:?}"))
    }

    fn started_jobs(&mut self) -> Vec<StartedJob> {
        let started = self.leader.round(Round::Retention).into_iter().filter_map(|action| {
            let Action::ToStorage(node, message) = action else { return None };
            let storage_down::What::Target(order) = *message else { return None };
            let target_order::What::Start(job) = order.what? else { return None };
            Some(StartedJob {
                node,
                id: job.job_id,
                work: job.work?,
                newest_point: job.newest_point,
                suspects: job.target?.suspect_objects,
            })
        });
        started.collect()
    }

    /// Starts a maintenance, and returns it with the points that it may remove.
    #[track_caller]
    fn maintain(&mut self) -> (StartedJob, Vec<PointId>) {
        self.apply(TargetChange::Request { maintenance: true, verify_percent: None });
        let [job] = self.round();
        let Work::Maintain(work) = &job.work else { panic!("{:?}", job.work) };
        let expired = work.expired.iter().flat_map(|id| id.parse()).collect();
        (job, expired)
    }

    fn end(&mut self, job: &StartedJob, points: &[PointId], mut outcome: rpc::TargetJobOutcome) {
        // A survey that succeeds always has findings.
        if matches!(job.work, Work::Maintain(_) | Work::Verify(_)) && outcome.failure.is_empty() {
            outcome.findings.get_or_insert_default();
        }

        let stored = |id: &PointId| {
            let (point_id, description) = (id.to_string(), id.to_bytes().to_vec());
            let point = Some(rpc::SealedPoint { point_id, description, ..Default::default() });
            rpc::StoredCopy {
                point,
                immutable_until_unix_ms: self.leader.w.now + millis(30 * DAY),
                ..Default::default()
            }
        };
        let copies = points.iter().map(stored).collect();
        let report = rpc::TargetJobReport {
            notes: Vec::new(),
            job_id: job.id.clone(),
            done_bytes: 0,
            total_bytes: 0,
            copies,
            outcome: Some(outcome),
        };
        self.leader.storage_sends(&job.node, storage_up::What::TargetJob(Box::new(report)));
    }

    fn repository(&self) -> &Repository {
        &self.leader.w.state.offsite.targets[&self.target].repositories[""]
    }

    fn has_alarm(&mut self, code: AlarmCode) -> bool {
        !self.leader.alarms(code).is_empty()
    }
}

impl StartedJob {
    fn is_reading(&self) -> bool {
        matches!(&self.work, Work::Connect(work) if work.read.is_some())
    }

    fn copies(&self, point: PointId) -> bool {
        matches!(&self.work, Work::Copy(sealed) if sealed.point_id == point.to_string())
    }
}

fn failure(is_transient: bool) -> rpc::TargetJobOutcome {
    rpc::TargetJobOutcome { failure: "it is down".into(), is_transient, ..Default::default() }
}

#[test]
fn a_copy_counts_only_when_a_storage_node_has_completed_it() {
    let mut s = Scene::new();
    let points = [s.back_up(), s.back_up()];
    let [first] = s.round();
    s.leader.detach_storage(&first.node);
    let [second] = s.round();
    assert!(first.copies(points[0]) && second.copies(points[0]) && first.node != second.node);

    s.end(&second, &points[..1], Default::default());
    s.leader.has_quorum = false;
    let [] = s.round();
    s.leader.has_quorum = true;
    let [third] = s.round();
    assert!(third.copies(points[0]) && s.repository().copies.is_empty());

    s.end(&third, &points[..1], Default::default());
    let [next] = s.round();
    assert!(next.copies(points[1]) && s.repository().copies.contains_key(&points[0]));
}

#[test]
fn a_copy_leaves_a_hung_storage_node_unless_its_target_is_pinned_there() {
    let hang = |s: &mut Scene, hung: &str| {
        for node in ["s1", "s2", "s3"] {
            let waiting_ms = if node == hung { 20_000 } else { 0 };
            let disk = rpc::DiskHealth { probe_us: vec![1; 4], waiting_ms, ..Default::default() };
            let status = rpc::StorageStatus { disk: Some(disk), ..Default::default() };
            s.leader.report_status(node, status);
        }
        s.leader.round(Round::Clocks);
    };
    let mut s = Scene::new();
    let point = s.back_up();
    let [first] = s.round();
    hang(&mut s, &first.node);
    let [second] = s.round();
    assert!(second.copies(point) && second.node != first.node);

    let target = s.leader.w.state.offsite.targets.get_mut(&s.target).expect("a target");
    target.settings.node.clone_from(&first.node);
    let [pinned] = s.round();
    let [] = s.round();
    assert_eq!(pinned.node, first.node);
}

#[test]
fn a_hung_folder_raises_its_alarm_at_once_and_is_tried_again_soon() {
    let mut s = Scene::new();
    let point = s.back_up();
    for _ in 0..8 {
        let [copy] = s.round();
        s.end(&copy, &[], rpc::TargetJobOutcome { is_stalled: true, ..failure(true) });
        let [] = s.round();
        assert!(s.has_alarm(AlarmCode::TargetFailing));
        s.leader.pass(21 * SECOND);
    }
    let [copy] = s.round();
    s.end(&copy, &[point], Default::default());
    let [] = s.round();
    assert!(!s.has_alarm(AlarmCode::TargetFailing));
}

#[test]
fn each_guard_alone_prevents_the_removal_of_a_copy_but_not_the_renewal_of_locks() {
    type Fault = fn(&mut Scene);
    let faults: [(&str, Fault); 6] = [
        ("none", |_| ()),
        ("the leader's clock is ahead", |s| s.leader.compare_clocks(-3_600_000)),
        ("the state backups were not read", |s| {
            s.leader.backups = StateBackupController::new(HOUR);
        }),
        ("a node holds a newer state", |s| _ = s.leader.backups.object("s4", Objection::Ahead)),
        ("a recovery is not confirmed", |s| s.leader.w.state.recover(2, 0, s.leader.w.now)),
        ("retention was just shortened", |s| [9, 3].into_iter().for_each(|last| s.keep_last(last))),
    ];
    for (name, fault) in faults {
        let mut s = Scene::new();
        let [oldest, ..] = s.copied::<4>();
        // Long enough for the next comparison of clocks.
        s.leader.pass(60 * SECOND);
        fault(&mut s);
        assert_eq!(s.maintain().1, Vec::from_iter((name == "none").then_some(oldest)), "{name}");
    }
}

#[test]
fn copies_that_the_state_lacks_are_listed_and_never_expire() {
    let mut s = Scene::new();
    let points = s.copied::<5>();
    let offsite = &mut s.leader.w.state.offsite;
    offsite
        .targets
        .values_mut()
        .for_each(|t| t.repositories.values_mut().for_each(|r| r.copies = Default::default()));
    let (job, expired) = s.maintain();
    s.end(&job, &points, Default::default());
    let [] = s.round();
    assert_eq!((expired, s.maintain().1, s.repository().copies.len()), (vec![], vec![], 5));
}

#[test]
fn after_a_recovery_the_target_is_listed_first_and_then_gets_what_it_lacks() {
    let mut s = Scene::new();
    let backup = s.leader.w.state.offsite.clone();
    let ([found], lacking) = (s.copied(), s.back_up());
    s.leader.w.state.offsite = backup;
    s.leader.w.state.recover(2, 0, s.leader.w.now);
    s.leader.pass(SECOND);
    let [listing] = s.round();
    assert!(matches!(listing.work, Work::Maintain(_)));
    s.end(&listing, &[found], Default::default());
    for point in [found, lacking] {
        let [job] = s.round();
        assert!(job.copies(point));
        s.end(&job, &[point], Default::default());
    }
    let [] = s.round();
    assert_eq!([found, lacking].map(|id| s.repository().copies[&id].policies.len()), [0, 1]);
}

#[test]
fn copies_do_not_wait_for_a_maintenance_that_fails_after_its_listing() {
    let mut s = Scene::new();
    let point = s.back_up();
    s.leader.w.state.recover(2, 0, s.leader.w.now);
    let [listing] = s.round();
    s.end(
        &listing,
        &[],
        rpc::TargetJobOutcome { findings: Some(Default::default()), ..failure(false) },
    );
    let [job] = s.round();
    assert!(job.copies(point));
}

#[test]
fn a_copy_that_a_listing_shows_before_its_job_ends_belongs_to_its_policy() {
    let mut s = Scene::new();
    let point = s.back_up();
    let [copy] = s.round();
    for job in [s.maintain().0, copy] {
        s.end(&job, &[point], Default::default());
        let [] = s.round();
    }
    assert_eq!(s.repository().copies[&point].policies.len(), 1);
}

#[test]
fn retention_spares_a_point_that_is_not_queued_yet() {
    let mut s = Scene::new();
    let backup = s.leader.w.state.offsite.clone();
    let points = [(); 4].map(|()| s.back_up());
    s.leader.w.state.offsite = backup;
    assert_eq!(spare_unqueued(points.to_vec(), &s.leader.w.state), points[..1]);
}

#[test]
fn a_copy_that_vanished_is_made_again_and_a_younger_one_is_not_missed() {
    let mut s = Scene::new();
    let [expired, lost, kept @ ..] = s.copied::<4>();
    let (job, _) = s.maintain();
    let [younger] = s.copied();
    s.end(&job, &kept, Default::default());
    let [again] = s.round();
    assert!(again.copies(lost) && s.has_alarm(AlarmCode::CopyDamaged));
    assert_eq!(s.repository().damaged, [lost].into());
    assert_eq!([expired, younger].map(|id| s.repository().copies.contains_key(&id)), [false, true]);
    s.end(&again, &[lost], Default::default());
    let [] = s.round();
    assert!(!s.has_alarm(AlarmCode::CopyDamaged));
}

#[test]
fn a_check_follows_the_due_copies_and_what_it_misses_is_surveyed_and_copied_again() {
    let mut s = Scene::new();
    let point = s.back_up();
    s.leader.controllers.check_target(s.target);
    let [copy] = s.round();
    s.end(&copy, &[point], Default::default());
    let [check] = s.round();
    assert!(matches!(&check.work, Work::Connect(work) if work.confirms));
    assert_eq!(check.newest_point, point.to_string());
    s.end(&check, &[], rpc::TargetJobOutcome { needs_maintenance: true, ..Default::default() });
    let [survey] = s.round();
    s.end(&survey, &[], Default::default());
    let [again] = s.round();
    assert!(again.copies(point) && again.newest_point.is_empty());
}

#[test]
fn a_maintenance_that_began_before_a_request_does_not_meet_it() {
    let mut s = Scene::new();
    s.leader.pass(DAY);
    let [scheduled] = s.round();
    s.apply(TargetChange::Request { maintenance: true, verify_percent: None });
    s.end(&scheduled, &[], Default::default());
    let [requested] = s.round();
    s.end(&requested, &[], Default::default());
    let [] = s.round();
}

#[test]
fn disks_count_as_disconnected_only_after_a_search_that_began_after_the_request() {
    let mut s = Scene::new();
    let is_starting = |s: &mut Scene| {
        let id = s.target;
        s.leader.decide(|controllers, cx| controllers.target_activity(id, cx)).is_starting
    };
    let settings = Box::new(TargetSettings { url: "disks:/media".into(), ..Default::default() });
    s.apply(TargetChange::Set { settings, repositories: ["a".to_owned()].into() });
    assert!(is_starting(&mut s), "no storage node has the new settings yet");
    let [early] = s.round();
    s.leader.controllers.retry_target(s.target);
    s.end(&early, &[], failure(true));
    let [late] = s.round();
    assert!(is_starting(&mut s));
    s.end(&late, &[], failure(true));
    let [] = s.round();
    assert!(!is_starting(&mut s));
}

#[test]
fn an_outage_raises_alarms_as_it_lasts() {
    let mut s = Scene::new();
    let point = s.back_up();
    let codes = [AlarmCode::TargetFailing, AlarmCode::CopyLate, AlarmCode::CopyMissed];
    for expected in [[false; 3], [true, true, false], [true, false, true]] {
        let [job] = s.round();
        s.end(&job, &[], failure(true));
        let [] = s.round();
        assert_eq!(codes.map(|code| s.has_alarm(code)), expected);
        s.leader.pass(2 * HOUR);
    }
    let [job] = s.round();
    s.end(&job, &[point], Default::default());
    let [] = s.round();
    assert_eq!(codes.map(|code| s.has_alarm(code)), [false; 3]);
}

#[test]
fn locks_that_are_not_renewed_raise_an_alarm_long_before_they_end() {
    let mut s = Scene::new();
    let point = s.back_up();
    let [job] = s.round();
    s.end(&job, &[point], Default::default());
    let [] = s.round();
    s.leader.pass(16 * DAY);
    let [job] = s.round();
    s.end(&job, &[], failure(false));
    let [] = s.round();
    assert!(s.has_alarm(AlarmCode::CopyLockExpiring) && s.has_alarm(AlarmCode::TargetFailing));

    s.leader.controllers.retry_target(s.target);
    let [job] = s.round();
    let immutable_until_unix_ms = s.leader.w.now + millis(30 * DAY);
    s.end(
        &job,
        &[point],
        rpc::TargetJobOutcome {
            immutable_until_unix_ms,
            tampered_objects: 1,
            ..Default::default()
        },
    );
    let [] = s.round();
    assert!(!s.has_alarm(AlarmCode::CopyLockExpiring) && s.has_alarm(AlarmCode::TargetTampered));
}

#[test]
fn a_new_leader_waits_with_the_maintenance_until_it_knows_what_has_expired() {
    let mut s = Scene::new();
    s.copied::<4>();
    s.leader.controllers = Controllers::new(1, &s.leader.settings, s.leader.now());
    s.leader.attach_storage("s1");
    s.apply(TargetChange::Request { maintenance: true, verify_percent: None });
    let [] = s.round();
    s.leader.pass(11 * SECOND);
    assert_eq!(s.maintain().1, []);
}

#[test]
fn a_schedule_that_a_wrong_clock_has_planned_runs_now() {
    let mut s = Scene::new();
    let group = s.leader.w.state.groups.keys().next().copied();
    let settings =
        CopyPolicySettings { group, schedule: vec!["daily at 01:00".into()], ..Default::default() };
    let next_run_ms = Some(s.leader.w.now + millis(400 * DAY));
    s.apply(TargetChange::SetPolicy { name: "p".into(), settings, next_run_ms, points: vec![] });
    let point = s.back_up();
    let [job] = s.round();
    s.end(&job, &[point], Default::default());
    s.back_up();
    let [] = s.round();
}

#[test]
fn no_restart_ends_the_alarm_about_a_hung_folder() {
    let mut s = Scene::new();
    let point = s.back_up();
    let [copy] = s.round();
    s.end(&copy, &[], rpc::TargetJobOutcome { is_stalled: true, ..failure(true) });
    let [] = s.round();
    s.leader.detach_storage(&copy.node);
    let [_] = s.round();
    assert!(s.has_alarm(AlarmCode::TargetFailing));
    s.leader.controllers = Controllers::new(1, &s.leader.settings, s.leader.now());
    s.leader.attach_storage("s1");
    let [copy] = s.round();
    assert!(s.has_alarm(AlarmCode::TargetFailing));
    s.end(&copy, &[point], Default::default());
    let [] = s.round();
    assert!(!s.has_alarm(AlarmCode::TargetFailing));
}

#[test]
fn an_unknown_point_without_a_readable_root_is_listed_as_damaged() {
    let (mut s, unknown) = (Scene::new(), PointId::random());
    let (job, _) = s.maintain();
    s.end(
        &job,
        &[],
        rpc::TargetJobOutcome { damaged: vec![unknown.to_string()], ..Default::default() },
    );
    let [_rebuild] = s.round();
    assert!(s.repository().found_damage && s.has_alarm(AlarmCode::CopyDamaged));
}

#[test]
fn a_failing_copy_keeps_its_alarm_but_does_not_end_the_wait_for_a_maintenance() {
    let mut s = Scene::new();
    let id = s.target;
    let is_failing = |s: &mut Scene| s.leader.decide(|c, cx| c.target_activity(id, cx)).is_failing;
    s.back_up();
    let [copy] = s.round();
    s.end(&copy, &[], failure(false));
    let (job, _) = s.maintain();
    assert!(!is_failing(&mut s) && s.has_alarm(AlarmCode::TargetFailing));
    s.end(&job, &[], Default::default());
    let [] = s.round();
    assert!(is_failing(&mut s));
}

#[test]
fn a_note_that_cannot_be_read_is_damage_until_it_is_replaced() {
    let (id, mut known) = (PointId::random(), Repository::default());
    known.notes.entry(id).or_default().revision = 5;
    let note =
        |revision| rpc::CopyNote { point_id: id.to_string(), revision, ..Default::default() };
    assert!(notes::damaged(&known, &[note(4), note(0)]).contains_key(&id));
    assert!(notes::damaged(&known, &[note(5), note(0)]).is_empty());
}

#[test]
fn a_copy_that_cannot_read_its_source_does_not_blame_the_target() {
    let mut s = Scene::new();
    s.back_up();
    let [copy] = s.round();
    s.end(&copy, &[], rpc::TargetJobOutcome { is_source_failure: true, ..failure(false) });
    let [] = s.round();
    let [] = s.round();

    assert!(!s.has_alarm(AlarmCode::TargetFailing) && s.repository().failure.is_none());
    assert!(s.leader.alarms(AlarmCode::CopyLate)[0].what.contains("in the fabric"));
    let id = s.target;
    assert!(s.leader.decide(|c, cx| c.target_activity(id, cx)).is_failing, "a wait for it ends");
}

#[test]
fn a_damaged_note_is_written_again_even_if_its_verdict_is_empty() {
    let mut s = Scene::new();
    let [point] = s.copied();
    let released = outrider_state::offsite::NotedVerdict { revision: 5, ..Default::default() };
    let update = outrider_state::offsite::CopyUpdate::Noted(vec![(point, released)]);
    s.apply(TargetChange::Update { repository: String::new(), update });
    let send_notes = |s: &mut Scene, job: &StartedJob, notes| {
        let report = rpc::TargetJobReport { job_id: job.id.clone(), notes, ..Default::default() };
        s.leader.storage_sends(&job.node, storage_up::What::TargetJob(Box::new(report)));
    };

    let (survey, _) = s.maintain();
    let damaged = rpc::CopyNote { point_id: point.to_string(), ..Default::default() };
    send_notes(&mut s, &survey, vec![damaged]);
    s.end(&survey, &[point], Default::default());

    let [rewrite] = s.round();
    let Work::Connect(work) = &rewrite.work else { panic!("{:?}", rewrite.work) };
    assert!(work.notes.len() == 1 && work.notes[0].revision > 5, "{work:?}");

    send_notes(&mut s, &rewrite, work.notes.clone());
    s.end(&rewrite, &[], Default::default());
    let [] = s.round();
    assert_eq!(s.repository().notes[&point].revision, work.notes[0].revision);
}
