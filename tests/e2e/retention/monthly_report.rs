//! The report on a month outlasts the recovery points that it describes.

use std::time::SystemTime;

use jiff::tz::TimeZone;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use outrider_tests::command::{cli, done, refused};
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, eventually};

use super::lifecycle::quick;
use super::locks::{back_up, libfaketime, started, with_clock};
use crate::monitoring::notifications::{message, server, smtp};

/// An outage begins at the leader's last record, so there must be one. Until a miss is recorded, each
/// report dates it to the present.
async fn wait_for_recorded_miss(fabric: &Fabric) {
    eventually("the missed objective is recorded", async || {
        let report = done(fabric, &["report"])["report"].take();
        let vms = report["vms"].as_array().expect("a list");

        let mut misses = vms.iter().map(|vm| &vm["missed_objectives"][0]);
        let is_recorded = misses.any(|miss| miss["from_unix_ms"] != miss["to_unix_ms"]);
        if is_recorded { Ok(()) } else { Err(report.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_month_is_reported_by_mail_and_its_report_stays_as_it_was() {
    if !std::path::Path::new(&libfaketime()).exists() {
        outrider_prerequisites::missing("libfaketime");
        return;
    }
    let (mail_server, mails) = server(smtp);
    let mut fabric = started(quick("1s")).await;
    // This objective is missed even if the month ends before the next run.
    done(&fabric, &["group", "edit", "g", "--max-point-age", "1s"]);
    let point = back_up(&fabric).await;
    let taken =
        jiff::Timestamp::from_millisecond(point.taken_unix_ms.cast_signed()).expect("a time");
    let month = taken.to_zoned_datetime(TimeZone::UTC).strftime("%Y-%m").to_string();
    restored(&fabric, copy_to(&point, "beta", "trial")).await;
    done(&fabric, &["group", "create", "<b>&", "--match", "trial"]);
    let receiver = format!(
        "notification add-mail audit --server {mail_server} --encryption none --from o@example.com --to a@example.com --monthly-report"
    );
    done(&fabric, &receiver.split(' ').collect::<Vec<_>>());
    let html = cli(&fabric, &["report", "--html"]).stdout;
    assert!(html.contains("&lt;b&gt;&amp;") && !html.contains("<b>&"), "{html}");
    refused(&fabric, &["report", "--month", "1999-01"], "1999-01");
    wait_for_recorded_miss(&fabric).await;

    let members = [
        (Role::Coordinator, "c1"),
        (Role::Storage, "s1"),
        (Role::Node, "alpha"),
        (Role::Node, "beta"),
        (Role::Operator, "op"),
    ];
    for (role, name) in members {
        let issued = fabric.ca.issue_between(
            role,
            name,
            SystemTime::now() - DAY,
            SystemTime::now() + 365 * DAY,
        );
        issued.expect("issued").save(&fabric.identity(role, name)).expect("saved");
    }
    fabric.coordinators[0].stop().await;
    fabric.storage[0].start_as(with_clock("+31d"));
    fabric.agents.iter_mut().for_each(|agent| agent.start_as(with_clock("+31d")));
    fabric.coordinators[0].start_as(with_clock("+31d"));
    assert!(message(&mails, "backup report for").await.contains("text/html"));
    let kept = || done(&fabric, &["report", "--month", &month])["report"].take();
    let report = kept();
    let ledger = report["vms"].as_array().expect("a list").iter().find(|vm| vm["name"] == "ledger");
    assert_eq!(ledger.expect("reported")["recovery"]["point_unix_ms"], point.taken_unix_ms);
    assert_eq!(report["outages"][0]["to_unix_ms"], report["to_unix_ms"], "{report}");
    let text = cli(&fabric, &["report", "--month", &month]).stdout;
    assert!(text.starts_with("Not ") && text.contains("- No coordinator ran from"), "{text}");

    done(&fabric, &["point", "delete", &point.point_id, "--last"]);
    assert_eq!(kept()["vms"], report["vms"]);
}
