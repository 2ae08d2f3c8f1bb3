//! The console in a browser: Chromium against a real fabric.

use std::path::PathBuf;

use outrider_api as api;
use outrider_proto::role::Role;
use outrider_proto::time::DAY_MS;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::fabric::MIB;
use outrider_tests::https::Client;
use outrider_tests::operator::every;
use outrider_tests::{Fabric, Plan, eventually};

use crate::console::http::{console, logged_in, user};
use crate::monitoring::notifications::{http, message, server};

/// Markup in a name must be displayed, not executed.
const VM: &str = "web <img src=x onerror=document.title='run'>";

/// Opens the console and logs in.
pub(crate) async fn log_in(
    browser: &Browser,
    place: std::net::SocketAddr,
    name: &str,
    password: &str,
) {
    browser.go(&format!("https://{place}/"));
    browser.fill("name", name).await;
    browser.fill("password", password).await;
    browser.press("Log in").await;
    browser.shows("Alarms").await;
}

/// Fails if something on the page hinders people with disabilities.
pub(crate) fn is_open_to_all(browser: &Browser, page: &str) {
    assert_eq!(browser.barriers().unwrap_or_default(), Vec::<String>::new(), "{page}");
}

/// Finds `/etc/fstab` in the newest recovery point of a VM, and returns its download.
pub(crate) async fn find_fstab(
    place: std::net::SocketAddr,
    name: &str,
    password: &str,
    vm: &str,
) -> serde_json::Value {
    let browser = search_fstab(place, name, password, vm).await;
    picture(&browser, "files");
    is_open_to_all(&browser, "files");
    let download =
        "return fetch(document.querySelector('td a[download]').href).then((file) => file.text())";
    browser.script(download).expect("a download")
}

/// Restores that file into `/srv` of the VM.
pub(crate) async fn restore_fstab(
    place: std::net::SocketAddr,
    name: &str,
    password: &str,
    vm: &str,
) {
    let browser = search_fstab(place, name, password, vm).await;
    browser.press("Restore into VM").await;
    browser.fill("folder", "/srv").await;
    picture(&browser, "into-vm");
    is_open_to_all(&browser, "into-vm");
    browser.press("Copy").await;
    browser.shows("/etc/fstab to /srv/outrider-").await;
    picture(&browser, "into-vm-job");
}

async fn search_fstab(
    place: std::net::SocketAddr,
    name: &str,
    password: &str,
    vm: &str,
) -> Browser {
    let browser = Browser::open(1024, 768, false);
    log_in(&browser, place, name, password).await;
    browser.press(vm).await;
    browser.press("Files").await;
    browser.fill("search", "fstab").await;
    browser.reach("Find").await;
    browser.shows("/etc/fstab").await;
    browser
}

/// Saves a screenshot if `OUTRIDER_PICTURES` names a folder.
pub(crate) fn picture(browser: &Browser, name: &str) {
    if let Some(folder) = std::env::var_os("OUTRIDER_PICTURES") {
        browser.picture(&PathBuf::from(folder).join(format!("{name}.png")));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_is_backed_up_and_restored_in_three_clicks_from_the_first_screen() {
    if !browser::is_there() {
        return;
    }
    let (hook, calls) = server(http);
    let coordinator_settings =
        format!("[alerts]\nrestores = true\nwebhooks = [{{ url = 'http://{hook}/' }}]");
    let mut fabric = Fabric::start(Plan { coordinator_settings, ..Plan::default() }).await;
    fabric.vm(VM, "alpha", 16 * MIB).await;
    fabric.operator.group_with("servers", &[VM], every(DAY_MS)).await;
    let place = console(&mut fabric, 0).await;
    let password = user(&fabric, "Ann", "admin").await;
    let browser = Browser::open(1440, 900, false);
    log_in(&browser, place, "Ann", &password).await;

    browser.shows(VM).await;
    is_open_to_all(&browser, "overview");
    browser.reach(&format!("Back up now: {VM}")).await;
    browser.shows("The backup has started.").await;
    let point = eventually("there is a recovery point", async || {
        let points = fabric.operator.points(VM).await;
        points.into_iter().next().ok_or_else(|| "none yet".to_owned())
    })
    .await;

    // The page updates without a reload.
    browser.shows("The workload can be restored").await;
    picture(&browser, "overview");
    browser.press("Restore").await;
    browser.shows("restored” on alpha").await;
    picture(&browser, "restore");
    is_open_to_all(&browser, "restore");
    browser.click("//button[@type='submit'][not(@disabled)]").await;
    let text = browser.shows("The virtual machine is restored").await;
    assert!(text.contains(VM), "{text}");
    picture(&browser, "job");

    let copy = fabric.seen(&format!("{VM} restored")).await;
    assert_eq!(copy.host, "alpha");
    fabric.assert_disks_are(&copy, &point).await;
    assert!(message(&calls, "Outrider: restore of").await.contains(&point.point_id));

    // The search keeps the focus while its results change.
    browser.press("Workloads").await;
    browser.fill("search", "no such name").await;
    browser.shows("Nothing matches").await;
    assert_eq!(browser.script("return document.activeElement.name").expect("a field"), "search");

    browser.press("Notifications").await;
    browser.press("Send a test message").await;
    browser.shows("Sent: webhook 127.0.0.1").await;
    message(&calls, "This is a test").await;
    picture(&browser, "notifications");
    is_open_to_all(&browser, "notifications");

    // While answers break off, the console says so. A page that could not load then comes by itself.
    let broken = "new Response(new ReadableStream({ pull: (body) => body.error() }))";
    browser.script(&format!("realFetch = fetch; fetch = async () => {broken}")).expect("a page");
    browser.press("Send a test message").await;
    browser.shows("may have carried out the request").await;
    browser.visit(&format!("restore/{}", fabric.seen(VM).await.id));
    browser.shows("Check the connection").await;
    browser.script("fetch = realFetch").expect("a page");
    browser.click("//input[@value='replace']").await;
    let plan = browser.shows("Will be deleted").await;
    assert!(plan.contains(&*fabric.seen(VM).await.disks[0].chain[0].to_string_lossy()), "{plan}");
    picture(&browser, "restore-in-place");
    is_open_to_all(&browser, "restore in place");
    let restores = calls.lock().iter().filter(|m| m.contains("restore of")).count();
    assert_eq!(restores, 1);
    assert_ne!(browser.script("return document.title").expect("a title"), "run");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_viewer_on_a_phone_sees_everything_and_is_offered_no_changes() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("mail", "beta", 16 * MIB).await;
    fabric.operator.group("servers", &["mail"], PolicyChanges::default()).await;
    fabric.operator.backed_up("mail", api::BackupKind::Full).await;
    let place = console(&mut fabric, 0).await;
    let password = user(&fabric, "bob", "viewer").await;
    let browser = Browser::open(390, 844, true);
    log_in(&browser, place, "bob", &password).await;
    browser.press("Menu").await;

    for (page, shown) in [
        ("", "Protection over time"),
        ("map", "Job running"),
        ("vms", "Any condition"),
        ("vms/mail", "Backup statistics"),
        ("jobs", "completed"),
        ("groups", "when asked"),
        ("groups/servers", "Next runs"),
        ("storage", "s1"),
        ("restore/mail", "Your role or your groups do not allow this."),
    ] {
        browser.visit(page);
        let text = browser.shows(shown).await;
        for offered in ["Back up now", "Cancel", "Run now", "Users", "More", "Exclude"] {
            assert!(
                !text.replace("Cancelled", "").contains(offered),
                "{page} offers {offered:?}: {text}"
            );
        }
        assert!(browser.fits_its_window(), "{page}");
        is_open_to_all(&browser, page);
        picture(&browser, &format!("phone-{}", page.replace('/', "-")));
    }
    // The API also refuses what the page does not offer.
    let refused = browser.script(
        "return fetch('/api/v1/backups', { method: 'POST', body: '{\"vm\": \"mail\"}', headers: \
         { 'content-type': 'application/json' } }).then((answer) => answer.status)",
    );
    assert_eq!(refused.expect("an answer"), 403);
}

/// A name that a spreadsheet would evaluate.
const FORMULA: &str = "=1+2";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_is_made_in_the_browser_and_reported_and_deleted_with_a_question() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(FORMULA, "alpha", 16 * MIB).await;
    fabric.vm("lab", "alpha", 16 * MIB).await;
    let place = console(&mut fabric, 0).await;
    let password = user(&fabric, "root", "admin").await;
    let browser = Browser::open(1440, 900, false);
    log_in(&browser, place, "root", &password).await;

    browser.press("Groups").await;
    browser.press("New group").await;
    browser.shows("2 members now").await;
    browser.fill("name", "nightly").await;
    browser.choose("By a rule").await;
    browser.select("Name is not").await;
    browser.fill("pattern", "lab").await;
    browser.press("Add a condition").await;
    browser.select("Host is").await;
    browser.type_into("(//input[@name='pattern'])[2]", "al*").await;
    browser.shows("1 member now").await;
    is_open_to_all(&browser, "members");

    browser.press("Next").await;
    browser.select("Written as a rule").await;
    browser.fill("rule", "sometimes").await;
    browser.shows("sometimes").await;
    browser.press("Next").await;
    browser.choose("Seven years").await;
    browser.shows("reaching back 7 years").await;
    is_open_to_all(&browser, "retention");
    browser.press("Next").await;
    browser.press("Save").await;
    browser.click("//*[@class='refused']/*[contains(., 'sometimes')]").await;
    assert!(fabric.operator.groups().await.is_empty(), "nothing is made of bad input");

    browser.press("2Schedule").await;
    browser.select("On days of the week").await;
    browser.choose("Sat").await;
    browser.choose("Sun").await;
    browser.press("Add a time").await;
    browser.shows("Next runs").await;
    picture(&browser, "group-form");
    is_open_to_all(&browser, "schedule");
    browser.press("4Options").await;
    browser.press("Save").await;
    browser.shows("weekdays at 22:00,12:00").await;
    browser.press("Run now").await;
    browser.shows("1 backup has started.").await;
    eventually("the VM has a recovery point", async || {
        if fabric.operator.points(FORMULA).await.is_empty() {
            Err("none".to_owned())
        } else {
            Ok(())
        }
    })
    .await;
    picture(&browser, "group");

    browser.press("Edit").await;
    browser.choose("Pick VMs").await;
    browser.choose(FORMULA).await;
    browser.press("3Retention").await;
    browser.fill("daily", "7").await;
    browser.press("Save").await;
    let text = browser.shows("7 daily, 12 monthly, 7 yearly").await;
    assert!(text.contains("by name") && text.contains("1 member now"), "{text}");

    browser.press("Report").await;
    browser.shows("protected only since").await;
    picture(&browser, "report");
    is_open_to_all(&browser, "report");

    // A user with read-only access.
    browser.press("Users").await;
    browser.fill("user", "bob").await;
    browser.fill("password", "correct horse").await;
    browser.reach("Add a user").await;
    browser.shows("bob").await;
    is_open_to_all(&browser, "people");
    let bob = Client::new(place, &fabric.identity(Role::Operator, "op"));
    let bob = logged_in(&bob, "bob", "correct horse");
    assert_eq!(bob.ask("POST", "/api/v1/backups", Some("{\"vm\": \"lab\"}")).status, 403);
    let admin = Client::new(place, &fabric.identity(Role::Operator, "op"));
    let admin = logged_in(&admin, "root", &password);
    let sheet = admin.ask("GET", "/api/v1/report?format=csv", None).text;
    assert!(sheet.contains("\r\n\"'=1+2\","), "the name stays text: {sheet}");

    let refused = admin.with("content-type: application/json");
    let refused = refused.ask("DELETE", "/api/v1/groups/nightly", Some("{}"));
    assert_eq!(refused.status, 409, "what becomes of the points has to be said: {refused:?}");
    browser.press("Groups").await;
    browser.press("nightly").await;
    browser.press("More").await;
    browser.press("Delete").await;
    browser.shows("1 recovery point of its workloads").await;
    browser.click("//input[@value='delete']").await;
    browser.fill("confirm", "nightly").await;
    browser.press("Delete the group").await;
    browser.shows("No protection group yet").await;
    assert!(fabric.operator.points(FORMULA).await.is_empty(), "they can be brought back");
    // The browser also logs requests that were refused.
    let complaints =
        browser.complaints().into_iter().filter(|line| !line.contains("status of 400"));
    assert_eq!(complaints.collect::<Vec<_>>(), Vec::<String>::new());
}
