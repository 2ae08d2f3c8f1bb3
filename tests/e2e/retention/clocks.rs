//! All roles share one wrong clock, which is then corrected.

use std::time::{Duration, SystemTime};

use outrider_process::identity::Identity;
use outrider_process::secret::kek::load_kek;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_tests::command::done;
use outrider_tests::{Fabric, eventually};

use super::lifecycle::quick;
use super::locks::{back_up, libfaketime, started, why, with_clock};

async fn restart_all(fabric: &mut Fabric, offset: &str) {
    fabric.coordinators[0].stop().await;
    fabric.agents.iter_mut().for_each(|agent| agent.start_as(with_clock(offset)));
    fabric.storage[0].start_as(with_clock(offset));
    fabric.coordinators[0].start_as(with_clock(offset));
    fabric.coordinators[0].ready().await;
    fabric.settled().await;
}

async fn alarm_is(fabric: &Fabric, expected: bool) {
    eventually("the alarm follows the clock", async || {
        let alarms = fabric.operator.status().await.map_err(|e| e.to_string())?.alarm_list;
        let is_active = alarms.iter().any(|alarm| alarm.code == "clock-behind");
        if is_active == expected { Ok(()) } else { Err(format!("{alarms:?}")) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_and_deleted_points_outlast_a_clock_that_was_ahead() {
    if !std::path::Path::new(&libfaketime()).exists() {
        outrider_prerequisites::missing("libfaketime");
        return;
    }
    let mut fabric = started(quick("1h")).await;
    let deleted = back_up(&fabric).await;
    done(&fabric, &["point", "delete", &deleted.point_id, "--last"]);
    let kek = load_kek(&fabric.dir().join("kek")).expect("a key");
    let members = [(Role::Coordinator, "c1"), (Role::Storage, "s1"), (Role::Node, "alpha")];
    let folders = members.map(|(role, name)| fabric.identity(role, name));
    fabric.ca.renewal(&kek).expect("a CA").save_renewal(&folders[0]).expect("saved");
    fabric.ca.enrolment(&kek).expect("a CA").save(&folders[0]).expect("saved");
    let validity =
        |at: usize| Identity::load(&folders[at]).expect("valid by the right clock").validity();
    let ends: [Duration; 3] = std::array::from_fn(|at| validity(at).end());

    restart_all(&mut fabric, "+20h").await;
    eventually("all roles renew their certificates", async || {
        let old = (0..ends.len()).find(|at| validity(*at).end() == ends[*at]);
        old.map_or(Ok(()), |at| Err(format!("{:?}", members[at])))
    })
    .await;
    assert_eq!(validity(0).length(), DAY);
    let ahead = back_up(&fabric).await;

    // The coordinator also replaces a certificate that is not valid yet.
    let start = SystemTime::now() + DAY;
    let future = fabric.ca.issue_between(Role::Coordinator, "c1", start, start + DAY);
    future.expect("issued").save(&folders[0]).expect("saved");
    restart_all(&mut fabric, "+0").await;
    alarm_is(&fabric, true).await;
    assert_eq!(done(&fabric, &["fabric", "confirm-clock"])["misdated_points"], 1);
    alarm_is(&fabric, false).await;
    done(&fabric, &["group", "retention", "set", "g", "--keep-daily", "3"]);
    assert!(why(&fabric, &ahead).to_string().contains("a wrong clock may have dated it"));
    done(&fabric, &["point", "undelete", &deleted.point_id]);
    fabric.assert_restores_exactly(&deleted, "beta").await;
}
