//! Finds each configured volume, and chooses how it is frozen. Blocks, and changes nothing.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use outrider_hypervisor::layout::CIPHERTEXT_SUFFIX;
use rustix::fs::Dev;
use rustix::io::Errno;

use super::ciphertext::Ciphertext;
use super::coverage::BackupScope;
use super::disks::{Node, parse_number};
use super::error::MachineError;
use super::inventory::{DeviceInventory, Mount, WITHOUT_DATA, device_number};
use super::lvm::LogicalVolume;
use super::settle::BusyReason;
use super::{layout, trace};
use crate::frozen::{OmittedVolume, Settings};

/// What LVM reads and writes.
const SYSTEM_FOLDERS: [&str; 4] = ["/", "/usr", "/etc", "/run"];

macro_rules! no_method {
    ($why:literal) => {
        concat!(
            $why,
            "; back up its files as a stream (a table `[streams.NAME]` that runs tar), and add it \
             to `[machine] exclude`"
        )
    };
}

/// A volume that can be backed up.
#[derive(Clone)]
pub(crate) struct Volume {
    /// As configured: a mount point or a device.
    pub(crate) name: PathBuf,
    pub(crate) device: PathBuf,
    pub(crate) number: Dev,
    pub(crate) size: u64,
    /// The UUID of its file system, or else an id of its device.
    pub(crate) identity: String,
    pub(crate) mount: Option<Mount>,
    /// The device that `stat` gives for the mount point. On Btrfs it differs from `number`.
    pub(super) mount_device: Option<Dev>,
    pub(crate) method: Method,
    pub(crate) loop_depth: usize,
    /// Whether a program serves its disk, perhaps from a file on another volume of this machine.
    pub(super) is_served: bool,
    pub(super) has_swap_file: bool,
    /// Set for the second copy of an encrypted volume.
    pub(super) ciphertext: Option<Ciphertext>,
    is_system: bool,
}

/// How a volume is kept from changing while it is read.
#[derive(Clone)]
pub(crate) enum Method {
    /// An LVM snapshot. `may_wait`: the volume can be suspended while others get theirs.
    Snapshot { origin: Box<LogicalVolume>, may_wait: bool },
    /// It is read in use, and frozen only for what was written meanwhile.
    Live,
    /// The device is opened exclusively.
    Lock,
}

impl Volume {
    /// The mount point, if its file system can be frozen.
    pub(crate) fn freezable(&self) -> Option<&Path> {
        self.mount.as_ref().filter(|mount| mount.is_freezable()).map(|mount| &*mount.target)
    }

    pub(super) fn file_system_id(&self) -> &str {
        self.identity.trim_end_matches(CIPHERTEXT_SUFFIX)
    }

    pub(crate) fn is_live(&self) -> bool {
        matches!(self.method, Method::Live)
    }

    /// Its logical volume, if it is read from a snapshot.
    pub(super) fn snapshot_origin(&self) -> Option<&LogicalVolume> {
        match &self.method {
            Method::Snapshot { origin, .. } => Some(origin),
            Method::Live | Method::Lock => None,
        }
    }

    /// Whether it has to be thawed before LVM runs.
    pub(crate) fn blocks_lvm(&self) -> bool {
        self.is_live() && self.is_system
    }

    /// Whether it is written to until its own snapshot. Two such volumes have no common instant.
    pub(crate) fn is_never_blocked(&self) -> bool {
        matches!(self.method, Method::Snapshot { may_wait: false, .. })
    }
}

/// What a backup would do with each volume.
#[derive(Default)]
pub(super) struct VolumeSelection {
    pub(super) volumes: Vec<Volume>,
    pub(super) omitted: Vec<OmittedVolume>,
    /// These fail the backup. A volume that the configuration lists is omitted only if it is busy.
    pub(super) failures: Vec<(PathBuf, MachineError)>,
}

impl VolumeSelection {
    pub(super) fn into_volumes(self) -> Result<Vec<Volume>, MachineError> {
        match (self.failures.into_iter().next(), self.omitted.into_iter().next()) {
            (Some((_, error)), _) => Err(error),
            _ if !self.volumes.is_empty() => Ok(self.volumes),
            (_, Some(it)) => Err(MachineError::Unsuitable { volume: it.name.into(), why: it.why }),
            _ => Err(MachineError::NoVolumes),
        }
    }
}

impl DeviceInventory {
    pub(super) fn select(&self, settings: &Settings) -> VolumeSelection {
        let (listed, mut found) = (&settings.config.volumes, VolumeSelection::default());
        for name in listed.clone().unwrap_or_else(|| self.local_mounts(settings)) {
            match self.volume(&name, settings, &found.volumes) {
                Ok(volume) => found.volumes.push(volume),
                Err(MachineError::Unsuitable { why, .. }) if listed.is_none() => {
                    found.omitted.push(OmittedVolume { name: name.display().to_string(), why });
                }
                Err(MachineError::Busy { reason, .. }) => {
                    let why = reason.text();
                    found.omitted.push(OmittedVolume { name: name.display().to_string(), why });
                }
                Err(MachineError::Open { .. }) if listed.is_none() => {
                    let why =
                        "its mount point cannot be reached; unmount what hides it, or see `dmesg`";
                    found.omitted.push(OmittedVolume { name: name.display().to_string(), why });
                }
                Err(error) => found.failures.push((name, error)),
            }
        }
        if !settings.is_shared {
            let mut others = self.coverage(&self.scope(settings, &found.volumes)).omitted;
            others.retain(|other| {
                found.omitted.iter().all(|it| it.name != other.name)
                    && found.failures.iter().all(|(name, _)| name != Path::new(&other.name))
            });
            found.omitted.extend(others);
            let all = self.with_ciphertext(settings, found.volumes.clone());
            if all.len() > found.volumes.len() && layout::can_boot(self, &all) {
                found.volumes = all;
            }
        }
        found
    }

    /// Adds the ciphertext of the encrypted volumes that are to come back in their places. A
    /// snapshot does not keep that, so they are read in use.
    fn with_ciphertext(&self, settings: &Settings, mut volumes: Vec<Volume>) -> Vec<Volume> {
        let root = self.device_with("/".as_ref());
        let is_wanted = |volume: &Volume| match &settings.config.ciphertext {
            Some(listed) => listed.contains(&volume.name),
            None => root.is_some_and(|root| {
                self.tree.iter().any(|disk| disk.carries(root) && disk.carries(volume.number))
            }),
        };
        let mut copies = Vec::new();
        for volume in volumes.iter_mut().filter(|it| it.mount.is_some() && is_wanted(it)) {
            let ciphertext = Ciphertext::of(volume, self);
            if ciphertext.is_some()
                && trace::is_in_kernel()
                && !trace::misses_writes_to(volume.number)
            {
                volume.method = Method::Live;
                copies.push(Volume {
                    name: format!("{}{CIPHERTEXT_SUFFIX}", volume.name.display()).into(),
                    identity: format!("{}{CIPHERTEXT_SUFFIX}", volume.identity),
                    ciphertext,
                    ..volume.clone()
                });
            }
        }
        [volumes, copies].concat()
    }

    pub(super) fn scope(&self, settings: &Settings, volumes: &[Volume]) -> BackupScope {
        let excluded = self.exclusions(settings);
        let is_excluded = |device: &Dev| {
            self.are_mounts_excluded(*device, &excluded)
                || excluded.iter().any(|name| {
                    self.device_at(name) == Some(*device)
                        || self.logical.iter().any(|lv| lv.is_device(*device) && lv.is_named(name))
                })
        };
        let devices = self.nodes().filter_map(Node::number).filter(is_excluded);
        // The mount table names only one device of a Btrfs.
        let devices = devices.flat_map(|device| {
            let uuid = self.node(device).and_then(|it| it.uuid.as_ref());
            let members =
                uuid.and_then(|it| std::fs::read_dir(format!("/sys/fs/btrfs/{it}/devices")).ok());
            let members = members.into_iter().flatten().flatten();
            let mut all = Vec::from_iter(members.filter_map(|it| {
                parse_number(&std::fs::read_to_string(it.path().join("dev")).ok()?)
            }));
            if !all.contains(&device) {
                all = vec![device];
            }
            all
        });
        BackupScope {
            devices: devices.chain(volumes.iter().map(|it| it.number)).collect(),
            shared: settings.config.shared.values().flatten().cloned().collect(),
            vanished: self.vanished_volumes(settings),
            excluded,
        }
    }

    /// The name of each mounted file system that is neither excluded nor on a shared disk.
    fn local_mounts(&self, settings: &Settings) -> Vec<PathBuf> {
        fn reaches(node: &Node, device: Dev, barred: &[Dev]) -> bool {
            node.number().filter(|it| !barred.contains(it)).is_some_and(|own| {
                own == device || node.children.iter().any(|it| reaches(it, device, barred))
            })
        }
        let BackupScope { devices, excluded, shared, .. } = self.scope(settings, &[]);
        let shared = self.mounts.iter().filter(|it| shared.contains(&it.target));
        let barred = Vec::from_iter(shared.filter_map(|it| it.device).chain(devices));
        let is_local = |mount: &&Mount| match mount.device {
            _ if WITHOUT_DATA.contains(&mount.fstype.as_str()) => false,
            Some(device) if self.tree.iter().any(|it| it.carries(device)) => {
                self.first_mount(device).is_some_and(|first| std::ptr::eq(first, *mount))
                    && self.tree.iter().any(|it| reaches(it, device, &barred))
            }
            _ => {
                mount.source.as_ref().is_some_and(|it| it.starts_with("/dev"))
                    && !excluded.contains(&mount.target)
            }
        };
        let mut names = Vec::new();
        for mount in self.mounts.iter().filter(is_local) {
            names.push(self.name_of(mount).to_owned());
        }
        names
    }

    fn volume(
        &self,
        name: &Path,
        settings: &Settings,
        earlier: &[Volume],
    ) -> Result<Volume, MachineError> {
        let refuse = |why| MachineError::Unsuitable { volume: name.to_owned(), why };
        let path = name
            .canonicalize()
            .map_err(|source| MachineError::Open { volume: name.to_owned(), source })?;
        let mount = match device_number(&path) {
            Some(number) => self.first_mount(number),
            None => Some(self.mounts.iter().rfind(|it| it.target == path).ok_or(refuse(
                "it is neither a mount point nor a block device; mount it, or correct \
                 `[machine] volumes`",
            ))?),
        };
        if mount.is_some_and(|it| !it.is_freezable() && it.fstype != "vfat") {
            return Err(refuse(no_method!("only ext, XFS, Btrfs and FAT are backed up in use")));
        }
        let device = mount.and_then(|mount| mount.source.clone()).unwrap_or(path);
        let (number, node) = device_number(&device)
            .and_then(|number| Some((number, self.node(number)?)))
            .ok_or(refuse("its device is not in /dev; attach it again"))?;
        if node.is_suspended {
            return Err(MachineError::Busy {
                volume: name.to_owned(),
                reason: BusyReason::Suspended,
            });
        }
        if node.is_hung() {
            return Err(MachineError::Busy {
                volume: name.to_owned(),
                reason: BusyReason::HungDisk,
            });
        }
        let identity = node.identity(name);
        if let Some(mount) = mount {
            if has_failed(mount) {
                return Err(refuse("its file system has failed; see `dmesg`, and mount it again"));
            }
            // Each subvolume of Btrfs has a device number of its own.
            let is_visible = match mount.fstype.as_str() {
                "btrfs" => self.device_with(&mount.target) == Some(number),
                _ => mount.target.metadata().is_ok_and(|it| it.dev() == number),
            };
            if !is_visible {
                return Err(refuse("another mount hides it; unmount that one"));
            }
            if spans_devices(mount, &identity) {
                return Err(refuse(no_method!("its file system spans several devices")));
            }
        }
        if earlier.iter().any(|it| it.number == number) {
            return Err(refuse(
                "`[machine] volumes` names its device twice; remove one of the entries",
            ));
        }
        let holds = |folder: &&str| {
            self.device_with(folder.as_ref()).is_some_and(|device| node.carries(device))
        };
        let mut volume = Volume {
            name: name.to_owned(),
            device,
            number,
            size: node.size,
            identity,
            mount: mount.cloned(),
            mount_device: mount.and_then(|mount| Some(mount.target.metadata().ok()?.dev())),
            method: if mount.is_some() { Method::Live } else { Method::Lock },
            loop_depth: self.loop_depth(number),
            is_served: self.tree.iter().any(|disk| disk.carries(number) && disk.is_served()),
            has_swap_file: self.has_swap_file(number),
            ciphertext: None,
            is_system: SYSTEM_FOLDERS.iter().any(holds),
        };
        if let Some(origin) = self.logical.iter().find(|lv| lv.is_device(number)) {
            let may_wait = origin.may_be_suspended() && !volume.is_system;
            // LVM reads all disks, and may need paging. It would wait for a blocked volume that
            // holds the file of either.
            let mut served_disks = self.tree.iter().filter(|disk| disk.is_served_locally());
            let may_hold_file = self.backs_loop(number)
                || volume.has_swap_file
                || volume.mount.is_some() && served_disks.clone().next().is_some();
            let may_be_in_file =
                volume.loop_depth > 0 || served_disks.any(|disk| disk.carries(number));
            // Btrfs would take a snapshot for its own device.
            let is_unsafe = may_be_in_file || may_wait && may_hold_file || node.holds("btrfs");
            let others = earlier.iter().filter_map(Volume::snapshot_origin);
            let percent = settings.config.snapshot_percent;
            if percent > 0 && !is_unsafe && origin.can_snapshot(&self.logical, others, percent) {
                volume.method = Method::Snapshot { origin: Box::new(origin.clone()), may_wait };
            }
        }
        // Other volumes may be small enough to do without a trace.
        if volume.is_live() && trace::misses_writes_to(number)
            || volume.blocks_lvm() && !trace::is_in_kernel()
        {
            return Err(refuse(no_method!("it has no snapshots, and its writes cannot be traced")));
        }
        Ok(volume)
    }
}

/// An ext4 that was shut down still answers `stat`, and without a journal it can even be frozen.
fn has_failed(mount: &Mount) -> bool {
    let attribute = rustix::fs::getxattr(&mount.target, "user.outrider", &mut [0_u8; 1][..]);
    attribute == Err(Errno::IO) || rustix::fs::stat(&mount.target).err() == Some(Errno::IO)
}

pub(super) fn spans_devices(mount: &Mount, uuid: &str) -> bool {
    let members = || std::fs::read_dir(format!("/sys/fs/btrfs/{uuid}/devices"));
    match mount.fstype.as_str() {
        "btrfs" => !members().is_ok_and(|all| all.count() == 1),
        _ => mount.options.contains("logdev=") || mount.options.contains("rtdev="),
    }
}
