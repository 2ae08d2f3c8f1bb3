//! Whatever happens to a standby or its VM, it stays usable or raises an alarm.

use outrider_api::BackupKind;
use outrider_disk::{DiskFormat, DiskKind, DiskWriter, NewDisk};
use outrider_lab::{DiskSource, Fault, FaultKind, GuestWrite, HostSetup, MigrationKind};
use outrider_tests::command::{cli, text};
use outrider_tests::eventually;
use outrider_tests::fabric::MIB;
use outrider_tests::small_disk::SmallDisk;

use super::switches::failing;
use super::{NicSetup, Sites, VmSetup, content, holds, move_original, reaches, refuses, run};
use crate::coordinator::partial_recovery::copied_since;

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_follows_resized_added_and_removed_disks_and_outlives_its_point() {
    let mut sites = Sites::with_standby("").await;
    let lab = &sites.fabric.lab;
    let first_file = sites.standby().await.disks[0].chain[0].clone();
    lab.resize_disk("web", 0, 24 * MIB).await.expect("resized");
    lab.guest_write(GuestWrite::at("web", 0, 15 * MIB, 4 * MIB, 5)).await.expect("written");
    lab.add_disk("web", DiskSource::Empty { size: 8 * MIB, block_size: 1 << 20 })
        .await
        .expect("added");
    sites.assert_follows(2).await;
    assert_eq!(Vec::from_iter(sites.standby().await.disks.iter().map(|it| it.size / MIB)), [24, 8]);
    lab.remove_disk("web", 1).await.expect("removed");
    let held = sites.assert_follows(3).await;
    let file = sites.standby().await.disks[0].chain[0].clone();
    assert_eq!(file, first_file, "it was enlarged in place");
    assert_eq!(file.parent().and_then(|it| it.read_dir().ok()).map(Iterator::count), Some(1));

    sites.second.agent.kill();
    let newest = sites.back_up(4).await;
    run(&sites.fabric, &format!("point delete {}", held.point_id));
    crate::retention::lifecycle::collected(&sites.fabric).await;
    sites.second.agent.restart();
    holds(&sites.fabric, "web", &newest).await;
    sites.fabric.assert_disks_are(&sites.standby().await, &newest).await;
    assert!(sites.second.agent.logged().contains("reading the whole disk"));

    run(&sites.fabric, "standby disable gold");
    reaches(&sites.fabric, "detached").await;
    run(&sites.fabric, "standby remove --vm web");
    assert!(file.ancestors().nth(2).is_some_and(|folder| !folder.exists()));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_was_used_outside_outrider_waits_for_an_operator() {
    let sites = Sites::with_standby("").await;
    let (fabric, lab, name) = (&sites.fabric, &sites.second.lab, sites.standby().await.name);
    lab.start_vm(&name).await.expect("started");
    let written = sites.standby_writes_unseen(2).await;
    let point = sites.back_up(3).await;
    reaches(fabric, "changed").await;
    fabric.alarm("standby-not-ready").await;
    refuses(fabric, "standby resync --vm web", "is running");
    lab.stop_vm(&name).await.expect("stopped");
    refuses(fabric, "standby verify --vm web", "differ from recovery point");
    for command in ["update", "test", "remove", "failover --planned"] {
        refuses(fabric, &format!("standby {command} --vm web"), "was changed");
    }
    assert!(content(&sites.standby().await) == written);
    run(fabric, "standby resync --vm web");
    fabric.assert_disks_are(&sites.standby().await, &point).await;

    let nics = vec![NicSetup { switch: None, ..NicSetup::on("") }];
    lab.set_up_vm(&name, VmSetup { nics, ..VmSetup::default() }).await.expect("set up");
    refuses(fabric, "standby verify --vm web", "network adapters were changed");
    run(fabric, "standby resync --vm web");

    lab.start_vm(&name).await.expect("started");
    let written = sites.standby_writes_unseen(4).await;
    lab.stop_vm(&name).await.expect("stopped");
    sites.on_its_host("--failover-all --force");
    assert!(content(&lab.vm("web").await.expect("a VM")) == written);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_on_a_full_volume_stays_at_its_point() {
    if !SmallDisk::is_supported() {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let folder = folder.path().join("volume");
    let mut volume = SmallDisk::mount(&folder, 128 * MIB);
    let sites = Sites::with_standby(&format!("--volume *={}", text(&volume.path))).await;
    let (fabric, old) = (&sites.fabric, sites.assert_follows(2).await);
    volume.fill();
    let new = sites.back_up(3).await;

    // It is `lagging` until its host's next survey, and then `broken`.
    eventually("the standby has a problem", async || {
        let standby = run(fabric, "standby show web")["standby"].take();
        let is_noticed = standby["problem"].to_string().contains("space");
        if is_noticed && standby["progress"].is_null() { Ok(()) } else { Err(standby.to_string()) }
    })
    .await;
    let plan = cli(fabric, &["standby", "failover", "--vm=web", "--planned", "--dry-run"]).stdout;
    assert!(plan.contains("may stop when it writes"), "{plan}");
    refuses(fabric, "standby failover --vm web --planned", "space");
    assert_eq!(sites.running().await, [true, false]);
    fabric.assert_disks_are(&sites.standby().await, &old).await;
    volume.free();
    run(fabric, "standby update --vm web");
    fabric.assert_disks_are(&sites.standby().await, &new).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failback_that_would_fill_the_originals_volume_is_refused_before_it_writes() {
    if !SmallDisk::is_supported() {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let volume = SmallDisk::mount(&folder.path().join("volume"), 40 * MIB);
    let file = volume.path.join("data.vhdx");
    let disk = NewDisk::of(DiskFormat::Vhdx, DiskKind::Dynamic, 64 * MIB);
    let disk = NewDisk { block_size: Some(1 << 20), ..disk };
    DiskWriter::create(&file, &disk).expect("made").close().expect("closed");

    // Both sides get the disk after the failover, because no backup starts on so small a volume.
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    run(fabric, "standby failover --vm web --planned");
    fabric.lab.add_disk("web", DiskSource::InPlace(file)).await.expect("added");
    let empty = DiskSource::Empty { size: 64 * MIB, block_size: 1 << 20 };
    sites.second.lab.add_disk("web", empty).await.expect("added");
    sites.second.lab.guest_write(GuestWrite::at("web", 1, 0, 44 * MIB, 2)).await.expect("written");

    let free_bytes = volume.free_bytes();
    refuses(fabric, "standby failback --vm web", "lacks space");
    refuses(fabric, "standby failback --vm web --dry-run", "lacks space");
    assert_eq!((sites.running().await, volume.free_bytes()), ([false, true], free_bytes));
}

#[tokio::test(flavor = "multi_thread")]
async fn coordinators_that_are_recovered_from_before_a_failover_learn_of_it() {
    let mut sites = Sites::with_standby("").await;
    let kit = sites.fabric.recovery_kit().await;
    copied_since(&sites.fabric, jiff::Timestamp::now().as_millisecond().unsigned_abs()).await;
    let config = sites.fabric.dir().join("coordinator-c1.toml");
    let settings = std::fs::read_to_string(&config).expect("read");
    let rarely = settings.replace("every = \"3s\"", "every = \"1h\"");
    assert_ne!(rarely, settings);
    std::fs::write(&config, rarely).expect("written");
    sites.fabric.coordinators[0].kill();
    sites.fabric.start_coordinator(0).await;
    sites.fabric.plan.hosts.push("dr1".into());
    sites.fabric.settled().await;

    let shared = sites.assert_follows(2).await;
    sites.on_its_host("--failover web --force");
    reaches(&sites.fabric, "split-brain").await;
    sites.fabric.operator.placed_on("web", "dr1").await;
    let later = sites.fabric.operator.backed_up("web", BackupKind::Incremental).await;
    sites.fabric.lose_coordinator(0);
    let written = sites.standby_writes_unseen(3).await;
    assert_eq!(sites.fabric.recover(&kit, 0).code, Some(0));
    sites.fabric.start_coordinator(0).await;

    let fabric = &sites.fabric;
    fabric.settled().await;
    fabric.alarm("split-brain").await;
    eventually("the standby has its history", async || {
        let listed = run(fabric, "point list --vm web").to_string();
        if [&shared, &later].iter().all(|it| listed.contains(&it.point_id)) {
            Ok(())
        } else {
            Err(run(fabric, "point list").to_string())
        }
    })
    .await;
    run(fabric, "standby failback --vm web --accept-loss");
    assert!(content(&fabric.seen("web").await) == written);
    sites.assert_follows(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_keeps_its_point_if_the_next_is_refused_and_is_broken_without_access() {
    let sites = Sites::with_standby("").await;
    let (fabric, lab, before) = (&sites.fabric, &sites.second.lab, sites.standby().await);
    let held = content(&before);
    let (method, description) = ("RealizePlannedSystem".into(), "no such GPU".into());
    let refusal = FaultKind::JobFails { method, code: 32773, description };
    let refusal = lab.set_fault(Fault::new(refusal)).await.expect("in force");
    sites.back_up(2).await;
    reaches(fabric, "lagging").await;
    let after = sites.standby().await;
    assert!(after.id == before.id && content(&after) == held);

    lab.set_fault(Fault::new(FaultKind::GrantsFail)).await.expect("in force");
    lab.clear_fault(refusal).await.expect("cleared");
    refuses(fabric, "standby failover --vm web --planned", "give the standby access");
    reaches(fabric, "broken").await;
    assert_eq!(sites.running().await, [true, false]);
    lab.clear_faults().await.expect("cleared");
    run(fabric, "standby update --vm web");
    // The failover has made a backup before it failed.
    let point = fabric.operator.points("web").await.pop().expect("a point");
    holds(fabric, "web", &point).await;
    assert!(sites.standby().await.rights);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_is_larger_than_the_memory_of_its_host_is_not_ready() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let small = HostSetup { memory_bytes: Some(1024 * MIB), ..HostSetup::default() };
    sites.second.lab.set_up_host("dr1", small).await.expect("set up");

    let shortage = "needs 2.0 GiB of memory";
    refuses(fabric, "standby failover --vm web --planned", shortage);
    assert!(reaches(fabric, "broken").await.to_string().contains(shortage));
    assert_eq!(sites.running().await, [true, false]);

    let large = HostSetup { memory_bytes: Some(4096 * MIB), ..HostSetup::default() };
    sites.second.lab.set_up_host("dr1", large).await.expect("set up");
    reaches(fabric, "ready").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_has_lost_its_firmware_state_is_not_ready() {
    let sites = Sites::with_standby("").await;
    let disk = sites.standby().await.disks[0].chain[0].clone();
    let folder = disk.ancestors().nth(2).expect("the standby's folder");

    let remove = std::process::Command::new("find")
        .arg(folder)
        .args(["-path", "*/point-*", "-iname", "*.vmgs", "-delete"])
        .status();
    assert!(remove.expect("find is installed").success());

    let shown = reaches(&sites.fabric, "broken").await.to_string();
    assert!(shown.to_lowercase().contains(".vmgs"), "{shown}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_whose_volume_is_away_is_not_rebuilt_in_its_place() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let disk = sites.standby().await.disks[0].chain[0].clone();
    let folder = disk.ancestors().nth(2).expect("the standby's folder");
    let away = folder.with_extension("away");

    std::fs::rename(folder, &away).expect("moved");
    reaches(fabric, "broken").await;
    refuses(fabric, "standby resync --vm web", "mount that volume");
    assert!(!folder.exists());

    std::fs::rename(&away, folder).expect("moved back");
    run(fabric, "standby update --vm web");
    reaches(fabric, "ready").await;

    std::fs::remove_dir_all(folder).expect("deleted");
    std::fs::create_dir(folder).expect("created");
    run(fabric, "standby resync --vm web");
    sites.assert_follows(2).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failback_carries_the_tpm_state_with_its_key_protector() {
    let sites = Sites::with_hosts(vec!["alpha".into(), "beta".into()]).await;
    let fabric = &sites.fabric;
    fabric
        .lab
        .set_up_vm(
            "web",
            VmSetup {
                tpm: true,
                gpu: true,
                nics: vec![NicSetup::on("External")],
                ..VmSetup::default()
            },
        )
        .await
        .expect("set up");
    run(fabric, "group edit gold --keep-guardians=false");
    run(fabric, "standby enable gold --to-host dr1");
    sites.back_up(1).await;
    reaches(fabric, "lagging").await;
    refuses(fabric, "standby failover --vm web --planned --dry-run", "dr1 cannot open");
    refuses(fabric, "standby failover --vm web --planned", "dr1 cannot open");
    refuses(fabric, "standby undo --group gold", "applies to no standby");
    assert_eq!(sites.running().await, [true, false]);
    run(fabric, "group edit gold --keep-guardians");
    sites.back_up(2).await;
    let updated = run(fabric, "standby update --vm web").to_string();
    assert!(updated.contains("GPU partition is removed"), "{updated}");
    run(fabric, "standby failover --vm web --planned");
    assert_eq!(sites.standby().await.tpm_starts, 1);
    let start_action = sites.standby().await.start_action;
    // This node lacks the keys.
    move_original(fabric, MigrationKind::Quick).await;
    eventually("the original is placed", async || {
        let hosts = fabric.operator.hosts().await.map_err(|e| e.to_string())?;
        let is_there = hosts.iter().any(|it| it.name == "beta" && it.vms == 1);
        if is_there { Ok(()) } else { Err(format!("{hosts:?}")) }
    })
    .await;
    let back = run(fabric, "standby failback --vm web").to_string();
    assert!(back.contains("imported from the recovery point into host beta"), "{back}");
    assert_eq!((sites.running().await, fabric.seen("web").await.tpm_starts), ([true, false], 2));
    assert_eq!(fabric.seen("web").await.start_action, start_action);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_starts_while_both_clusters_fail() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    for lab in [&fabric.lab, &sites.second.lab] {
        let stopped = Fault::new(FaultKind::ClusterServiceStopped { disabled: false });
        lab.set_fault(stopped).await.expect("in force");
    }
    fabric.lab.restart_wmi("alpha").await.expect("restarted");
    eventually("the refusal names the way out", async || {
        let said =
            format!("{:?}", cli(fabric, &["standby", "failover", "--vm=web", "--unplanned"]));
        if said.contains("add --force") { Ok(()) } else { Err(said) }
    })
    .await;
    fabric.lab.stop_vm("web").await.expect("stopped");
    let started = run(fabric, "standby failover --vm web --unplanned --force").to_string();
    assert!(started.contains("not highly available"), "{started}");
    assert_eq!(sites.running().await, [false, true]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_edit_of_the_policy_names_each_entry_that_it_drops() {
    let sites = Sites::start().await;
    let edit = |options: &str| {
        let line = format!("standby edit gold {options}");
        cli(&sites.fabric, &Vec::from_iter(line.split(' '))).stderr
    };
    let lists = "--to-host dr1 --to-host alpha --switch A=B --volume *=/a --start-order db,web";
    run(&sites.fabric, &format!("standby enable gold {lists}"));
    assert_eq!(edit("--switch C=D --switch A=B --start-order web,db"), "");

    for options in ["--to-host dr1", "--switch C=D", "--volume /b=/c", "--start-order web"] {
        assert!(edit(options).contains("--replace accepts this"), "{options}");
    }
    let said = edit("--to-host dr1 --switch C=D --volume /b=/c --start-order web --replace");
    for entry in ["alpha", "A=B", "*=/a", "db"] {
        assert!(said.contains(&format!("drops {entry:?};")), "{said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_whose_disk_cannot_be_enlarged_stays_at_its_point() {
    let sites = Sites::with_standby("").await;
    let fabric = &sites.fabric;
    let old = sites.assert_follows(2).await;
    sites.second.lab.set_fault(failing("ResizeVirtualHardDisk")).await.expect("in force");

    fabric.lab.resize_disk("web", 0, 24 * MIB).await.expect("resized");
    let new = sites.back_up(3).await;
    assert_eq!(reaches(fabric, "lagging").await["point_id"], old.point_id);
    fabric.assert_disks_are(&sites.standby().await, &old).await;

    sites.second.lab.clear_faults().await.expect("cleared");
    run(fabric, "standby update --vm web");
    fabric.assert_disks_are(&sites.standby().await, &new).await;
}
