//! The first day in a browser: from `outrider up` to a protected VM, a mail alert and a restored file,
//! without another command on that machine.

use std::path::Path;
use std::process::Command;

use outrider_process::secret::kit::RecoveryKit;
use outrider_tests::browser::{self, Browser};
use outrider_tests::eventually;
use outrider_tests::idle_vm::IdleVm;
use outrider_tests::operator::run;
use outrider_tests::process::Process;

use super::browser::{is_open_to_all, picture};
use crate::monitoring::notifications::{message, server, smtp};

const PASSWORD: &str = "a long first password";
const LEDGER: &str = "the ledger of 2026\n";
/// Markup in a note must be displayed, not executed.
const NOTE: &str = "<img src=x onerror=document.title='run'>";

/// An ext4 file system with `/ledger.txt`.
fn disk(dir: &Path) -> Vec<u8> {
    let (files, image) = (dir.join("files"), dir.join("image"));
    std::fs::create_dir(&files).expect("a folder");
    std::fs::write(files.join("ledger.txt"), LEDGER).expect("written");
    let mut mke2fs = Command::new(outrider_prerequisites::program("mke2fs").expect("it is there"));
    mke2fs.args(["-q", "-t", "ext4", "-d"]).arg(&files).arg(&image).arg("8M");
    assert!(mke2fs.status().expect("it starts").success());
    std::fs::read(image).expect("an image")
}

fn text(browser: &Browser, script: &str) -> String {
    browser.script(script).expect(script).as_str().expect("text").to_owned()
}

/// The answer to a call that the page's user makes.
fn post(browser: &Browser, path: &str, body: &serde_json::Value) -> String {
    let call = format!(
        "fetch('/api/v1{path}', {{ method: 'POST', headers, body: JSON.stringify({body}) }})"
    );
    text(
        browser,
        &format!(
            "return fetch('/api/v1/session').then((answer) => answer.json()).then(({{ session }}) => {{
                const headers = {{ 'content-type': 'application/json', 'x-outrider-proof': session.proof }};
                return {call}.then((answer) => answer.text());
            }})"
        ),
    )
}

/// Presses the button that sends the open dialog.
async fn submit(browser: &Browser) {
    browser.click("//dialog//button[@type='submit'][not(@disabled)]").await;
}

/// Lets another machine join with the token in the line that the dialog shows. The line itself would
/// install a service.
async fn join(browser: &Browser, dir: &Path, more: &[&str]) {
    submit(browser).await;
    let shown = browser.shows("Waiting for 1 machine").await;
    is_open_to_all(browser, "the line to paste");
    let token =
        shown.split_whitespace().find(|word| word.starts_with("outrider1_")).expect("a token");
    let joined = run(
        &[&["fabric", "join", token, "--dir", dir.to_str().expect("Unicode")], more].concat(),
        &[],
    );
    assert_eq!(joined.code, Some(0), "{joined:?}");
}

async fn create_administrator(browser: &Browser, link: &str) {
    browser.go(link);
    for (field, value) in [("name", "Ann"), ("password", PASSWORD), ("again", PASSWORD)] {
        browser.fill(field, value).await;
    }
    is_open_to_all(browser, "first user");
    browser.reach("Create the administrator").await;
    browser.shows("steps are done").await;
}

async fn save_kit(browser: &Browser, dir: &Path, site: &Path) {
    browser.press("Save the recovery kit").await;
    browser.fill("password", PASSWORD).await;
    submit(browser).await;
    browser.shows("OUTRIDER RECOVERY KIT").await;
    picture(browser, "first-day-kit");
    is_open_to_all(browser, "recovery kit");
    let sheet = dir.join("kit.txt");
    std::fs::write(&sheet, text(browser, "return document.querySelector('.kit').textContent"))
        .expect("written");
    let key = |file: &Path| RecoveryKit::load(file).expect("a kit").kek.id();
    assert_eq!(key(&sheet), key(&site.join("fabric/recovery-kit.txt")));
    browser.click("//input[@name='stored']").await;
    submit(browser).await;
    browser.shows("Confirmed by Ann").await;
}

async fn limit_and_remove_host(browser: &Browser, name: &str) {
    browser.visit(&format!("hosts/{name}"));
    browser.press("Set limits").await;
    browser.fill("backup_limit", "0.5").await;
    browser.fill("job_limit", "2").await;
    submit(browser).await;
    browser.shows("backups 512 KiB/s · 2 jobs at a time").await;
    browser.press("Drain").await;
    submit(browser).await;
    browser.shows("is drained, and can be removed").await;
    browser.press("Remove").await;
    browser.fill("confirm", name).await;
    submit(browser).await;
    assert!(!browser.shows("Add a host").await.contains(name));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn from_outrider_up_to_a_protected_vm_a_mail_alert_and_a_restored_file_by_clicking() {
    if !browser::is_there() || !outrider_prerequisites::have(&["mke2fs"]) {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let (dir, site) = (folder.path(), folder.path().join("site"));
    let Some(_vm) = IdleVm::start(dir, &site.join("vms"), "books", &disk(dir)) else { return };
    let (mail_server, mails) = server(smtp);

    // A separate loopback address, so that other tests cannot use these ports.
    let line = [
        "up",
        "--dir",
        site.to_str().expect("Unicode"),
        "--address",
        "127.0.89.1",
        "--name",
        "kvm1",
        "--no-libvirt",
    ];
    let up = Process::with_arguments(dir, "up", &line);
    let printed = eventually("`up` prints a link", async || {
        let printed = up.logged();
        if printed.contains("The browser warns") { Ok(printed) } else { Err(printed) }
    })
    .await;
    assert!(printed.lines().count() < 16 && !printed.contains("INFO"), "{printed}");
    for file in ["fabric/recovery-kit.txt", "fabric/outrider.log"].map(|file| site.join(file)) {
        assert!(file.exists() && printed.contains(&*file.to_string_lossy()), "{printed}");
    }
    let link = printed.split_whitespace().find(|word| word.contains("/#/setup/")).expect("a link");

    let browser = Browser::open(1280, 900, false);
    create_administrator(&browser, link).await;
    browser.shows("1 host, 1 workload").await;
    picture(&browser, "first-day-guide");
    is_open_to_all(&browser, "guide");
    save_kit(&browser, dir, &site).await;

    browser.press("Add a host").await;
    join(&browser, &dir.join("kvm2"), &["--name", "kvm2"]).await;
    let settings =
        std::fs::read_to_string(site.join("fabric/nodes/kvm1/node.toml")).expect("a file");
    let config = dir.join("kvm2/node.toml");
    std::fs::write(&config, settings.replace("kvm1", "kvm2").replace("site/vms", "kvm2/vms"))
        .expect("written");
    let _agent = Process::with_arguments(
        dir,
        "agent",
        &["node", "--config", config.to_str().expect("Unicode")],
    );
    browser.shows("kvm2 is connected").await;
    picture(&browser, "first-day-host");
    browser.click("//dialog//button[.='Close']").await;

    browser.press("Protect all VMs").await;
    submit(&browser).await;
    browser.shows("1 of 1 protected").await;

    browser.press("Set up mail").await;
    browser.fill("settings.mail.server", &mail_server.to_string()).await;
    browser.fill("settings.mail.from", "outrider@example.com").await;
    browser.fill("settings.mail.to", "ann@example.com").await;
    browser.click("//select[@name='settings.mail.encryption']/option[@value='none']").await;
    browser.click("//dialog//summary").await;
    browser.click("//select[@name='after']/option[@value='0']").await;
    picture(&browser, "first-day-mail");
    is_open_to_all(&browser, "mail");
    submit(&browser).await;
    browser.shows("The server has accepted the test message").await;
    message(&mails, "This is a test").await;

    browser.press("Run a test restore").await;
    browser.click("//input[@value='disks']").await;
    submit(&browser).await;
    eventually("the job's page opens", async || {
        let page = text(&browser, "return location.hash");
        if page.starts_with("#/jobs/") { Ok(()) } else { Err(page) }
    })
    .await;
    browser.press("Get started").await;
    browser.shows("6 of 7 steps are done").await;
    browser.shows("Set up copies").await;

    browser.press("Files").await;
    browser.fill("search", "ledger").await;
    browser.reach("Find").await;
    browser.shows("/ledger.txt").await;
    let download =
        "return fetch(document.querySelector('td a[download]').href).then((file) => file.text())";
    assert_eq!(text(&browser, download), LEDGER);

    // A storage node that keeps nothing raises an alarm.
    browser.press("Storage").await;
    browser.press("Add a storage node").await;
    join(&browser, &dir.join("s2"), &["--name", "s2", "--listen", "127.0.89.2:9811"]).await;
    let config = dir.join("s2/storage.toml");
    let _node = Process::with_arguments(
        dir,
        "storage",
        &["storage", "--config", config.to_str().expect("Unicode")],
    );
    browser.shows("s2 is connected").await;
    browser.click("//dialog//button[.='Close']").await;
    let alert = message(&mails, "What to do").await;
    assert!(alert.contains("To: ann@example.com") && alert.contains("s2"), "{alert}");
    browser.click("//nav/a[@href='#/alarms']").await;
    browser.press("Acknowledge").await;
    browser.fill("note", NOTE).await;
    submit(&browser).await;
    browser.shows(NOTE).await;
    is_open_to_all(&browser, "alarms");
    browser.press("Storage").await;
    browser.press("Rebalance").await;
    browser.click("//select[@name='replicas']/option[@value='2']").await;
    submit(&browser).await;
    browser.shows("Each chunk has 2 replicas").await;
    message(&mails, "Ended:").await;

    for (page, shown) in [
        ("storage", "Coordinators"),
        ("storage/s2", "Last scrub"),
        ("hosts", "Last heard"),
        ("hosts/kvm2", "Agent version"),
        ("notifications", "ann@example.com"),
    ] {
        browser.visit(page);
        browser.shows(shown).await;
        is_open_to_all(&browser, page);
    }
    limit_and_remove_host(&browser, "kvm2").await;
    assert_eq!(browser.complaints(), Vec::<String>::new());

    let secret = link.rsplit('/').next().expect("a secret");
    let again = serde_json::json!({ "link": secret, "name": "Eve", "password": PASSWORD });
    assert!(post(&browser, "/setup/user", &again).contains("has users already"));
    let again = serde_json::json!({ "password": PASSWORD });
    assert!(post(&browser, "/setup/recovery-kit", &again).contains("not handed out again"));
    let audit = text(&browser, "return fetch('/api/v1/audit').then((answer) => answer.text())");
    for action in ["add first user", "download recovery kit", "create join token"] {
        assert!(audit.contains(action), "{action}: {audit}");
    }
}
