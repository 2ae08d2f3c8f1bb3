//! What pages and commands say of jobs, and the dialogs on the page of a job.

use outrider_api as api;
use outrider_lab::{HoldSpec, MigrationKind, WaitFor, When};
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{cli, done};
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::json;

use crate::console::browser::picture;
use crate::console::daily_work::administrator;
use crate::standby::host_is_lost;

const SUBMIT: &str = "//dialog//button[@type='submit']";
const ENABLED_SUBMIT: &str = "//dialog//button[@type='submit' and not(@disabled)]";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn waiting_cancelled_and_migrated_backups_are_told_alike_everywhere() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("db", "alpha", 64 * MIB).await;
    fabric.vm("web", "alpha", 64 * MIB).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    done(&fabric, &["host", "limit", "alpha", "--backups", "256KiB", "--jobs", "1"]);
    let first = fabric.operator.backup("db", api::BackupKind::Full).await;
    let running = until(&fabric, &first, "has read", |job| job.read_bytes > 0).await;
    let waiting = fabric.operator.backup("web", api::BackupKind::Full).await;

    assert!(cli(&fabric, &["status"]).stdout.contains("1 running, 1 pending"));
    assert!(cli(&fabric, &["host", "list"]).stdout.contains("1, 1 pending"));
    for (page, text) in [
        ("", "1 job is waiting"),
        ("hosts", "1, 1 waiting"),
        ("map", "Backup: waiting"),
        ("jobs?state=pending&host=alpha", "web"),
    ] {
        browser.visit(page);
        browser.shows(text).await;
        picture(&browser, &format!("waiting-{}", page.split('?').next().unwrap_or_default()));
    }

    let cancelled = fabric.operator.cancel(&first.job_id).await.expect("cancelled");
    assert!(cancelled.read_bytes >= running.read_bytes && !cancelled.host_clean, "{cancelled:?}");
    browser.visit(&format!("jobs/{}", first.job_id));

    // It may have to wait for the cleanup, or the cleanup for it.
    until(&fabric, &waiting, "has read", |job| job.read_bytes > 0).await;
    fabric.lab.migrate("web", "beta", MigrationKind::Live).await.expect("migrated");
    let migrated = fabric.operator.ended(&waiting.job_id).await;
    let of_each = Vec::from_iter(migrated.attempts.iter().map(|attempt| attempt.read_bytes));
    assert!(of_each[0] > 0 && of_each[of_each.len() - 1] > 0, "{migrated:?}");
    assert_eq!(migrated.read_bytes, of_each.iter().sum::<u64>());

    assert!(!browser.shows("host clean").await.contains("Read\n0 B"));
    assert!(cli(&fabric, &["job", "show", &first.job_id]).stdout.contains("no data, host clean"));

    fabric.coordinators[0].kill();
    fabric.coordinators[0].restart();
    let logged = until(&fabric, &first, "is known again", api::Job::has_ended).await;
    assert_eq!(logged.read_bytes, cancelled.read_bytes);
    let logged = until(&fabric, &waiting, "is known again", api::Job::has_ended).await;
    assert_eq!(logged.read_bytes, migrated.read_bytes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_names_its_point_and_its_dialogs_do_what_they_showed_once() {
    if !browser::is_there() {
        return;
    }
    let coordinator_settings = "[retention]\nread_time = '1s'\n".to_owned();
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    let point = fabric.operator.backed_up("web", api::BackupKind::Full).await;
    fabric.write("web", MIB, 2).await;
    let newer = fabric.operator.backed_up("web", api::BackupKind::Incremental).await;
    let request = api::RollbackRequest { point_id: point.point_id.clone(), ..Default::default() };
    let rollback = fabric.operator.roll_back(request).await.expect("started");
    fabric.operator.done(&rollback.job_id).await;
    let browser = administrator(&mut fabric, 390, 800).await;

    browser.visit(&format!("jobs/{}", rollback.job_id));
    let page = browser.shows("no, it stays off").await;
    assert!(page.contains(&point.point_id[..8]) && page.contains("alpha"), "{page}");
    assert!(browser.fits_its_window());
    picture(&browser, "rollback-job");
    going_back_is_bound_to_its_plan(&fabric, &browser).await;

    eventually("the point is deleted", async || {
        let outcome = cli(&fabric, &["point", "delete", &point.point_id]);
        if outcome.code == Some(0) { Ok(()) } else { Err(format!("{outcome:?}")) }
    })
    .await;
    let job = fabric.operator.job(&rollback.job_id).await.expect("kept");
    assert_eq!((job.point_taken_unix_ms, job.point_exists), (point.taken_unix_ms, false));
    let shown = cli(&fabric, &["job", "show", &job.job_id]).stdout;
    for line in ["host        alpha", "starts vm   no", "the point is not in the fabric now"] {
        assert!(shown.contains(line), "{shown}");
    }
    browser.visit(&format!("jobs/{}", job.job_id));
    browser.shows("not in the fabric now").await;

    a_stale_cancellation_stops_no_cleanup(&mut fabric, &browser, &newer).await;
}

async fn going_back_is_bound_to_its_plan(fabric: &Fabric, browser: &Browser) {
    let rollbacks = async || {
        let jobs = fabric.operator.jobs("web").await;
        Vec::from_iter(jobs.into_iter().filter(|job| job.job_type == api::JobType::Rollback))
    };

    browser.press("Go back").await;
    browser.shows("Overwrites “web” on alpha").await;
    browser.fill("confirm", "web").await;
    eventually("the VM has moved", async || {
        let migration = fabric.lab.migrate("web", "beta", MigrationKind::Quick).await;
        migration.map(drop).map_err(|error| error.to_string())
    })
    .await;
    fabric.operator.placed_on("web", "beta").await;
    browser.click(ENABLED_SUBMIT).await;
    assert!(browser.shows_differences().await.contains("beta"));
    assert_eq!(rollbacks().await.len(), 1);

    browser.confirm_twice(SUBMIT).await;
    let both = rollbacks().await;
    assert_eq!(both.len(), 2);
    fabric.operator.done(&both[0].job_id).await;
}

async fn a_stale_cancellation_stops_no_cleanup(
    fabric: &mut Fabric,
    browser: &Browser,
    point: &api::RecoveryPoint,
) {
    let method = "ImportSystemDefinition".to_owned();
    let spec = HoldSpec { method, vm: None, host: None, when: When::Before };
    let hold = fabric.lab.hold(spec).await.expect("a hold");
    let request = json!({"point_id": point.point_id, "name": "copy", "to_host": "alpha"});
    let request = serde_json::from_value(request).expect("a request");
    let restore = fabric.operator.restore(request).await.expect("started");
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("it gets there");

    browser.visit(&format!("jobs/{}", restore.job_id));
    browser.shows("web → copy").await;
    browser.press("Cancel").await;
    browser.shows("Outrider cleans up on the host").await;

    fabric.agent("alpha").kill();
    host_is_lost(fabric, "alpha").await;
    fabric.operator.cancel(&restore.job_id).await.expect("cancelled");
    browser.click(SUBMIT).await;
    assert!(browser.shows_differences().await.contains("Is cleaning up"));
    assert!(!fabric.operator.job(&restore.job_id).await.expect("kept").has_ended());

    browser.confirm_twice(SUBMIT).await;
    assert_eq!(fabric.operator.ended(&restore.job_id).await.state, "cancelled");
}

async fn until(
    fabric: &Fabric,
    job: &api::Job,
    what: &str,
    holds: impl Fn(&api::Job) -> bool,
) -> api::Job {
    eventually(&format!("the job {what}"), async || {
        let job = fabric.operator.job(&job.job_id).await.map_err(|error| error.to_string())?;
        if holds(&job) { Ok(job) } else { Err(format!("{job:?}")) }
    })
    .await
}
