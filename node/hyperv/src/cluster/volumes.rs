//! The volumes of a VM's disks: free space, and how this host reaches them.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

use outrider_hypervisor::facts::{DiskFileFormat, StorageVolume, VolumeAccess, allocated_bytes};
use outrider_hypervisor::paths::{is_same, is_within};
use outrider_hypervisor::{HypervisorError, VmDisk};
use outrider_process::runtime::blocking;
use outrider_proto::windows_names::WindowsPath;
use outrider_wmi::Object;
use parking_lot::Mutex;

use super::{Cluster, Listing, free_bytes};

/// How this host usually reaches each Cluster Shared Volume. Volumes on ReFS and Storage Spaces
/// Direct are always redirected. A volume that was reached directly since the agent started is not
/// one of them.
#[derive(Default)]
pub(crate) struct UsualAccess(Mutex<HashMap<WindowsPath, VolumeAccess>>);

impl UsualAccess {
    /// Records how a volume is currently reached; returns how it usually is.
    fn observe(&self, volume: &Path, now: VolumeAccess) -> VolumeAccess {
        let mut usual = self.0.lock();
        let volume = WindowsPath::new(volume);
        let known = usual.get(&volume).copied();
        match (known, now) {
            (_, VolumeAccess::Direct) | (None, VolumeAccess::Redirected) => {
                usual.insert(volume, now);
                now
            }
            (known, _) => known.unwrap_or_default(),
        }
    }

    /// The volumes that hold the files of these disks: a Cluster Shared Volume by its folder, any
    /// other by its drive or share.
    pub(crate) fn volumes(&self, disks: &[VmDisk]) -> Vec<String> {
        let usual = self.0.lock();
        let volume = |disk: &VmDisk| {
            let path = WindowsPath::new(&disk.path);
            let on = usual.keys().filter(|csv| path.is_within(csv));
            on.max_by_key(|csv| csv.to_string().len()).cloned().or_else(|| path.volume())
        };
        let files = disks.iter().filter(|disk| disk.format != DiskFileFormat::Device);
        let volumes: HashSet<WindowsPath> = files.filter_map(volume).collect();
        let mut names = Vec::from_iter(volumes.iter().map(WindowsPath::to_string));
        names.sort();
        names
    }
}

/// A Cluster Shared Volume.
pub(crate) struct Csv {
    pub(crate) folder: PathBuf,
    access: VolumeAccess,
    usual: VolumeAccess,
}

impl Cluster {
    /// Lists the Cluster Shared Volumes, and records each in [`UsualAccess`].
    pub(crate) async fn csvs(&self) -> Result<Vec<Csv>, HypervisorError> {
        Ok(self.observe(&self.list(Listing::Volumes).await?))
    }

    fn observe(&self, all: &[Object]) -> Vec<Csv> {
        let csv = |o: &Object| {
            let folder = PathBuf::from(o.str("Name")?);
            let access = VolumeAccess::of(o.u64("FaultState"));
            let usual = self.usual.observe(&folder, access);
            Some(Csv { folder, access, usual })
        };
        all.iter().filter_map(csv).collect()
    }

    /// The volumes of a VM's disks, each with the bytes that its disks take there. A
    /// volume of unknown free space is omitted, so that it blocks no backup.
    pub(crate) async fn volumes_of(
        &self,
        disks: &[VmDisk],
    ) -> Result<Vec<StorageVolume>, HypervisorError> {
        let once = self.without_retries();
        let (partitions, all) =
            tokio::join!(once.list(Listing::Partitions), self.list(Listing::Volumes));
        let all = all?;
        let (free, csvs) = (free_bytes(&partitions.unwrap_or_default(), &all), self.observe(&all));
        let mut found: Vec<StorageVolume> = Vec::new();
        for disk in
            disks.iter().filter(|d| d.uncapturable.is_none() && d.format != DiskFileFormat::Device)
        {
            let Some(folder) = Path::new(&disk.path).parent() else { continue };
            let on = |root: &Path| is_within(folder, root);
            let csv = csvs.iter().filter(|c| on(&c.folder)).max_by_key(|c| depth(&c.folder));
            let shared = free.iter().filter(|(root, _)| on(root)).max_by_key(|(r, _)| depth(r));
            let (place, bytes) = match shared {
                Some((root, free)) => (root.clone(), *free),
                None => match free_at(folder.to_owned()).await {
                    Some(free) => (folder.to_owned(), free),
                    None => continue,
                },
            };
            let place = csv.map_or(place, |c| c.folder.clone());
            let (file, size) = (disk.path.clone(), disk.size);
            let taken = move || allocated_bytes(Path::new(&file), size);
            let taken = blocking::spawn(taken).await.unwrap_or(size);
            match found.iter_mut().find(|v| is_same(&v.folder, &place)) {
                Some(volume) => volume.disk_bytes = volume.disk_bytes.saturating_add(taken),
                None => found.push(StorageVolume {
                    folder: place,
                    free: bytes,
                    disk_bytes: taken,
                    access: csv.map(|c| c.access).unwrap_or_default(),
                    usual: csv.map(|c| c.usual).unwrap_or_default(),
                }),
            }
        }
        Ok(found)
    }
}

fn depth(path: &Path) -> usize {
    path.as_os_str().len()
}

/// Free bytes on the volume of a folder. Runs on another thread, because the volume may be
/// unavailable.
async fn free_at(folder: PathBuf) -> Option<u64> {
    let ask = move || outrider_process::io::fs::free_space(existing(&folder)).ok();
    blocking::spawn(ask).await.ok().flatten()
}

/// The nearest folder that exists.
fn existing(folder: &Path) -> &Path {
    folder.ancestors().find(|f| f.exists()).unwrap_or(folder)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_are_on_shared_volumes_drives_and_shares_and_each_counts_once() {
        let usual = UsualAccess::default();
        usual.observe(Path::new("/csv/Volume1"), VolumeAccess::Direct);
        let disk = |path: &str, format| VmDisk {
            disk_id: None,
            size: 0,
            slot: String::new(),
            path: path.into(),
            format,
            uncapturable: None,
        };
        let disks = [
            disk("/csv/Volume1/web/a.vhdx", DiskFileFormat::Vhdx),
            disk("/csv/Volume1/web/b.vhdx", DiskFileFormat::Vhdx),
            disk(r"d:\vms\c.vhdx", DiskFileFormat::Vhdx),
            disk(r"\\files\vms\web\d.vhdx", DiskFileFormat::Vhdx),
            disk("PhysicalDrive3", DiskFileFormat::Device),
        ];
        assert_eq!(usual.volumes(&disks), ["/csv/Volume1", "D:", r"\\files\vms"]);
    }

    /// Only a change from direct to redirected matters.
    #[test]
    fn a_volume_that_was_never_direct_is_redirected_by_nature() {
        let usual = UsualAccess::default();
        let (a, b) = (Path::new("/a"), Path::new("/b"));
        assert_eq!(usual.observe(a, VolumeAccess::Redirected), VolumeAccess::Redirected);
        assert_eq!(usual.observe(a, VolumeAccess::None), VolumeAccess::Redirected);
        assert_eq!(usual.observe(b, VolumeAccess::Direct), VolumeAccess::Direct);
        assert_eq!(usual.observe(b, VolumeAccess::Redirected), VolumeAccess::Direct);
        assert_eq!(usual.observe(a, VolumeAccess::Direct), VolumeAccess::Direct, "learnt anew");
        assert_eq!(usual.observe(a, VolumeAccess::Redirected), VolumeAccess::Direct);
    }
}
