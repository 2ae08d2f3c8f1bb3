//! Tests of the controllers that have only a few decisions.

use outrider_proto::rpc::{self, agent_down, agent_up, storage_down};
use outrider_proto::time::{HOUR, SECOND};
use outrider_state::Change;
use outrider_state::facts::RunStats;
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::points::test_restores::TestRestorePolicy;
use outrider_state::testing::backed_up;

use super::*;
use crate::events::FollowEvent;
use crate::testing::{TestLeader, create_group, proposals, to_agent, to_storage};
use crate::time::millis;

fn group(leader: &mut TestLeader, policy: BackupPolicy) {
    let group = Group::new("all".into(), policy, leader.w.now);
    create_group(&mut leader.w, Group { patterns: vec!["vm*".into()], ..group });
}

#[test]
fn a_due_group_gets_its_jobs_and_each_is_leased_to_the_host_of_its_vm() {
    let mut leader = TestLeader::with_storage();
    for (number, host) in [(1, "hv1"), (2, "hv2")] {
        leader.w.vm(number, host);
        leader.attach_agent(host);
    }
    group(&mut leader, BackupPolicy { every_ms: millis(HOUR), ..BackupPolicy::default() });
    leader.pass(2 * HOUR);
    let run = leader.dispatch();
    assert!(
        matches!(proposals(&run)[..], [Change::RunGroup { jobs, .. }] if jobs.len() == 2),
        "{run:?}"
    );
    leader.has_quorum = false;
    assert_eq!(proposals(&leader.dispatch()).len(), 1, "a failure ends the round");
    leader.has_quorum = true;
    let leases = leader.dispatch();
    for host in ["hv1", "hv2"] {
        assert!(
            matches!(to_agent(&leases, host)[..], [.., agent_down::What::Lease(_)]),
            "{leases:?}"
        );
    }
}

#[test]
fn a_group_with_test_restores_gets_one_for_a_vm_with_a_recovery_point() {
    let mut leader = TestLeader::with_storage();
    for host in ["hv1", "hv2", "hv3"] {
        leader.attach_agent(host);
    }
    backed_up(&mut leader.w, 1, "hv1");
    assert!(!leader.dispatch().contains(&Action::JudgeProtection));
    let (host, folder, since_ms) = Default::default();
    let proof = Some(TestRestorePolicy {
        every_ms: millis(HOUR),
        after_backup: false,
        host,
        folder,
        boot: true,
        since_ms,
    });
    group(&mut leader, BackupPolicy { test_restore: proof, ..BackupPolicy::default() });
    leader.pass(2 * SECOND);
    leader.dispatch();

    // The host never reports its free space.
    assert_eq!(leader.w.state.jobs.restores().count(), 0);
    leader.pass(10 * SECOND);
    leader.dispatch();
    assert_eq!(
        leader.w.state.jobs.restores().filter(|job| job.test_restore().is_some()).count(),
        1
    );
}

fn is_surveyed_after(leader: &mut TestLeader, time: Duration) -> bool {
    leader.pass(time);
    to_agent(&leader.dispatch(), "hv1").iter().any(|m| matches!(m, agent_down::What::Survey(_)))
}

#[test]
fn a_slow_host_is_not_surveyed_again_before_it_has_answered() {
    let mut leader = TestLeader::new();
    let id = leader.attach_agent("hv1");
    assert!(!is_surveyed_after(&mut leader, SECOND), "the welcome comes first");
    assert!(is_surveyed_after(&mut leader, SECOND));
    assert!(!is_surveyed_after(&mut leader, 59 * SECOND));
    assert!(is_surveyed_after(&mut leader, SECOND));
    assert!(!is_surveyed_after(&mut leader, 119 * SECOND), "it gets twice the time");
    leader
        .agent_sends(&id, agent_up::What::Survey(rpc::Survey { number: 2, ..Default::default() }));
    assert!(is_surveyed_after(&mut leader, 5 * SECOND));
}

#[test]
fn a_host_discards_the_files_of_a_completed_restore_but_not_of_a_failed_or_unknown_one() {
    use outrider_proto::ids::{ChunkId, JobId};
    use outrider_state::jobs::{AttemptReport, Restore, Work};

    let mut leader = TestLeader::new();
    let (vm, point) = backed_up(&mut leader.w, 1, "hv1");
    let [completed, failed] = [true, false].map(|data_safe| {
        let restore = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "copy".into());
        let job = leader.w.create(&vm, Work::Restore(Box::new(restore))).expect("created");
        let report = AttemptReport { data_safe, ..AttemptReport::default() };
        outrider_state::testing::attempt(&mut leader.w, job, report, None);
        job
    });

    let session = leader.attach_agent("hv2");
    let folders = [completed, failed, JobId::random()]
        .map(|job| rpc::RestoreFolder { job_id: job.to_string(), ..Default::default() });
    let survey = rpc::Survey { restore_folders: folders.into(), ..Default::default() };
    leader.agent_sends(&session, agent_up::What::Survey(survey));

    let request = leader.decide(|controllers, cx| controllers.survey("hv2", None, cx));
    let requests = [request.expect("the agent is attached").1];
    let [agent_down::What::Survey(request)] = to_agent(&requests, "hv2")[..] else {
        panic!("{requests:?}")
    };
    assert_eq!(request.discard, [completed.to_string()]);
}

#[test]
fn a_failed_restore_in_place_has_its_host_surveyed_at_once_and_its_write_raises_an_alarm() {
    use outrider_proto::ids::ChunkId;
    use outrider_state::jobs::{AttemptReport, Restore, Work};

    let mut leader = TestLeader::new();
    let (vm, point) = backed_up(&mut leader.w, 1, "hv1");
    let mut restore = Restore::copy(point, ChunkId([3; 32]), "hv1".into(), "vm1".into());
    (restore.options.overwrite, restore.options.keep_guid) = (true, true);
    let job = leader.w.create(&vm, Work::Restore(Box::new(restore))).expect("created");
    outrider_state::testing::attempt(&mut leader.w, job, AttemptReport::default(), None);

    let session = leader.attach_agent("hv1");
    let answer = |leader: &mut TestLeader, number, unfinished_writes| {
        let survey = rpc::Survey { number, unfinished_writes, ..Default::default() };
        leader.agent_sends(&session, agent_up::What::Survey(survey));
        leader.decide(|controllers, cx| controllers.orphan_alarms(cx)).len()
    };
    assert!(!is_surveyed_after(&mut leader, SECOND), "the welcome comes first");
    assert!(is_surveyed_after(&mut leader, SECOND));
    assert_eq!(answer(&mut leader, 1, Vec::new()), 0);
    assert!(!is_surveyed_after(&mut leader, Duration::ZERO));

    let closed = rpc::SourcesClosed { job_id: job.to_string(), lease_epoch: 1 };
    leader.agent_sends(&session, agent_up::What::Closed(closed));
    assert!(is_surveyed_after(&mut leader, Duration::ZERO));

    let write =
        rpc::UnfinishedWrite { vm: Some((&vm).into()), blocks_start: true, ..Default::default() };
    assert_eq!(answer(&mut leader, 2, vec![write]), 1);
    assert_eq!(answer(&mut leader, 2, Vec::new()), 0);
}

#[test]
fn only_the_answer_to_the_last_survey_counts_as_a_search() {
    let mut leader = TestLeader::new();
    let (vm, id) = (leader.w.vm(1, "hv1"), leader.attach_agent("hv1"));
    leader.w.backup(&vm).expect("a job waits for the VM");
    for _ in 0..2 {
        leader.decide(|controllers, cx| controllers.survey("hv1", None, cx));
    }
    let mut found = |number, found: &[&str]| {
        let found = found.iter().map(|guid| (*guid).to_owned()).collect();
        let search = Some(rpc::Search { found, cluster_hosts: Vec::new() });
        let survey = agent_up::What::Survey(rpc::Survey { number, search, ..Default::default() });
        match &leader.agent_sends(&id, survey)[..] {
            [Action::Report(event)] => match &**event {
                FollowEvent::Searched(result) => Some(result.found.clone()),
                other => panic!("{other:?}"),
            },
            _ => None,
        }
    };
    assert_eq!((found(1, &[]), found(2, &[])), (None, Some(vec![])));
    assert_eq!(found(2, &["unreadable"]), Some(vec![vm.guid]));
}

#[test]
fn damage_counts_only_after_the_node_has_compared_itself_with_the_catalogue() {
    let mut leader = TestLeader::with_storage();
    let (_, point) = backed_up(&mut leader.w, 1, "hv1");
    let report = |leader: &mut TestLeader, awaits_catalogue| {
        let points = vec![rpc::DamagedPoint {
            point_id: point.to_string(),
            missing: 1,
            is_unconfirmed: false,
        }];
        let harm = Some(rpc::Harm { points, awaits_catalogue, ..Default::default() });
        leader.report_status("s1", rpc::StorageStatus { harm, ..Default::default() });
        let actions = leader.round(Round::Dispatch);
        let catalogue =
            matches!(to_storage(&actions, "s1")[..], [storage_down::What::Catalogue(_)]);
        (catalogue, proposals(&actions).len())
    };
    assert_eq!([report(&mut leader, true), report(&mut leader, true)], [(true, 0), (false, 0)]);
    assert_eq!([report(&mut leader, false), report(&mut leader, false)], [(false, 1), (false, 0)]);
}

#[test]
fn damage_that_a_silent_node_may_refute_is_shown_as_unknown_and_is_not_relied_on() {
    use crate::alarm::AlarmCode::{PointDamaged, PointUnreadable};

    let mut leader = TestLeader::with_storage();
    let (_, point) = backed_up(&mut leader.w, 1, "hv1");
    let mut report = |node: &str, is_unconfirmed: Option<bool>| {
        let points = Vec::from_iter(is_unconfirmed.map(|is_unconfirmed| rpc::DamagedPoint {
            point_id: point.to_string(),
            missing: 1,
            is_unconfirmed,
        }));
        let harm = Some(rpc::Harm { points, ..Default::default() });
        leader.report_status(node, rpc::StorageStatus { harm, ..Default::default() });
        leader.round(Round::Dispatch);

        let state = &leader.w.state;
        let alarms = crate::alarm_rules::damage::alarms(state);
        let codes = Vec::from_iter(alarms.iter().map(|alarm| alarm.code));
        (codes, state.is_good(state.points.get(&point).expect("listed")))
    };

    assert_eq!(report("s1", Some(true)), (vec![PointUnreadable], false));
    assert_eq!(report("s2", Some(false)), (vec![PointDamaged], false));
    assert_eq!(report("s2", None), (vec![PointUnreadable], false));
    assert_eq!(report("s1", None), (vec![], true));
    assert_eq!(report("s1", Some(false)), (vec![PointDamaged], false));
}

#[test]
fn a_verification_ends_only_when_its_damage_is_in_the_state() {
    let mut leader = TestLeader::with_storage();
    let (_, point) = backed_up(&mut leader.w, 1, "hv1");
    let points =
        vec![rpc::DamagedPoint { point_id: point.to_string(), missing: 1, is_unconfirmed: false }];
    let harm = Some(rpc::Harm { points, ..Default::default() });
    let asked = vec![rpc::VerifyProgress { ended: true, ..Default::default() }];
    let scrub = Some(rpc::ScrubProgress { asked, ..Default::default() });
    leader.report_status("s1", rpc::StorageStatus { harm, scrub, ..Default::default() });
    for expected in ["mending", "done"] {
        let nodes = leader.decide(|c, cx| c.verify(rpc::VerifyOrder::default(), "s1", cx));
        assert_eq!(nodes[0].state, expected);
        leader.round(Round::Dispatch);
    }
}

#[test]
fn a_node_that_could_not_reach_the_pages_of_a_point_has_not_verified_it() {
    let mut leader = TestLeader::with_storage();
    let asked = vec![rpc::VerifyProgress { ended: true, is_cut_off: true, ..Default::default() }];
    let scrub = Some(rpc::ScrubProgress { asked, ..Default::default() });
    let harm = Some(rpc::Harm::default());
    leader.report_status("s1", rpc::StorageStatus { harm, scrub, ..Default::default() });

    let nodes = leader.decide(|c, cx| c.verify(rpc::VerifyOrder::default(), "s1", cx));
    assert_eq!(nodes[0].state, "cut off");
}

#[test]
fn each_lost_root_record_brings_one_catalogue() {
    let mut leader = TestLeader::with_storage();
    let catalogues = [0, 1, 1, 3].map(|lost_roots| {
        let harm = Some(rpc::Harm { lost_roots, ..Default::default() });
        leader.report_status("s1", rpc::StorageStatus { harm, ..Default::default() });
        let actions = leader.round(Round::Dispatch);
        matches!(to_storage(&actions, "s1")[..], [storage_down::What::Catalogue(_)])
    });
    assert_eq!(catalogues, [false, true, false, true]);
}

#[test]
fn a_running_node_gets_the_catalogue_again_after_a_recovery_and_after_a_takeover() {
    let mut leader = TestLeader::with_storage();
    let harm = Some(rpc::Harm::default());
    leader.report_status("s1", rpc::StorageStatus { harm, ..Default::default() });
    let origins = [(0, None), (1, None), (1, None), (1, Some(5))];
    let catalogues = origins.map(|(generation, taken_over_ms)| {
        leader.w.state.generation = generation;
        leader.w.state.state_backups.taken_over_ms = taken_over_ms;
        let actions = leader.round(Round::Dispatch);
        matches!(to_storage(&actions, "s1")[..], [storage_down::What::Catalogue(_)])
    });
    assert_eq!(catalogues, [false, true, false, true]);
}

#[test]
fn a_host_that_has_left_the_state_is_disconnected() {
    let mut leader = TestLeader::with_storage();
    leader.attach_agent("hv1");
    let is_closed = |leader: &mut TestLeader| {
        leader.round(Round::Dispatch).contains(&Action::CloseAgent("hv1".into()))
    };
    assert!(!is_closed(&mut leader));
    leader.w.apply(Change::ForgetHost { host: "hv1".into(), by: "ann".into(), force: true });
    assert_eq!([is_closed(&mut leader), is_closed(&mut leader)], [true, false]);
}

#[test]
fn a_verification_goes_to_its_node_and_ends_when_no_operator_polls_it() {
    let mut leader = TestLeader::with_storage();
    leader.round(Round::Announce);
    let order = rpc::VerifyOrder { id: "a".into(), manifest: Vec::new() };
    assert_eq!(
        leader.decide(|controllers, cx| controllers.verify(order.clone(), "s2", cx)).len(),
        1
    );
    let orders = |orders| {
        [Action::to_storage("s2", storage_down::What::Verify(rpc::VerifyOrders { orders }))]
    };
    assert_eq!(leader.round(Round::Announce), orders(vec![order]));
    leader.pass(HOUR);
    assert_eq!(leader.round(Round::Announce), orders(vec![]));
}

#[test]
fn ended_jobs_are_pruned_only_if_their_retention_is_limited() {
    let mut leader = TestLeader::new();
    let vm = leader.w.vm(1, "hv1");
    for _ in 0..30 {
        let job = leader.w.backup(&vm).expect("created");
        leader.w.apply(Change::Cancel { job, by: "ann".into() });
    }
    leader.pass(2 * HOUR);
    assert_eq!(leader.round(Round::Pruning), []);
    leader.settings.limits.keep_jobs_ms = millis(30 * 24 * HOUR);
    leader.pass(31 * 24 * HOUR);
    assert_eq!(proposals(&leader.round(Round::Pruning)).len(), 0, "their month has no report yet");
    leader.settings.limits.keep_jobs_ms = millis(HOUR);
    assert!(matches!(proposals(&leader.round(Round::Pruning))[..], [Change::Prune(_)]));
}

#[test]
fn an_attempt_that_ends_before_its_first_progress_report_has_a_step_and_its_counters() {
    let mut leader = TestLeader::new();
    let vm = leader.w.vm(1, "hv1");
    let lease = leader.w.leased(&vm, "hv1");
    let stats = RunStats { read_bytes: 7, ..RunStats::default() };
    let [of_another_host, of_its_host] = ["hv2", "hv1"].map(|host| {
        leader.decide(|controllers, cx| {
            controllers.attempt_finishes(host, lease, &stats, cx);
            controllers.timeline(lease.0, cx)
        })
    });
    assert!(of_another_host.steps.is_empty());
    assert_eq!((&*of_its_host.steps[0].phase, of_its_host.samples[0].read_bytes), ("finishing", 7));
}

#[test]
fn a_new_leader_lets_storage_nodes_attach_before_a_verification_calls_them_offline() {
    let mut leader = TestLeader::new();
    let order = rpc::VerifyOrder { id: "v1".into(), manifest: Vec::new() };
    for (time, expected) in [(SECOND, "waiting"), (20 * SECOND, "offline")] {
        leader.pass(time);
        let nodes = leader.decide(|controllers, cx| controllers.verify(order.clone(), "", cx));
        assert_eq!(nodes[0].state, expected);
    }
}
