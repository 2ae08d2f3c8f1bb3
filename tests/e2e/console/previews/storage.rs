//! The previews of storage nodes and hosts.

use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::users::{CONFIRM, dialog_closes, plan_is_shown};
use crate::console::browser::{is_open_to_all, picture};
use crate::console::daily_work::administrator;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn storage_nodes_and_hosts_change_as_their_plans_have_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.add_storage().await;
    let browser = administrator(&mut fabric, 1280, 900).await;

    placement(&fabric, &browser).await;
    rebalance(&fabric, &browser).await;
    drain(&fabric, &browser).await;
    fabric.add_storage().await;
    removal(&fabric, &browser).await;
    replacement(&fabric, &browser).await;

    limits(&fabric, &browser).await;
    departure(&fabric, &browser).await;
}

fn node(fabric: &Fabric, name: &str) -> Value {
    done(fabric, &["storage", "show", name])["node"].clone()
}

fn host(fabric: &Fabric, name: &str) -> Value {
    done(fabric, &["host", "show", name])["host"].clone()
}

fn add_target(fabric: &Fabric, name: &str, node: &str) {
    done(fabric, &["target", "add", name, text(&fabric.dir().join(name)), "--node", node]);
}

/// Confirms the open dialog, which is refused for this difference.
async fn is_outdated(browser: &Browser, difference: &str) {
    browser.click(CONFIRM).await;

    let differences = browser.shows_differences().await;
    assert!(differences.contains(difference), "{differences}");
}

async fn confirm_twice(browser: &Browser) {
    browser.confirm_twice(CONFIRM).await;
    dialog_closes(browser).await;
}

async fn placement(fabric: &Fabric, browser: &Browser) {
    browser.visit("storage/s2");
    browser.press("Set zone").await;
    browser.fill("zone", "east").await;
    done(fabric, &["storage", "set-zone", "s2", "west"]);
    is_outdated(browser, "→ west").await;
    assert_eq!(node(fabric, "s2")["zone"], "west");
    confirm_twice(browser).await;
    assert_eq!(node(fabric, "s2")["zone"], "east");

    browser.press("Set capacity").await;
    browser.fill("capacity_bytes", "4").await;
    done(fabric, &["storage", "set-capacity", "s2", "3GiB"]);
    is_outdated(browser, "Capacity").await;
    assert_eq!(node(fabric, "s2")["capacity_bytes"], 3 * 1024 * MIB);
    confirm_twice(browser).await;
    assert_eq!(node(fabric, "s2")["capacity_bytes"], 4 * 1024 * MIB);
}

async fn rebalance(fabric: &Fabric, browser: &Browser) {
    browser.visit("storage");
    browser.press("Rebalance").await;
    browser.click("//select[@name='replicas']/option[@value='2']").await;
    browser.shows("Each chunk has 2 replicas").await;

    done(fabric, &["storage", "set-zone", "s2", "north"]);
    is_outdated(browser, "east → north").await;
    assert_eq!(node(fabric, "s2")["standing"], "new");
    confirm_twice(browser).await;
    assert_eq!(done(fabric, &["storage", "list"])["copies"], 2);

    done(fabric, &["storage", "layout", "apply", "--replicas", "1", "--wait"]);
}

async fn drain(fabric: &Fabric, browser: &Browser) {
    browser.visit("storage/s2");
    browser.press("Drain").await;
    plan_is_shown(browser).await;

    add_target(fabric, "nas", "s2");
    is_outdated(browser, "nas – is now included").await;
    assert_eq!(node(fabric, "s2")["standing"], "keeps copies");
    browser.shows("The off-site copies to nas stop without s2").await;
    picture(browser, "drain-node");
    is_open_to_all(browser, "drain a node");
    let plan = cli(fabric, &["storage", "drain", "s2", "--dry-run"]);
    assert!(plan.stderr.contains("\"nas\" stop without storage node s2"), "{plan:?}");
    confirm_twice(browser).await;

    eventually("the node can be removed", async || {
        let node = node(fabric, "s2");
        let is_free = node["next"].as_str().is_some_and(|next| next.contains("storage remove"));
        if is_free && node["in_layout"] == false { Ok(()) } else { Err(node.to_string()) }
    })
    .await;
    assert!(!browser.shows("drained").await.contains("catching up"));
    assert!(!cli(fabric, &["status"]).stdout.contains("catching up"));
}

async fn removal(fabric: &Fabric, browser: &Browser) {
    refused(fabric, &["storage", "remove", "s2"], "--reduce-protection");
    browser.press("Remove").await;
    browser.fill("confirm", "s2").await;
    plan_is_shown(browser).await;

    add_target(fabric, "archive", "s2");
    is_outdated(browser, "archive – is now included").await;
    assert_eq!(node(fabric, "s2")["standing"], "drained");
    confirm_twice(browser).await;

    let layout = done(fabric, &["storage", "list"]);
    assert_eq!(layout["removed_nodes"], json!(["s2"]));
    assert_eq!(layout["stranded_targets"].as_array().map(Vec::len), Some(2));
}

async fn replacement(fabric: &Fabric, browser: &Browser) {
    browser.visit("storage/s1");
    browser.press("Remove").await;
    let refusal = browser.shows("move them away first").await;
    assert!(!refusal.contains("command-line option"), "{refusal}");
    browser.press("Cancel").await;

    browser.press("Replace").await;
    plan_is_shown(browser).await;
    done(fabric, &["storage", "set-zone", "s3", "south"]);
    is_outdated(browser, "→ south").await;
    assert_eq!(node(fabric, "s3")["standing"], "new");
    confirm_twice(browser).await;
    assert_eq!(node(fabric, "s3")["standing"], "keeps copies");
}

async fn limits(fabric: &Fabric, browser: &Browser) {
    browser.visit("hosts");
    browser.click("//thead//input[@type='checkbox']").await;
    browser.press("Set limits").await;
    browser.fill("job_limit", "3").await;

    done(fabric, &["host", "limit", "alpha", "--backups", "1GiB"]);
    is_outdated(browser, "Backups").await;
    assert_eq!(host(fabric, "alpha")["job_limit"], 0);
    confirm_twice(browser).await;

    let [alpha, beta] = ["alpha", "beta"].map(|name| host(fabric, name));
    assert_eq!([&alpha["job_limit"], &beta["job_limit"]], [3, 3]);
    assert_eq!(alpha["backup_limit"], 1024 * MIB);
}

async fn departure(fabric: &Fabric, browser: &Browser) {
    browser.visit("hosts/beta");
    browser.press("Drain").await;
    browser.shows("No workload is on this host").await;
    fabric.vm("web", "beta", MIB).await;
    is_outdated(browser, "web – is now included").await;
    assert_eq!(host(fabric, "beta")["state"], "up");
    confirm_twice(browser).await;
    assert_eq!(host(fabric, "beta")["state"], "up, leaving");

    browser.press("Remove").await;
    browser.fill("confirm", "beta").await;
    plan_is_shown(browser).await;
    fabric.vm("mail", "beta", MIB).await;
    is_outdated(browser, "mail – is now included").await;
    assert_eq!(host(fabric, "beta")["vms"], 2);
    confirm_twice(browser).await;
    refused(fabric, &["host", "show", "beta"], "beta");
}
