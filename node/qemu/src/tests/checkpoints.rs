//! Checkpoints and dirty bitmaps on real QEMU processes.

use std::path::Path;
use std::sync::Arc;

use outrider_disk::{RangeSet, ReadDisk};
use outrider_hypervisor::config::ByteCount;
use outrider_hypervisor::{
    BackupSource, Checkpoint, DirtyBitmaps, HostInventory, HypervisorError, InventoryEvent,
    ReplicaRole, RetryHint,
};
use outrider_proto::answer::Answer;
use outrider_proto::ids::{CheckpointId, FabricId, VmGuid};
use serde_json::{Value, json};

use super::harness::DEADLINE;
use super::harness::Host;
use super::harness::MIB;
use super::harness::NAME;
use super::harness::PLAIN;
use super::harness::Vm;
use super::harness::lease;
use super::harness::qcow2;
use super::harness::qemu_is_missing;
use super::harness::seen;
use super::harness::until;
use crate::Qemu;
use crate::names;

fn raw(path: &Path, size: u64) {
    std::fs::File::create(path).and_then(|f| f.set_len(size)).expect("a file");
}

async fn opened(
    agent: &Arc<Qemu>,
    checkpoint: &Checkpoint,
) -> Vec<Arc<dyn outrider_hypervisor::FrozenSource>> {
    let frozen = agent.checkpoint_disks(checkpoint).await.expect("disks");
    let agent = agent.clone();
    tokio::task::spawn_blocking(move || {
        frozen.iter().map(|d| Arc::from(agent.open_disk(&d.path).expect("opens"))).collect()
    })
    .await
    .expect("no panic")
}

async fn read(disk: &Arc<dyn outrider_hypervisor::FrozenSource>, offset: u64, len: u64) -> Vec<u8> {
    let disk = disk.clone();
    tokio::task::spawn_blocking(move || {
        let mut buf = vec![0xee; usize::try_from(len).expect("small")];
        disk.read_at(offset, &mut buf).map(|()| buf)
    })
    .await
    .expect("no panic")
    .expect("readable")
}

fn all(bytes: &[u8], byte: u8) -> bool {
    bytes.iter().all(|b| *b == byte)
}

/// Whether a file that this QEMU has open holds a run of this byte.
#[cfg(target_os = "linux")]
fn has_open_plain_text(vm: &Vm, byte: u8) -> bool {
    let descriptors = std::fs::read_dir(format!("/proc/{}/fd", vm.child.id())).expect("listed");
    let files = descriptors.flatten().map(|entry| entry.path()).filter(|path| path.is_file());

    files
        .filter_map(|path| std::fs::read(path).ok())
        .any(|content| content.as_chunks::<512>().0.iter().any(|sector| all(sector, byte)))
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn what_the_guest_overwrites_on_an_encrypted_disk_is_in_no_file_in_the_clear() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let (plain_image, locked_image) = (dir.path().join("a.qcow2"), dir.path().join("b.raw"));
    qcow2(&plain_image, 4 * MIB);

    let vm = Vm::start_with_luks(&host, VmGuid::random(), &plain_image, &locked_image).await;
    let agent = host.agent().await;
    seen(&agent, vm.guid).await;
    vm.write(0, 0x41, 0, MIB).await;
    vm.write(1, 0x5a, 0, MIB).await;

    let checkpoint = agent.create_checkpoint(&lease(), vm.guid, NAME, PLAIN).await.expect("made");
    vm.write(1, 0x5b, 0, 2 * MIB).await;

    assert!(all(&read(&opened(&agent, &checkpoint).await[1], 0, MIB).await, 0x5a));
    assert!(has_open_plain_text(&vm, 0x41), "the search finds the data of the plain disk");
    assert!(!has_open_plain_text(&vm, 0x5a));

    let nodes = vm.ask("query-named-block-nodes", json!({ "flat": true })).await;
    let nodes: Vec<_> = serde_json::from_value(nodes).expect("nodes");
    assert!(crate::checkpoint::scratch::used(&nodes) >= 2 * MIB, "its size is still watched");

    agent.destroy_checkpoint(&lease(), vm.guid, &checkpoint).await.expect("removed");
    assert_eq!(vm.ours().await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_bitmaps_of_other_fabrics_are_listed_and_only_those_of_a_former_one_are_removed() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let image = dir.path().join("a.qcow2");
    qcow2(&image, MIB);
    let vm = Vm::start(&host, VmGuid::random(), &[&image], &[]).await;
    let agent = host.agent().await;
    seen(&agent, vm.guid).await;

    let fabrics = [FabricId::random(), FabricId::random(), host.fabric];
    let [former, living, own] =
        fabrics.map(|id| names::BitmapNames::of(id).since(CheckpointId::random()));
    for name in [&former, &living, &own] {
        let bitmap = json!({ "node": "d0", "name": name, "persistent": true });
        vm.ask("block-dirty-bitmap-add", bitmap).await;
    }
    assert_eq!(agent.artifacts().await.expect("listed")[0].foreign_bitmaps.len(), 2);

    agent.remove_foreign(&lease(), vm.guid, &[fabrics[0], host.fabric]).await.expect("removed");
    let artifacts = agent.artifacts().await.expect("listed").remove(0);
    assert_eq!(Vec::from_iter(artifacts.foreign_bitmaps.iter().map(|b| &b.name)), [&living]);
    assert_eq!(Vec::from_iter(artifacts.points.iter().map(|point| &point.name)), [&own]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_stays_what_it_was_and_the_next_one_knows_what_changed() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    // Neither size is a multiple of a chunk, a cluster or a MiB; the raw image's is not even a
    // multiple of a sector.
    let (a, b) = (dir.path().join("a.qcow2"), dir.path().join("b.raw"));
    qcow2(&a, 100 * MIB + 3 * 512);
    raw(&b, 10_000_001);
    let vm = Vm::start(&host, VmGuid::random(), &[&a, &b], &[]).await;
    let agent = host.agent().await;
    vm.ask("cont", Value::Null).await;
    vm.write(0, 1, 0, MIB).await;
    vm.write(1, 1, 9_999_872, 512).await;
    let lease = lease();
    let first = agent.create_checkpoint(&lease, vm.guid, NAME, PLAIN).await.expect("a checkpoint");
    assert_eq!(agent.checkpoints(vm.guid).await.expect("listed"), std::slice::from_ref(&first));
    let again = agent.create_checkpoint(&lease, vm.guid, "Outrider other 1 1", PLAIN).await;
    assert!(matches!(again, Err(HypervisorError::ForeignCheckpoint { name, .. }) if name == NAME));
    // The guest continues to write.
    vm.write(0, 2, MIB / 2, MIB).await;
    vm.write(1, 2, 9_999_360, 1024).await;
    let disks = opened(&agent, &first).await;
    assert_eq!(disks[0].info().size, 100 * MIB + 3 * 512);
    assert_eq!(disks[1].info().size, 10_000_384, "as the guest sees it: in whole sectors");
    assert!(all(&read(&disks[0], 0, MIB).await, 1));
    assert!(all(&read(&disks[0], MIB, 99 * MIB + 3 * 512).await, 0));
    assert!(all(&read(&disks[1], 9_999_360, 512).await, 0));
    assert!(all(&read(&disks[1], 9_999_872, 512).await, 1));
    let of = disks[0].clone();
    let allocated = tokio::task::spawn_blocking(move || of.allocated())
        .await
        .expect("no panic")
        .expect("a map");
    assert!(allocated.overlaps(0, MIB) && allocated.total_len() < 4 * MIB, "{allocated:?}");
    drop(disks);
    let base = agent.convert(&lease, vm.guid, &first).await.expect("a reference point");
    assert_eq!(base.tracking.len(), 2, "both disks are tracked: {base:?}");
    assert_eq!(agent.point_of(first.id), base.id);
    assert_eq!(agent.reference_points(vm.guid).await.expect("listed"), std::slice::from_ref(&base));
    assert_eq!(vm.ours().await.len(), 2, "two bitmaps and nothing else: {:?}", vm.ours().await);

    vm.write(0, 3, 50 * MIB, 4096).await;
    let second = agent.create_checkpoint(&lease, vm.guid, NAME, PLAIN).await.expect("a checkpoint");
    let frozen = agent.checkpoint_disks(&second).await.expect("disks");
    let tracking = base.tracking_of(&frozen[0].slot).expect("tracked");
    let changed = agent.changes(&frozen[0].path, 100 * MIB, tracking).await.expect("changes");
    let mut wanted = RangeSet::new();
    wanted.insert(MIB / 2, MIB);
    wanted.insert(50 * MIB, 65536);
    assert_eq!(changed, wanted);
    let none =
        agent.changes(&frozen[1].path, 10_000_384, "6c1a0000-0000-4000-8000-000000000000").await;
    assert!(matches!(none, Err(HypervisorError::TrackingLost { .. })), "{none:?}");
    agent.destroy_checkpoint(&lease, vm.guid, &second).await.expect("gone");
    agent.destroy_reference_point(&lease, vm.guid, &base).await.expect("gone");
    assert_eq!(vm.ours().await, Vec::<String>::new());
    assert_eq!(vm.ask("query-status", Value::Null).await["status"], "running");
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_was_killed_finds_its_checkpoint_again_and_removes_what_was_half_made() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let a = dir.path().join("a.qcow2");
    qcow2(&a, 20 * MIB);
    let vm = Vm::start(&host, VmGuid::random(), &[&a], &[]).await;
    let agent = host.agent().await;
    vm.write(0, 7, 0, MIB).await;
    let lease = lease();
    let made = agent.create_checkpoint(&lease, vm.guid, NAME, PLAIN).await.expect("a checkpoint");
    drop(agent);
    vm.write(0, 8, 0, MIB).await;
    let agent = host.agent().await;
    assert_eq!(agent.checkpoints(vm.guid).await.expect("listed"), std::slice::from_ref(&made));
    assert!(all(&read(&opened(&agent, &made).await[0], 0, MIB).await, 7));
    assert!(agent.reference_points(vm.guid).await.expect("listed").is_empty(), "not yet one");
    // As if the agent was killed while it created a checkpoint: a node without an export.
    agent.destroy_checkpoint(&lease, vm.guid, &made).await.expect("gone");
    drop(agent);
    let half = names::node(names::NodeRole::Filter, 0, made.id);
    let scratch = names::node(names::NodeRole::Scratch, 0, made.id);
    let file = dir.path().join("half.raw");
    raw(&file, 20 * MIB);
    vm.ask("blockdev-add", json!({ "driver": "file", "node-name": scratch, "filename": file }))
        .await;
    let filter = json!({ "driver": "copy-before-write", "node-name": half, "file": "d0", "target": scratch });
    vm.ask("blockdev-add", filter).await;
    let device = "/machine/peripheral/disk0/virtio-backend";
    vm.ask("qom-set", json!({ "path": device, "property": "drive", "value": half })).await;
    let agent = host.agent().await;
    assert_eq!(vm.ours().await, Vec::<String>::new());
    assert!(agent.checkpoints(vm.guid).await.expect("listed").is_empty());
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_same_checkpoint_is_intact_and_a_stray_node_is_a_remnant() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let image = dir.path().join("a.qcow2");
    qcow2(&image, MIB);
    let vm = Vm::start(&host, VmGuid::random(), &[&image], &[]).await;
    let guid = vm.guid;
    let agent = host.agent().await;
    let lease = lease();

    let first = agent.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect("a checkpoint");
    assert_eq!(agent.is_checkpoint_intact(guid, &first, &[]).await, Answer::Yes(()));
    assert_eq!(agent.remnants(guid).await, Answer::No);

    agent.destroy_checkpoint(&lease, guid, &first).await.expect("removed");
    let namesake = agent.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect("another");
    assert_eq!(agent.is_checkpoint_intact(guid, &first, &[]).await, Answer::No);
    agent.destroy_checkpoint(&lease, guid, &namesake).await.expect("removed");
    assert_eq!(agent.remnants(guid).await, Answer::No);

    let stray = names::node(names::NodeRole::Scratch, 0, first.id);
    vm.ask("blockdev-add", json!({ "driver": "null-co", "node-name": stray })).await;
    let remnants = agent.remnants(guid).await;
    assert!(matches!(&remnants, Answer::Yes(found) if found.names == [stray]), "{remnants:?}");

    vm.end().await;
    let answer = agent.is_checkpoint_intact(guid, &first, &[]).await;
    assert!(matches!(answer, Answer::Unknown { .. }), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scratch_file_that_grows_too_large_costs_the_checkpoint_and_not_the_guest() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let a = dir.path().join("a.qcow2");
    qcow2(&a, 64 * MIB);
    let vm = Vm::start(&host, VmGuid::random(), &[&a], &[]).await;
    let agent = host.agent_with(|c| c.scratch_limit = ByteCount(MIB)).await;
    vm.write(0, 1, 0, 32 * MIB).await;
    agent.create_checkpoint(&lease(), vm.guid, NAME, PLAIN).await.expect("a checkpoint");
    vm.write(0, 2, 0, 32 * MIB).await;
    until("abandoning the checkpoint", || async {
        agent.checkpoints(vm.guid).await.expect("listed").is_empty().then_some(())
    })
    .await;
    vm.write(0, 3, 0, 32 * MIB).await;
    // Its bitmap continues to record, and still proves what changed since.
    until("the end of its removal", || async {
        (agent.reference_points(vm.guid).await.expect("listed").len() == 1).then_some(())
    })
    .await;
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_migration_removes_the_checkpoint_and_carries_its_bitmap() {
    if qemu_is_missing() {
        return;
    }
    for with_capability in [true, false] {
        let dir = tempfile::tempdir().expect("a folder");
        let fabric = FabricId::random();
        let (from, to) =
            (Host::new(&dir.path().join("h1"), fabric), Host::new(&dir.path().join("h2"), fabric));
        let a = dir.path().join("a.qcow2");
        qcow2(&a, 64 * MIB);
        let guid = VmGuid::random();
        let way = dir.path().join("way");
        let source = Vm::start(&from, guid, &[&a], &[]).await;
        let target =
            Vm::start(&to, guid, &[&a], &["-incoming", &format!("unix:{}", way.display())]).await;
        let (here, there) = (from.agent().await, to.agent().await);
        let arriving = there.inventory().await.expect("listed").vms.remove(0);
        assert!(!arriving.realized, "a VM on its way claims nothing");
        source.ask("cont", Value::Null).await;
        source.write(0, 1, 0, 8 * MIB).await;
        if with_capability {
            let capability =
                json!({ "capabilities": [{ "capability": "dirty-bitmaps", "state": true }] });
            source.ask("migrate-set-capabilities", capability.clone()).await;
            target.ask("migrate-set-capabilities", capability).await;
        }
        let lease = lease();
        let made = here.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect("a checkpoint");
        let mut changes = there.watch().await.expect("watched");
        // Slow enough that it cannot end before the agent has received the event.
        source.ask("migrate-set-parameters", json!({ "max-bandwidth": 1_000_000 })).await;
        source.ask("migrate", json!({ "uri": format!("unix:{}", way.display()) })).await;
        until("the checkpoint gives way", || async {
            here.checkpoints(guid).await.expect("listed").is_empty().then_some(())
        })
        .await;
        let refused = here.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect_err("not now");
        assert_eq!(refused.retry(), RetryHint::Later, "{refused}");
        source.write(0, 2, 4 * MIB, 4096).await;
        source.ask("migrate-set-parameters", json!({ "max-bandwidth": 1_000_000_000 })).await;
        // The target was started paused. From QEMU 10.0 on it does not activate its disks before it
        // is resumed.
        until("it has arrived", || async {
            let status = target.ask("query-status", Value::Null).await;
            (status["status"] != "inmigrate").then_some(())
        })
        .await;
        target.ask("cont", Value::Null).await;
        let arrived = async {
            loop {
                match changes.recv().await {
                    Some(InventoryEvent::VmChanged(vm)) if vm.realized => return vm,
                    Some(_) => {}
                    None => panic!("the watch ended"),
                }
            }
        };
        tokio::time::timeout(DEADLINE, arrived).await.expect("the target tells of the arrival");
        until("the source says that it has left", || async {
            let seen = here.inventory().await.expect("listed").vms.remove(0);
            (!seen.realized).then_some(())
        })
        .await;
        let refused = here.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect_err("gone");
        assert!(refused.to_string().contains("being migrated"), "{refused}");
        let point = there.reference_points(guid).await.expect("listed").remove(0);
        assert_eq!(point.id, there.point_of(made.id));
        let tracking = point.tracking_of("disk0").expect("it recorded all the way").to_owned();
        target.write(0, 3, 60 * MIB, 4096).await;
        let next = there.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect("a checkpoint");
        let frozen = there.checkpoint_disks(&next).await.expect("disks");
        let changed = there.changes(&frozen[0].path, 64 * MIB, &tracking).await.expect("changes");
        let mut wanted = RangeSet::new();
        wanted.insert(4 * MIB, 65536);
        wanted.insert(60 * MIB, 65536);
        assert_eq!(changed, wanted, "dirty-bitmaps: {with_capability}");
        assert!(all(&read(&opened(&there, &next).await[0], 4 * MIB, 4096).await, 2));
        source.end().await;
        target.end().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_qemu_means_lost_tracking_and_a_clean_end_keeps_it() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let a = dir.path().join("a.qcow2");
    qcow2(&a, 20 * MIB);
    let guid = VmGuid::random();
    let agent = host.agent().await;
    let lease = lease();
    let vm = Vm::start(&host, guid, &[&a], &[]).await;
    seen(&agent, guid).await;
    let made = agent.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect("a checkpoint");
    let base = agent.convert(&lease, guid, &made).await.expect("a reference point");
    let mut changes = agent.watch().await.expect("watched");
    vm.end().await;
    let gone = tokio::time::timeout(DEADLINE, changes.recv()).await.expect("an answer");
    assert_eq!(gone, Some(InventoryEvent::VmRemoved(guid, ReplicaRole::None)));
    assert!(matches!(agent.vm(guid).await, Err(HypervisorError::NoSuchVm { .. })));

    let vm = Vm::start(&host, guid, &[&a], &[]).await;
    seen(&agent, guid).await;
    assert_eq!(
        agent.reference_points(guid).await.expect("listed"),
        std::slice::from_ref(&base),
        "kept by a clean end"
    );
    drop(vm);
    until("the agent notices", || async { agent.fleet.find(guid).is_none().then_some(()) }).await;

    let vm = Vm::start(&host, guid, &[&a], &[]).await;
    seen(&agent, guid).await;
    let points = agent.reference_points(guid).await.expect("listed");
    assert_eq!(
        (points.len(), points[0].tracking.len()),
        (1, 0),
        "there, and proves nothing: {points:?}"
    );
    let next = agent.create_checkpoint(&lease, guid, NAME, PLAIN).await.expect("a checkpoint");
    let frozen = agent.checkpoint_disks(&next).await.expect("disks");
    let lost =
        agent.changes(&frozen[0].path, 20 * MIB, &base.id).await.expect_err("lost").to_string();
    assert!(lost.contains("inconsistent"), "{lost}");
    agent.destroy_reference_point(&lease, guid, &base).await.expect("removed");
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_that_cannot_be_read_is_given_up_at_once_and_its_bitmap_continues() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let a = dir.path().join("a.qcow2");
    qcow2(&a, 20 * MIB);
    let vm = Vm::start(&host, VmGuid::random(), &[&a], &[]).await;
    let agent = host.agent().await;
    let made = agent.create_checkpoint(&lease(), vm.guid, NAME, PLAIN).await.expect("a checkpoint");
    agent.checkpoints_of().broken.mark(made.id);
    assert!(agent.checkpoints(vm.guid).await.expect("listed").is_empty());
    until("only the bitmap is left", || async { (vm.ours().await.len() == 1).then_some(()) }).await;
    let point = agent.reference_points(vm.guid).await.expect("listed").remove(0);
    assert_eq!(point.id, agent.point_of(made.id));
    vm.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_with_iothreads_is_captured_where_its_qemu_survives_that_and_refused_elsewhere() {
    if qemu_is_missing() {
        return;
    }
    let dir = tempfile::tempdir().expect("a folder");
    let host = Host::new(dir.path(), FabricId::random());
    let (a, b) = (dir.path().join("a.qcow2"), dir.path().join("b.raw"));
    qcow2(&a, 20 * MIB);
    raw(&b, 10 * MIB);
    let threads = ["-object", "iothread,id=io", "-global", "virtio-blk-pci.iothread=io"];
    let vm = Vm::start(&host, VmGuid::random(), &[&a, &b], &threads).await;
    let agent = host.agent().await;
    vm.ask("cont", Value::Null).await;
    let disk = json!({ "path": "/machine/peripheral/disk0", "property": "iothread" });
    assert_eq!(vm.ask("qom-get", disk).await, "/objects/io");
    let version = agent.fleet.find(vm.guid).expect("seen").qmp.version();
    let made = agent.create_checkpoint(&lease(), vm.guid, NAME, PLAIN).await;
    println!("{version}: {made:?}");
    if version < crate::MIN_IOTHREAD_VERSION {
        assert!(made.expect_err("refused").to_string().contains("iothreads"));
        vm.end().await;
        return;
    }
    agent.destroy_checkpoint(&lease(), vm.guid, &made.expect("made")).await.expect("gone");
    vm.write(0, 1, 0, MIB).await;
    vm.write(1, 1, 0, MIB).await;
    let made = agent.create_checkpoint(&lease(), vm.guid, NAME, PLAIN).await.expect("made");
    vm.write(0, 2, 0, 2 * MIB).await;
    vm.write(1, 2, 0, 2 * MIB).await;
    // Readers come and go.
    for _ in 0..3 {
        let disks = opened(&agent, &made).await;
        for disk in &disks {
            assert!(all(&read(disk, 0, MIB).await, 1) && all(&read(disk, MIB, MIB).await, 0));
        }
    }
    let base = agent.convert(&lease(), vm.guid, &made).await.expect("a reference point");
    assert_eq!(base.tracking.len(), 2, "{base:?}");
    assert_eq!(vm.ours().await.len(), 2, "{:?}", vm.ours().await);
    assert_eq!(vm.ask("query-status", Value::Null).await["status"], "running");
    vm.end().await;
}
