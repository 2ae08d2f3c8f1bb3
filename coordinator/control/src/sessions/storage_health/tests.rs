use outrider_proto::rpc::{DiskHealth, PathFault, StorageStatus};
use outrider_proto::time::{HOUR, SECOND};
use outrider_state::Change;
use outrider_state::storage::desired_layout::LayoutChange;

use super::*;
use crate::Round;
use crate::testing::TestLeader;

fn status(probe_ms: u64, waiting_s: u64, unreachable: &[&str]) -> Option<StorageStatus> {
    let (probe_us, waiting_ms) = (vec![probe_ms * 1000; 4], waiting_s * 1000);
    let fault =
        |node: &&str| PathFault { node: (*node).into(), error: "no answer".into(), age_ms: 0 };
    Some(StorageStatus {
        disk: Some(DiskHealth {
            probe_us,
            waiting_ms,
            folders: "/data".into(),
            ..Default::default()
        }),
        peer_faults: unreachable.iter().map(fault).collect(),
        next_report_ms: 5000,
        ..Default::default()
    })
}

fn healthy() -> Option<StorageStatus> {
    status(2, 0, &[])
}

/// The nodes that are bypassed, and the alarms, after `s1`, `s2`, ... have reported for a minute.
fn after(leader: &mut TestLeader, reports: &[Option<StorageStatus>]) -> (Vec<String>, Vec<Alarm>) {
    for _ in 0..60 {
        leader.pass(SECOND);
        for (report, number) in reports.iter().zip(1..) {
            report.iter().for_each(|it| leader.report_status(&format!("s{number}"), it.clone()));
        }
        leader.round(Round::Clocks);
        leader.round(Round::Dispatch);
    }
    let nodes = leader.decide(|controllers, cx| controllers.layout(cx)).nodes;
    let bypassed = nodes.into_iter().filter(|node| !node.online).map(|node| node.name);
    (bypassed.collect(), leader.alarms(AlarmCode::StorageUnhealthy))
}

#[test]
fn one_sick_node_is_bypassed_and_gets_one_alarm_until_it_recovers() {
    let mut leader = TestLeader::with_storage();
    for (report, cause) in [
        (status(2, 20, &[]), "hangs: I/O in /data"),
        (status(200, 0, &[]), "/data takes 200 ms"),
        (None, "stopped reporting"),
        (status(2, 0, &["s1", "s3"]), "storage node s1, storage node s3 does not carry UDP"),
    ] {
        let other = status(2, 0, &["s2"]);
        let (bypassed, alarms) = after(&mut leader, &[other.clone(), report, other]);
        assert_eq!(bypassed, ["s2"], "{cause}");
        let [alarm] = &alarms[..] else { panic!("{alarms:?}") };
        assert!(alarm.object == "storage/s2" && alarm.what.contains(cause), "{alarm}");
        assert_eq!(after(&mut leader, &vec![healthy(); 3]), (vec![], vec![]));
    }
}

#[test]
fn what_nodes_share_and_a_single_path_take_no_node_out() {
    let cut = |from| status(2, 0, from);
    for (reports, alarms) in [
        ([status(900, 0, &[]), status(3000, 16, &[]), status(1500, 2, &[])], 0),
        ([healthy(), status(900, 0, &[]), status(900, 0, &[])], 0),
        ([status(2, 50, &[]), status(2, 50, &[]), status(2, 50, &[])], 3),
        ([cut(&["s2", "s3"]), cut(&["s1", "s3"]), cut(&["s1", "s2"])], 2),
        ([cut(&["s2"]), cut(&["s1"]), healthy()], 1),
        ([None, healthy(), healthy()], 0),
    ] {
        let found = after(&mut TestLeader::with_storage(), &reports);
        assert_eq!((found.0, found.1.len()), (vec![], alarms), "{reports:?}");
    }
}

#[test]
fn a_node_that_keeps_reconnecting_has_its_alarm_until_it_stays_connected() {
    let mut leader = TestLeader::with_storage();
    for alarms in [0, 0, 1, 1] {
        leader.detach_storage("s2");
        leader.attach_storage("s2");
        assert_eq!(leader.alarms(AlarmCode::StorageOffline).len(), alarms);
    }
    after(&mut leader, &vec![healthy(); 3]);
    assert_eq!(leader.alarms(AlarmCode::StorageOffline), []);
}

#[test]
fn a_pause_of_the_leader_makes_no_node_silent() {
    let mut leader = TestLeader::with_storage();
    after(&mut leader, &vec![healthy(); 3]);
    leader.pass(HOUR);
    leader.round(Round::Clocks);
    assert!(leader.controllers.sessions.health.verdicts.is_empty());
}

#[test]
fn a_hung_node_is_replaced_after_the_repair_delay_and_a_slow_one_never() {
    for (report, is_replaced) in [(status(2, 20, &[]), true), (status(30_000, 0, &[]), false)] {
        let mut leader = TestLeader::with_storage();
        leader.settings.storage.repair_delay = 30 * SECOND;
        leader.w.storage("s4", 1);
        leader.attach_storage("s4");
        leader.w.apply(Change::Layout(Box::new(LayoutChange::Apply { copies: None })));
        after(&mut leader, &[report, healthy(), healthy(), healthy()]);
        assert_eq!(leader.w.state.storage.desired.of("s1").away, is_replaced);
    }
}

#[test]
fn a_wrong_disk_type_is_an_alarm_and_takes_no_node_out() {
    let (mut leader, mut wrong) = (TestLeader::with_storage(), healthy());
    wrong.get_or_insert_default().disk.get_or_insert_default().is_misconfigured = true;
    assert_eq!(after(&mut leader, &[healthy(), wrong, healthy()]), (vec![], vec![]));
    let alarms = leader.alarms(AlarmCode::DiskTypeWrong);
    assert!(matches!(&alarms[..], [it] if it.object == "storage/s2"), "{alarms:?}");
}
