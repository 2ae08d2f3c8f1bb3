//! The files of a VM in Chromium, across its recovery points.

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource};
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::{done, text};
use outrider_tests::{Fabric, Plan, eventually};

use super::browser::{is_open_to_all, picture};
use super::daily_work::{administrator, daily};
use super::http::{console, user};
use crate::backup::page_files::{as_vhdx, have_tools, run};

/// Makes the VM `web` with a disk for each label.
pub(super) async fn make_web(fabric: &Fabric, labels: &[&str]) {
    let disks = labels.iter().map(|label| data_disk(fabric, label)).collect();
    fabric.lab.create_vm(CreateVm::new("web", "alpha", "Volume1", disks)).await.expect("a VM");
    fabric.operator.placed_on("web", "alpha").await;
}

/// A disk whose `/Shares/plan.txt` holds its label. It also has `/Shares/LABEL.txt`.
fn data_disk(fabric: &Fabric, label: &str) -> DiskSource {
    let folder = fabric.dir().join(label);
    let shares = folder.join("root/Shares");
    std::fs::create_dir_all(&shares).expect("a folder");
    for name in ["plan", label] {
        std::fs::write(shares.join(format!("{name}.txt")), label).expect("a file");
    }

    let image = folder.join("image");
    let root = folder.join("root");
    run("mke2fs", &["-q", "-t", "ext4", "-L", label, "-d", text(&root), text(&image), "8M"]);
    DiskSource::CopyOf(as_vhdx(&folder, &std::fs::read(image).expect("the image")))
}

async fn choose_point(browser: &Browser, point_id: &str) {
    browser.click(&format!("//option[@value={point_id:?}]")).await;
}

fn chosen_point(browser: &Browser) -> serde_json::Value {
    browser.script("return document.querySelector('[name=point]').value").expect("a list")
}

/// Presses the last *Download*, and returns what the page then lets the browser save.
async fn saved_file(browser: &Browser) -> serde_json::Value {
    let intercept = "HTMLAnchorElement.prototype.click = async function () {
        window.saved = await (await fetch(this.href)).text();
    }";
    browser.script(intercept).expect("a page");
    browser.click("(//td//a[@download])[last()]").await;

    eventually("the page saves a file", async || {
        let saved = browser.script("return window.saved")?;
        if saved.is_null() { Err(browser.text()) } else { Ok(saved) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_is_followed_through_points_in_which_its_disk_has_another_number() {
    if !browser::is_there() || !have_tools() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    make_web(&fabric, &["system", "scratch", "ledger"]).await;
    fabric.operator.group_with("servers", &["web"], daily()).await;
    let older = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    fabric.lab.remove_disk("web", 1).await.expect("removed");
    let newer = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let browser = administrator(&mut fabric, 1280, 900).await;

    // Both points have the same version, on different disks.
    browser.visit(&format!("files/web?point={newer}"));
    browser.click("//tr[td='ledger']//a").await;
    browser.press("Shares/").await;
    browser.click("//tr[@data-key='plan.txt']//button[.='Versions']").await;
    browser.shows("the same in 2 points").await;
    let download = "return fetch(document.querySelector('dialog a[download]').href)
        .then((file) => file.text())";
    assert_eq!(browser.script(download).expect("a download"), "ledger");
    browser.press("Close").await;

    assert_eq!(saved_file(&browser).await, "ledger");

    choose_point(&browser, &older).await;
    assert!(browser.shows("Disk 3").await.contains("ledger.txt"));

    // A volume that a point lacks is replaced by no other.
    browser.press("Volumes").await;
    browser.click("//tr[td='scratch']//a").await;
    browser.shows("Shares/").await;
    choose_point(&browser, &newer).await;
    assert!(!browser.shows("volume is not in this recovery point").await.contains("Shares/"));

    browser.press("Volumes").await;
    browser.shows("ledger").await;
    browser.fill("search", "scratch").await;
    browser.press("Find").await;
    browser.shows("No file or folder has such a name").await;
    browser.press("Search the other recovery points").await;
    browser.shows("Found in 1 of 1").await;
    picture(&browser, "search-points");
    is_open_to_all(&browser, "search in other points");
    browser.click("//dialog//li/a").await;
    browser.click("//main//td/span[.='/Shares/scratch.txt']").await;
    assert_eq!(chosen_point(&browser), older);

    // The point is deleted below the open page.
    done(&fabric, &["point", "release", &older]);
    done(&fabric, &["point", "delete", &older]);
    browser.press("Download").await;
    browser.shows("The download has failed").await;
    let reason = browser.script("return document.querySelector('dialog').innerText");
    assert!(reason.as_ref().is_ok_and(|text| text.to_string().contains(&older[..8])), "{reason:?}");
    browser.reload();
    browser.shows("no longer exists. Choose another one").await;
    assert_eq!(chosen_point(&browser), "");

    // The newest point stays chosen when a newer one comes.
    browser.visit("files/web");
    browser.shows("ledger").await;
    fabric.operator.backed_up("web", BackupKind::Incremental).await;
    browser.reload();
    browser.shows("ledger").await;
    assert_eq!(chosen_point(&browser), newer);

    a_document_is_saved_under_its_name(&browser).await;
    buttons_fit_a_german_phone(&mut fabric).await;
}

async fn a_document_is_saved_under_its_name(browser: &Browser) {
    let intercept = "HTMLAnchorElement.prototype.click = function () {
        document.querySelector('h1').append(`${this.protocol}${this.download}`);
    }";
    browser.script(intercept).expect("a page");

    browser.visit("jobs");
    browser.press("CSV").await;
    assert!(browser.shows("blob:").await.contains(".csv"));
}

async fn buttons_fit_a_german_phone(fabric: &mut Fabric) {
    let address = console(fabric, 0).await;
    let password = user(fabric, "bea", "admin").await;
    let browser = Browser::open_in("de", 390, 800, false);
    browser.go(&format!("https://{address}/#/files/web?name=plan"));
    browser.fill("name", "bea").await;
    browser.fill("password", &password).await;
    browser.click("//button[@type='submit']").await;

    eventually("each button is on the screen", async || {
        let edges = "const buttons = [...document.querySelectorAll('td.act .buttons > *')];
            const right = (element) => element.getBoundingClientRect().right;
            const fits = (button) => right(button) <= right(button.closest('.table'));
            return buttons.length > 0 && buttons.every(fits)";
        if browser.script(edges)? == true { Ok(()) } else { Err(browser.text()) }
    })
    .await;
    picture(&browser, "files-phone");
    assert!(browser.fits_its_window());
}
