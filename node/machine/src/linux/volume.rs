//! Finds each configured volume, and chooses how it is frozen. Blocks, and changes nothing.

use std::collections::HashSet;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use outrider_hypervisor::config::MachineConfig;
use outrider_process::doctor::{Finding, Verdict};
use outrider_proto::rpc::BlockDevice;
use rustix::fs::Dev;
use serde::Deserialize;

use super::command::report;
use super::error::MachineError;
use super::lvm::{self, LogicalVolume};
use super::{disks, layout};

/// File systems that are on one device, and complete on it while they are frozen.
const FREEZABLE: [&str; 4] = ["ext2", "ext3", "ext4", "xfs"];
/// File systems of installation media and packages.
const READ_ONLY: [&str; 4] = ["squashfs", "iso9660", "udf", "erofs"];
/// What the tools that take snapshots and thaw volumes read and write.
const SYSTEM_FOLDERS: [&str; 4] = ["/", "/usr", "/etc", "/run"];

/// A volume that can be backed up.
pub(crate) struct Volume {
    /// As configured: a mount point or a device.
    pub(crate) name: PathBuf,
    pub(crate) device: PathBuf,
    pub(crate) mount: Option<Mount>,
    pub(crate) method: Method,
}

/// How a volume is kept from changing while it is read.
pub(crate) enum Method {
    /// An LVM snapshot. `may_wait`: the volume can be suspended while others get theirs.
    Snapshot { origin: Box<LogicalVolume>, may_wait: bool },
    /// A copy in the scratch folder.
    Copy,
    /// The device is opened exclusively.
    Lock,
}

/// A row of `findmnt`.
#[derive(Clone, Deserialize)]
pub(crate) struct Mount {
    pub(crate) target: PathBuf,
    source: Option<PathBuf>,
    fstype: String,
    options: String,
}

impl Mount {
    pub(crate) fn is_freezable(&self) -> bool {
        FREEZABLE.contains(&self.fstype.as_str())
    }

    fn device(&self) -> Option<Dev> {
        device_number(self.source.as_ref()?)
    }
}

impl Volume {
    /// The mount point, if its file system can be frozen.
    pub(crate) fn freezable(&self) -> Option<&Path> {
        self.mount.as_ref().filter(|mount| mount.is_freezable()).map(|mount| &*mount.target)
    }

    pub(crate) fn is_mounted_at(&self, path: &str) -> bool {
        self.mount.as_ref().is_some_and(|it| it.target == Path::new(path))
    }

    /// Whether it is written to until its own snapshot. Two such volumes have no common instant.
    pub(crate) fn is_never_blocked(&self) -> bool {
        matches!(self.method, Method::Snapshot { may_wait: false, .. })
    }
}

/// The mounts and logical volumes of this machine.
pub(crate) struct Storage {
    mounts: Vec<Mount>,
    logical: Vec<LogicalVolume>,
}

impl Storage {
    pub(crate) fn scan() -> Result<Self, MachineError> {
        #[derive(Deserialize)]
        struct Output {
            filesystems: Vec<Mount>,
        }
        let output: Output = report(
            "findmnt",
            &["--json", "--list", "--nofsroot", "--output=TARGET,SOURCE,FSTYPE,OPTIONS"],
        )?;
        Ok(Self { mounts: output.filesystems, logical: lvm::list()? })
    }

    /// The names of the volumes to back up, and one result for each.
    pub(crate) fn volumes(
        &self,
        config: &MachineConfig,
        scratch: &Path,
    ) -> (Vec<PathBuf>, Vec<Result<Volume, MachineError>>) {
        let names = config
            .volumes
            .clone()
            .unwrap_or_else(|| self.local_mounts(config).map(|it| it.target.clone()).collect());
        let mut seen = Vec::new();
        let volumes = names.iter().map(|name| self.volume(name, scratch, &mut seen)).collect();
        (names, volumes)
    }

    /// The first mount of each file system that holds data of this machine.
    fn local_mounts(&self, config: &MachineConfig) -> impl Iterator<Item = &Mount> {
        let shared = config.shared.values().flatten().filter(|path| is_mounted(path));
        let mut seen: HashSet<Dev> =
            shared.filter_map(|path| Some(path.metadata().ok()?.dev())).collect();
        let writable = self.mounts.iter().filter(|it| !READ_ONLY.contains(&it.fstype.as_str()));
        writable.filter(move |it| match it.device() {
            Some(number) => seen.insert(number),
            None => {
                it.fstype == "zfs"
                    || it.source.as_ref().is_some_and(|source| source.starts_with("/dev"))
            }
        })
    }

    /// The machine's disks, and which of them these volumes cover. Without the list, no VM counts as complete.
    pub(crate) fn block_devices(&self, volumes: &[Volume]) -> Vec<BlockDevice> {
        let covered: Vec<Dev> = volumes.iter().filter_map(|it| device_number(&it.device)).collect();
        // For a pool, `lvs` gives the number of an inner layer.
        let is_pool = |number| {
            self.logical
                .iter()
                .any(|lv| lv.is_pool() && device_number(&lv.lv_dm_path) == Some(number))
        };
        disks::list(&|number| covered.contains(&number), &is_pool).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot list the machine's disks");
            Vec::new()
        })
    }

    fn volume(
        &self,
        name: &Path,
        scratch: &Path,
        seen: &mut Vec<Dev>,
    ) -> Result<Volume, MachineError> {
        let refuse =
            |why: &str| MachineError::Unsuitable { volume: name.to_owned(), why: why.to_owned() };
        let path = name
            .canonicalize()
            .map_err(|source| MachineError::Open { volume: name.to_owned(), source })?;
        let mount = match device_number(&path) {
            Some(number) => self.mounts.iter().find(|mount| mount.device() == Some(number)),
            None => Some(self.mounts.iter().rfind(|mount| mount.target == path).ok_or_else(|| {
                refuse("it is neither a mount point nor a block device; mount it, or correct `[machine] volumes`")
            })?),
        };
        if let Some(Mount { fstype, .. }) =
            mount.filter(|it| !it.is_freezable() && it.fstype != "vfat")
        {
            return Err(refuse(&format!(
                "it is mounted as {fstype}, and only ext, XFS and FAT are backed up in use; unmount it and name its device, or list only the others in `[machine] volumes`"
            )));
        }
        if mount.is_some_and(|it| it.options.contains("logdev=") || it.options.contains("rtdev=")) {
            return Err(refuse(
                "its file system spans several devices; unmount it, and name all of them",
            ));
        }
        let device = mount.and_then(|mount| mount.source.clone()).unwrap_or(path);
        let number = device_number(&device)
            .ok_or_else(|| refuse("its device is not in /dev; attach it again"))?;
        let holds = |path: &Path| {
            path.ancestors().find_map(|it| it.metadata().ok()).is_some_and(|it| it.dev() == number)
        };
        if mount.is_some_and(|mount| !holds(&mount.target)) {
            return Err(refuse("another mount hides it; unmount that one"));
        }
        if seen.contains(&number) {
            return Err(refuse(
                "`[machine] volumes` names its device twice; remove one of the entries",
            ));
        }
        seen.push(number);
        let is_system = SYSTEM_FOLDERS.iter().any(|folder| holds(folder.as_ref()));
        let method = match self.logical.iter().find(|lv| lv.is_device(number)) {
            Some(origin) => match origin.obstacle(&self.logical) {
                Some(why) => return Err(MachineError::Unready { volume: name.to_owned(), why }),
                None => Method::Snapshot {
                    may_wait: origin.may_be_suspended() && !is_system,
                    origin: Box::new(origin.clone()),
                },
            },
            None if mount.is_none() => Method::Lock,
            None if is_system => {
                return Err(refuse(
                    "it holds the operating system and is not on LVM, so a backup would stop the machine; list only the others in `[machine] volumes`",
                ));
            }
            None if holds(scratch) => {
                return Err(refuse(
                    "it is not on LVM, and holds the folder for its own copy; set `scratch_dir` to another volume",
                ));
            }
            None => Method::Copy,
        };
        Ok(Volume { name: name.to_owned(), device, mount: mount.cloned(), method })
    }
}

/// Whether backups go on without a volume, and report that. One that the configuration names fails them.
pub(crate) fn is_omitted(config: &MachineConfig, volume: &Result<Volume, MachineError>) -> bool {
    config.volumes.is_none() && matches!(volume, Err(MachineError::Unsuitable { .. }))
}

/// Whether a file system is mounted at this path.
pub(crate) fn is_mounted(path: &Path) -> bool {
    let Ok((own, parent)) = path.metadata().and_then(|own| Ok((own, path.join("..").metadata()?)))
    else {
        return false;
    };
    own.dev() != parent.dev() || own.ino() == parent.ino()
}

pub(crate) fn device_number(path: &Path) -> Option<Dev> {
    let found = path.is_absolute().then(|| path.metadata())?.ok()?;
    found.file_type().is_block_device().then(|| found.rdev())
}

/// For `outrider node doctor`: how each volume is frozen, and which mounted ones are in no backup. Blocks.
#[must_use]
pub fn examine(config: &MachineConfig, scratch: &Path) -> Vec<Finding> {
    let finding = |name: &Path, verdict, detail: &str| {
        Finding::new("volumes", name.display().to_string(), verdict, detail)
    };
    let storage = match Storage::scan() {
        Ok(storage) => storage,
        Err(error) => {
            return vec![Finding::new("volumes", "tools", Verdict::Stops, error.to_string())];
        }
    };
    let (names, volumes) = storage.volumes(config, scratch);
    let describe = |(name, volume): (&PathBuf, &Result<Volume, MachineError>)| match volume
        .as_ref()
        .map(|it| &it.method)
    {
        Ok(Method::Snapshot { .. }) => finding(name, Verdict::Good, "is read from an LVM snapshot"),
        Ok(Method::Copy) => finding(
            name,
            Verdict::Good,
            "is copied to the scratch folder while nothing writes to it",
        ),
        Ok(Method::Lock) => {
            finding(name, Verdict::Good, "is not mounted, and is locked while it is read")
        }
        Err(error) if is_omitted(config, volume) => {
            finding(name, Verdict::Differs, &error.to_string())
        }
        Err(error) => finding(name, Verdict::Stops, &error.to_string()),
    };
    let mut findings: Vec<Finding> = names.iter().zip(&volumes).map(describe).collect();
    let seen: Vec<Dev> =
        volumes.iter().flatten().filter_map(|it| device_number(&it.device)).collect();
    let is_listed = |mount: &Mount| {
        names.contains(&mount.target) || mount.device().is_some_and(|it| seen.contains(&it))
    };
    for mount in storage.local_mounts(config).filter(|mount| !is_listed(mount)) {
        findings.push(finding(
            &mount.target,
            Verdict::Differs,
            "is in no backup of this agent; add it to `[machine] volumes` if it needs one",
        ));
    }
    if volumes.iter().flatten().any(|it| it.is_mounted_at("/")) {
        let (verdict, detail) = match layout::survey(&Vec::from_iter(volumes.into_iter().flatten())) {
        Ok(Some(_)) => (Verdict::Good, "can be restored as a VM".to_owned()),
        Ok(None) => (Verdict::Differs, "cannot be restored as a VM: a volume that it boots from is not backed up, or is encrypted, thin, striped or on RAID".to_owned()),
        Err(error) => (Verdict::Differs, format!("cannot be restored as a VM: {error}")),
    };
        findings.push(Finding::new("volumes", "the machine", verdict, detail));
    }
    findings
}
