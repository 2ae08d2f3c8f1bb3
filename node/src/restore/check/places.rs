//! Decides on which volume each disk of a restored VM is written. A disk goes where the plan says.
//! If the plan names no volume that this host has, the host applies the planner's rule itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use outrider_hypervisor::VmSummary;
use outrider_hypervisor::paths::is_same;
use outrider_proto::restore_space::{self, place_disks};
use outrider_proto::rpc::DiskPlace;

use super::location::free_folder;
use crate::job::JobError;
use crate::restore::request::{Destination, RestoreRequest};
use crate::restore::space::volumes::HostVolumes;
use crate::restore::write::disk_files::DiskFile;

/// The VM whose volumes the restored one prefers.
#[derive(Debug, Clone, Copy)]
pub(super) enum Predecessor<'a> {
    /// The VM that is replaced.
    Replaced(&'a VmSummary),
    /// The original of a copy.
    Original(&'a VmSummary),
    Absent,
}

/// One place for each slot, still without a volume. `sizes` has the size of each file.
pub(crate) fn unplaced(files: &[DiskFile], sizes: &[u64]) -> Vec<DiskPlace> {
    let mut places: Vec<DiskPlace> = Vec::new();

    // The files of a disk's checkpoints lie beside it.
    for (file, &bytes) in files.iter().zip(sizes) {
        match places.iter_mut().find(|place| place.slot == file.slot) {
            Some(place) => place.needed_bytes = place.needed_bytes.saturating_add(bytes),
            None => places.push(DiskPlace {
                disk_id: file.disk.disk_id.to_string(),
                slot: file.slot.clone(),
                needed_bytes: bytes,
                size_bytes: file.disk.size,
                ..DiskPlace::default()
            }),
        }
    }
    places
}

/// Chooses a new folder on each volume that gets a disk. Returns the VM's own, which is on the
/// volume of its first disk, and by slot those of the disks on other volumes. Blocks.
pub(super) fn choose_folders(
    request: &RestoreRequest,
    name: &str,
    predecessor: Predecessor<'_>,
    volumes: &HostVolumes,
    disks: &[DiskPlace],
) -> Result<(PathBuf, BTreeMap<String, PathBuf>), JobError> {
    // A VM without disks needs a volume for its definition all the same.
    let mut disks = if disks.is_empty() { vec![DiskPlace::default()] } else { disks.to_vec() };
    choose_volumes(request, predecessor, volumes, &mut disks)?;

    let vm_volume = Path::new(&disks[0].volume);
    let mut disk_folders = BTreeMap::new();
    for disk in &disks {
        let volume = Path::new(&disk.volume);
        if !is_same(volume, vm_volume) {
            disk_folders.insert(disk.slot.clone(), free_folder(volume, name)?);
        }
    }
    Ok((free_folder(vm_volume, name)?, disk_folders))
}

/// Blocks.
fn choose_volumes(
    request: &RestoreRequest,
    predecessor: Predecessor<'_>,
    volumes: &HostVolumes,
    disks: &mut [DiskPlace],
) -> Result<(), JobError> {
    // A test VM has one folder, which is removed as a whole. It is no worse on another volume than
    // the planned one, if that has filled up since.
    let planned_volume = |disk: &DiskPlace| {
        let volume = request.planned_volumes.get(&disk.slot).filter(|_| !request.is_test())?;
        let name = volume.display().to_string();
        (volumes.is_listed(&name) || volume.is_dir()).then_some(name)
    };
    let planned_volumes: Vec<Option<String>> = disks.iter().map(planned_volume).collect();

    if planned_volumes.contains(&None) {
        apply_rule(request, predecessor, volumes, disks)?;
    }

    for (disk, planned_volume) in disks.iter_mut().zip(planned_volumes) {
        if let Some(volume) = planned_volume {
            disk.volume = volume;
        }
    }
    Ok(())
}

/// Blocks.
fn apply_rule(
    request: &RestoreRequest,
    predecessor: Predecessor<'_>,
    volumes: &HostVolumes,
    disks: &mut [DiskPlace],
) -> Result<(), JobError> {
    let mut present_disks = match predecessor {
        Predecessor::Replaced(vm) => volumes.locate_disks(vm),
        Predecessor::Original(vm) if !request.is_test() => volumes.locate_disks(vm),
        Predecessor::Original(_) | Predecessor::Absent => Vec::new(),
    };

    // A later attempt looks for the VM's folder only on listed and on planned volumes.
    present_disks
        .retain(|disk| disk.volume.as_ref().is_some_and(|volume| volumes.is_listed(&volume.path)));

    let preferred_volume = match &request.destination {
        Destination::Volume(volume) => volume.to_str(),
        _ => present_disks.first().and_then(|disk| Some(disk.volume.as_ref()?.path.as_str())),
    };
    let destination = match predecessor {
        Predecessor::Replaced(_) if !request.is_test() => {
            restore_space::Destination::InPlace(&present_disks)
        }
        _ => restore_space::Destination::NewVm { preferred_volume },
    };

    place_disks(disks, destination, &volumes.listed())
        .map_err(|no_volume| JobError::TargetTaken(no_volume.to_string()))
}

#[cfg(test)]
mod tests {
    use outrider_hypervisor::facts::DiskFileFormat;
    use outrider_hypervisor::{PowerState, VmDisk};
    use outrider_proto::rpc::RestoreWork;

    use super::*;
    use crate::backup::consistency::tests::state;
    use crate::restore::request::tests::request;

    /// A host with two volumes, and a VM with a disk on each. Only the second volume has space.
    struct Host {
        dir: tempfile::TempDir,
        volumes: HostVolumes,
        vm: VmSummary,
    }

    impl Host {
        fn new() -> Self {
            let dir = tempfile::tempdir().expect("a folder");
            let roots = vec![(dir.path().join("full"), 0), (dir.path().join("roomy"), u64::MAX)];

            let mut vm = state(PowerState::Running, true).vm;
            vm.disks.clear();
            for (slot, (root, _)) in roots.iter().enumerate() {
                std::fs::create_dir(root).expect("made");
                vm.disks.push(VmDisk {
                    disk_id: None,
                    size: 1,
                    slot: slot.to_string(),
                    path: root.join("old.vhdx").display().to_string(),
                    format: DiskFileFormat::Vhdx,
                    uncapturable: None,
                });
            }
            Self { dir, volumes: HostVolumes::new(roots, Vec::new()), vm }
        }

        /// The volume that each of the two disks gets.
        fn place(&self, work: &RestoreWork, predecessor: Predecessor<'_>) -> [String; 2] {
            let disks = ["0", "1"].map(|slot| DiskPlace {
                disk_id: format!("id {slot}"),
                slot: slot.into(),
                needed_bytes: 1,
                ..DiskPlace::default()
            });
            let (folder, disk_folders) =
                choose_folders(&request(work), "sql", predecessor, &self.volumes, &disks)
                    .expect("placed");

            disks.map(|disk| {
                let folder = disk_folders.get(&disk.slot).unwrap_or(&folder);
                let volume = folder.parent().and_then(Path::file_name).expect("a volume");
                volume.to_string_lossy().into_owned()
            })
        }

        fn path(&self, volume: &str) -> String {
            self.dir.path().join(volume).display().to_string()
        }
    }

    #[test]
    fn in_place_each_disk_returns_to_its_volume_if_the_plan_has_no_places() {
        let host = Host::new();
        let work = RestoreWork { volume: host.path("roomy"), ..RestoreWork::default() };
        assert_eq!(host.place(&work, Predecessor::Replaced(&host.vm)), ["full", "roomy"]);
    }

    #[test]
    fn a_copy_leaves_the_volume_of_its_original_if_that_is_full() {
        let host = Host::new();
        let places = host.place(&RestoreWork::default(), Predecessor::Original(&host.vm));
        assert_eq!(places, ["roomy", "roomy"]);
    }

    #[test]
    fn the_plan_decides_unless_its_volume_is_gone_or_the_vm_is_a_test() {
        let host = Host::new();
        let planned = |slot: &str, volume| DiskPlace {
            slot: slot.into(),
            volume: host.path(volume),
            ..DiskPlace::default()
        };
        let disk_places = vec![planned("0", "gone"), planned("1", "full")];
        let work = RestoreWork { disk_places, ..RestoreWork::default() };
        assert_eq!(host.place(&work, Predecessor::Absent), ["roomy", "full"]);

        let test = RestoreWork { discard: true, ..work };
        assert_eq!(host.place(&test, Predecessor::Absent), ["roomy", "roomy"]);
    }
}
