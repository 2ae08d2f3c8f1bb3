//! The first question of each morning: which backup failed, why, and how it is repeated.

use outrider_api::BackupKind;
use outrider_lab::{DiskSource, Fault, FaultKind};
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::browser::{is_open_to_all, log_in, picture};
use super::daily_work::{administrator, daily};
use super::http::{console, user};

const CAUSE: &str = "the volume is full: There is not enough space on the disk";

/// A group whose run has one success, one warning and one failure.
async fn mixed_run() -> Fabric {
    let fabric = Fabric::start(Plan::default()).await;
    for name in ["mail", "web", "SQL-1"] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    fabric.lab.add_disk("SQL-1", DiskSource::PassThrough).await.expect("a disk");
    let description = "Checkpoint operation for 'mail' failed. Could not initiate a checkpoint \
        operation: There is not enough space on the disk. (0x80070070).";
    let kind = FaultKind::JobFails {
        method: "CreateSnapshot".to_owned(),
        code: 32768,
        description: description.to_owned(),
    };
    fabric.lab.set_fault(Fault::new(kind).on_vm("mail")).await.expect("in force");

    fabric.operator.group_with("nightly", &["mail", "web", "SQL-1"], daily()).await;
    done(&fabric, &["backup", "run", "--group", "nightly"]);
    await_counts(&fabric, [1, 1, 1]).await;
    fabric
}

/// Waits until the only run has so many successes, warnings and failures.
async fn await_counts(fabric: &Fabric, wanted: [u64; 3]) -> Value {
    eventually("the run has ended", async || {
        let page = done(fabric, &["group", "runs"]);
        let run = &page["runs"][0];
        let counts = ["succeeded", "warnings", "failed"].map(|result| &run["counts"][result]);
        let is_wanted = page["total"] == 1 && json!(counts) == json!(wanted);
        if is_wanted { Ok(run.clone()) } else { Err(page.to_string()) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_backup_is_found_understood_and_retried_from_the_overview() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = mixed_run().await;
    // A backup of one VM is not a run, and hides no failure of its group.
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    let browser = administrator(&mut fabric, 1366, 900).await;

    let overview = browser.shows(&format!("mail: {CAUSE}")).await;
    for text in ["Backups of the last 24 hours", "1 failed", "1 with warnings", "1 succeeded"] {
        assert!(overview.contains(text), "{text}: {overview}");
    }
    is_open_to_all(&browser, "overview");

    browser.press("Groups").await;
    assert!(browser.shows("Last run").await.contains("1 failed"));
    browser.press("Overview").await;
    browser.click("//ol[@class='strip']//a[@class='bad']").await;
    browser.shows("Runs of").await;
    is_open_to_all(&browser, "runs");

    browser.press("nightly").await;
    let run = browser.shows("Started by").await;
    assert!(run.contains("disk SCSI 1 (a physical disk of the host)"), "{run}");
    assert!(run.contains(r#"checkpoint of VM "mail""#), "{run}");
    assert!(!run.contains("virtualization") && !run.contains("Checkpoint operation"), "{run}");
    picture(&browser, "run");
    is_open_to_all(&browser, "run");

    fabric.lab.clear_faults().await.expect("cleared");
    browser.press("Retry failed").await;
    browser.shows("1 backup has started.").await;
    let run = browser.shows("2 succeeded").await;
    assert!(run.contains("1 retried") && run.contains("Jobs that were retried"), "{run}");
    assert!(!run.contains("Retry failed"), "{run}");
    assert_eq!(await_counts(&fabric, [2, 1, 0]).await["retried"], 1);

    search_and_turn_pages(&browser).await;
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_left_its_members_out_is_told_as_it_was_and_its_day_is_not_green() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    for name in ["mail", "web"] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    fabric.operator.group_with("weekly", &["web"], daily()).await;
    fabric.operator.group_with("nightly", &["mail"], daily()).await;
    done(&fabric, &["backup", "run", "--group", "weekly", "--wait"]);

    // Only scheduled runs leave a paused VM out. This one has never been backed up.
    done(&fabric, &["vm", "pause", "mail"]);
    done(&fabric, &["group", "edit", "nightly", "--every", "5s"]);
    let run = eventually("a scheduled run has started", async || {
        let page = done(&fabric, &["group", "runs"]);
        let run = &page["runs"][0];
        if run["left_out"] == 1 { Ok(run.clone()) } else { Err(page.to_string()) }
    })
    .await;
    done(&fabric, &["group", "pause", "nightly"]);
    done(&fabric, &["vm", "resume", "mail"]);
    done(&fabric, &["group", "edit", "nightly", "--name", "evening"]);

    let id = run["run_id"].as_str().expect("an id");
    let details = done(&fabric, &["group", "runs", "--run", id]);
    assert_eq!(details["run"]["result"], "warnings");
    assert_eq!(details["omissions"][0]["reason"], "paused");

    let browser = administrator(&mut fabric, 1280, 900).await;
    for (page, colours) in
        [("runs", "warn"), ("runs?group=weekly", "good"), ("runs?failed=true", "")]
    {
        browser.visit(page);
        eventually(&format!("the strip of {page} is {colours:?}"), async || {
            let script = "return document.querySelector('.strip') && \
                [...document.querySelectorAll('.strip a:not(.plain)')].at(-1)?.className || ''";
            if browser.script(script)? == colours { Ok(()) } else { Err(browser.text()) }
        })
        .await;
    }

    browser.visit("runs?group=weekly");
    browser.click("//ol[@class='strip']//a[@class='good']").await;
    assert!(!browser.shows("Runs of").await.contains("left out"), "the day keeps the filter");
    browser.visit("runs?group=nightly");
    browser.press("Show all runs").await;
    browser.shows("nightly (now evening)").await;
    picture(&browser, "runs");

    browser.visit(&format!("runs/{id}"));
    browser.shows("It was paused.").await;
    picture(&browser, "run-left-out");
    is_open_to_all(&browser, "run");

    browser.visit("report?days=7");
    assert!(!browser.shows("Failed copies").await.contains("(UTC)"));

    // A scoped user sees the result that the run had, but not the VM that has left the group.
    let added = done(&fabric, &["user", "add", "bob", "--group", "weekly"]);
    done(&fabric, &["group", "edit", "evening", "--vm", "web", "--move", "--reduce-protection"]);
    let address = console(&mut fabric, 0).await;
    let phone = Browser::open(390, 844, true);
    log_in(&phone, address, "bob", added["password"].as_str().expect("a password")).await;
    phone.visit("runs");
    let list = phone.shows("Any group").await;
    assert!(list.contains("1 succeeded") && !list.contains("left out"), "{list}");
    picture(&phone, "runs-phone");
    phone.press("weekly").await;
    assert!(!phone.shows("no longer in your groups: 1").await.contains("web"));
    assert!(phone.fits_its_window());
}

async fn search_and_turn_pages(browser: &Browser) {
    let await_rows = async |wanted: u64| {
        eventually(&format!("{wanted} jobs are listed"), async || {
            let rows = browser.script("return document.querySelectorAll('td.main').length")?;
            if rows == wanted { Ok(()) } else { Err(browser.text()) }
        })
        .await;
    };

    browser.visit("jobs?kind=backup&offset=3");
    assert!(!browser.shows("4 to 5").await.contains(" ago"));
    browser.press("Previous").await;
    await_rows(5).await;
    browser.fill("search", "sql").await;
    await_rows(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_phone_shows_the_whole_failure_and_its_code_leads_to_the_manual() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = mixed_run().await;
    let run = await_counts(&fabric, [1, 1, 1]).await;
    let address = console(&mut fabric, 0).await;
    let password = user(&fabric, "bob", "viewer").await;
    let browser = Browser::open(390, 844, true);
    log_in(&browser, address, "bob", &password).await;

    let run_page = format!("runs/{}", run["run_id"].as_str().expect("an id"));
    let job_page = format!("jobs/{}", run["failures"][0]["job_id"].as_str().expect("an id"));
    for (page, landmark) in [
        ("", "The last 14 days"),
        ("runs", "Any group"),
        (&run_page, "Started by"),
        (&job_page, "no data kept"),
    ] {
        browser.visit(page);
        let text = browser.shows(landmark).await;
        assert!(text.contains(CAUSE) && !text.contains("Retry failed"), "{page}: {text}");
        let is_cut_off = "return [...document.querySelectorAll('.problem p, td')] \
            .some((part) => part.scrollWidth > part.clientWidth + 1)";
        assert_eq!(browser.script(is_cut_off), Ok(json!(false)), "{page}");
        assert!(browser.fits_its_window(), "{page}");
        is_open_to_all(&browser, page);
    }

    let link = browser.script("return document.querySelector('.problem a[href*=OUT-]').href");
    browser.press("Menu").await;
    browser.press("Log out").await;
    browser.shows("Log in").await;
    browser.go(link.expect("a link").as_str().expect("an address"));
    browser.shows("Error codes").await;
    let row = browser.script("return document.querySelector(':target').closest('tr').innerText");
    assert!(row.expect("a row").to_string().contains("OUT-N-"));
    assert!(browser.fits_its_window());
    is_open_to_all(&browser, "manual");
}
