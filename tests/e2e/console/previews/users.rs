//! The previews of users.

use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{cli, done, refused};
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use crate::console::browser::{is_open_to_all, picture};
use crate::console::daily_work::administrator;
use crate::console::http::console;

const PASSWORD: &str = "correct horse";
pub(super) const CONFIRM: &str = "//dialog//button[@type='submit'][not(@disabled)]";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_tokens_change_as_their_dialogs_have_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    for group in ["web", "sales"] {
        done(&fabric, &["group", "create", group, "--match", &format!("{group}*")]);
    }
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.press("Users").await;

    addition(&fabric, &browser).await;
    stale_form(&fabric, &browser).await;
    deleted_group(&fabric, &browser).await;
    last_administrator(&browser).await;
    removal(&fabric, &browser).await;
    tokens(&fabric, &browser).await;
    audit_export(&fabric, &browser).await;
}

fn access(fabric: &Fabric, name: &str) -> Value {
    let user = &done(fabric, &["user", "show", name])["user"];

    json!([user["role"], user["groups"]])
}

async fn press_in_row(browser: &Browser, name: &str, button: &str) {
    browser.click(&format!("//tr[@data-key={name:?}]//button[.={button:?}]")).await;
}

async fn choose_role(browser: &Browser, role: &str) {
    browser.click(&format!("//dialog//option[@value={role:?}]")).await;
}

pub(super) async fn dialog_closes(browser: &Browser) {
    eventually("the dialog closes", async || {
        let is_closed = browser.script("return !document.querySelector('dialog')")? == true;
        if is_closed { Ok(()) } else { Err(browser.text()) }
    })
    .await;
}

async fn addition(fabric: &Fabric, browser: &Browser) {
    browser.fill("user", "bob").await;
    browser.fill("password", PASSWORD).await;
    browser.choose("web").await;
    browser.double_click("//button[.='Add a user']").await;

    assert!(!browser.shows("bob").await.contains("exists already"));
    assert_eq!(access(fabric, "bob"), json!(["viewer", ["web"]]));
}

async fn stale_form(fabric: &Fabric, browser: &Browser) {
    press_in_row(browser, "bob", "Edit").await;
    choose_role(browser, "admin").await;
    browser.shows("is scoped to groups").await;
    choose_role(browser, "operator").await;
    browser.shows("bob will be operator for web").await;
    picture(browser, "edit-user");
    is_open_to_all(browser, "edit a user");

    done(fabric, &["user", "groups", "bob", "sales"]);
    browser.click(CONFIRM).await;
    let differences = browser.shows_differences().await;
    assert!(differences.contains("web → sales"), "{differences}");
    assert_eq!(access(fabric, "bob"), json!(["viewer", ["sales"]]));

    browser.shows("bob will be operator for sales").await;
    let ticked = "return [...document.querySelectorAll('dialog [name=group]:checked')]\
                  .map((box) => box.parentElement.innerText.trim())";
    assert_eq!(browser.script(ticked), Ok(json!(["sales"])));
    browser.confirm_twice(CONFIRM).await;
    dialog_closes(browser).await;
    assert_eq!(access(fabric, "bob"), json!(["operator", ["sales"]]));
}

async fn deleted_group(fabric: &Fabric, browser: &Browser) {
    done(fabric, &["group", "remove", "sales"]);
    browser.shows("a deleted group").await;

    press_in_row(browser, "bob", "Edit").await;
    choose_role(browser, "auditor").await;
    browser.shows("bob will be auditor for a deleted group").await;
    browser.click(CONFIRM).await;
    dialog_closes(browser).await;
    assert!(cli(fabric, &["user", "list"]).stdout.contains("auditor for a deleted group"));
}

async fn last_administrator(browser: &Browser) {
    press_in_row(browser, "ann", "Edit").await;
    choose_role(browser, "viewer").await;
    browser.shows("is the only administrator").await;

    let is_blocked = "return document.querySelector('dialog [type=submit]').disabled";
    assert_eq!(browser.script(is_blocked), Ok(json!(true)));
    browser.press("Cancel").await;
}

async fn removal(fabric: &Fabric, browser: &Browser) {
    press_in_row(browser, "bob", "Remove").await;
    plan_is_shown(browser).await;

    done(fabric, &["user", "role", "bob", "operator"]);
    browser.click(CONFIRM).await;
    assert!(browser.shows_differences().await.contains("auditor → operator"));
    assert_eq!(access(fabric, "bob")[0], "operator");

    browser.confirm_twice(CONFIRM).await;
    dialog_closes(browser).await;
    refused(fabric, &["user", "show", "bob"], "bob");
}

pub(super) async fn plan_is_shown(browser: &Browser) {
    eventually("the plan can be confirmed", async || {
        browser.script("return document.querySelector('dialog [type=submit]:enabled').type")
    })
    .await;
}

async fn tokens(fabric: &Fabric, browser: &Browser) {
    done(fabric, &["user", "token", "create", "ci", "--group", "web"]);
    refused(fabric, &["user", "token", "create", "CI"], "exists already");
    press_in_row(browser, "ci", "Remove").await;
    plan_is_shown(browser).await;

    // Another token takes the name.
    done(fabric, &["user", "token", "remove", "ci"]);
    done(fabric, &["user", "token", "create", "ci"]);
    browser.click(CONFIRM).await;
    browser.shows_differences().await;
    done(fabric, &["user", "token", "show", "ci"]);

    browser.confirm_twice(CONFIRM).await;
    browser.shows("No API token yet").await;
}

async fn audit_export(fabric: &Fabric, browser: &Browser) {
    browser.visit("audit?search=bob");
    browser.shows("CSV").await;

    let download = "return fetch(document.querySelector('a[download]').href).then((a) => a.text())";
    let sheet = browser.script(download).expect("a sheet");
    let printed = cli(fabric, &["audit", "--csv", "--search", "bob"]).stdout;
    for sheet in [sheet.as_str().expect("text"), &printed] {
        assert!(sheet.contains("bob") && !sheet.contains("token"), "{sheet}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_setup_link_works_in_the_tab_of_an_outdated_one() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let address = console(&mut fabric, 0).await;
    let browser = Browser::open(1280, 900, false);
    let new_link = || {
        let link = done(&fabric, &["user", "setup-link"]);
        format!("https://{address}{}", link["path"].as_str().expect("a path"))
    };
    let create_user = async || {
        for (name, text) in [("name", "ann"), ("password", PASSWORD), ("again", PASSWORD)] {
            browser.fill(name, text).await;
        }
        browser.click("//button[@type='submit']").await;
    };

    browser.go(&new_link());
    let second_link = new_link();
    create_user().await;
    browser.shows("a newer one has replaced it").await;

    browser.go(&second_link);
    eventually("the form is new", async || {
        if browser.text().contains("has replaced it") { Err(browser.text()) } else { Ok(()) }
    })
    .await;
    create_user().await;
    browser.shows("Log out").await;
}
