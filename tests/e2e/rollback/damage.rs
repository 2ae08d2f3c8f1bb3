//! Rollbacks of VHDX files whose block table is damaged.

use std::path::Path;
use std::process::Command;

use outrider_api::BackupKind;
use outrider_disk::vhdx::RegionTable;
use outrider_lab::{DiskSource, GuestWrite, WaitFor};
use outrider_tests::command::cli;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::index::sample;

const VM: &str = "web";
const BLOCK_COUNT: usize = 12;
const REGION_TABLE_OFFSET: usize = 192 << 10;
const FULLY_PRESENT: u64 = 6;

/// The new values of two entries, from their old ones.
type Damage = fn([u64; 2]) -> [u64; 2];

/// Each with whether a rollback can repair it.
const DAMAGES: [(&str, Damage, bool); 6] = [
    ("two blocks in one place", |[first, _]| [first, first], false),
    ("a lost entry", |[first, _]| [first, 0], true),
    ("a block beyond the file", |[first, second]| [first, second + (1 << 40)], false),
    ("swapped blocks", |[first, second]| [second, first], true),
    ("a block in the log", |[first, _]| [first, MIB | FULLY_PRESENT], false),
    ("a partial block without a parent", |[first, second]| [first, second | 1], false),
];

fn damaged(mut file: Vec<u8>, damage: Damage, random: &mut StdRng) -> Vec<u8> {
    let regions = RegionTable::parse(&file[REGION_TABLE_OFFSET..]).expect("a region table");
    let (entries, _) = file[regions.bat.offset as usize..].as_chunks_mut::<8>();
    let blocks = sample(random, BLOCK_COUNT, 2);
    let blocks = [blocks.index(0), blocks.index(1)];

    let new_entries = damage(blocks.map(|block| u64::from_le_bytes(entries[block])));
    for (block, entry) in blocks.into_iter().zip(new_entries) {
        entries[block] = entry.to_le_bytes();
    }
    file
}

fn have_same_content(left: &Path, right: &Path) -> bool {
    let mut command = Command::new("qemu-img");
    command.args(["compare", "-q", "-f", "vhdx", "-F", "vhdx"]).args([left, right]);
    command.status().expect("qemu-img runs").success()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rollback_of_a_damaged_vhdx_is_refused_without_a_change_or_is_exact() {
    if !outrider_prerequisites::have(&["qemu-img"]) {
        return;
    }
    let fabric = Fabric::start(Plan::default()).await;
    let size = BLOCK_COUNT as u64 * MIB;
    fabric.vm_with(VM, "alpha", vec![DiskSource::Empty { size, block_size: 1 << 20 }]).await;
    fabric.lab.guest_write(GuestWrite::at(VM, 0, 0, size, 1)).await.expect("written");
    fabric.lab.stop_vm(VM).await.expect("stopped");
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    fabric.assert_clean(VM).await;

    let disk = fabric.seen(VM).await.disks[0].chain[0].clone();
    let good_copy = fabric.dir().join("good.vhdx");
    std::fs::copy(&disk, &good_copy).expect("copied");

    let mut random = StdRng::seed_from_u64(1);
    for (name, damage, is_repairable) in DAMAGES {
        let file = damaged(std::fs::read(&good_copy).expect("read"), damage, &mut random);
        std::fs::write(&disk, &file).expect("written");

        let outcome = cli(&fabric, &["rollback", "--point", &point.point_id, "--again", "--wait"]);
        if is_repairable {
            assert_eq!(outcome.code, Some(0), "{name}: {outcome:?}");
            let merged = WaitFor::NoMerge { vm: fabric.seen(VM).await.id.to_string() };
            fabric.lab.wait(merged, DEADLINE).await.expect("merges end");
            assert!(have_same_content(disk.as_ref(), &good_copy), "{name}");
        } else {
            let output = format!("{}{}", outcome.stdout, outcome.stderr);
            assert!(outcome.code == Some(1) && output.contains("is damaged"), "{name}: {output}");
            assert!(std::fs::read(&disk).expect("read") == file, "{name}");
        }
    }
}
