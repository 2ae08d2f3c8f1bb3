//! Finds the volume that holds a path, and measures its space.
//!
//! A volume is named by its root if the hypervisor lists it, such as a Cluster Shared Volume, and
//! otherwise by the nearest folder that exists. So one volume may have several names.

use std::path::{Path, PathBuf};

use outrider_hypervisor::VmSummary;
use outrider_hypervisor::paths::{is_same, is_within};
use outrider_process::io::fs::volume_size;
use outrider_proto::restore_space::{SpaceShortage, VolumeSpace};
use outrider_proto::rpc::{AskRequest, DiskLocation, Room, SpaceClaim};

use crate::job::{JobContext, JobError};
use crate::restore::{DISKS_FOLDER, is_gone};

/// The volumes of this host, and what other jobs have yet to write there.
#[derive(Debug, Clone)]
pub(crate) struct HostVolumes {
    /// The volumes that the hypervisor lists, with the free bytes that it reports.
    pub(crate) roots: Vec<(PathBuf, u64)>,
    other_claims: Vec<SpaceClaim>,
}

impl HostVolumes {
    pub(crate) fn new(roots: Vec<(PathBuf, u64)>, other_claims: Vec<SpaceClaim>) -> Self {
        Self { roots, other_claims }
    }

    /// Asks the leader for the claims of the jobs that come before this one.
    pub(crate) async fn of_job(context: &JobContext) -> Result<Self, JobError> {
        let roots = match context.source.hypervisor() {
            Some(hypervisor) => hypervisor.storage_roots().await?,
            None => Vec::new(),
        };

        let request = AskRequest { job_id: context.lease.job().to_string(), ..Default::default() };
        let reply = context.coordinator.ask(request).await?;
        Ok(Self::new(roots, reply.space_claims))
    }

    /// The name of the volume that holds a path. Blocks.
    pub(crate) fn name_of(&self, path: &Path) -> String {
        let root = self.root_of(path).map(|(root, _)| root.as_path());
        root.or_else(|| nearest_folder(path)).unwrap_or(path).display().to_string()
    }

    /// The space of each listed volume. Blocks.
    pub(crate) fn listed(&self) -> Vec<VolumeSpace> {
        self.roots.iter().filter_map(|(root, _)| self.space_at(root)).collect()
    }

    /// The space of the volume that holds a path; `None` if nothing reports it. Blocks.
    pub(crate) fn space_at(&self, path: &Path) -> Option<VolumeSpace> {
        let size = nearest_folder(path).and_then(|folder| volume_size(folder).ok());

        // A cluster's figure may be old, and a file system's may not know of a pool's limit.
        let listed_free = self.root_of(path).map(|(_, free_bytes)| *free_bytes);
        let free_bytes = size.map(|size| size.free_bytes).into_iter().chain(listed_free).min()?;

        Some(VolumeSpace {
            path: self.name_of(path),
            free_bytes,
            capacity_bytes: size.map_or(0, |size| size.capacity_bytes),
            claimed_bytes: self.claimed_at(path, &self.other_claims),
        })
    }

    /// Checks that a job's claims fit. Blocks.
    pub(crate) fn check(&self, claims: &[SpaceClaim]) -> Result<(), SpaceShortage> {
        for claim in claims {
            let path = Path::new(&claim.volume);
            match self.space_at(path) {
                Some(volume) => volume.check(self.claimed_at(path, claims))?,
                None => tracing::warn!(volume = claim.volume, "cannot read the free space"),
            }
        }
        Ok(())
    }

    /// Where a restore in place would put each disk of this VM. Devices and network disks have no
    /// such place, and are left out. Blocks.
    pub(crate) fn locate_disks(&self, vm: &VmSummary) -> Vec<DiskLocation> {
        let mut locations = Vec::new();

        for disk in vm.disks.iter().filter(|disk| disk.uncapturable.is_none()) {
            let file = Path::new(&disk.path);
            let root = self.root_of(file).map(|(root, _)| root.as_path());
            let Some(volume) = root.or_else(|| folder_beside(file, &vm.name)) else { continue };

            locations.push(DiskLocation {
                vm: vm.guid.to_string(),
                disk_id: disk.disk_id.map(|id| id.to_string()).unwrap_or_default(),
                slot: disk.slot.clone(),
                volume: Some(self.room(volume)),
            });
        }
        locations
    }

    /// A listed volume or an existing folder, as a plan gets it. Blocks.
    pub(crate) fn room(&self, volume: &Path) -> Room {
        let size = volume_size(volume);
        let listed_free = self.root_of(volume).map(|(_, free_bytes)| *free_bytes);
        let mut room = Room { path: volume.display().to_string(), ..Room::default() };

        match size {
            Ok(size) => {
                room.free_bytes = listed_free.unwrap_or(size.free_bytes);
                room.capacity_bytes = size.capacity_bytes;
            }
            Err(error) if listed_free.is_none() => room.error = error.to_string(),
            Err(_) => room.free_bytes = listed_free.unwrap_or_default(),
        }
        room
    }

    pub(crate) fn is_listed(&self, volume: &str) -> bool {
        self.roots.iter().any(|(root, _)| is_same(root, Path::new(volume)))
    }

    /// The innermost listed volume that holds a path, unless another file system is mounted there.
    fn root_of(&self, path: &Path) -> Option<&(PathBuf, u64)> {
        let holds_path = |(root, _): &&(PathBuf, u64)| {
            is_within(path, root) && (cfg!(windows) || device_of(root) == device_of(path))
        };
        self.roots.iter().filter(holds_path).max_by_key(|(root, _)| root.as_os_str().len())
    }

    fn claimed_at(&self, path: &Path, claims: &[SpaceClaim]) -> u64 {
        let is_here = |claim: &&SpaceClaim| self.share_space(path, Path::new(&claim.volume));
        claims.iter().filter(is_here).map(|claim| claim.bytes).fold(0, u64::saturating_add)
    }

    /// Whether two paths draw on the same free space. Blocks.
    pub(crate) fn share_space(&self, first: &Path, second: &Path) -> bool {
        if cfg!(unix) {
            return device_of(first) == device_of(second);
        }

        // Cluster Shared Volumes are mounted below the system drive.
        match (self.root_of(first), self.root_of(second)) {
            (None, None) => is_same(drive_of(first), drive_of(second)),
            (first_root, second_root) => first_root == second_root,
        }
    }
}

/// The path itself or its closest ancestor that is an existing folder. Blocks.
pub(crate) fn nearest_folder(path: &Path) -> Option<&Path> {
    path.ancestors().find(|folder| folder.is_dir())
}

/// For a disk outside the listed volumes, the folder in which a restore in place makes its own: the
/// one that holds the VM's folder, or else the disk's. Blocks.
fn folder_beside<'a>(file: &'a Path, vm_name: &str) -> Option<&'a Path> {
    let disk_folder =
        file.parent().filter(|_| file.is_absolute() && (file.is_file() || is_gone(file)))?;

    // A folder that is missing on the system's volume may be that of a volume which is not mounted. A
    // missing device has none.
    let existing_folder =
        nearest_folder(disk_folder).filter(|folder| !folder.starts_with("/dev"))?;
    if existing_folder != disk_folder {
        let is_on_system_volume =
            cfg!(unix) && device_of(existing_folder) == device_of(Path::new("/"));
        return (!is_on_system_volume).then_some(existing_folder);
    }

    let vm_folder =
        if disk_folder.ends_with(DISKS_FOLDER) { disk_folder.parent()? } else { disk_folder };

    // An earlier restore has added a number to the name.
    let folder_name = vm_folder.file_name().unwrap_or_default().to_string_lossy();
    let is_named_after_vm =
        folder_name == vm_name || folder_name.starts_with(&format!("{vm_name} ("));

    let parent = vm_folder.parent().filter(|parent| is_on_same_volume(parent, disk_folder));
    Some(parent.filter(|_| is_named_after_vm).unwrap_or(disk_folder))
}

/// Windows has no device numbers, but a volume that is mounted in a folder differs in size. Blocks.
fn is_on_same_volume(first: &Path, second: &Path) -> bool {
    let capacity = |folder| volume_size(folder).ok().map(|size| size.capacity_bytes);
    if cfg!(unix) {
        device_of(first) == device_of(second)
    } else {
        capacity(first) == capacity(second)
    }
}

/// The drive or the share of a Windows path.
fn drive_of(path: &Path) -> &Path {
    path.ancestors().last().unwrap_or(path)
}

/// The file system that holds a path, where the system numbers them. Blocks.
fn device_of(path: &Path) -> Option<u64> {
    let folder = nearest_folder(path)?.metadata().ok();

    #[cfg(unix)]
    let device = folder.map(|folder| std::os::unix::fs::MetadataExt::dev(&folder));
    #[cfg(not(unix))]
    let device = folder.and(None);
    device
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_claims_of_other_jobs_count_under_any_name_of_the_volume() {
        let dir = tempfile::tempdir().expect("a folder");
        let claim = |folder: &str, bytes| SpaceClaim {
            volume: dir.path().join(folder).display().to_string(),
            bytes,
        };
        let own_claims = [claim("web", 1)];
        HostVolumes::new(Vec::new(), Vec::new()).check(&own_claims).expect("a byte fits");

        let crowded = HostVolumes::new(Vec::new(), vec![claim("sql", 1 << 60)]);
        let shortage = crowded.check(&own_claims).expect_err("the other job takes everything");
        assert_eq!((shortage.needed_bytes, shortage.volume.claimed_bytes), (1, 1 << 60));
    }

    #[test]
    fn a_listed_volume_has_no_more_space_than_its_hypervisor_reports() {
        let dir = tempfile::tempdir().expect("a folder");
        let volumes = HostVolumes::new(vec![(dir.path().to_owned(), 7)], Vec::new());

        let space = volumes.space_at(&dir.path().join("web/os.vhdx")).expect("known");
        assert_eq!((space.path, space.free_bytes), (dir.path().display().to_string(), 7));
    }

    #[test]
    fn a_disk_outside_the_listed_volumes_returns_beside_the_folder_of_its_vm() {
        let dir = tempfile::tempdir().expect("a folder");
        for (file, expected) in [
            ("web/Virtual Hard Disks/os.vhdx", ""),
            ("web (2)/Virtual Hard Disks/os.vhdx", ""),
            ("vms/web/os.vhdx", "vms"),
            ("images/os.qcow2", "images"),
            ("webshop/os.vhdx", "webshop"),
        ] {
            let file = dir.path().join(file);
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("made");
            std::fs::write(&file, b"").expect("written");
            assert_eq!(folder_beside(&file, "web"), Some(dir.path().join(expected).as_path()));
        }

        let images = dir.path().join("images");
        assert_eq!(folder_beside(&images.join("deleted.qcow2"), "web"), Some(images.as_path()));
        assert_eq!(folder_beside(Path::new("/dev/null"), "web"), None, "a device has no folder");
    }
}
