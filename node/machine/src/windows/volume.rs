//! Finds the volumes, and the disks that they cover. Changes nothing.

#![expect(unsafe_code, reason = "calls of the Windows API")]

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use outrider_hypervisor::config::MachineConfig;
use outrider_proto::rpc::BlockDevice;
use windows::Win32::Foundation::{ERROR_NO_MORE_FILES, MAX_PATH};
use windows::Win32::Storage::FileSystem::{
    FindFirstVolumeW, FindNextVolumeW, FindVolumeClose, GetDiskFreeSpaceExW, GetDiskFreeSpaceW,
    GetDriveTypeW, GetVolumeInformationW, GetVolumeNameForVolumeMountPointW, GetVolumePathNameW,
    GetVolumePathNamesForVolumeNameW,
};
use windows::core::{HSTRING, PCWSTR};

use super::device::{disk_geometry, disk_id, disk_name, extents_of};
use super::error::MachineError;
use crate::frozen::{NOT_LISTED, OmittedVolume};
use crate::windows_coverage::{VolumeEntry, key, omissions};

/// `DRIVE_REMOVABLE` and `DRIVE_CDROM`. A volume of an unknown type must not go unnoticed.
const REMOVABLE_TYPES: [u32; 2] = [2, 5];
/// The numbers of disks have gaps.
const MAX_DISKS: u32 = 1024;
const MAX_MOUNT_CHARS: usize = 32 << 10;

#[derive(Clone, Default)]
pub(super) struct Volume {
    /// Its mount point, such as `D:` or `C:\Data`.
    pub(super) name: PathBuf,
    /// `\\?\Volume{GUID}\`; empty if a configured volume is missing.
    pub(super) guid_path: String,
    pub(super) size_bytes: u64,
    pub(super) sector_bytes: u32,
    /// Empty if it cannot be read.
    file_system: String,
    /// Of its file system.
    serial: u32,
}

impl Volume {
    fn at(mount: &str, guid_path: &str) -> Self {
        let (root, mut kind, mut size_bytes, mut sector_bytes) =
            (HSTRING::from(format!("{mount}\\")), [0; MAX_PATH as usize + 1], 0, 0);
        let mut serial = 0;
        // SAFETY: all pointers are to locals.
        let read = unsafe {
            GetVolumeInformationW(&root, None, Some(&raw mut serial), None, None, Some(&mut kind))
                .and_then(|()| GetDiskFreeSpaceExW(&root, None, Some(&raw mut size_bytes), None))
                .and_then(|()| {
                    GetDiskFreeSpaceW(&root, None, Some(&raw mut sector_bytes), None, None)
                })
        };
        let file_system = read.ok().and_then(|()| strings(&kind).next()).unwrap_or_default();
        Self {
            name: mount.into(),
            guid_path: guid_path.to_owned(),
            size_bytes,
            sector_bytes,
            file_system,
            serial,
        }
    }

    pub(super) fn identity(&self) -> String {
        format!("{:08X}", self.serial)
    }

    pub(super) fn is_ntfs(&self) -> bool {
        self.file_system == "NTFS"
    }

    /// Why it gets no shadow copy.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match self.file_system.as_str() {
            "NTFS" | "ReFS" => None,
            _ if self.guid_path.is_empty() => {
                Some("no volume of a fixed disk is mounted there; attach it")
            }
            "" => {
                Some("it is locked or not formatted; unlock it, or add it to `[machine] exclude`")
            }
            _ => Some(
                "only NTFS and ReFS outside Cluster Shared Volumes get shadow copies; back up its \
                 files as a stream, and add it to `[machine] exclude`",
            ),
        }
    }
}

/// The configured volumes, or else all that are mounted.
pub(super) fn chosen(config: &MachineConfig) -> Result<Vec<Volume>, MachineError> {
    let mut mounted = BTreeMap::new();
    for guid_path in fixed_volumes().map_err(MachineError::List)? {
        let mounts = mount_points(&guid_path).map_err(MachineError::List)?;
        let names = if config.volumes.is_some() { mounts.len() } else { 1 };
        mounted.extend(
            mounts
                .iter()
                .take(names)
                .map(|mount| (mount.to_lowercase(), Volume::at(mount, &guid_path))),
        );
    }
    let Some(names) = &config.volumes else {
        let elsewhere = elsewhere(config);
        mounted.retain(|_, it| !entry(&it.guid_path).is_ok_and(|it| it.is_named(&elsewhere)));
        return Ok(mounted.into_values().collect());
    };
    let find = |name: &PathBuf| {
        mounted
            .get(&key(name))
            .cloned()
            .unwrap_or(Volume { name: name.clone(), ..Volume::default() })
    };
    Ok(names.iter().map(find).collect())
}

/// The names of what is excluded, or is backed up as a shared disk.
fn elsewhere(config: &MachineConfig) -> Vec<PathBuf> {
    config.shared.values().flatten().chain(&config.exclude).cloned().collect()
}

fn entry(guid_path: &str) -> io::Result<VolumeEntry> {
    let extents = extents_of(guid_path).unwrap_or_default();
    Ok(VolumeEntry {
        guid_path: guid_path.to_owned(),
        mounts: mount_points(guid_path)?,
        disks: extents.iter().map(|(disk, _)| disk_name(*disk)).collect(),
        size_bytes: extents.iter().map(|(_, range)| range.len).sum(),
    })
}

/// What may hold data, and is neither backed up, nor excluded, nor a mounted shared disk.
pub(super) fn omitted(config: &MachineConfig, chosen: &[Volume]) -> io::Result<Vec<OmittedVolume>> {
    // A listed volume fails the backup instead.
    let obstacle = |it: &Volume| it.obstacle().filter(|_| config.volumes.is_none());
    Ok(survey(chosen, elsewhere(config), obstacle)?.into_iter().map(|it| it.0).collect())
}

fn survey(
    chosen: &[Volume],
    mut excluded: Vec<PathBuf>,
    obstacle: impl Fn(&Volume) -> Option<&'static str>,
) -> io::Result<Vec<(OmittedVolume, Vec<String>)>> {
    let paths = all_volumes()?;
    excluded.extend(paths.iter().filter(|it| !is_fixed(it)).map(PathBuf::from));
    let volumes = paths.iter().map(|it| entry(it)).collect::<io::Result<Vec<_>>>()?;
    let disks =
        Vec::from_iter((0..MAX_DISKS).map(disk_name).filter(|it| disk_geometry(it).is_ok()));
    let system = PathBuf::from(std::env::var_os("SystemDrive").unwrap_or_default());
    Ok(omissions((&volumes[..], &disks[..]), &system, &excluded, |entry| {
        chosen.iter().find(|it| it.guid_path == entry.guid_path).map_or(Some(NOT_LISTED), &obstacle)
    }))
}

/// Whether a folder lies on one of these volumes, after following junctions and mount points.
pub(super) fn contain(volumes: &[Volume], folder: &str) -> bool {
    let folder = format!("{}\\", folder.trim_end_matches('\\'));
    let (mut mount, mut name) = (vec![0; MAX_MOUNT_CHARS], [0; MAX_PATH as usize]);
    // SAFETY: the buffers are locals, and the first call ends `mount` with a null.
    let found = unsafe {
        GetVolumePathNameW(&HSTRING::from(&folder), &mut mount)
            .and_then(|()| GetVolumeNameForVolumeMountPointW(PCWSTR(mount.as_ptr()), &mut name))
    };
    // Where Windows cannot tell, the spelling decides.
    let path = found.ok().and_then(|()| strings(&name).next()).unwrap_or(folder).to_lowercase();
    let mut roots =
        volumes.iter().flat_map(|it| [it.guid_path.clone(), format!("{}\\", it.name.display())]);
    roots.any(|root| path.starts_with(&root.to_lowercase()))
}

/// Only the node that owns a shared disk has its volumes.
pub(crate) fn is_mounted(path: &Path) -> bool {
    let config = MachineConfig { volumes: Some(vec![path.to_owned()]), ..MachineConfig::default() };
    chosen(&config).is_ok_and(|found| found.iter().any(|it| !it.guid_path.is_empty()))
}

/// A volume that the configuration names is never left out.
pub(super) fn to_back_up(config: &MachineConfig) -> Result<Vec<Volume>, MachineError> {
    let mut volumes = Vec::new();
    for volume in chosen(config)? {
        match volume.obstacle() {
            None => volumes.push(volume),
            Some(_) if config.volumes.is_none() => {}
            Some(why) => return Err(MachineError::Unsuitable { volume: volume.name, why }),
        }
    }
    if volumes.is_empty() { Err(MachineError::NoVolumes) } else { Ok(volumes) }
}

/// A disk is covered if it has volumes, and all of them are backed up or excluded.
pub(super) fn block_devices(
    backed_up: &[Volume],
    excluded: &[PathBuf],
) -> io::Result<Vec<BlockDevice>> {
    let (omitted, mut devices) = (survey(backed_up, excluded.to_vec(), |_| None)?, Vec::new());
    for number in 0..MAX_DISKS {
        let name = disk_name(number);
        match disk_geometry(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            geometry => devices.push(BlockDevice {
                id: disk_id(&name).unwrap_or_default(),
                size_bytes: geometry?.0,
                is_backed_up: omitted.iter().all(|(_, disks)| !disks.contains(&name)),
                name,
            }),
        }
    }
    Ok(devices)
}

pub(super) fn fixed_volumes() -> io::Result<Vec<String>> {
    Ok(all_volumes()?.into_iter().filter(|it| is_fixed(it)).collect())
}

fn is_fixed(guid_path: &str) -> bool {
    // SAFETY: the string outlives the call.
    !REMOVABLE_TYPES.contains(&unsafe { GetDriveTypeW(&HSTRING::from(guid_path)) })
}

fn all_volumes() -> io::Result<Vec<String>> {
    let (mut name, mut all) = ([0; MAX_PATH as usize], Vec::new());
    // SAFETY: the search is closed once, after its last use.
    unsafe {
        let search = FindFirstVolumeW(&mut name)?;
        let end = loop {
            all.extend(strings(&name).next());
            if let Err(end) = FindNextVolumeW(search, &mut name) {
                break end;
            }
        };
        FindVolumeClose(search)?;
        if end.code() == ERROR_NO_MORE_FILES.to_hresult() { Ok(all) } else { Err(end.into()) }
    }
}

/// The shortest comes first.
pub(super) fn mount_points(guid_path: &str) -> io::Result<Vec<String>> {
    let mut list = vec![0; MAX_MOUNT_CHARS];
    // SAFETY: all pointers are to locals.
    unsafe {
        GetVolumePathNamesForVolumeNameW(&HSTRING::from(guid_path), Some(&mut list), &mut 0)
    }?;
    let mut mounts: Vec<String> =
        strings(&list).map(|it| it.trim_end_matches('\\').to_owned()).collect();
    mounts.sort_by_key(String::len);
    Ok(mounts)
}

fn strings(list: &[u16]) -> impl Iterator<Item = String> {
    list.split(|unit| *unit == 0).take_while(|it| !it.is_empty()).map(String::from_utf16_lossy)
}
