//! The volumes of a VM's disks, and the search for the volume that has a path.

use std::fmt;
use std::sync::{Arc, OnceLock};

use outrider_disk::guest::lvm::{self, LogicalVolume, PhysicalVolume};
use outrider_disk::guest::partition;
use outrider_disk::guest::resolve::{ResolvedPath, resolve};
use outrider_disk::guest::{
    Content as Holds, FileSystem, GuestDisk, GuestError, Limits, Name, Stat,
};
use outrider_disk::{RangeSet, guest};
use outrider_proto::manifest::RecordedMount;

use crate::content::Content;
use crate::drives::DriveLetters;
use crate::error::FilesError;
use crate::mounts::{GuestPath, Mounts};
use crate::point::GuestSource;
use crate::unread::Gap;
use crate::volume_keys::VolumeIdentity;

/// All volumes of a VM's disks.
pub struct Volumes {
    /// Sorted by disk, then in the order of the partition table.
    pub volumes: Vec<Volume>,
    /// Faults of disks, partition tables and volume groups, as sentences.
    pub doubts: Vec<String>,
    /// What may hold files, but is not among the volumes.
    pub(crate) gaps: Vec<Gap>,
    /// The mounts of each Linux installation.
    mounts: OnceLock<Vec<Mounts>>,
    recorded_mounts: Vec<RecordedMount>,
    pub(crate) drive_letters: OnceLock<Result<DriveLetters, String>>,
    /// Those of the disks, in their order.
    pub(crate) slots: Vec<String>,
    /// In the order of `volumes`.
    pub(crate) identities: OnceLock<Vec<VolumeIdentity>>,
}

/// A volume of one of a VM's disks.
pub struct Volume {
    /// Number of the disk, starting at 1.
    pub disk: usize,
    /// Its name on the disk: the partition number, or `GROUP/VOLUME` for a logical volume.
    pub name: String,
    /// Length in bytes.
    pub size: u64,
    /// Its type in the partition table, as text.
    pub partition: Option<String>,
    /// The partition's name (GPT), or the mount point of a machine's volume.
    pub label: String,
    /// Set for a logical volume; empty for a partition within one.
    pub(crate) lvm_id: Option<String>,
    /// That of its disk, if it takes all of it.
    pub(crate) slot: Option<String>,
    disk_of_guest: Arc<GuestDisk>,
    found: guest::Volume,
    /// A description that replaces the one derived from its content.
    instead: Option<String>,
    left_out: RangeSet,
    file_system: OnceLock<Result<Box<dyn FileSystem>, GuestError>>,
}

/// Selects volumes. The default selects all.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct VolumeSelector {
    /// Number of a disk, starting at 1.
    pub disk: Option<usize>,
    /// Name of a volume.
    pub volume: Option<String>,
}

impl VolumeSelector {
    pub(crate) fn fits(&self, volume: &Volume) -> bool {
        self.disk.is_none_or(|disk| disk == volume.disk)
            && self.volume.as_ref().is_none_or(|name| *name == volume.name)
    }
}

/// A file of a volume.
pub struct GuestFile<'a> {
    /// The volume.
    pub volume: &'a Volume,
    /// Its file system.
    pub fs: &'a dyn FileSystem,
    /// The file.
    pub found: ResolvedPath,
    /// The selected alternate stream (`FILE:STREAM`, NTFS).
    pub stream: Option<Name>,
    /// Whether a walk from here leaves out the read-only snapshots that it meets.
    pub skips_snapshots: bool,
    /// Set if the file was found through the mounts of a Linux guest.
    pub(crate) guest_path: Option<GuestPath<'a>>,
    /// Where the guest's mounts may show other files than this place has.
    pub(crate) notes: Vec<String>,
}

impl Volumes {
    /// Reads the partition tables and volume groups of all disks. Records a disk that cannot be
    /// read in `doubts`. Blocks.
    #[must_use]
    pub fn open(disks: Vec<GuestSource>) -> Self {
        let mut all = Self {
            volumes: Vec::new(),
            doubts: Vec::new(),
            gaps: Vec::new(),
            mounts: OnceLock::new(),
            recorded_mounts: Vec::new(),
            drive_letters: OnceLock::new(),
            slots: disks.iter().map(|source| source.slot.clone()).collect(),
            identities: OnceLock::new(),
        };
        let mut members = Vec::new();
        for (number, source) in (1..).zip(disks) {
            let size = source.disk.info().size;
            let gap = |reason| Gap {
                disk: Some(number),
                size,
                place: source.slot.clone(),
                name: format!("disk {number}"),
                reason,
            };
            let disk = match GuestDisk::open(source.disk, Limits::default()) {
                Ok(disk) => Arc::new(disk),
                Err(error) => {
                    all.doubts.push(format!("disk {number} ({}): {error}", source.name));
                    all.gaps.push(gap(error.to_string()));
                    continue;
                }
            };

            let doubts = disk.doubts.iter().map(|doubt| format!("disk {number}: {doubt}"));
            all.doubts.extend(doubts);
            all.gaps.extend(disk.losses.iter().cloned().map(gap));
            for found in &disk.volumes {
                let mut volume =
                    Volume::new(number, found.number.to_string(), &disk, found, &source.left_out);
                volume.slot = found.partition.is_none().then(|| source.slot.clone());
                if found.partition.is_none() && source.slot.starts_with('/') {
                    volume.label.clone_from(&source.slot);
                }
                match PhysicalVolume::open(number, &disk, found) {
                    Ok(Some(member)) => {
                        volume.instead = Some("LVM: see its logical volumes".into());
                        members.push(member);
                    }
                    Ok(None) => {}
                    Err(error) => all.doubts.push(format!("{volume}: {error}")),
                }
                all.volumes.push(volume);
            }
        }
        let (logical, doubts) = lvm::logical_volumes(&members);
        all.gaps.extend(doubts.iter().map(|doubt| Gap {
            disk: None,
            size: 0,
            place: "LVM".to_owned(),
            name: "a volume group".to_owned(),
            reason: doubt.clone(),
        }));
        all.doubts.extend(doubts);
        for volume in logical {
            all.add_logical(volume);
        }
        all
    }

    /// Resolves paths through the mounts that a machine's agent has recorded, if there are any,
    /// instead of those in `/etc/fstab`.
    #[must_use]
    pub fn with_mounts(self, recorded_mounts: Vec<RecordedMount>) -> Self {
        Self { recorded_mounts, mounts: OnceLock::new(), ..self }
    }

    /// Adds a logical volume. It is treated as a separate disk, usually without a partition table.
    fn add_logical(&mut self, volume: LogicalVolume) {
        let LogicalVolume { disk: number, name, id, size, source } = volume;
        let opened = source.and_then(|disk| {
            GuestDisk::open(disk, Limits::default()).map_err(|error| error.to_string())
        });
        let losses =
            opened.as_ref().map_or_else(|why| vec![why.clone()], |disk| disk.losses.clone());
        self.gaps.extend(losses.into_iter().map(|reason| Gap {
            disk: Some(number),
            size,
            place: name.clone(),
            name: format!("logical volume {}", Name::from(name.as_str())),
            reason,
        }));

        match opened {
            Ok(disk) if !disk.volumes.is_empty() => {
                let disk = Arc::new(disk);
                for found in &disk.volumes {
                    let part = if found.partition.is_some() { format!(":{}", found.number) } else { String::new() };
                    let name = format!("{name}{part}");
                    let lvm_id = Some(if part.is_empty() { id.clone() } else { String::new() });
                    let volume = Volume::new(number, name, &disk, found, &RangeSet::new());
                    self.volumes.push(Volume { lvm_id, ..volume });
                }
            }
            Ok(_) => self.doubts.push(format!(
                "logical volume {name} ({size} bytes) on disk {number} has no file system that is known here"
            )),
            Err(why) => self.doubts.push(format!("logical volume {name} on disk {number} cannot be read: {why}")),
        }
    }

    /// Finds the one volume that has a path, and the file there. A drive letter selects its volume.
    /// Without a choice, the path is resolved as a Linux guest sees it, through its mounts. Otherwise it
    /// begins at the root of each volume. `follow` also resolves a link at the end of the path.
    ///
    /// # Errors
    /// [`FilesError`].
    pub fn locate(
        &self,
        choice: &VolumeSelector,
        path: &[u8],
        follow: bool,
    ) -> Result<GuestFile<'_>, FilesError> {
        let drive_path = path.strip_prefix(br"\\?\").unwrap_or(path);
        if let Some(letter) = self.drive_in(drive_path) {
            return self.locate_on_drive(letter, choice, drive_path, follow);
        }

        let mut chosen = self.choose(choice)?;
        let (mut places, mut errors) = (Vec::<GuestFile<'_>>::new(), Vec::new());
        if *choice == VolumeSelector::default() {
            if self.has_recorded_places() {
                chosen.clear();
            }

            for mounts in self.mounts() {
                chosen
                    .retain(|volume| !std::ptr::eq(*volume, &raw const self.volumes[mounts.root]));
                match mounts.locate(&self.volumes, path, follow)? {
                    // Two installations may mount the same volume.
                    Ok(place) if places.iter().any(|other| other.is_same(&place)) => {}
                    Ok(place) => places.push(place),
                    Err(error) => errors.push(error),
                }
            }
        }
        if places.is_empty() {
            for volume in chosen {
                match self.locate_across_drives(volume, path, follow) {
                    // A junction on one volume may lead to the file of another.
                    Ok(place) if places.iter().any(|other| other.is_same(&place)) => {}
                    Ok(place) => places.push(self.with_notes(place, choice)),
                    Err(error) => errors.push(error),
                }
            }
        }
        let path = Name::from_bytes(path).to_string();
        match (places.len(), errors.len()) {
            (1, _) => Ok(places.remove(0)),
            (0, 1) => Err(errors.remove(0)),
            (0, _) => Err(FilesError::Nowhere {
                path,
                volumes: errors.iter().map(ToString::to_string).collect(),
                is_certain: !errors.is_empty() && errors.iter().all(FilesError::is_absent),
            }),
            _ => {
                let volumes = places.iter().map(|place| self.labelled(place.volume)).collect();
                Err(FilesError::Ambiguous { path, volumes })
            }
        }
    }

    /// The path under which [`Volumes::locate`] finds a file of a volume without a choice. `None` if
    /// the mounts of a Linux guest do not show that file. Blocks.
    #[must_use]
    pub fn path_in_guest(&self, volume: &Volume, on_volume: &[Name]) -> Option<Vec<Name>> {
        if self.mounts().is_empty() {
            return Some(on_volume.to_vec());
        }

        let index = self.volumes.iter().position(|other| std::ptr::eq(other, volume))?;
        self.mounts().iter().find_map(|mounts| mounts.path_in_guest(index, on_volume))
    }

    /// The point of a machine records where each volume was, so a path is tried on no other one.
    pub(crate) fn has_recorded_places(&self) -> bool {
        !self.recorded_mounts.is_empty() || self.volumes.iter().any(Volume::has_known_place)
    }

    pub(crate) fn mounts(&self) -> &[Mounts] {
        self.mounts.get_or_init(|| match &self.recorded_mounts[..] {
            [] => Mounts::read(&self.volumes),
            recorded => vec![Mounts::recorded(&self.volumes, recorded)],
        })
    }

    /// Notes the mounts that hide a place that was found on its own volume, or parts of it.
    /// If that volume was not chosen, it also notes that the guest has no such path.
    fn with_notes<'a>(&self, mut place: GuestFile<'a>, choice: &VolumeSelector) -> GuestFile<'a> {
        let index = self.volumes.iter().position(|volume| std::ptr::eq(volume, place.volume));
        if let Some(index) = index.filter(|_| place.fs.case_sensitive()) {
            let notes = self.mounts().iter().flat_map(|m| m.notes_on(index, &place.found.names));
            place.notes = notes.collect();
        }

        if *choice == VolumeSelector::default() && !self.mounts().is_empty() {
            let note = format!(
                "the guest's root volume has no {}, so the path begins at the root of this volume",
                place.path()
            );
            place.notes.push(note);
        }
        place
    }

    /// The selected volumes that have a readable file system. Returns at least one.
    ///
    /// # Errors
    /// [`FilesError::NoVolume`], [`FilesError::NothingReadable`].
    pub fn choose(&self, choice: &VolumeSelector) -> Result<Vec<&Volume>, FilesError> {
        let chosen = Vec::from_iter(self.volumes.iter().filter(|volume| choice.fits(volume)));
        let described = |volumes: &[&Volume]| volumes.iter().map(ToString::to_string).collect();
        if chosen.is_empty() && !self.volumes.is_empty() {
            return Err(FilesError::NoVolume {
                known: described(&self.volumes.iter().collect::<Vec<_>>()),
            });
        }
        let readable: Vec<&Volume> =
            chosen.iter().copied().filter(|volume| volume.is_readable()).collect();
        if readable.is_empty() {
            let mut volumes: Vec<String> = described(&chosen);
            volumes.extend(self.doubts.iter().cloned());
            return Err(FilesError::NothingReadable { volumes });
        }
        Ok(readable)
    }
}

impl Volume {
    fn new(
        disk: usize,
        name: String,
        disk_of_guest: &Arc<GuestDisk>,
        found: &guest::Volume,
        left_out: &RangeSet,
    ) -> Self {
        Self {
            disk,
            name,
            size: found.range.len,
            partition: found.partition.map(partition::type_name),
            label: found.name.clone(),
            disk_of_guest: disk_of_guest.clone(),
            found: found.clone(),
            lvm_id: None,
            slot: None,
            instead: None,
            left_out: left_out.clone(),
            file_system: OnceLock::new(),
        }
    }

    /// Whether the volume has a supported file system.
    #[must_use]
    pub fn is_readable(&self) -> bool {
        matches!(self.found.content, Holds::FileSystem(_))
    }

    /// Where a machine has mounted it, unless that is `/`.
    pub(crate) fn mount_point(&self) -> Option<&str> {
        let slot = self.slot.as_deref()?;
        (slot.starts_with('/') && slot != "/" && !slot.starts_with("/dev/")).then_some(slot)
    }

    pub(crate) fn is_machine_root(&self) -> bool {
        self.slot.as_deref() == Some("/")
    }

    /// Whether the agent of a Linux machine has recorded where it was mounted.
    pub(crate) fn has_known_place(&self) -> bool {
        self.is_machine_root() || self.mount_point().is_some()
    }

    /// Where it begins on its disk, in bytes.
    pub(crate) fn offset(&self) -> u64 {
        self.found.range.start
    }

    /// Whether it may hold a file system, readable or not.
    pub(crate) fn holds_data(&self) -> bool {
        self.instead.is_none()
            && matches!(self.found.content, Holds::FileSystem(_) | Holds::NotReadable { .. })
    }

    /// The reason, if it may hold files and cannot be read. Blocks.
    pub(crate) fn why_unread(&self) -> Option<String> {
        let is_spare =
            self.found.partition.is_some_and(|kind| kind.is_reserved() || kind.is_linux_swap());
        match &self.found.content {
            _ if self.instead.is_some() => None,
            Holds::FileSystem(_) => self.file_system().err().map(ToString::to_string),
            Holds::NotReadable { what, reason } => Some(format!("it is {what}, and {reason}")),
            Holds::Unknown if !is_spare => Some("it has no known file system".to_owned()),
            Holds::Unknown | Holds::Empty | Holds::Swap(_) | Holds::SwapInUse { .. } => None,
        }
    }

    /// `None` if it takes a whole disk.
    pub(crate) fn partition_number(&self) -> Option<u32> {
        self.found.partition.map(|_| self.found.number)
    }

    /// Its `PARTUUID`, or nothing.
    pub(crate) fn partition_id(&self) -> &str {
        &self.found.id
    }

    /// Describes the content and, if it cannot be read, the reason.
    #[must_use]
    pub fn content(&self) -> String {
        match self.is_readable().then(|| self.file_system()) {
            Some(Ok(fs)) => fs.facts().kind.to_string(),
            Some(Err(error)) => format!("{}, not readable: {error}", self.describe()),
            None => self.describe(),
        }
    }

    fn describe(&self) -> String {
        self.instead.clone().unwrap_or_else(|| self.found.describe())
    }

    /// Its file system, opened on first use. Blocks.
    ///
    /// # Errors
    /// [`GuestError`].
    pub fn file_system(&self) -> Result<&dyn FileSystem, &GuestError> {
        self.renew();
        self.file_system
            .get_or_init(|| self.disk_of_guest.replayed(&self.found))
            .as_ref()
            .map(|fs| &**fs)
    }

    /// The reason why the content read may differ from what the guest sees.
    #[must_use]
    pub fn doubt(&self) -> Option<String> {
        match self.file_system().ok()?.doubt() {
            Ok(doubt) => doubt.map(|doubt| {
                format!("{doubt}; to see the files as the guest does, restore the VM and start it")
            }),
            Err(error) => Some(format!("whether the file system is at rest is not known: {error}")),
        }
    }

    /// Resets the budget for reading metadata, which limits a single operation, not a session.
    pub fn renew(&self) {
        self.disk_of_guest.renew();
    }

    /// The ranges of the disk that the backup omitted.
    pub(crate) fn left_out(&self) -> &RangeSet {
        &self.left_out
    }

    /// Its root directory. Blocks.
    ///
    /// # Errors
    /// [`FilesError::Volume`].
    pub fn root(&self) -> Result<GuestFile<'_>, FilesError> {
        self.locate(b"/", false).map_err(|source| self.error(source))
    }

    /// Like [`Volume::file_system`], with an error that can be passed on.
    pub(crate) fn readable(&self) -> Result<&dyn FileSystem, GuestError> {
        self.file_system().map_err(|error| GuestError::NotReadable {
            volume: self.found.number,
            reason: error.to_string(),
        })
    }

    pub(crate) fn locate(&self, path: &[u8], follow: bool) -> Result<GuestFile<'_>, GuestError> {
        let fs = self.readable()?;
        let (path, stream) = match fs.case_sensitive() {
            true => (path, None),
            false => split_stream(path),
        };
        let stream = stream.map(Name::from_bytes);
        let found = resolve(fs, path, follow)?;
        Ok(GuestFile {
            volume: self,
            fs,
            found,
            stream,
            skips_snapshots: false,
            guest_path: None,
            notes: Vec::new(),
        })
    }

    /// Wraps an error with the description of this volume.
    pub(crate) fn error(&self, source: GuestError) -> FilesError {
        FilesError::Volume { volume: self.to_string(), source: Box::new(source) }
    }
}

impl fmt::Display for Volume {
    /// "volume 2 of disk 1 (NTFS)".
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "volume {} of disk {} ({})", self.name, self.disk, self.describe())
    }
}

/// The error for a path of a machine that leads to none of the volumes in its point.
pub(crate) fn outside_of(volumes: &[Volume], path: &[u8]) -> FilesError {
    let slots = volumes.iter().filter_map(|volume| volume.slot.as_deref());
    let slots = Vec::from_iter(slots.map(|slot| Name::from(slot).to_string())).join(", ");
    FilesError::Mount {
        path: Name::from_bytes(path).to_string(),
        mount: format!("it is on no readable volume of this recovery point, which has {slots}"),
    }
}

/// Splits `FILE:STREAM`. File names on Windows file systems contain no colons.
pub(crate) fn split_stream(path: &[u8]) -> (&[u8], Option<&[u8]>) {
    let last = path.iter().rposition(|b| matches!(b, b'/' | b'\\')).map_or(0, |at| at + 1);
    let Some(colon) = path[last..].iter().position(|b| *b == b':').map(|at| last + at) else {
        return (path, None);
    };
    // In "C:report.txt", the colon follows a drive letter.
    if last == 0 && colon == 1 {
        return (path, None);
    }
    let stream = path[colon + 1..].strip_suffix(b":$DATA").unwrap_or(&path[colon + 1..]);
    (&path[..colon], (!stream.is_empty()).then_some(stream))
}

impl<'a> GuestFile<'a> {
    fn is_same(&self, other: &Self) -> bool {
        std::ptr::eq(self.volume, other.volume) && self.found == other.found
    }

    /// The properties of the file.
    ///
    /// # Errors
    /// [`FilesError::Volume`].
    pub fn stat(&self) -> Result<Stat, FilesError> {
        self.fs.stat(self.found.id).map_err(|source| self.volume.error(source))
    }

    /// The content of the file, or of the selected stream.
    ///
    /// # Errors
    /// [`FilesError`].
    pub fn content(&self, stat: &Stat) -> Result<Content<'a>, FilesError> {
        let GuestFile { volume, fs, found, stream, .. } = self;
        let Some(wanted) = stream else {
            return Content::of(volume, *fs, found.id, &found.names, stat);
        };
        let known = stat.streams.iter().find(|s| s.name.equals_ignoring_case(wanted));
        let Some(known) = known else {
            let detail = format!("{} has none of the name {wanted}", self.path());
            return Err(volume.error(GuestError::Unsupported { structure: "the stream", detail }));
        };
        Ok(Content::of_stream(volume, *fs, found.id, known.name.clone(), known.size))
    }

    /// The names of its path: as a Linux guest sees it if the file was found through the guest's
    /// mounts, otherwise from the volume's root.
    #[must_use]
    pub fn names(&self) -> &[Name] {
        self.guest_path.as_ref().map_or(&self.found.names, |path| &path.names)
    }

    /// The mount point at or above it, if it was found through the mounts of a Linux guest.
    #[must_use]
    pub fn mount_point(&self) -> Option<&[Name]> {
        let path = self.guest_path.as_ref()?;
        Some(path.mounts.covering(&path.names).map_or(&[], |(point, _)| point))
    }

    /// The mount points that a transfer of this folder meets, relative to it.
    pub fn mount_points_below(&self) -> impl Iterator<Item = &[Name]> {
        self.guest_path.iter().flat_map(|path| {
            path.mounts.below(&path.names).map(|(point, _)| &point[path.names.len()..])
        })
    }

    /// The file that a transfer of this folder has at a relative path. Blocks.
    #[must_use]
    pub fn descendant(&self, relative_path: &[u8]) -> Option<Self> {
        let names = self.names().iter().map(Name::as_bytes).chain([relative_path]);
        let path = Vec::from_iter(names).join(&b'/');

        match &self.guest_path {
            Some(tree) => tree.mounts.locate(tree.volumes, &path, false).ok()?.ok(),
            None => self.volume.locate(&path, false).ok(),
        }
    }

    /// The reasons why the guest may see something else here, as sentences. Blocks.
    #[must_use]
    pub fn doubts(&self) -> Vec<String> {
        self.volume.doubt().into_iter().chain(self.notes.iter().cloned()).collect()
    }

    /// The path from the volume's root, for display.
    #[must_use]
    pub fn path(&self) -> String {
        path_of(&self.found.names)
    }
}

/// Formats a path for display.
#[must_use]
pub fn path_of(names: &[Name]) -> String {
    match names {
        [] => "/".to_owned(),
        names => names.iter().map(|name| format!("/{name}")).collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::split_stream;

    #[test]
    fn streams_are_distinguished_from_drive_letters() {
        for (path, file, stream) in [
            (r"C:\a\b.txt:Zone.Identifier", r"C:\a\b.txt", Some("Zone.Identifier")),
            (r"C:\a\b.txt", r"C:\a\b.txt", None),
            ("C:b.txt", "C:b.txt", None),
            ("/b.txt::$DATA", "/b.txt", None),
            ("b.txt:s:$DATA", "b.txt", Some("s")),
        ] {
            let expected = (file.as_bytes(), stream.map(str::as_bytes));
            assert_eq!(split_stream(path.as_bytes()), expected, "{path}");
        }
    }
}
