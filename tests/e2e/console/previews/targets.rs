//! The forms and previews of targets, copy policies, copies and receivers.

use std::net::SocketAddr;
use std::path::PathBuf;

use outrider_api as api;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::Value;

use crate::console::browser::{is_open_to_all, log_in, picture};
use crate::console::http::{console, user};
use crate::monitoring::notifications::{http, server};
use crate::retention::lifecycle::{collected, quick};

const SUBMIT: &str = "(//dialog)[last()]//button[@type='submit']";
const ROW_COUNT: &str = "document.querySelectorAll('[aria-label=Copies] tbody tr').length";

struct Scene {
    fabric: Fabric,
    browser: Browser,
    console: SocketAddr,
}

impl Scene {
    async fn logged_in(mut fabric: Fabric) -> Self {
        let password = user(&fabric, "Ann", "admin").await;
        let browser = Browser::open(1280, 900, false);
        let console = console(&mut fabric, 0).await;
        log_in(&browser, console, "Ann", &password).await;

        Self { fabric, browser, console }
    }

    /// Runs a command whose words are separated by spaces, as a colleague would.
    fn run(&self, line: &str) -> Value {
        let words = Vec::from_iter(line.split(' ').chain(["--json"]));
        let outcome = self.fabric.operator.cli(&words);

        assert_eq!(outcome.code, Some(0), "{line}: {outcome:?}");
        outcome.json()
    }

    fn folder(&self) -> PathBuf {
        self.fabric.dir().join("nas")
    }

    fn target(&self) -> Value {
        self.run("target show nas")["target"].take()
    }

    fn copies(&self, vm: &str) -> Vec<api::OffsitePoint> {
        let points = self.run(&format!("target points nas --vm {vm}"))["points"].take();
        serde_json::from_value(points).expect("copies")
    }

    fn audited(&self, action: &str) -> usize {
        self.run("audit").to_string().matches(&format!("\"action\":\"{action}\"")).count()
    }

    async fn press_in(&self, table: &str, button: &str) {
        self.browser.click(&format!("//table[@aria-label='{table}']//button[.='{button}']")).await;
    }

    async fn refused_for(&self, difference: &str) {
        self.browser.click(SUBMIT).await;

        let differences = self.browser.shows_differences().await;
        assert!(differences.contains(difference), "{differences}");
    }

    async fn until(&self, what: &str, script: &str) {
        eventually(what, async || {
            let holds = self.browser.script(&format!("return {script}"))? == true;
            if holds { Ok(()) } else { Err(self.browser.text()) }
        })
        .await;
    }

    async fn dialog_closes(&self) {
        self.until("the dialog closes", "!document.querySelector('dialog')").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_change_of_a_target_does_what_was_shown_once() {
    if !browser::is_there() {
        return;
    }
    let fabric = Fabric::start(quick("1s")).await;
    for vm in ["web", "mail", "files"] {
        fabric.vm(vm, "alpha", 4 * MIB).await;
    }
    fabric.operator.group("gold", &["web", "mail"], PolicyChanges::default()).await;
    for vm in ["web", "mail"] {
        fabric.operator.backed_up(vm, api::BackupKind::Full).await;
    }
    let scene = Scene::logged_in(fabric).await;
    let folder = scene.folder();
    scene.run(&format!("target add nas {} --proxy http://127.0.0.1:1", folder.display()));
    scene.browser.visit("targets/nas");

    edit_the_target(&scene).await;
    add_and_edit_a_policy(&scene).await;
    turn_the_pages(&scene).await;
    open_it_on_a_phone(&scene).await;
    retrieve_a_copy(&scene).await;
    delete_copies_that_a_search_hides(&scene).await;
    fail_a_test(&scene).await;
    remove_the_policy_and_the_target(&scene).await;
}

async fn edit_the_target(scene: &Scene) {
    let browser = &scene.browser;
    browser.shows("http://127.0.0.1:1").await;
    browser.press("Edit").await;
    browser.press("More options").await;
    browser.fill("settings.proxy", "").await;
    browser.fill("settings.bandwidth", "400 Mbit/s").await;
    is_open_to_all(browser, "target form");

    scene.run("target edit nas --verify-percent 9");
    scene.refused_for("2 → 9").await;
    picture(browser, "target-differences");
    assert_eq!(scene.target()["proxy"], "http://127.0.0.1:1");

    let edits = scene.audited("change target");
    browser.confirm_twice(SUBMIT).await;
    scene.dialog_closes().await;
    browser.shows("400 Mbit/s").await;

    let target = scene.target();
    assert_eq!((&target["proxy"], &target["verify_percent"]), (&"".into(), &9.into()));
    assert_eq!(scene.audited("change target"), edits + 1);
}

async fn add_and_edit_a_policy(scene: &Scene) {
    let browser = &scene.browser;
    browser.press("Add a copy policy").await;
    browser.shows("Sends about").await;
    browser.confirm_twice(SUBMIT).await;
    scene.dialog_closes().await;
    let policies = scene.target()["policies"].take();
    assert_eq!(policies.as_array().map(Vec::len), Some(1));

    scene.press_in("Copy policies", "Edit").await;
    browser.fill("daily", "20").await;
    let yearly = ["target", "policy", "edit", "nas 1", "--keep-yearly", "10"];
    assert_eq!(scene.fabric.operator.cli(&yearly).code, Some(0));
    scene.refused_for("0 → 10").await;
    assert_eq!(scene.target()["policies"][0]["keep"]["daily"], 14);

    browser.confirm_twice(SUBMIT).await;
    scene.dialog_closes().await;
    let keep = scene.target()["policies"][0]["keep"].take();
    assert_eq!((&keep["daily"], &keep["yearly"]), (&20.into(), &10.into()));
    scene.run("target copy nas --wait");
}

async fn turn_the_pages(scene: &Scene) {
    let browser = &scene.browser;
    browser.visit("targets/nas?offset=1");
    scene.until("the oldest copy is listed", &format!("{ROW_COUNT} == 1")).await;
    browser.press("Previous").await;
    scene.until("both copies are listed", &format!("{ROW_COUNT} == 2")).await;
}

async fn open_it_on_a_phone(scene: &Scene) {
    let password = user(&scene.fabric, "Bea", "admin").await;
    let phone = Browser::open_in("de", 390, 1900, false);
    phone.go(&format!("https://{}/#/targets/nas", scene.console));
    phone.fill("name", "Bea").await;
    phone.fill("password", &password).await;
    phone.press("Anmelden").await;

    phone.click("//table[@aria-label='Kopien']//tbody//input").await;
    phone.shows("1 ausgewählt").await;
    picture(&phone, "target-phone");
    assert!(phone.fits_its_window());
}

async fn retrieve_a_copy(scene: &Scene) {
    let browser = &scene.browser;
    let id = scene.copies("web").remove(0).point_id;
    scene.run(&format!("point delete --last {id}"));
    collected(&scene.fabric).await;
    browser.shows("only off-site").await;

    scene.press_in("Copies", "Retrieve").await;
    browser.shows("This downloads").await;
    scene.run(&format!("target retrieve nas --point {id} --wait"));
    scene.refused_for("no → yes").await;
    assert_eq!(scene.audited("retrieve recovery point"), 1);

    browser.confirm_twice(SUBMIT).await;
    scene.dialog_closes().await;
    assert_eq!(scene.audited("retrieve recovery point"), 2);

    assert!(!browser.shows("web is retrieved").await.contains("only off-site"));
    let retrieved = scene.fabric.operator.points("web").await.remove(0).point_id;
    assert_ne!(retrieved, id);
    assert_eq!(scene.copies("web")[0].fabric_point_id, retrieved);
}

async fn delete_copies_that_a_search_hides(scene: &Scene) {
    let browser = &scene.browser;
    browser.click("//table[@aria-label='Copies']//input[contains(@aria-label, 'mail')]").await;
    browser.fill("search", "EB").await;
    scene.until("only one VM is listed", &format!("{ROW_COUNT} == 1")).await;
    browser.reload();
    browser.shows("1 selected").await;
    picture(browser, "target-search");

    browser.press("Delete").await;
    browser.fill("confirm", "nas").await;
    let id = scene.copies("mail").remove(0).point_id;
    scene.run(&format!("point delete --last {id}"));
    scene.refused_for("yes → no").await;
    assert_eq!(scene.copies("mail")[0].state, "kept");

    browser.confirm_twice(SUBMIT).await;
    scene.dialog_closes().await;
    assert!(scene.copies("mail").iter().all(|copy| copy.state == "expired"));
    assert_eq!(scene.copies("web")[0].state, "kept");
    scene.run("target maintain nas --wait");
}

async fn fail_a_test(scene: &Scene) {
    let browser = &scene.browser;
    let away = scene.fabric.dir().join("away");
    std::fs::rename(scene.folder(), &away).expect("renamed");
    browser.press("Test").await;
    browser.shows("failed its test").await;

    browser.visit("targets");
    scene.until("the list shows it", "!!document.querySelector('td .badge.bad')").await;
    assert_eq!(scene.target()["condition_severity"], "critical");
    scene.fabric.alarm("target-failing").await;

    std::fs::rename(away, scene.folder()).expect("renamed");
    scene.run("target test nas");
    browser.shows("idle").await;
}

async fn remove_the_policy_and_the_target(scene: &Scene) {
    let browser = &scene.browser;
    scene.run("group create silver --vm files");
    browser.visit("targets/nas");
    scene.press_in("Copy policies", "Remove").await;
    browser.fill("confirm", "nas 1").await;
    let shorter = ["target", "policy", "edit", "nas 1", "--keep-yearly", "11"];
    assert_eq!(scene.fabric.operator.cli(&shorter).code, Some(0));
    scene.refused_for("10 → 11").await;
    assert_eq!(scene.target()["policies"][0]["name"], "nas 1");
    browser.confirm_twice(SUBMIT).await;
    browser.shows("Nothing is copied until").await;

    browser.press("Remove").await;
    browser.fill("confirm", "nas").await;
    scene.run("target policy add second --group silver --to nas");
    scene.refused_for("files").await;
    assert_eq!(scene.target()["name"], "nas");
    browser.confirm_twice(SUBMIT).await;
    browser.shows("No copies are kept off-site yet").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_form_keeps_the_other_change_of_a_receiver_and_a_failed_test_shows() {
    if !browser::is_there() {
        return;
    }
    let (hook, _calls) = server(http);
    let scene = Scene::logged_in(Fabric::start(Plan::default()).await).await;
    let browser = &scene.browser;
    let stored = || scene.run("notification list")["stored"][0].take();
    let key = scene.fabric.dir().join("key");
    std::fs::write(&key, "a signing key").expect("written");
    let add = "notification add-webhook chat";
    scene.run(&format!("{add} --url http://{hook}/ --signing-key-file {}", key.display()));

    browser.visit("notifications");
    browser.press("Edit").await;
    browser.choose("Also report each restore").await;
    browser.press("More options").await;
    browser.choose("Remove: ").await;
    scene.run(&format!("{add} --replace --only backup-*"));
    scene.refused_for("backup-*").await;
    assert_eq!(stored()["settings"]["delivery"]["restores"], false);

    browser.confirm_twice(SUBMIT).await;
    browser.shows("The server has accepted").await;
    let receiver = stored();
    assert_eq!(receiver["settings"]["delivery"]["restores"], true);
    assert_eq!(receiver["settings"]["delivery"]["only"][0], "backup-*");
    assert_eq!(receiver["secrets"], serde_json::json!(["url"]));
    assert_eq!(scene.audited("set alert receiver"), 3);

    scene.run(&format!("{add} --replace --only backup-* --url http://127.0.0.1:1/"));
    browser.press("Test").await;
    browser.shows("test failed").await;
    browser.reload();
    browser.shows("test failed").await;
    picture(browser, "receiver-test-failed");
    assert_eq!(stored()["condition"], "test-failed");
    scene.fabric.alarm("alerts-failing").await;

    browser.press("Remove").await;
    browser.fill("confirm", "chat").await;
    scene.run(&format!("{add} --replace --url http://{hook}/"));
    scene.refused_for("backup-*").await;
    scene.run("notification test chat");
    assert_eq!(stored()["condition"], "ready");

    browser.confirm_twice(SUBMIT).await;
    browser.shows("Alarms are not sent anywhere yet").await;
}
