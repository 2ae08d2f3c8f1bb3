//! A domain is recovered on another host of its realm, and then its own host returns.

use outrider_api::BackupKind;
use outrider_tests::eventually;

use super::fixture::LibvirtFabric;
use super::in_place::shell;
use super::switches::{guest_write, start};

const RECOVERED_BYTE: u8 = 51;

/// Stops the agent of kvm1, whose `web` runs on, and recovers that on kvm2.
async fn recover_beside_the_original() -> Option<LibvirtFabric> {
    let mut site = LibvirtFabric::start(2, "").await?;
    shell(&site, "image web 17");
    start(&site, "web", &["web"], "").await;
    site.outrider("group create all --every 0s --match *");
    site.operator().backed_up("web", BackupKind::Full).await;

    site.agents[0].kill();
    eventually("the plan recovers the VM", async || {
        let plan = site.operator().cli(&["restore", "--vm=web", "--to-host=kvm2", "--dry-run"]);
        let recovers = plan.code == Some(0) && plan.stdout.contains("continues the history");
        if recovers { Ok(()) } else { Err(format!("{plan:?}")) }
    })
    .await;

    site.outrider("restore --vm web --to-host kvm2 --power-on --wait");
    guest_write(&site.hosts[1], 0, &format!("-P {RECOVERED_BYTE} 0 64k"));
    Some(site)
}

/// Runs the group, and checks that the name then gives the data of the recovered VM.
fn assert_recovered_vm_is_backed_up(site: &LibvirtFabric, folder: &str) {
    site.outrider("backup run --group all --wait");

    let folder = site.fabric.dir().join(folder);
    let to = folder.to_str().expect("UTF-8");
    let export = site.operator().cli(&["export", "--vm", "web", "--to", to, "--format", "raw"]);
    assert_eq!(export.code, Some(0), "{export:?}");

    let mut files = folder.read_dir().expect("a folder").flatten().map(|entry| entry.path());
    let disk = files.find(|file| file.extension().is_some_and(|it| it == "raw")).expect("a disk");
    assert_eq!(std::fs::read(disk).expect("read")[0], RECOVERED_BYTE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_original_that_returns_at_once_is_a_split_brain_until_it_is_off() {
    let Some(mut site) = recover_beside_the_original().await else { return };
    assert_eq!(site.hosts[0].virsh("domuuid web"), site.hosts[1].virsh("domuuid web"));

    site.agents[0].restart();
    let alarm = format!("{:?}", site.fabric.alarm("split-brain").await);
    assert!(alarm.contains("turn off the one on host kvm1"), "{alarm}");
    assert_recovered_vm_is_backed_up(&site, "both");

    site.hosts[0].virsh("destroy web");
    eventually("the alarm ends", async || {
        let alarms = site.operator().status().await.map_err(|e| e.to_string())?.alarm_list;
        let is_active = alarms.iter().any(|alarm| alarm.code == "split-brain");
        if is_active { Err(format!("{alarms:?}")) } else { Ok(()) }
    })
    .await;
    assert_recovered_vm_is_backed_up(&site, "one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_group_runs_while_the_host_is_lost_and_nothing_offers_the_history_to_its_original() {
    let Some(mut site) = recover_beside_the_original().await else { return };
    assert_recovered_vm_is_backed_up(&site, "lost");

    site.agents[0].restart();
    site.fabric.alarm("split-brain").await;
    assert_recovered_vm_is_backed_up(&site, "returned");

    let status = format!("{:?}", site.operator().status().await.expect("a status").alarm_list);
    assert!(!status.contains("inherit"), "{status}");
}
