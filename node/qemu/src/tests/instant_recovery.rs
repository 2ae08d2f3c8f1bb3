//! VMs that run from their recovery point: complete restores on real QEMU processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::{
    ExportedDisk, HostInventory, HypervisorError, InstantRecovery, NewVm, PowerState,
    RestoreTarget, VmOperation,
};
use outrider_node::fakes::sealer;
use outrider_node::pipeline::TreeReader;
use outrider_proto::ids::{ChunkId, JobId, VmGuid};
use outrider_proto::manifest::Manifest;
use outrider_proto::rpc::{RestoreWork, job_lease::Work};
use serde_json::Value;

use super::harness::Host;
use super::harness::Vm;
use super::harness::lease;
use super::harness::qemu_is_missing;
use super::harness::seen;
use super::harness::until;
use super::jobs::{World, convert};
use crate::Qemu;
use crate::monitor::wire;

/// A recovery point of a VM with a qcow2 and a raw disk.
struct Stored {
    world: World,
    host: Host,
    agent: Arc<Qemu>,
    originals: [PathBuf; 2],
    work: RestoreWork,
    manifest: Manifest,
    /// The pages that list what each disk has beyond its first 8 MiB. QEMU reads the beginning of a
    /// disk before it answers.
    later: Vec<ChunkId>,
}

impl Stored {
    async fn new() -> Self {
        let world = World::new();
        let host = world.host("h");
        let (image, raw) = (world.image(9 << 20), world.path("b.raw"));
        convert(("qcow2", &image), ("raw", &raw));
        let vm = Vm::start(&host, world.guid, &[&image, &raw], &[]).await;
        let agent = host.agent().await;
        seen(&agent, world.guid).await;
        let (job, commit) = world.backed_up(&agent, 1).await;
        vm.end().await;
        let manifest = world.manifest(job).await;
        let mut later = Vec::new();
        for disk in &manifest.disks {
            let (store, layer) = (Arc::new(world.store.clone()), disk.layers[0]);
            let mut tree = TreeReader::new(store, sealer(), layer.root, layer.root_level);
            later.push(tree.page_id(1, 1).await.expect("a page"));
        }
        let work = RestoreWork {
            point_id: commit.point_id,
            manifest_id: commit.manifest_id,
            target_name: "copy".into(),
            target_folder: world.path("copy").display().to_string(),
            instant: true,
            ..RestoreWork::default()
        };
        Self { world, host, agent, originals: [image, raw], work, manifest, later }
    }

    fn work(&self) -> Work {
        Work::Restore(self.work.clone())
    }

    /// The restored VM, as soon as it runs.
    async fn running(&self) -> VmGuid {
        until("the restored VM runs", || async {
            let vms = self.agent.inventory().await.expect("listed").vms;
            vms.iter()
                .find(|vm| vm.name == "copy" && vm.power == PowerState::Running)
                .map(|vm| vm.guid)
        })
        .await
    }

    fn images(&self) -> [PathBuf; 2] {
        ["a.qcow2", "b.qcow2"].map(|name| self.world.path("copy/Virtual Hard Disks").join(name))
    }

    /// Checks that the disks are complete, need nothing else, and equal the originals.
    fn judge(&self) {
        for (restored, original) in self.images().iter().zip(&self.originals) {
            let info = said("info", &["-f", "qcow2"], &[restored]);
            assert!(!info.contains("backing file"), "{info}");
            let format =
                if original.extension().is_some_and(|e| e == "raw") { "raw" } else { "qcow2" };
            said("compare", &["-f", "qcow2", "-F", format], &[restored, original]);
        }
        let sockets = std::fs::read_dir(&self.host.folder).expect("listed").flatten();
        let served: Vec<_> =
            sockets.filter(|f| f.path().extension().is_some_and(|e| e == "nbd")).collect();
        assert!(served.is_empty(), "{served:?}");
    }
}

/// The output of `qemu-img`, which has to succeed.
fn said(command: &str, options: &[&str], images: &[&Path]) -> String {
    let out = Command::new("qemu-img")
        .arg(command)
        .args(options)
        .args(images)
        .output()
        .expect("qemu-img");
    let text = String::from_utf8_lossy(&out.stdout).into_owned();
    assert!(
        out.status.success(),
        "{command} {images:?}: {text}{}",
        String::from_utf8_lossy(&out.stderr)
    );
    text
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_runs_from_its_point_before_its_disks_are_there_and_outlives_the_agent() {
    if qemu_is_missing() {
        return;
    }
    let stored = Stored::new().await;
    let (world, job) = (&stored.world, JobId::random());
    world.store.withhold(stored.later.clone());
    let first = world.attempt_at(&stored.agent, job, 2, stored.work());
    let vm = stored.running().await;
    let state = stored.agent.vm(vm).await.expect("it is there");
    assert!(
        state.busy && state.operation == VmOperation::Hydrating,
        "no backup meanwhile: {state:?}"
    );
    // The agent ends; the VM waits for its data.
    first.moved().await;
    assert_eq!(stored.running().await, vm);
    let second = world.attempt_at(&stored.agent, job, 3, stored.work());
    world.store.withhold([]);
    world.ends_well(second).await;
    let state = stored.agent.vm(vm).await.expect("it is there");
    assert!(!state.busy && state.vm.power == PowerState::Running, "{state:?}");
    stored.agent.stop_vm(&lease(), vm).await.expect("it ends");
    stored.judge();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_reads_on_from_its_point_when_the_coordinators_are_gone() {
    if qemu_is_missing() {
        return;
    }
    let mut stored = Stored::new().await;
    stored.world.cutoff = Duration::from_secs(10);
    let job = JobId::random();
    stored.world.store.withhold(stored.later.clone());
    let first = stored.world.attempt_at(&stored.agent, job, 2, stored.work());
    let vm = stored.running().await;
    first.abandoned().await;
    stored.world.store.withhold([]);
    let machine = stored.agent.fleet.find(vm).expect("it runs");
    until("QEMU has copied everything without an attempt", || async {
        let query = wire::Command::new("query-block-jobs", ());
        let jobs: Value = machine.qmp.execute(query).await.expect("listed");
        let jobs = jobs.as_array().expect("a list");
        (jobs.len() == 2 && jobs.iter().all(|job| job["status"] == "pending")).then_some(())
    })
    .await;
    stored.world.cutoff = Duration::from_secs(3600);
    let second = stored.world.attempt_at(&stored.agent, job, 3, stored.work());
    stored.world.ends_well(second).await;
    stored.agent.stop_vm(&lease(), vm).await.expect("it ends");
    stored.judge();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_that_is_discarded_while_it_waits_for_data_leaves_nothing() {
    if qemu_is_missing() {
        return;
    }
    let stored = Stored::new().await;
    let (world, job) = (&stored.world, JobId::random());
    world.store.withhold(stored.later.clone());
    let first = world.attempt_at(&stored.agent, job, 2, stored.work());
    let vm = stored.running().await;
    first.moved().await;
    let notes = world.path("copy/Virtual Hard Disks/notes.txt");
    std::fs::write(&notes, b"of an operator").expect("written");
    let discard = Work::DiscardRestore(stored.work.clone());
    let attempt = world.attempt_at(&stored.agent, job, 3, discard);
    attempt.task.await.expect("no panic");
    let ended = world.coordinator.with(|d| d.finished.last().cloned()).expect("it ended");
    assert!(ended.host_clean && ended.message.is_empty(), "{ended:?}");
    assert!(ended.warnings.join("").contains("was removed with all"), "{ended:?}");
    let vms = stored.agent.inventory().await.expect("listed").vms;
    assert!(vms.iter().all(|seen| seen.guid != vm), "{vms:?}");
    let left: Vec<_> = files_below(&world.path("copy"));
    assert_eq!(left, [notes], "only what the restore wrote is gone");
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_host_crash_a_recovery_waits_for_its_volume_and_trusts_no_header() {
    if qemu_is_missing() {
        return;
    }
    let stored = Stored::new().await;
    let (world, job) = (&stored.world, JobId::random());
    world.store.withhold(stored.later.clone());
    let first = world.attempt_at(&stored.agent, job, 2, stored.work());
    let vm = stored.running().await;
    first.moved().await;
    stored.agent.kill(vm).await.expect("killed");
    world.store.withhold([]);

    std::fs::rename(world.path("copy"), world.path("unmounted")).expect("moved");
    let second = world.attempt_at(&stored.agent, job, 3, stored.work());
    assert!(!second.task.await.expect("no panic"));
    let ended = world.coordinator.with(|d| d.finished.last().cloned()).expect("it ended");
    assert!(ended.retry && ended.message.contains("make its volume available"), "{ended:?}");
    std::fs::rename(world.path("unmounted"), world.path("copy")).expect("moved");

    // A refusal that would be final before the VM exists.
    let refused = RestoreWork { checkpoint: "unknown".into(), ..stored.work.clone() };
    let third = world.attempt_at(&stored.agent, job, 4, Work::Restore(refused));
    assert!(!third.task.await.expect("no panic"));
    assert!(world.coordinator.with(|d| d.finished.last().is_some_and(|ended| ended.retry)));

    said("rebase", &["-u", "-b", ""], &[&stored.images()[0]]);
    world.ends_well(world.attempt_at(&stored.agent, job, 5, stored.work())).await;
    stored.agent.stop_vm(&lease(), vm).await.expect("it ends");
    stored.judge();
}

fn files_below(folder: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    paths.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn disks_of_a_vm_that_is_off_are_completed_and_those_of_a_removed_one_go() {
    if qemu_is_missing() {
        return;
    }
    let stored = Stored::new().await;
    let (world, agent, lease) = (&stored.world, &stored.agent, lease());
    let images = stored.images();
    std::fs::create_dir_all(images[0].parent().expect("a folder")).expect("made");
    let source = Arc::new(world.store.clone());
    let disks = outrider_files::disks(source, sealer(), &stored.manifest, 1 << 20);
    let lent = images.iter().zip(disks).map(|(image, disk)| ExportedDisk {
        image: image.clone(),
        create: Some((stored.manifest.disks[0].clone(), false)),
        key: None,
        source: Arc::new(disk),
    });
    let loan = agent.export(&lease, &world.path("copy"), lent.collect()).await.expect("served");
    let slots = stored.manifest.disks.iter().map(|disk| disk.slot.clone());
    let definition = stored.host.folder.join("scratch/definitions").join(world.guid.to_string());
    let new = NewVm {
        definition: definition.join("vm.json"),
        folder: world.path("copy"),
        name: "copy".into(),
        disks: slots.zip(images.clone()).collect(),
        ..NewVm::default()
    };
    let vm = agent.define_vm(&lease, &new).await.expect("defined").vm;
    // As a crash at the end of an administrator's block pull leaves it.
    said("rebase", &["-u", "-b", ""], &[&images[0]]);
    let in_use = agent.export_servers.images(lease.job()).expect("served").confirm_complete().await;
    assert!(matches!(in_use, Err(HypervisorError::IncompleteDisk { .. })), "{in_use:?}");
    agent.hydrate(&lease, vm, &|_| {}).await.expect("complete");
    drop(loan);
    stored.judge();
    agent.remove_vm(&lease, vm).await.expect("removed");
    let gone = agent.hydrate(&lease, vm, &|_| {}).await;
    assert!(matches!(gone, Err(HypervisorError::NoSuchVm { .. })), "{gone:?}");
    std::fs::remove_dir_all(world.path("copy")).expect("removed");

    world.store.withhold(stored.later.clone());
    let attempt = world.attempt_at(agent, JobId::random(), 3, stored.work());
    let vm = stored.running().await;
    agent.remove_vm(&lease, vm).await.expect("removed");
    let process = agent.fleet.find(vm).and_then(|machine| machine.qmp.peer()).expect("a process");
    let process = rustix::process::Pid::from_raw(process).expect("a pid");
    rustix::process::kill_process(process, rustix::process::Signal::KILL).expect("killed");
    assert!(!attempt.task.await.expect("no panic"));
    let ended = world.coordinator.with(|d| d.finished.last().cloned()).expect("it ended");
    assert!(ended.message.contains("was removed from this host"), "{ended:?}");
    assert!(ended.restored_vm.is_none() && !world.path("copy").exists(), "{ended:?}");
}
