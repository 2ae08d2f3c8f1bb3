//! The buttons that stand for the commands in hints.

use std::collections::BTreeSet;

use outrider_proto::rpc::BackupKind;
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};
use serde_json::json;

use super::browser::{is_open_to_all, picture};
use super::daily_work::{administrator, await_condition};

/// What the button of a command does.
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

/// The first words of a command, its arguments, and the reaction. `POINT` is a held point of `web`.
const COMMANDS: &[(&str, &str, Reaction)] = &[
    ("job show", "1", Link),
    ("job cancel", "1", Link),
    ("job list", "", Link),
    ("instant discard", "1", Link),
    ("restore", "--vm web", Link),
    ("storage", "list", Link),
    ("host", "list", Link),
    ("notification", "list", Link),
    ("standby failover", "--vm web", Link),
    ("standby", "list", Link),
    ("target", "list", Link),
    ("rollback", "--vm web", Asks("web")),
    ("verify boot", "--vm web", Asks("Test restore")),
    ("verify restore", "--vm web", Asks("Test restore")),
    ("verify content", "--vm web", Asks("Verify")),
    ("verify presence", "--vm web", Asks("Verify")),
    ("group edit", "short --remove-vm web", Asks("no longer a member of group \"short\"")),
    ("group edit", "short --only-for web --accept-incomplete", Asks("cannot be restored")),
    ("group retention accept", "short", Asks("web loses 2 recovery points")),
    ("point release", "POINT", Asks("The hold on the recovery point of VM \"web\"")),
    ("vm clear-change", "web", Asks("Retention applies again")),
    ("vm forget", "old", Asks("old")),
    ("vm inherit", "new --from old", Says("OUT-C-007")),
    ("vm settle", "old", Asks("the deleted VM \"old\" may have left files")),
    ("vm confirm-guardians", "web", Says("has found a virtual TPM")),
    ("fabric confirm-clock", "", Asks("retention resumes")),
    ("fabric confirm-recovery", "", Asks("the catalogue is complete with")),
    ("storage gc confirm", "", Asks("erased data is gone")),
    ("storage accept-empty", "s1", Asks("No other storage node has 100% of the backup data")),
    ("target confirm-stop", "nas", Asks("get no copy on target \"nas\": web")),
    ("group resume", "short", Says("The schedule continues.")),
    ("vm resume", "web", Says("The schedule continues.")),
    ("backup run", "--vm new", Says("The backup has started.")),
    ("verify source", "--vm other", Says("The backup has started.")),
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

    let known = "return import('/assets/remedies.js').then((module) => module.REMEDIES)";
    let known = browser.script(&format!("{known}.then((all) => all.map(([words]) => words))"));
    let known: BTreeSet<String> = serde_json::from_value(known.expect("a list")).expect("words");
    assert_eq!(known, COMMANDS.iter().map(|(words, ..)| (*words).to_owned()).collect());

    for (words, arguments, reaction) in COMMANDS {
        let command = format!("outrider {words} {}", arguments.replace("POINT", &held_point));
        check_remedy(&browser, command.trim(), *reaction).await;
    }
    assert_eq!(fabric.operator.points("web").await.len(), 6, "a preview deletes nothing");
}

/// Moves `web` to a group that keeps only three of its six points, and has no off-site copies.
/// Deletes the VM `old`. Returns the oldest point of `web`, which is held.
async fn prepare_troubles(fabric: &Fabric) -> String {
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

async fn check_remedy(browser: &Browser, command: &str, reaction: Reaction) {
    let hint = json!(format!("run `{command}`"));
    let show_button = format!(
        "return import('/assets/remedies.js').then((module) => {{ \
            const [button] = module.remedies({hint}); \
            document.getElementById('remedy')?.remove(); \
            document.getElementById('said').replaceChildren(); \
            document.querySelector('nav').prepend(Object.assign(button, {{ id: 'remedy' }})); \
            return button.tagName; }})"
    );
    let tag = browser.script(&show_button).expect(command);

    let (selector, wanted) = match reaction {
        Link => return assert_eq!(tag, "A", "{command}"),
        Asks(text) => ("dialog", text),
        Says(text) => ("#said", text),
    };
    browser.click("//*[@id='remedy']").await;
    let text = eventually(&format!("{command} shows {wanted:?}"), async || {
        let text =
            browser.script(&format!("return document.querySelector('{selector}')?.innerText"))?;
        let text = text.as_str().unwrap_or_default().to_owned();
        if text.contains(wanted) { Ok(text) } else { Err(browser.text()) }
    })
    .await;

    if matches!(reaction, Asks(_)) {
        assert!(!text.contains(command), "{text}");
        is_open_to_all(browser, command);
        picture(browser, &command.replace(' ', "_"));
        let close = "document.querySelector('dialog').dispatchEvent(new Event('cancel'))";
        browser.script(close).expect("a dialog");
    }
}
