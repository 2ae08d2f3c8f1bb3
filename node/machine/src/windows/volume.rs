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
use crate::frozen::{NOT_LISTED, NOT_MOUNTED, OmittedVolume};

/// `DRIVE_REMOVABLE` and `DRIVE_CDROM`. A volume of an unknown type must not go unnoticed.
const REMOVABLE_TYPES: [u32; 2] = [2, 5];
/// The numbers of disks have gaps.
const MAX_DISKS: u32 = 1024;
const MAX_MOUNT_CHARS: usize = 32 << 10;
/// A larger volume without a mount point is no boot or recovery partition.
pub(super) const MAX_HIDDEN_BYTES: u64 = 2 << 30;
const NO_VOLUME: &str =
    "it is a disk without a volume; bring it online, or add it to `[machine] exclude`";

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
            _ if self.guid_path.is_empty() => Some("no volume of a fixed disk is mounted there"),
            "" => Some("it is locked or not formatted"),
            _ => Some("only NTFS and ReFS outside Cluster Shared Volumes get shadow copies"),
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
        mounted.retain(|_, it| {
            !is_named(&it.guid_path, config.shared.values().flatten().chain(&config.exclude))
        });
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

fn key(name: impl AsRef<Path>) -> String {
    let name = name.as_ref().to_string_lossy().to_lowercase();
    name.replace('/', "\\").trim_end_matches('\\').to_owned()
}

/// Whether one of `names` is the path of this volume or disk, or a mount point of it.
fn is_named<'a>(path: &str, names: impl IntoIterator<Item = &'a PathBuf>) -> bool {
    let mut own = mount_points(path).unwrap_or_default();
    own.push(path.to_owned());
    names.into_iter().any(|name| own.iter().any(|it| key(it) == key(name)))
}

/// What may hold data, and is neither backed up, nor excluded, nor a mounted shared disk.
pub(super) fn omitted(config: &MachineConfig, chosen: &[Volume]) -> io::Result<Vec<OmittedVolume>> {
    let (mut omitted, mut with_volumes) = (Vec::new(), Vec::new());
    for path in all_volumes()? {
        let extents = extents_of(&path).unwrap_or_default();
        with_volumes.extend(extents.iter().map(|(disk, _)| *disk));
        let elsewhere = config.shared.values().flatten().chain(&config.exclude);
        if !is_fixed(&path) || is_named(&path, elsewhere) {
            continue;
        }
        let mount = mount_points(&path)?.into_iter().next();
        let why = match (chosen.iter().find(|it| it.guid_path == path), &mount) {
            (Some(volume), _) => volume.obstacle().filter(|_| config.volumes.is_none()),
            (None, Some(_)) => Some(NOT_LISTED),
            (None, None) => {
                let bytes: u64 = extents.iter().map(|(_, range)| range.len).sum();
                (bytes > MAX_HIDDEN_BYTES).then_some(NOT_MOUNTED)
            }
        };
        omitted.extend(why.map(|why| OmittedVolume { name: mount.unwrap_or(path), why }));
    }
    for name in (0..MAX_DISKS).filter(|it| !with_volumes.contains(it)).map(disk_name) {
        if disk_geometry(&name).is_ok() && !is_named(&name, &config.exclude) {
            omitted.push(OmittedVolume { name, why: NO_VOLUME });
        }
    }
    Ok(omitted)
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
    let (mut covered, mut devices) = (BTreeMap::new(), Vec::new());
    for guid_path in fixed_volumes()? {
        for (disk, _) in extents_of(&guid_path)? {
            *covered.entry(disk).or_insert(true) &=
                backed_up.iter().any(|it| it.guid_path == guid_path)
                    || is_named(&guid_path, excluded);
        }
    }
    for number in 0..MAX_DISKS {
        let name = disk_name(number);
        match disk_geometry(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            geometry => devices.push(BlockDevice {
                id: disk_id(&name).unwrap_or_default(),
                size_bytes: geometry?.0,
                is_backed_up: covered.get(&number).copied().unwrap_or(is_named(&name, excluded)),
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
