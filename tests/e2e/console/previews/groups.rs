//! The previews and forms of groups, and the questions about one VM.

use outrider_api::BackupKind;
use outrider_lab::DiskSource;
use outrider_proto::role::Role;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{done, refused};
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::{Fabric, Plan};
use serde_json::{Value, json};

use crate::console::browser::{log_in, picture};
use crate::console::daily_work::{administrator, await_condition};
use crate::console::http::{console, logged_in, user};
use crate::retention::unusual_change::encrypt;

const SAVE: &str = "//main//button[@type='submit']";
const CONFIRM: &str = "(//dialog)[last()]//button[@type='submit']";

fn run(fabric: &Fabric, command: &str) -> Value {
    done(fabric, &Vec::from_iter(command.split(' ')))
}

/// The group with its retention policy; null if there is none of this name.
async fn stored(fabric: &Fabric, name: &str) -> Value {
    let list = fabric.operator.call(outrider_api::group_calls::list(), &()).await.expect("a list");

    json!(list.groups.into_iter().find(|group| group.group.name == name))
}

async fn group_of(fabric: &Fabric, vm: &str) -> String {
    fabric.operator.vm(vm).await.expect("known").group_name
}

async fn open_step(browser: &Browser, title: &str) {
    browser.click(&format!("//*[@class='wizard-steps']/button[contains(., {title:?})]")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_created_changed_and_deleted_only_as_it_was_shown() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    for vm in ["db", "web"] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
    }
    // Its name is also that of a call.
    run(&fabric, "group create preview --match db* --match web* --keep-daily 14 --keep-yearly 7");
    let browser = administrator(&mut fabric, 1280, 900).await;

    a_stale_form_keeps_the_changes_of_a_colleague(&fabric, &browser).await;
    a_new_group_names_its_overlap(&fabric, &browser).await;
    a_move_accepts_only_the_losses_that_were_shown(&fabric, &browser).await;
    a_stale_policy_of_a_vm_keeps_the_change_of_a_colleague(&fabric, &browser).await;
    a_deletion_takes_only_the_points_that_were_counted(&fabric, &browser).await;
}

async fn a_stale_form_keeps_the_changes_of_a_colleague(fabric: &Fabric, browser: &Browser) {
    browser.visit("groups/preview/edit");
    browser.shows("2 members now").await;
    browser.type_into("(//input[@name='pattern'])[2]", "w*").await;
    open_step(browser, "Retention").await;
    browser.fill("daily", "30").await;
    run(fabric, "group edit preview --keep-yearly 10 --match db* --match web* --match mail*");

    browser.click(SAVE).await;
    let differences = browser.shows_differences().await;
    assert!(differences.contains("Yearly points kept: 7 → 10"), "{differences}");
    assert_eq!(stored(fabric, "preview").await["keep"]["daily"], 14);
    let yearly = browser.script("return document.querySelector('[name=yearly]').value");
    assert_eq!(yearly.expect("a field"), "10");
    browser.shows("db*, mail*, w*").await;
    picture(browser, "stale-group-form");

    browser.confirm_twice(SAVE).await;
    browser.shows("Run now").await;
    let group = stored(fabric, "preview").await;
    assert_eq!([&group["keep"]["daily"], &group["keep"]["yearly"]], [30, 10]);
    assert_eq!(group["name_patterns"], json!(["db*", "mail*", "w*"]));
}

async fn a_new_group_names_its_overlap(fabric: &Fabric, browser: &Browser) {
    browser.visit("groups/new");
    browser.fill("name", "short").await;
    browser.choose("By a rule").await;
    browser.fill("pattern", "*b").await;
    browser.shows("These match, but stay in the group preview: db, web").await;
    picture(browser, "group-overlap");
    open_step(browser, "Retention").await;
    browser.fill("weekly", "0").await;
    browser.fill("monthly", "0").await;
    open_step(browser, "Options").await;
    browser.click("//*[contains(@class, 'plan')]//dd[.='14 daily']").await;
    fabric.vm("lab", "alpha", 4 * MIB).await;

    browser.click(SAVE).await;
    assert!(browser.shows_differences().await.contains("lab – is now included"));
    assert_eq!(stored(fabric, "short").await, Value::Null);

    browser.shows("1 member now").await;
    browser.confirm_twice(SAVE).await;
    browser.shows("Run now").await;
    assert_eq!(fabric.operator.groups().await.len(), 2);
}

async fn a_move_accepts_only_the_losses_that_were_shown(fabric: &Fabric, browser: &Browser) {
    let loss = "shortens the retention of \"web\" from 30 daily, 10 yearly to 14 daily";
    refused(fabric, &["group", "edit", "short", "--vm", "web"], loss);
    refused(fabric, &["group", "create", "new", "--vm", "web", "--keep-daily", "14"], loss);

    browser.visit("vms/web");
    browser.shows("Back up now").await;
    browser.press("More").await;
    browser.press("Move to another group").await;
    browser.select("short").await;
    browser.click(CONFIRM).await;
    browser.shows("Shorter retention (14 daily instead of 30 daily, 10 yearly): web").await;
    run(fabric, "group edit preview --lock-for 1d");

    browser.press("Apply the change").await;
    assert!(browser.shows_differences().await.contains("VMs without locks"));
    assert_eq!(group_of(fabric, "web").await, "preview");

    browser.click(CONFIRM).await;
    browser.shows("New recovery points are not locked: web").await;
    browser.confirm_twice(CONFIRM).await;
    browser.shows("Added to short").await;
    assert_eq!(group_of(fabric, "web").await, "short");
}

async fn a_stale_policy_of_a_vm_keeps_the_change_of_a_colleague(
    fabric: &Fabric,
    browser: &Browser,
) {
    browser.reload();
    browser.press("More").await;
    browser.press("Backup options").await;
    browser.click("//dialog//input[@name='policy.skip_secrets']").await;
    run(fabric, "group edit short --only-for web --accept-incomplete");

    browser.click(CONFIRM).await;
    assert!(browser.shows_differences().await.contains("With a policy of their own"));
    let policy = async || stored(fabric, "short").await["own_policies"][0]["policy"].take();
    assert_eq!(policy().await["skip_secrets"], false);

    browser.confirm_twice(CONFIRM).await;
    let policy = policy().await;
    assert_eq!([&policy["skip_secrets"], &policy["accept_incomplete"]], [true, true]);
}

async fn a_deletion_takes_only_the_points_that_were_counted(fabric: &Fabric, browser: &Browser) {
    fabric.operator.backed_up("lab", BackupKind::Full).await;
    browser.visit("groups/short");
    browser.shows("Next runs").await;
    browser.press("More").await;
    browser.press("Delete").await;
    browser.shows("1 recovery point of its workloads").await;
    browser.click("//input[@value='delete']").await;
    browser.fill("confirm", "short").await;
    browser.click(&format!("{CONFIRM}[not(@disabled)]/../../*[@class='effects']")).await;
    fabric.operator.backed_up("lab", BackupKind::Incremental).await;

    browser.press("Delete the group").await;
    assert!(browser.shows_differences().await.contains("1 → 2"));
    browser.shows("2 recovery points of its workloads").await;
    assert_eq!(fabric.operator.points("lab").await.len(), 2);
    picture(browser, "group-deletion");

    browser.confirm_twice(CONFIRM).await;
    assert_eq!(stored(fabric, "short").await, Value::Null);
    assert_eq!(fabric.operator.points("lab").await.len(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_questions_about_a_vm_do_what_they_showed_and_say_what_follows() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let disks = [40, 4].map(|size| DiskSource::Empty { size: size * MIB, block_size: 1 << 20 });
    fabric.vm_with("files", "alpha", disks.into()).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    run(&fabric, "group create servers --vm files --vm erp --every 1d");
    let browser = administrator(&mut fabric, 390, 844).await;

    run(&fabric, "vm pause files");
    run(&fabric, "group pause servers");
    browser.visit("vms/files");
    browser.press("More").await;
    browser.press("Resume").await;
    let page = browser.shows("no scheduled backups while the group servers is paused").await;
    assert!(!page.contains("continue"), "{page}");

    browser.click("(//button[.='Exclude'])[2]").await;
    browser.shows("will not hold this disk").await;
    run(&fabric, "vm exclude-disk files 1");
    browser.click(CONFIRM).await;
    browser.shows("no disk would be left").await;
    run(&fabric, "vm include-disk files 1");
    browser.confirm_twice(CONFIRM).await;
    let excluded = fabric.operator.vm("files").await.expect("known").excluded_disks;
    assert_eq!(Vec::from_iter(excluded.iter().map(|disk| disk.size_bytes)), [4 * MIB]);

    fabric.lab.delete_vm("files").await.expect("deleted");
    await_condition(&fabric, "files", "gone").await;
    browser.click("//button[starts-with(., 'Forget: ')]").await;
    browser.confirm_twice(CONFIRM).await;
    fabric.operator.vm("files").await.expect_err("it is forgotten");

    fabric.operator.backed_up("erp", BackupKind::Full).await;
    encrypt(&fabric, "erp", 20 * MIB).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;
    browser.visit("vms/erp");
    browser.press("Clear the unusual change").await;
    browser.click("//dialog//input[@name='expected']").await;
    browser.fill("confirm", "erp").await;
    browser.click(&format!("{CONFIRM}[not(@disabled)]/ancestor::dialog/h2")).await;
    run(&fabric, "vm clear-change erp --expected");
    browser.click(CONFIRM).await;
    assert!(browser.shows_differences().await.contains("Released recovery points"));
    assert!(browser.fits_its_window());
    picture(&browser, "phone-clearance");
    browser.confirm_twice(CONFIRM).await;

    let password = user(&fabric, "bob", "restore-operator").await;
    run(&fabric, "user groups bob servers");
    let scoped = Browser::open(1280, 900, false);
    log_in(&scoped, console(&mut fabric, 0).await, "bob", &password).await;
    for (page, shown) in [("groups/servers", "Next runs"), ("vms/erp", "Back up now")] {
        scoped.visit(page);
        scoped.shows(shown).await;
        let controls = "[...document.querySelectorAll('main :is(a, button)')]";
        let texts = scoped.script(&format!("return {controls}.map((one) => one.textContent)"));
        let texts = texts.expect("a page").to_string();
        for refused in ["\"Test now\"", "\"Test restore\"", "\"Restore VMs\""] {
            assert!(!texts.contains(refused), "{page}: {texts}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_preview_of_retention_names_the_second_operator_and_binds_the_change() {
    if !outrider_prerequisites::have(&["curl"]) {
        return;
    }
    let coordinator_settings = "[retention]\nsecond_approver = true\n".to_owned();
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    run(&fabric, "group create gold --match *");
    let stranger =
        Client::new(console(&mut fabric, 0).await, &fabric.identity(Role::Operator, "op"));
    let ann = logged_in(&stranger, "ann", &user(&fabric, "ann", "admin").await);

    let shorter = json!({ "group": "gold", "keep": { "daily": 7 } });
    let of_group = ann.call("POST", "/api/v1/groups/preview", &shorter);
    assert_eq!(of_group["needs"], json!(["second_operator"]));
    let locked = json!({ "group": "gold", "lock_for_ms": "3000d" });
    assert_eq!(ann.call("POST", "/api/v1/groups/preview", &locked)["needs"], json!(["long_lock"]));

    let preview = ann.ask("POST", "/api/v1/retention/preview", Some(&shorter.to_string()));
    assert_eq!(preview.json()["needs"], json!(["second_operator"]));
    let identity = preview.header("x-outrider-preview").expect("an identity");
    let confirming = ann.with(format!("x-outrider-preview: {identity}"));
    let refusal = |body| {
        let answer = confirming.ask("PATCH", "/api/v1/groups/gold/retention", Some(body));
        answer.json()["error"]["code"].clone()
    };
    assert_eq!(refusal(r#"{"daily": 1}"#), "OUT-C-0221");
    assert_eq!(refusal(r#"{"daily": 7}"#), "OUT-C-0121");
}
