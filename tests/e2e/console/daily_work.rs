//! An administrator's daily work, by clicking in Chromium.

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{
    DiskSource, Fault, FaultKind, GateSpec, MigrationKind, NicSetup, VmSetup, WaitFor,
};
use outrider_proto::time::DAY_MS;
use outrider_settings::group::GroupSettings;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::browser::{self, Browser};
use outrider_tests::corruption::corrupt_disk_chunks;
use outrider_tests::fabric::MIB;
use outrider_tests::operator::every;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};

use super::browser::{is_open_to_all, log_in, picture};
use super::http::{console, user};
use crate::backup::migration::quiet;
use crate::retention::unusual_change::encrypt;

pub(super) fn daily() -> GroupSettings {
    every(DAY_MS)
}

/// A browser in which an administrator is logged in.
pub(super) async fn administrator(fabric: &mut Fabric, width: u32, height: u32) -> Browser {
    let address = console(fabric, 0).await;
    let password = user(fabric, "ann", "admin").await;
    let browser = Browser::open(width, height, false);
    log_in(&browser, address, "ann", &password).await;
    browser
}

pub(super) async fn await_condition(fabric: &Fabric, vm: &str, condition: &str) -> api::Vm {
    eventually(&format!("{vm} is {condition}"), async || {
        let vm = fabric.operator.vm(vm).await.map_err(|error| error.to_string())?;
        if vm.condition == condition { Ok(vm) } else { Err(format!("{vm:?}")) }
    })
    .await
}

/// Makes the VM's backups fail with a long message.
pub(super) async fn deny_checkpoints(fabric: &Fabric, vm: &str) {
    let description = format!(
        r"could not create auto virtual hard disk C:\ClusterStorage\Volume1\{vm}\Virtual_Hard_Disks\{vm}_1E5B.avhdx: General access denied error (0x80070005)."
    );
    let denied = FaultKind::JobFails { method: "CreateSnapshot".into(), code: 32768, description };
    fabric.lab.set_fault(Fault::new(denied).on_vm(vm)).await.expect("in force");
}

/// Stops the reads of a host after so many bytes.
pub(super) async fn gate(fabric: &Fabric, vm: &str, host: &str, budget: u64) -> u64 {
    let spec = GateSpec { vm: vm.to_owned(), host: Some(host.to_owned()), budget };
    fabric.lab.set_gate(spec).await.expect("a gate")
}

/// Ticks or unticks a row of a table, counted from 1.
async fn tick_row(browser: &Browser, table: &str, row: usize) {
    browser.click(&format!("//table[@aria-label={table:?}]/tbody/tr[{row}]//input")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_points_are_verified_held_locked_deleted_and_undeleted() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["web"], daily()).await;
    let older = fabric.operator.backed_up("web", BackupKind::Full).await;
    let newer = fabric.operator.backed_up("web", BackupKind::Incremental).await;
    let browser = administrator(&mut fabric, 1440, 1200).await;
    browser.press("web").await;

    tick_row(&browser, "Recovery points", 1).await;
    browser.press("Verify").await;
    browser.shows("Intact").await;
    is_open_to_all(&browser, "verification");
    browser.press("Close").await;
    let checks = fabric.operator.point("web", &newer.point_id).await.verified;
    assert!(checks.iter().any(|c| c.level == "content" && c.failure.is_empty()), "{checks:?}");

    browser.press("Hold").await;
    browser.fill("why", "audit 2027").await;
    browser.press("Hold").await;
    browser.shows("On hold").await;
    // The dialog begins with the refusal.
    browser.press("Delete").await;
    browser.click("//dialog//*[@role='alert']").await;
    browser.press("Cancel").await;
    browser.press("Lock").await;
    browser.fill("confirm", "web").await;
    browser.press("Lock").await;
    browser.shows("Immutable until").await;
    assert_eq!(fabric.operator.points("web").await.len(), 2);

    tick_row(&browser, "Recovery points", 1).await;
    tick_row(&browser, "Recovery points", 2).await;
    browser.press("Delete").await;
    browser.fill("confirm", "web").await;
    browser.press("Delete").await;
    browser.shows("Deleted recovery points").await;
    let left = fabric.operator.points("web").await;
    assert_eq!(left.iter().map(|point| &point.point_id).collect::<Vec<_>>(), [&newer.point_id]);
    picture(&browser, "points");
    is_open_to_all(&browser, "points");
    browser.press("Undelete").await;
    browser.shows("Undeleted").await;
    fabric.operator.point("web", &older.point_id).await;

    browser.press("Test now").await;
    browser.click("//button[.='Start the test' and not(@disabled)]").await;
    browser.shows("has booted").await;
    browser.press("web").await;
    browser.shows("Passed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_vm_comes_back_as_it_was_and_others_as_copies_disks_and_instantly() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    let original = fabric.vm("erp", "beta", 4 * MIB).await;
    let setup = VmSetup { nics: vec![NicSetup::on("External")], ..VmSetup::default() };
    fabric.lab.set_up_vm("erp", setup).await.expect("connected");
    fabric.vm("web", "alpha", 4 * MIB).await;
    fabric.operator.group_with("servers", &["erp", "web"], daily()).await;
    let point = fabric.operator.backed_up("erp", BackupKind::Full).await;
    fabric.operator.backed_up("web", BackupKind::Full).await;
    fabric.lab.delete_vm("erp").await.expect("deleted");
    await_condition(&fabric, "erp", "gone").await;
    let browser = administrator(&mut fabric, 1440, 1200).await;

    browser.shows("Gone").await;
    browser.press("Restore").await;
    browser.shows("It keeps its GUID").await;
    browser.click("//button[@type='submit'][not(@disabled)]").await;
    browser.shows("The virtual machine is restored").await;
    let back = fabric.seen("erp").await;
    assert_eq!((back.id, back.owner.as_deref()), (original.id, Some("beta")), "{back:?}");
    assert_eq!(back.nics[0].1.as_deref().map(str::to_lowercase), Some("external".into()));
    fabric.assert_disks_are(&back, &point).await;
    assert_eq!(await_condition(&fabric, "erp", "protected").await.group_name, "servers");

    browser.press("Workloads").await;
    browser.click("//input[@aria-label='Select all']").await;
    browser.click("//*[@class='selection']/a").await;
    browser.choose("As new VMs").await;
    browser.shows("web restored").await;
    is_open_to_all(&browser, "several restores");
    browser.press("Restore 2 VMs").await;
    for copy in ["erp restored", "web restored"] {
        await_condition(&fabric, copy, "restored-copy").await;
    }

    browser.visit("restore/web/disk");
    browser.click("//button[.='Restore the disk' and not(@disabled)]").await;
    browser.shows("completed").await;
    assert_eq!(fabric.seen("web").await.disks.len(), 2);

    browser.visit("restore/web/instant");
    browser.fill("name", "web now").await;
    browser.shows("Creates VM “web now” on alpha").await;
    browser.press("Start the VM now").await;
    browser.press("Discard the VM").await;
    fabric.seen("web now").await;
    browser.fill("confirm", "web now").await;
    browser.press("Discard the VM").await;
    browser.shows("cancelled").await;
    eventually("its VM is removed", async || {
        fabric.lab.vm("web now").await.map_or(Ok(()), |vm| Err(format!("{vm:?}")))
    })
    .await;
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_map_and_the_job_show_a_backup_that_follows_its_vm() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("sql", "alpha", 192 * MIB).await;
    let policy = PolicyChanges { chunk_size: Some(64 << 10), ..PolicyChanges::default() };
    fabric.operator.group_with("servers", &["sql"], GroupSettings { policy, ..daily() }).await;
    let browser = administrator(&mut fabric, 1440, 900).await;
    browser.press("Cluster map").await;
    let running_on = |host: &str| format!("//*[@data-key={host:?}]//li[@class='busy']");

    let (first, second) = (
        gate(&fabric, "sql", "alpha", 72 * MIB).await,
        gate(&fabric, "sql", "beta", 8 * MIB).await,
    );
    let job = fabric.operator.backup("sql", BackupKind::Full).await;
    fabric.lab.wait(WaitFor::GateBlocked { gate: first }, DEADLINE).await.expect("it reads");
    browser.click(&format!("{}//progress", running_on("alpha"))).await;
    quiet(&fabric).await;
    fabric.lab.migrate("sql", "beta", MigrationKind::Live).await.expect("it moves");
    fabric.operator.placed_on("sql", "beta").await;
    fabric.lab.release_gate(first).await.expect("open");
    browser.shows("did not have to be read or sent again").await;
    is_open_to_all(&browser, "map");

    browser.click(&format!("{}/a", running_on("beta"))).await;
    let text = browser.shows("the VM migrated").await;
    assert!(text.contains("alpha → beta") && text.contains("copying data"), "{text}");
    fabric.lab.release_gate(second).await.expect("open");
    let stats = fabric.operator.done(&job.job_id).await.stats.expect("figures");
    browser.shows("host clean").await;
    let adopted = (stats.changed_bytes - stats.read_bytes) as f64 / MIB as f64;
    browser.shows(&format!("{adopted:.1} MiB did not have to be read")).await;
    is_open_to_all(&browser, "job");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_verification_passes_neither_a_corrupt_point_nor_one_that_it_could_not_read() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("web", "alpha", 8 * MIB).await;
    let point = fabric.operator.backed_up("web", BackupKind::Full).await.point_id;
    let browser = administrator(&mut fabric, 1440, 900).await;
    browser.visit("vms/web");
    let verify = async || {
        browser.press("More").await;
        browser.press("Verify").await;
    };

    fabric.storage[0].stop().await;
    verify().await;
    browser.shows("is not verified: storage node s1").await;
    browser.press("Close").await;
    assert_eq!(fabric.operator.point("web", &point).await.verified, []);

    assert!(corrupt_disk_chunks(&fabric.storage_dir(0)) > 0);
    fabric.storage[0].restart();
    fabric.settled().await;
    verify().await;
    browser.click("//dialog//li/div/*[@class='badge bad']").await;
    let checks = fabric.operator.point("web", &point).await.verified;
    assert!(checks.len() == 1 && !checks[0].failure.is_empty(), "{checks:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_an_unusual_change_the_held_point_is_offered_until_the_change_is_cleared() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 40 * MIB).await;
    fabric.operator.group_with("servers", &["erp"], daily()).await;
    let clean = fabric.operator.backed_up("erp", BackupKind::Full).await;
    encrypt(&fabric, "erp", 20 * MIB).await;
    fabric.operator.backed_up("erp", BackupKind::Incremental).await;
    fabric.alarm("unusual-change").await;
    let browser = administrator(&mut fabric, 1440, 900).await;

    browser.press("Restore").await;
    browser.shows("Unusual change").await;
    let chosen = browser.script("return document.querySelector('[name=point]').value");
    assert_eq!(chosen.expect("a list"), clean.point_id);
    browser.press("Overview").await;
    browser.press("Show the VM").await;
    browser.shows("Restore the held point").await;
    picture(&browser, "unusual-change");
    browser.press("Clear the unusual change").await;
    browser.fill("confirm", "erp").await;
    browser.click("//dialog//input[@name='expected']").await;
    browser.press("Clear the unusual change").await;
    browser.shows("is cleared").await;
    assert_eq!(fabric.operator.vm("erp").await.expect("known").unusual_change, None);
}

/// A shell would expand it, so the hint quotes it.
const QUOTED: &str = "O'Brien $QL";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_problem_begins_with_its_cause_and_its_remedy_is_a_button() {
    if !browser::is_there() {
        return;
    }
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm("erp", "alpha", 4 * MIB).await;
    let disks = [4, 8].map(|size| DiskSource::Empty { size: size * MIB, block_size: 1 << 20 });
    fabric.vm_with(QUOTED, "beta", disks.into()).await;
    fabric.operator.group_with("servers", &["erp"], daily()).await;
    deny_checkpoints(&fabric, "erp").await;
    fabric.operator.backup("erp", BackupKind::Full).await;
    await_condition(&fabric, "erp", "failing").await;
    let browser = administrator(&mut fabric, 1024, 900).await;

    let text = browser.shows("access denied: could not create auto virtual hard disk").await;
    assert!(!text.contains("outrider job show"), "commands are folded away: {text}");
    browser.press("Details").await;
    browser.shows("outrider job show").await;
    assert!(browser.fits_its_window());

    browser.press(&format!("Add to a group: {QUOTED}")).await;
    browser.press("Add").await;
    assert_eq!(await_condition(&fabric, QUOTED, "never-backed-up").await.group_name, "servers");
    browser.press("Show the job").await;
    browser.shows("no data kept").await;

    // The coordinator sorts the list.
    browser.press("Workloads").await;
    browser.press("Size").await;
    browser.click("//th[@aria-sort='ascending']/button[.='Size']").await;
    browser
        .click("//table[.//th[@aria-sort='descending']]/tbody/tr[1]//a[starts-with(., 'O')]")
        .await;
    browser.click("(//button[.='Exclude'])[2]").await;
    browser.press("Exclude").await;
    browser.shows("excluded from backups").await;
    let excluded = fabric.operator.vm(QUOTED).await.expect("known").excluded_disks;
    assert_eq!(excluded.iter().map(|disk| disk.size_bytes).collect::<Vec<_>>(), [8 * MIB]);
    browser.press("More").await;
    browser.press("Pause").await;
    await_condition(&fabric, QUOTED, "paused").await;
    browser.press(&format!("Resume: {QUOTED}")).await;
    await_condition(&fabric, QUOTED, "never-backed-up").await;
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
