//! The previews of the actions that alarms propose.

use outrider_api::BackupKind;
use outrider_lab::{CreateVm, DiskSource, VmSetup};
use outrider_tests::browser::{self, Browser};
use outrider_tests::command::done;
use outrider_tests::fabric::MIB;
use outrider_tests::{Fabric, Plan, eventually};

use super::users::{CONFIRM, dialog_closes};
use crate::console::daily_work::{administrator, await_condition};
use crate::console::remedies::{prepare_troubles, remedy, show_button};
use crate::storage::missing_disks::{mount, start_without};

/// The question of a remedy, on a page that does not change by itself.
struct Question<'t> {
    browser: &'t Browser,
}

impl<'t> Question<'t> {
    async fn open(browser: &'t Browser, action: &str, arguments: &str) -> Self {
        show_button(browser, &remedy(action, arguments));
        browser.click("//*[@id='remedy']").await;
        browser.click("//dialog//*[@class='undo']").await;

        Self { browser }
    }

    async fn type_name(&self) {
        let label = "return document.querySelector('dialog [name=confirm]')?.labels[0].innerText";
        let label = self.browser.script(label).expect("a dialog");
        let names = ["delete", "short", "web", "s1"];

        if let Some(label) = label.as_str() {
            let name = names.into_iter().find(|name| label.contains(name)).expect(label);
            self.browser.fill("confirm", name).await;
        }
    }

    async fn is_refused_for(&self, fabric: &Fabric, difference: &str) {
        let changes = changes_by_ann(fabric);
        self.type_name().await;
        self.browser.click(CONFIRM).await;

        let differences = self.browser.shows_differences().await;
        assert!(differences.contains(difference), "{differences}");
        assert_eq!(changes_by_ann(fabric), changes);
    }

    async fn confirm_twice(self, fabric: &Fabric) {
        let changes = changes_by_ann(fabric);
        self.type_name().await;
        self.browser.confirm_twice(CONFIRM).await;

        dialog_closes(self.browser).await;
        assert_eq!(changes_by_ann(fabric), changes + 1);
    }
}

fn changes_by_ann(fabric: &Fabric) -> usize {
    let log = done(fabric, &["audit", "--limit", "1000"]);
    let entries = log["entries"].as_array().expect("a list");

    entries.iter().filter(|entry| entry["by"] == "ann").count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_remedy_does_what_its_question_has_shown_and_once() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let held_point = prepare_troubles(&fabric).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.visit("password");
    browser.shows("Help").await;

    retention(&fabric, &browser, &held_point).await;
    copy_stop(&fabric, &browser).await;
    group_edits(&fabric, &browser).await;
    whole_fabric(&fabric, &browser).await;
    single_vms(&fabric, &browser).await;
    empty_node(&mut fabric, &browser).await;
}

async fn retention(fabric: &Fabric, browser: &Browser, point: &str) {
    let question = Question::open(browser, "accept_retention", "group=short").await;
    done(fabric, &["group", "edit", "short", "--keep-last", "2"]);
    question.is_refused_for(fabric, "Retention").await;
    question.confirm_twice(fabric).await;

    let question = Question::open(browser, "release_point", &format!("point={point}")).await;
    done(fabric, &["point", "hold", point, "--why", "lawsuit"]);
    question.is_refused_for(fabric, "lawsuit").await;
    question.confirm_twice(fabric).await;
}

async fn copy_stop(fabric: &Fabric, browser: &Browser) {
    done(fabric, &["group", "edit", "long", "--vm", "other"]);
    fabric.operator.backed_up("other", BackupKind::Full).await;
    done(fabric, &["target", "copy", "nas", "--wait"]);

    let question = Question::open(browser, "confirm_copy_stop", "target=nas").await;
    done(fabric, &["group", "edit", "short", "--vm", "other", "--move", "--reduce-protection"]);
    question.is_refused_for(fabric, "other – is now included").await;
    question.confirm_twice(fabric).await;
}

async fn group_edits(fabric: &Fabric, browser: &Browser) {
    for action in ["accept_incomplete", "leave_group"] {
        let question = Question::open(browser, action, "group=short vm=other").await;
        done(fabric, &["group", "edit", "short", "--remarks", action]);
        question.is_refused_for(fabric, action).await;
        question.confirm_twice(fabric).await;
    }
}

async fn whole_fabric(fabric: &Fabric, browser: &Browser) {
    let question = Question::open(browser, "confirm_recovery", "").await;
    done(fabric, &["group", "create", "late", "--match", "late*"]);
    question.is_refused_for(fabric, "late").await;
    question.confirm_twice(fabric).await;

    Question::open(browser, "confirm_clock", "").await.confirm_twice(fabric).await;
}

async fn single_vms(fabric: &Fabric, browser: &Browser) {
    let question = Question::open(browser, "settle_cleanup", "vm=other").await;
    fabric.lab.delete_vm("other").await.expect("deleted");
    await_condition(fabric, "other", "gone").await;
    question.is_refused_for(fabric, "no → yes").await;
    question.confirm_twice(fabric).await;

    let with_tpm = VmSetup { tpm: true, ..VmSetup::default() };
    fabric.lab.set_up_vm("new", with_tpm).await.expect("set up");
    fabric.operator.backed_up("new", BackupKind::Full).await;
    Question::open(browser, "confirm_guardians", "vm=new").await.confirm_twice(fabric).await;
}

async fn empty_node(fabric: &mut Fabric, browser: &Browser) {
    let folder = fabric.storage_dir(0);
    start_without(fabric, &folder).await;
    let question = Question::open(browser, "accept_empty_node", "node=s1").await;
    mount(fabric, &folder).await;
    question.is_refused_for(fabric, "yes → no").await;
    browser.press("Cancel").await;

    start_without(fabric, &folder).await;
    Question::open(browser, "accept_empty_node", "node=s1").await.confirm_twice(fabric).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_vm_inherits_the_history_and_the_group_that_were_shown() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let browser = administrator(&mut fabric, 1280, 900).await;
    browser.visit("password");
    browser.shows("Help").await;

    let far = fabric.second_cluster("far", "gamma").await;
    let original = fabric.vm("mail", "alpha", 4 * MIB).await;
    fabric.operator.backed_up("mail", BackupKind::Full).await;
    let former = fabric.operator.vm("mail").await.expect("known").vm;

    fabric.lab.stop_vm("mail").await.expect("off");
    let disk = fabric.dir().join("exported.vhdx");
    std::fs::copy(&fabric.seen("mail").await.disks[0].chain[0], &disk).expect("copied");
    let imported = CreateVm::new("mail", "gamma", "Volume1", vec![DiskSource::CopyOf(disk)]);
    assert_eq!(far.lab.create_vm(imported).await.expect("imported").id, original.id);
    let heir = format!("far/{}", original.id);
    eventually("the heir is listed", async || {
        fabric.operator.vm(&heir).await.map_err(|error| error.to_string())
    })
    .await;

    let arguments = format!("vm={heir} from={former}");
    let question = Question::open(&browser, "inherit_history", &arguments).await;
    done(&fabric, &["group", "create", "late", "--vm", &former, "--every", "0s"]);
    question.is_refused_for(&fabric, "late").await;
    question.confirm_twice(&fabric).await;
}
