//! Restored VMs must not harm their originals: complete jobs on real QEMU processes.

use std::path::{Path, PathBuf};

use outrider_hypervisor::{HostInventory, NewVm, PowerState, RestoreTarget};
use outrider_proto::ids::{FabricId, JobId, VmGuid};
use outrider_proto::rpc::{CommitRequest, FinishRequest, RestoreWork, job_lease::Work};
use serde_json::{Value, json};

use super::harness::Host;
use super::harness::MIB;
use super::harness::Vm;
use super::harness::lease;
use super::harness::qcow2;
use super::harness::qemu_is_missing;
use super::harness::seen;
use super::harness::until;
use super::jobs::World;

fn last_end(world: &World) -> FinishRequest {
    world.coordinator.with(|d| d.finished.last().cloned()).expect("it ended")
}

/// A restore of a point that replaces its VM.
fn in_place(commit: &CommitRequest) -> Work {
    Work::Restore(RestoreWork {
        point_id: commit.point_id.clone(),
        manifest_id: commit.manifest_id.clone(),
        keep_guid: true,
        overwrite: true,
        skips_way_back: true,
        power_on: true,
        ..RestoreWork::default()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_whose_image_is_no_more_what_it_was_started_with_is_reported_so_and_never_replaced() {
    if qemu_is_missing() {
        return;
    }
    let world = World::new();
    let host = world.host("h");
    let image = world.path("a.qcow2");
    qcow2(&image, 20 * MIB);
    let vm = Vm::start(&host, world.guid, &[&image], &[]).await;
    vm.ask("cont", Value::Null).await;
    vm.write(0, 1, 0, MIB).await;
    let over = world.path("over.qcow2");
    let snapshot = json!({
        "node-name": "d0", "snapshot-file": over, "snapshot-node-name": "d1", "format": "qcow2",
    });
    vm.ask("blockdev-snapshot-sync", snapshot).await;
    vm.write(0, 2, 0, MIB).await;
    let agent = host.agent().await;
    let (_, commit) = world.backed_up(&agent, 1).await;
    let reported = |sentences: &[String]| {
        sentences.iter().any(|s| s.contains("only the disks of this point") && s.contains("over"))
    };
    assert!(reported(&commit.reasons), "the point says so: {:?}", commit.reasons);
    assert!(reported(&last_end(&world).warnings), "{:?}", last_end(&world));

    let restore = world.attempt_at(&agent, JobId::random(), 2, in_place(&commit));
    let _ = restore.task.await.expect("no panic");
    let ended = last_end(&world);
    assert!(!ended.data_safe && ended.message.contains("Restore the disks alone"), "{ended:?}");
    assert_eq!(vm.ask("query-status", Value::Null).await["status"], "running", "untouched");
    assert!(!host.folder.join("web.json").exists() && !host.folder.join("web").exists());
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_with_an_encrypted_disk_is_not_restored_in_the_clear_without_consent() {
    if qemu_is_missing() {
        return;
    }
    let world = World::new();
    let host = world.host("h");
    let vm = Vm::start_with_luks(&host, world.guid, &world.image(MIB), &world.path("b.raw")).await;
    let agent = host.agent().await;
    let (_, commit) = world.backed_up(&agent, 1).await;

    let restore = world.attempt_at(&agent, JobId::random(), 2, in_place(&commit));
    let _ = restore.task.await.expect("no panic");

    let ended = last_end(&world);
    assert!(!ended.data_safe && ended.message.contains("--decrypt"), "{ended:?}");
    assert!(!host.folder.join("web").exists());
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_in_place_removes_the_files_that_it_replaces_and_keeps_other_disks() {
    if qemu_is_missing() {
        return;
    }
    let world = World::new();
    let host = world.host("h");
    let (image, later) = (world.image(9 * MIB), world.path("later.qcow2"));
    qcow2(&later, MIB);
    let vm = Vm::start(&host, world.guid, &[&image], &[]).await;
    let agent = host.agent().await;
    let (_, commit) = world.backed_up(&agent, 1).await;
    assert_eq!(last_end(&world).warnings, [] as [String; 0]);
    vm.end().await;
    // A disk was added since the point.
    let vm = Vm::start(&host, world.guid, &[&image, &later], &[]).await;
    vm.ask("cont", Value::Null).await;
    vm.write(0, 9, 0, MIB).await;
    seen(&agent, world.guid).await;

    let work = in_place(&commit);
    world.ends_well(world.attempt_at(&agent, JobId::random(), 2, work)).await;
    let warnings = last_end(&world).warnings;
    let says = |what: &str, file: &Path| {
        let file = file.display().to_string();
        warnings.iter().any(|w| w.contains(what) && w.contains(&file))
    };
    let summary = last_end(&world).message;
    let removed = format!("were removed: {}", image.display());
    assert!(!image.exists() && summary.contains(&removed), "{summary}");
    assert!(later.exists() && says("does not hold", &later), "{warnings:?}");
    let restored = disks_of(&agent.vm(world.guid).await.expect("it runs").vm);
    assert_eq!(restored, [host.folder.join("web/Virtual Hard Disks/a.qcow2")]);
    assert_eq!(agent.vm(world.guid).await.expect("it runs").vm.power, PowerState::Running);
    agent.stop_vm(&lease(), world.guid).await.expect("it ends");
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_file_counts_as_unused_while_the_image_of_a_stopped_vm_cannot_be_read() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let image = dir.path().join("a.qcow2");
    qcow2(&image, MIB);
    let guid = VmGuid::random();
    let _vm = Vm::start(&host, guid, &[&image], &[]).await;
    let agent = host.agent().await;
    seen(&agent, guid).await;
    agent.prepare_replacement(&lease(), guid, &mut Vec::new()).await.expect("defined and stopped");
    until("it has ended", || async { agent.fleet.find(guid).is_none().then_some(()) }).await;

    let candidates = [dir.path().join("template.qcow2")];
    assert!(agent.used_files(&candidates, None).await.expect("an answer").is_empty());

    // Each read of a folder fails, like that of a file on a broken volume.
    std::fs::remove_file(&image).expect("removed");
    std::fs::create_dir(&image).expect("made");
    let unknown = agent.used_files(&candidates, None).await.expect_err("its parents are unknown");
    assert!(unknown.to_string().contains("a.qcow2"), "{unknown}");
}

fn disks_of(vm: &outrider_hypervisor::VmSummary) -> Vec<PathBuf> {
    vm.disks.iter().map(|d| PathBuf::from(&d.path)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_was_set_aside_comes_back_as_it_was_also_where_no_restore_had_defined_it() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let image = dir.path().join("a.qcow2");
    qcow2(&image, MIB);
    let guid = VmGuid::random();
    let vm = Vm::start(&host, guid, &[&image], &[]).await;
    vm.ask("cont", Value::Null).await;
    let agent = host.agent().await;
    seen(&agent, guid).await;
    let lease = lease();
    let aside = agent.prepare_replacement(&lease, guid, &mut Vec::new()).await.expect("set aside");
    assert!(aside.was_running && aside.name == "web", "{aside:?}");
    assert!(aside.config.iter().all(|file| agent.is_definition(file)), "{aside:?}");
    let files: Vec<_> = aside.disks.iter().map(|d| (d.slot.clone(), d.file.clone())).collect();
    assert_eq!(files, [("disk0".to_owned(), image.clone())]);
    assert!(aside.disks[0].id.is_some());
    until("it has ended", || async { agent.fleet.find(guid).is_none().then_some(()) }).await;
    // If the job died here, the VM could still be started.
    assert!(host.folder.join("web.json").exists());
    let copy = dir.path().join("kept").join("vm.json");
    std::fs::create_dir_all(copy.parent().expect("a folder")).expect("made");
    std::fs::copy(&aside.config[0], &copy).expect("copied");
    agent.remove_vm(&lease, guid).await.expect("removed");
    assert!(agent.start_vm(&lease, guid).await.is_err(), "it is gone");
    let back = NewVm {
        definition: copy,
        name: aside.name,
        keep_guid: true,
        disks: files,
        ..NewVm::default()
    };
    agent.define_vm(&lease, &back).await.expect("brought back");
    agent.start_vm(&lease, guid).await.expect("it runs");
    let now = agent.vm(guid).await.expect("it is here").vm;
    assert_eq!((now.power, disks_of(&now)), (PowerState::Running, vec![image]));
    agent.stop_vm(&lease, guid).await.expect("it ends");
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_only_its_starter_can_start_is_not_stopped_for_a_restore() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let image = dir.path().join("a.qcow2");
    qcow2(&image, MIB);
    // An argument with "fd=" that this QEMU accepts.
    let vm =
        Vm::start(&host, VmGuid::random(), &[&image], &["-smbios", "type=11,value=fd=7"]).await;
    let agent = host.agent().await;
    let guid = agent.inventory().await.expect("listed").vms[0].guid;
    let refused = agent
        .prepare_replacement(&lease(), guid, &mut Vec::new())
        .await
        .expect_err("refused")
        .to_string();
    assert!(refused.contains("could not be brought back"), "{refused}");
    assert!(agent.fleet.find(guid).is_some() && !host.folder.join("web.json").exists());
    vm.ask("query-status", Value::Null).await;
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_swapped_image_stays_and_the_vm_starts_without_its_firmware_file_and_medium() {
    if qemu_is_missing() {
        return;
    }
    let world = World::new();
    let host = world.host("h");
    let (image, other) = (world.image(9 * MIB), world.path("other.qcow2"));
    qcow2(&other, MIB);
    let [flash, iso, key] =
        ["flash.fd", "setup.iso", "key"].map(|name| world.path(name).display().to_string());
    // The processor halts at once.
    std::fs::write(&flash, vec![0xf4; 128 << 10]).expect("written");
    std::fs::write(&iso, [0; 2048]).and_then(|()| std::fs::write(&key, "key")).expect("written");
    let (drive, secret) =
        (format!("if=pflash,format=raw,file={flash}"), format!("secret,id=key,file={key}"));
    let vm = Vm::start(
        &host,
        world.guid,
        &[&image],
        &["-drive", &drive, "-cdrom", &iso, "-object", &secret],
    )
    .await;
    let agent = host.agent().await;
    let (_, commit) = world.backed_up(&agent, 1).await;
    assert!(commit.reasons.iter().any(|reason| reason.contains(&key)), "{commit:?}");
    vm.end().await;
    until("it has ended", || async { agent.fleet.find(world.guid).is_none().then_some(()) }).await;
    let vm = Vm::start(&host, world.guid, &[&other], &[]).await;
    seen(&agent, world.guid).await;
    for file in [&flash, &iso, &key] {
        std::fs::remove_file(file).expect("removed");
    }

    let refused = world.attempt_at(&agent, JobId::random(), 2, in_place(&commit));
    let _ = refused.task.await.expect("no panic");
    assert!(last_end(&world).message.contains(&key), "{:?}", last_end(&world));
    vm.ask("query-status", Value::Null).await;

    std::fs::write(&key, "key").expect("written");
    world.ends_well(world.attempt_at(&agent, JobId::random(), 3, in_place(&commit))).await;
    let power = agent.vm(world.guid).await.expect("it is here").vm.power;
    // The sockets folder may have other files that begin with the VM's name.
    let neighbour = host.folder.join("web.example.qcow2");
    qcow2(&neighbour, MIB);
    agent.discard_vm(&lease(), world.guid).await.expect("it ends");
    vm.end().await;
    let notes = last_end(&world).warnings.join("\n");
    assert!(notes.contains("other.qcow2 was kept") && notes.contains(&iso), "{notes}");
    assert!(power == PowerState::Running && other.exists() && image.exists() && neighbour.exists());
}
