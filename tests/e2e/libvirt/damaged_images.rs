//! Rollbacks of qcow2 images whose tables are damaged.

use rand::RngExt;

use super::daemon::IMAGES;
use super::fixture::LibvirtFabric;
use super::in_place::shell;
use super::tracked_vm::TrackedVm;

const CLUSTER_COUNT: usize = 64;
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;
/// The offsets of fields in the header.
const L1_TABLE: usize = 40;
const REFCOUNT_TABLE: usize = 48;
const LAST_BYTE_OF_FEATURES: usize = 79;

/// Changes a file, given the offset of an L2 entry that is followed by another.
type Damage = fn(&mut [u8], usize);

/// Each with whether a rollback can repair it.
const DAMAGES: [(&str, Damage, bool); 5] = [
    ("two clusters in one place", |file, at| file.copy_within(at..at + 8, at + 8), false),
    ("a lost entry", |file, at| file[at..at + 8].fill(0), true),
    ("a lost refcount", lose_refcount, false),
    ("swapped clusters", |file, at| file[at..at + 16].rotate_left(8), true),
    ("the corrupt flag", |file, _| file[LAST_BYTE_OF_FEATURES] |= 2, false),
];

fn lose_refcount(file: &mut [u8], entry: usize) {
    let refcounts = offset_at(file, offset_at(file, REFCOUNT_TABLE));
    let cluster = offset_at(file, entry) >> 16;
    file[refcounts + 2 * cluster..][..2].fill(0);
}

fn offset_at(file: &[u8], at: usize) -> usize {
    (u64::from_be_bytes(file[at..at + 8].try_into().expect("8 bytes")) & OFFSET_MASK) as usize
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_of_a_damaged_qcow2_image_is_refused_without_a_change_or_is_exact() {
    let Some(fabric) = LibvirtFabric::start(1, "").await else { return };
    let mut vm = TrackedVm::install(&fabric, "db", 4, 1).await;
    vm.virsh("destroy VM");
    for (cluster, content) in vm.content.chunks_mut(64 << 10).take(CLUSTER_COUNT).enumerate() {
        content.fill(cluster as u8 + 1);
    }
    let wanted = format!("{IMAGES}/wanted.raw");
    std::fs::write(fabric.image(&wanted), &vm.content).expect("written");
    vm.qemu_io(&format!("write -q -s {wanted} 0 {}", CLUSTER_COUNT << 16));
    let point = vm.back_up().await.point_id;

    let image = vm.daemon().disk("db", "vda");
    for (name, damage, is_repairable) in DAMAGES {
        let sound_file = std::fs::read(fabric.image(&image)).expect("read");
        let l2_table = offset_at(&sound_file, offset_at(&sound_file, L1_TABLE));
        let mut file = sound_file.clone();
        damage(&mut file, l2_table + 8 * vm.random.random_range(0..CLUSTER_COUNT - 1));
        std::fs::write(fabric.image(&image), &file).expect("written");

        let outcome = fabric.operator().cli(&["rollback", "--point", &point, "--again", "--wait"]);
        if is_repairable {
            assert_eq!(outcome.code, Some(0), "{name}: {outcome:?}");
            shell(&fabric, &format!("qemu-img compare -U -f qcow2 -F raw {image} {wanted}"));
        } else {
            let output = format!("{}{}", outcome.stdout, outcome.stderr);
            assert!(outcome.code == Some(1) && output.contains("is damaged"), "{name}: {output}");
            assert!(std::fs::read(fabric.image(&image)).expect("read") == file, "{name}");
            std::fs::write(fabric.image(&image), sound_file).expect("written");
        }
    }
}
