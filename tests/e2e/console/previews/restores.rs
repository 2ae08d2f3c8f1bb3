//! The previews of restores, and the choices of their pages.

use outrider_api::{self as api, BackupKind};
use outrider_lab::{DiskSource, MigrationKind};
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use crate::console::browser::{is_open_to_all, log_in, picture};
use crate::console::daily_work::administrator;
use crate::console::http::{console, logged_in, user};

const START: &str = "//main//button[@type='submit' and not(@disabled)]";
const CONFIRM: &str = "//dialog//button[@type='submit' and not(@disabled)]";
const VMS: [&str; 2] = ["erp", "web"];

/// Both VMs are on alpha and in the group gold, and have one point.
async fn site() -> Fabric {
    let fabric = Fabric::start(Plan::default()).await;

    for vm in VMS {
        fabric.vm(vm, "alpha", 4 * MIB).await;
    }
    fabric.operator.group("gold", &VMS, PolicyChanges::default()).await;
    for vm in VMS {
        fabric.operator.backed_up(vm, BackupKind::Full).await;
    }
    fabric
}

/// Waits until the jobs of this type have succeeded, and returns their number.
async fn finished(fabric: &Fabric, job_type: &str) -> usize {
    let list = done(fabric, &["job", "list"]);
    let mut jobs = list["jobs"].as_array().expect("a list").clone();
    jobs.retain(|job| job["type"] == job_type);

    for job in &jobs {
        fabric.operator.done(job["job_id"].as_str().expect("an id")).await;
    }
    jobs.len()
}

async fn migrate(fabric: &Fabric, vm: &str, host: &str) {
    fabric.lab.migrate(vm, host, MigrationKind::Live).await.expect("moved");
    fabric.operator.placed_on(vm, host).await;
}

fn value_of(browser: &Browser, name: &str) -> String {
    let script = format!("return document.querySelector('main form').elements.{name}.value");
    browser.script(&script).expect("a field").as_str().expect("text").to_owned()
}

async fn choose_point(browser: &Browser, point: &api::RecoveryPoint) {
    let option = format!("document.querySelector('option[value=\"{}\"]')", point.point_id);
    let text = eventually("the point is offered", async || {
        browser.script(&format!("return {option}.textContent"))
    })
    .await;

    browser.select(text.as_str().expect("text")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plans_for_one_vm_are_carried_out_as_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = site().await;
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.visit("restore/web");
    let plan = browser.shows("“web restored” on alpha").await;
    assert!(plan.contains("The VM stays off afterwards"), "{plan}");
    migrate(&fabric, "web", "beta").await;
    browser.click(START).await;
    assert!(browser.shows_differences().await.contains("alpha → beta"));
    browser.shows("“web restored” on beta").await;
    picture(&browser, "restore-changed");
    assert_eq!(finished(&fabric, "restore").await, 0);
    browser.confirm_twice(START).await;
    assert_eq!(finished(&fabric, "restore").await, 1);

    browser.visit("restore/web/disk");
    browser.shows("on beta.").await;
    is_open_to_all(&browser, "the plan of a disk");
    migrate(&fabric, "web", "alpha").await;
    browser.click(START).await;
    assert!(browser.shows_differences().await.contains("beta → alpha"));
    browser.shows("on alpha.").await;
    picture(&browser, "restore-disk");
    assert_eq!(finished(&fabric, "disk_restore").await, 0);
    browser.confirm_twice(START).await;
    assert_eq!(finished(&fabric, "disk_restore").await, 1);

    browser.visit("restore/erp");
    browser.shows("“erp restored” on alpha").await;
    browser.press("Roll back").await;
    browser.shows("Rolls back “erp” on alpha").await;
    migrate(&fabric, "erp", "beta").await;
    browser.type_into("//dialog//input[@name='confirm']", "erp").await;
    browser.click(CONFIRM).await;
    assert!(browser.shows_differences().await.contains("alpha → beta"));
    browser.shows("Rolls back “erp” on beta").await;
    picture(&browser, "rollback-changed");
    assert_eq!(finished(&fabric, "rollback").await, 0);
    browser.confirm_twice(CONFIRM).await;
    assert_eq!(finished(&fabric, "rollback").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_plans_for_many_vms_are_carried_out_as_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = site().await;
    let browser = administrator(&mut fabric, 1280, 900).await;

    browser.visit("vms/web");
    browser.press("Test now").await;
    browser.choose("Restore it without starting it").await;
    browser.click(&format!("{CONFIRM}/ancestor::dialog/h2")).await;
    let newer = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    browser.click(CONFIRM).await;
    assert!(browser.shows_differences().await.contains(&newer.point_id[..8]));
    picture(&browser, "test-restore-changed");
    assert_eq!(finished(&fabric, "test_restore").await, 0);
    browser.confirm_twice(CONFIRM).await;
    assert_eq!(finished(&fabric, "test_restore").await, 1);

    // The selection and its points survive a search, a backup and a reload.
    browser.visit("restore?group=gold");
    browser.choose("As new VMs").await;
    browser.shows("Restore 2 VMs").await;
    browser.fill("tree-search", "no such name").await;
    browser.shows("Nothing matches").await;
    let newest = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    browser.reload();
    let plan = browser.shows("Restore 2 VMs").await;
    assert!(plan.contains(&newer.point_id[..8]) && plan.contains("stays off"), "{plan}");
    is_open_to_all(&browser, "the plan of many VMs");

    browser.click("//li[.//strong='web restored']//button[.='Recovery point']").await;
    choose_point(&browser, &newest).await;
    browser.click(CONFIRM).await;
    browser.shows(&newest.point_id[..8]).await;
    browser.click(&format!("{START}/ancestor::section/h2")).await;

    let erp_point = fabric.operator.points("erp").await.remove(0);
    let copy = copy_to(&erp_point, "alpha", "erp restored");
    restored(&fabric, api::RestoreRequest { power_on: false, ..copy }).await;
    browser.click(START).await;
    assert!(browser.shows_differences().await.contains("erp – is no longer included"));
    browser.shows("Restore 1 VM").await;
    picture(&browser, "restore-many-changed");
    assert_eq!(finished(&fabric, "restore").await, 1);
    browser.confirm_twice(START).await;
    assert_eq!(finished(&fabric, "restore").await, 2);

    // A copy that was deleted can be made again.
    fabric.lab.delete_vm("web restored").await.expect("deleted");
    let dry_run = ["restore", "--group", "gold", "--name", "* restored", "--dry-run"];
    eventually("the copy counts as deleted", async || {
        let plan = fabric.operator.cli(&[&["--json"], &dry_run[..]].concat()).json();
        let state = &plan["plan"]["restores"][1]["state"];
        if state == "restore" { Ok(()) } else { Err(plan.to_string()) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_choice_survives_a_reload_and_is_never_replaced_by_another() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = site().await;
    let first = fabric.operator.points("web").await.remove(0);
    let browser = administrator(&mut fabric, 390, 844).await;

    browser.visit("restore/web");
    browser.choose("In place").await;
    browser.shows("web on alpha is replaced").await;
    let second = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    browser.visit("jobs");
    browser.back();
    browser.reload();
    browser.shows("web on alpha is replaced").await;
    assert_eq!(value_of(&browser, "point"), first.point_id);
    assert!(browser.fits_its_window());

    done(&fabric, &["point", "delete", &first.point_id]);
    browser.reload();
    browser.shows("The chosen recovery point no longer exists").await;
    assert_eq!(value_of(&browser, "point"), "");

    browser.visit(&format!("restore/web/disk?point={}&disk=another", second.point_id));
    browser.shows("does not have the chosen disk").await;
    assert_eq!(value_of(&browser, "disk"), "");

    // The id decides, wherever the disk was attached.
    browser.visit(&format!("restore/web/disk?disk={}&slot=other", second.disks[0].disk_id));
    browser.shows("is written into a new folder").await;
    assert_eq!(value_of(&browser, "disk"), "1");

    let disk = || DiskSource::Empty { size: 4 * MIB, block_size: 1 << 20 };
    fabric.vm_with("files", "alpha", vec![disk(), disk()]).await;
    fabric.operator.group("silver", &["files"], PolicyChanges::default()).await;
    let older = fabric.operator.backed_up("files", BackupKind::Full).await;
    fabric.operator.backed_up("files", BackupKind::Incremental).await;
    browser.visit("restore/files/disk");
    browser.select("Disk 2 (SCSI 1) · 4.0 MiB").await;
    choose_point(&browser, &older).await;
    browser.reload();
    browser.shows("Disk 2 (SCSI 1) · 4.0 MiB is written").await;
    assert_eq!(value_of(&browser, "point"), older.point_id);

    browser.visit("restore?group=gold&place=replace");
    browser.shows("Restore 2 VMs").await;
    assert!(browser.fits_its_window());
    picture(&browser, "restore-many-phone");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_requests_without_a_preview_make_one_vm_of_a_name() {
    let fabric = site().await;
    let start = async |vm: &str| {
        let vms = api::BulkRestoreVm::list(&[vm.to_owned()], &[]);
        let options = api::RestoreRequest { name: "copy".into(), ..Default::default() };
        let request = api::BulkRestoreRequest { vms, options, ..Default::default() };

        fabric.operator.call(api::restore_calls::start_bulk(), &request).await.expect("planned")
    };

    tokio::join!(start("web"), start("web"), start("erp"));

    assert_eq!(finished(&fabric, "restore").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_confirmation_keeps_to_the_points_and_the_obstacles_of_its_plan() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let mut fabric = site().await;
    let address = console(&mut fabric, 0).await;
    let stranger = Client::new(address, &fabric.identity(Role::Operator, "op"));
    let ann = logged_in(&stranger, "ann", &user(&fabric, "ann", "restore-operator").await);
    let post = |client: &Client, path: &str, body: &Value| {
        let answer = client.ask("POST", &format!("/api/v1{path}"), Some(&body.to_string()));
        let identity = answer.header(api::PREVIEW_HEADER).unwrap_or_default();
        (answer.json(), ann.with(format!("{}: {identity}", api::PREVIEW_HEADER)))
    };

    let rollbacks = json!({ "group": "gold" });
    let (_, confirming) = post(&ann, "/rollbacks/bulk/plan?skip_preview=true", &rollbacks);
    let newer = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    let (refusal, _) = post(&confirming, "/rollbacks/bulk", &rollbacks);
    assert_eq!(refusal["error"]["differences"][0]["now"], newer.point_id, "{refusal}");
    assert_eq!(finished(&fabric, "rollback").await, 0);

    // Only the host knows which switches it has.
    let vms = json!([{ "vm": "erp", "switches": { "*": "missing" } }, { "vm": "web" }]);
    let copies = json!({ "vms": vms, "options": { "name": "* copy" } });
    let (preview, confirming) = post(&ann, "/restores/bulk/plan", &copies);
    assert_eq!(preview["plan"]["restores"][0]["state"], "blocked", "{preview}");
    let (started, _) = post(&confirming, "/restores/bulk", &copies);
    assert_eq!(started["jobs"][0]["vm_name"], "web", "{started}");
    assert_eq!(finished(&fabric, "restore").await, 1);

    // A colleague is quicker, with another point.
    let older = fabric.operator.points("web").await.remove(0);
    let rollback = json!({ "point_id": older.point_id });
    let (_, confirming) = post(&ann, "/rollbacks/plan", &rollback);
    post(&ann, "/rollbacks", &json!({ "point_id": newer.point_id }));
    assert_eq!(finished(&fabric, "rollback").await, 1);
    let (refusal, _) = post(&confirming, "/rollbacks", &rollback);
    assert_eq!(refusal["error"]["differences"][0]["key"], "restored_unix_ms", "{refusal}");
    assert_eq!(finished(&fabric, "rollback").await, 1);

    // The same plan is open in two tabs.
    let disk = json!({ "vm": "erp", "disk": "1", "attach_to": "erp" });
    let [first, second] = [(); 2].map(|()| post(&ann, "/restores/disk/plan", &disk).1);
    post(&first, "/restores/disk", &disk);
    assert_eq!(finished(&fabric, "disk_restore").await, 1);
    let (refusal, _) = post(&second, "/restores/disk", &disk);
    assert_eq!(refusal["error"]["differences"][0]["key"], "restored_unix_ms", "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_scoped_user_is_offered_only_restores_and_links_that_work() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = site().await;
    let password = user(&fabric, "bob", "restore-operator").await;
    done(&fabric, &["user", "groups", "bob", "gold"]);
    let browser = Browser::open(1280, 900, false);
    log_in(&browser, console(&mut fabric, 0).await, "bob", &password).await;

    browser.visit("vms/web");
    let page = browser.shows("Roll back").await;
    assert!(!page.contains("Restore VMs") && !page.contains("Test now"), "{page}");

    browser.visit("restore/web");
    browser.click(START).await;
    browser.shows("is in no group that you can see").await;
}
