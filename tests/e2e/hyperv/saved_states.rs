//! Saved states with more chunks than a manifest can list.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{HoldSpec, WaitFor, When};
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, report};
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan};

const VM: &str = "erp";
const CHUNK_BYTES: u32 = 64 << 10;
/// Just over 60,000 chunks.
const MEMORY_BYTES: u64 = 60_001 * CHUNK_BYTES as u64 + 5;
const MARK: &[u8] = b"a page of the guest";
/// In the first leaf page, across two leaf pages, and in the short last chunk.
const MARK_OFFSETS: [u64; 3] = [MIB, 2048 * MIB - 7, MEMORY_BYTES - MARK.len() as u64];

/// The saved states in the VM's folder of checkpoints.
async fn states_of_checkpoints(fabric: &Fabric, vm: &str) -> Vec<PathBuf> {
    let folder = fabric.seen(vm).await.folders[0].join("Snapshots");
    let entries = std::fs::read_dir(folder).expect("a folder");
    let files = entries.map(|entry| entry.expect("an entry").path());
    files.filter(|file| file.extension().is_some_and(|extension| extension == "vmrs")).collect()
}

/// Makes it a sparse file of the full size.
fn enlarge(state: &Path) {
    let mut file = File::options().write(true).open(state).expect("opens");
    for offset in MARK_OFFSETS {
        file.seek(SeekFrom::Start(offset)).expect("seeks");
        file.write_all(MARK).expect("written");
    }
}

fn assert_is_enlarged(state: &Path) {
    let mut file = File::open(state).expect("opens");
    assert_eq!(file.metadata().expect("a size").len(), MEMORY_BYTES);
    for offset in MARK_OFFSETS {
        let mut found = vec![0; MARK.len()];
        file.seek(SeekFrom::Start(offset)).expect("seeks");
        file.read_exact(&mut found).expect("read");
        assert_eq!(found, MARK, "at {offset}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_saved_vm_and_its_checkpoint_come_back_with_memory_of_any_size() {
    let fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 8 * MIB).await;
    let policy = PolicyChanges { chunk_size: Some(CHUNK_BYTES), ..PolicyChanges::default() };
    fabric.operator.group("daily", &[VM], policy).await;
    fabric.lab.save_vm(VM).await.expect("saved");
    fabric.lab.user_checkpoint(VM, "asleep").await.expect("made");

    // The backup's own checkpoint exists when it gets its name.
    let method = "ModifySystemSettings".into();
    let naming = HoldSpec { method, vm: None, host: None, when: When::After };
    let hold = fabric.lab.hold(naming).await.expect("a hold");
    let job = fabric.operator.backup(VM, BackupKind::Full).await;
    fabric.lab.wait(WaitFor::MethodHeld { hold }, DEADLINE).await.expect("held");
    let states = states_of_checkpoints(&fabric, VM).await;
    assert_eq!(states.len(), 2, "{states:?}");
    for state in &states {
        enlarge(state);
    }
    fabric.lab.release(hold).await.expect("released");

    let job = fabric.operator.done(&job.job_id).await;
    let point = fabric.operator.point(VM, &job.point_id).await;
    fabric.assert_stored(&point, 1);

    let request = api::RestoreRequest {
        with_checkpoints: true,
        power_on: false,
        ..copy_to(&point, "alpha", "copy")
    };
    report(&fabric, request).await;
    let copy = fabric.seen("copy").await;
    fabric.assert_disks_are(&copy, &point).await;
    assert_eq!(copy.enabled_state, fabric.seen(VM).await.enabled_state, "it is saved");

    let own_state = copy.folders[0].join("Virtual Machines").join(own_file_name(&point));
    assert_is_enlarged(&own_state);
    let restored_states = states_of_checkpoints(&fabric, "copy").await;
    assert_eq!(restored_states.len(), 1, "{restored_states:?}");
    assert_is_enlarged(&restored_states[0]);
}

fn own_file_name(point: &api::RecoveryPoint) -> String {
    format!("{}.vmrs", point.checkpoint_id.to_uppercase())
}
