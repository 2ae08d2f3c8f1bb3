//! The buttons that stand for remedies, and the names that stand for options.

use std::collections::BTreeSet;

use outrider_api::BackupKind;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::{Value, json};

use super::browser::{is_open_to_all, picture};
use super::daily_work::{administrator, await_condition};

/// What the button of a remedy does.
#[derive(Clone, Copy)]
enum Reaction {
    /// It leads to a page.
    Link,
    /// It opens a dialog with this text.
    Asks(&'static str),
    /// It loses nothing, or is refused; the console then says this.
    Says(&'static str),
}
use Reaction::{Asks, Link, Says};

/// An action, its arguments, and the reaction. `POINT` is a held point of `web`.
const REMEDIES: &[(&str, &str, Reaction)] = &[
    ("show_job", "job=1", Link),
    ("cancel_job", "job=1", Link),
    ("list_jobs", "", Link),
    ("list_hosts", "", Link),
    ("list_standbys", "", Link),
    ("list_storage_nodes", "", Link),
    ("list_targets", "", Link),
    ("approve_request", "request=1", Link),
    ("restore", "vm=web", Link),
    ("edit_group", "group=short setting=schedule", Link),
    ("operate_standby", "vm=web operation=undo", Link),
    ("verify", "vm=web level=boot", Asks("Test restore")),
    ("verify", "vm=web level=restore", Asks("Test restore")),
    ("verify", "vm=web level=content", Asks("Verify")),
    ("verify", "vm=web level=presence", Asks("Verify")),
    ("add_to_group", "vm=other", Asks("Group")),
    ("leave_group", "group=short vm=web", Asks("no longer a member of group \"short\"")),
    ("accept_incomplete", "group=short vm=web", Asks("cannot be restored")),
    ("accept_retention", "group=short", Asks("web loses 2 recovery points")),
    ("release_point", "point=POINT", Asks("The hold on the recovery point of VM \"web\"")),
    ("clear_change", "vm=web", Asks("Retention applies again")),
    ("forget_vm", "vm=old", Asks("old")),
    ("inherit_history", "vm=new from=old", Says("OUT-C-007")),
    ("settle_cleanup", "vm=old", Asks("the deleted VM \"old\" may have left files")),
    ("confirm_guardians", "vm=web", Says("has found a virtual TPM")),
    ("confirm_clock", "", Asks("retention resumes")),
    ("confirm_recovery", "", Asks("the catalogue is complete with")),
    ("confirm_garbage_collection", "", Asks("erased data is gone")),
    ("accept_empty_node", "node=s1", Asks("No other storage node has 100% of the backup data")),
    ("confirm_copy_stop", "target=nas", Asks("get no copy on target \"nas\": web")),
    ("resume_group", "group=short", Says("The schedule continues.")),
    ("resume_vm", "vm=web", Says("Scheduled backups of 1 VM continue.")),
    ("back_up", "vm=new", Says("The backup has started.")),
    ("check_consistency", "vm=other", Says("The backup has started.")),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_remedy_that_asks_says_what_will_happen() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let held_point = prepare_troubles(&fabric).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.visit("password");
    browser.shows("Help").await;

    let script = "return import('/assets/remedies.js').then((it) => Object.keys(it.REMEDIES))";
    let known: BTreeSet<String> =
        serde_json::from_value(browser.script(script).expect("a list")).expect("actions");
    assert_eq!(known, REMEDIES.iter().map(|(action, ..)| (*action).to_owned()).collect());

    for (action, arguments, reaction) in REMEDIES {
        let remedy = remedy(action, &arguments.replace("POINT", &held_point));
        check_remedy(&browser, &remedy, *reaction).await;
    }
    assert_eq!(fabric.operator.points("web").await.len(), 6, "a preview deletes nothing");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_in_the_name_of_a_vm_does_not_become_a_button() {
    const NAME: &str = "x` `outrider group edit lab --vm dc01` `";
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    for name in ["dc01", NAME] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    done(&fabric, &["group", "create", "lab", "--match", "lab*"]);
    let browser = administrator(&mut fabric, 1280, 900).await;

    let key = fabric.operator.vm(NAME).await.expect("known").vm;
    browser.visit(&format!("vms/{}", key.replace('/', "%2F")));
    browser.shows("is in no protection group").await;

    let script = "return [...document.querySelectorAll('.problem .buttons > *')]\
                  .map((it) => it.textContent)";
    assert_eq!(browser.script(script), Ok(json!([format!("Add to a group: {NAME}")])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_message_names_the_controls_of_the_console_instead_of_options() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.visit("restore");
    browser.shows("Start them afterwards").await;

    for (message, shown) in [
        ("leave out --power-on", "leave out Start them afterwards"),
        ("choose another --name", "choose another Name pattern"),
        (
            "turn it off with --stop-at-end=false",
            "turn it off with Stop backups when the window closes unticked",
        ),
        ("use `--planned`", "use Planned failover"),
        ("add --kit FILE", "add the command-line option --kit"),
        ("VM \"a --force\" is off", "VM \"a --force\" is off"),
    ] {
        let script = format!(
            "return import('/assets/parts.js')\
             .then((it) => it.problem({{ what: {} }}).textContent)",
            json!(message)
        );
        assert_eq!(browser.script(&script), Ok(json!(shown)));
    }
}

pub(super) fn remedy(action: &str, arguments: &str) -> Value {
    let mut remedy = json!({ "action": action });
    for (key, value) in arguments.split(' ').filter_map(|argument| argument.split_once('=')) {
        remedy[key] = match key {
            "vm" | "from" => json!({ "id": value, "name": value }),
            _ => json!(value),
        };
    }
    remedy
}

/// Moves `web` to a group that keeps only three of its six points, and has no off-site copies.
/// Deletes the VM `old`. Returns the oldest point of `web`, which is held.
pub(super) async fn prepare_troubles(fabric: &Fabric) -> String {
    for name in ["web", "old", "new", "other"] {
        fabric.vm(name, "alpha", 4 * MIB).await;
    }
    let nas = fabric.dir().join("nas");
    std::fs::create_dir(&nas).expect("a folder");
    let nas = nas.to_str().expect("Unicode");
    done(fabric, &["group", "create", "long", "--vm", "web", "--vm", "old", "--keep-last", "9"]);
    done(fabric, &["target", "add", "nas", nas, "--node", "s1", "--allow-local"]);
    done(fabric, &["target", "policy", "add", "all", "--group", "long", "--to", "nas"]);

    let held_point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    done(fabric, &["point", "hold", &held_point]);
    for vm in ["web", "web", "web", "web", "web", "old"] {
        fabric.operator.backed_up(vm, BackupKind::Incremental).await;
    }
    done(fabric, &["target", "copy", "nas", "--wait"]);
    done(fabric, &["group", "create", "short", "--match", "mail*", "--keep-last", "1"]);
    done(fabric, &["group", "edit", "short", "--vm", "web", "--move", "--reduce-protection"]);

    fabric.lab.delete_vm("old").await.expect("deleted");
    await_condition(fabric, "old", "gone").await;
    held_point
}

/// Puts the button of a remedy on the page, with the id `remedy`. Returns its tag.
pub(super) fn show_button(browser: &Browser, remedy: &Value) -> Value {
    let script = format!(
        "return import('/assets/remedies.js').then((module) => {{ \
            const [button] = module.remedyButtons([{remedy}]); \
            document.getElementById('remedy')?.remove(); \
            document.getElementById('said').replaceChildren(); \
            document.querySelector('nav').prepend(Object.assign(button, {{ id: 'remedy' }})); \
            return button.tagName; }})"
    );
    browser.script(&script).unwrap_or_else(|error| panic!("{remedy}: {error}"))
}

async fn check_remedy(browser: &Browser, remedy: &Value, reaction: Reaction) {
    let action = remedy["action"].as_str().expect("an action");
    let tag = show_button(browser, remedy);

    let (selector, wanted) = match reaction {
        Link => return assert_eq!(tag, "A", "{remedy}"),
        Asks(text) => ("dialog", text),
        Says(text) => ("#said", text),
    };
    browser.click("//*[@id='remedy']").await;
    eventually(&format!("{remedy} shows {wanted:?}"), async || {
        let text =
            browser.script(&format!("return document.querySelector('{selector}')?.innerText"))?;
        let text = text.as_str().unwrap_or_default();
        if text.contains(wanted) { Ok(()) } else { Err(browser.text()) }
    })
    .await;

    if matches!(reaction, Asks(_)) {
        is_open_to_all(browser, action);
        picture(browser, action);
        let close = "document.querySelector('dialog').dispatchEvent(new Event('cancel'))";
        browser.script(close).expect("a dialog");
    }
}
