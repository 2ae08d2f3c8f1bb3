//! Where the volumes of a machine lie on its disks. A recovery point with a layout can become a VM.

mod raid;

use serde::{Deserialize, Serialize};

pub use self::raid::{RaidArray, RaidGeometry, RaidMember};

/// The configuration file with a [`MachineLayout`], as JSON.
pub const LAYOUT_FILE: &str = "machine-layout.json";
/// The configuration file with what lies outside the volumes: partition tables, boot loaders and LVM's metadata.
pub const METADATA_FILE: &str = "machine-layout.bin";
/// Follows the slot of an encrypted volume in the slot of its ciphertext, which takes its place.
pub const CIPHERTEXT_SUFFIX: &str = ":ciphertext";
const MAX_DISKS: usize = 64;

/// The field names are part of the format of recovery points.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MachineLayout {
    /// Otherwise it boots by BIOS.
    pub is_uefi: bool,
    /// Its memory.
    pub memory_bytes: u64,
    /// Its logical processors.
    pub processors: u32,
    /// The boot disk comes first.
    pub disks: Vec<DiskLayout>,
    /// The software RAID on these disks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub arrays: Vec<RaidArray>,
    /// Partitions and logical volumes of these disks that no extent fills.
    pub empty: Vec<String>,
    /// Mount points that `/etc/fstab` requires at boot, and that are not backed up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_mounts: Vec<String>,
    /// Thin pools and snapshots that LVM lists on these disks, and that are of no use there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub invalid_volumes: Vec<String>,
}

/// A whole disk. It has zeros outside its extents.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskLayout {
    /// Its device on the machine.
    pub name: String,
    /// Its size.
    pub size_bytes: u64,
    /// Its logical sector size.
    pub sector_bytes: u32,
    /// In ascending order.
    pub extents: Vec<Extent>,
}

/// A range of a disk, and the source of its content. All numbers are bytes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Extent {
    /// The slot of a volume of the point. `None`: [`METADATA_FILE`].
    pub volume: Option<String>,
    /// Its start in that source.
    pub source_offset: u64,
    /// Its start on the disk.
    pub disk_offset: u64,
    /// Its length.
    pub len: u64,
}

/// Why a layout does not describe the volumes of its point.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum LayoutError {
    #[error("its layout is malformed: {0}")]
    Syntax(#[from] serde_json::Error),
    #[error("its layout has {0} disks; 1 to {MAX_DISKS} are supported")]
    Count(usize),
    #[error("the extents of disk {0:?} overlap, or do not fit it")]
    Disk(String),
    #[error("the extents of {0:?} do not add up to its size")]
    Source(String),
}

impl MachineLayout {
    /// Reads a [`LAYOUT_FILE`].
    ///
    /// # Errors
    /// [`LayoutError::Syntax`].
    pub fn parse(json: &[u8]) -> Result<Self, LayoutError> {
        Ok(serde_json::from_slice(json)?)
    }

    fn devices(&self) -> impl Iterator<Item = &DiskLayout> {
        self.disks.iter().chain(self.arrays.iter().map(|it| &it.device))
    }

    /// The extents of one source with data on a disk: its own, and those of its arrays.
    #[must_use]
    pub fn part_on(&self, disk: &str, volume: Option<&str>) -> SourceMap {
        let of = |device: &DiskLayout| -> Vec<Extent> {
            device.extents.iter().filter(|it| it.volume.as_deref() == volume).cloned().collect()
        };
        let own = self.disks.iter().find(|it| it.name == disk).map(|it| (of(it), None));
        let arrays = self.arrays.iter().filter_map(|RaidArray { device, geometry }| {
            let mut geometry = geometry.clone();
            geometry.members.retain(|it| it.disk == disk);
            (!geometry.members.is_empty()).then(|| (of(device), Some(geometry)))
        });
        SourceMap(own.into_iter().chain(arrays).filter(|it| !it.0.is_empty()).collect())
    }

    /// The extents with the content of one source.
    pub fn extents_of<'a>(&'a self, volume: Option<&'a str>) -> impl Iterator<Item = &'a Extent> {
        self.devices()
            .flat_map(|disk| &disk.extents)
            .filter(move |it| it.volume.as_deref() == volume)
    }

    /// Checks that each byte of each source that it names has exactly one place.
    ///
    /// # Errors
    /// [`LayoutError`].
    pub fn check(&self, size_of: impl Fn(Option<&str>) -> Option<u64>) -> Result<(), LayoutError> {
        if !(1..=MAX_DISKS).contains(&self.disks.len()) {
            return Err(LayoutError::Count(self.disks.len()));
        }
        if let Some(array) = self.arrays.iter().find(|it| !it.fits(&self.disks)) {
            return Err(LayoutError::Disk(array.device.name.clone()));
        }
        for disk in self.devices() {
            let end = disk.extents.iter().try_fold(0, |end, it| {
                it.disk_offset.checked_add(it.len).filter(|_| it.disk_offset >= end)
            });
            if end.is_none_or(|end| end > disk.size_bytes)
                || ![512, 4096].contains(&disk.sector_bytes)
            {
                return Err(LayoutError::Disk(disk.name.clone()));
            }
        }
        let mut extents: Vec<&Extent> = self.devices().flat_map(|disk| &disk.extents).collect();
        extents.sort_by_key(|it| (&it.volume, it.source_offset));
        for parts in extents.chunk_by(|a, b| a.volume == b.volume) {
            let source = parts[0].volume.as_deref();
            let end = parts.iter().try_fold(0, |end: u64, it| {
                end.checked_add(it.len).filter(|_| it.source_offset == end)
            });
            if end.is_none() || end != size_of(source) {
                return Err(LayoutError::Source(source.unwrap_or(METADATA_FILE).to_owned()));
            }
        }
        Ok(())
    }
}

/// Where the bytes of one source belong on one disk of a checked layout.
#[derive(Debug)]
pub struct SourceMap(Vec<(Vec<Extent>, Option<RaidGeometry>)>);

impl SourceMap {
    /// Whether the disk has nothing of the source.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The parts of these bytes of the source that the disk holds, with their offsets there.
    #[must_use]
    pub fn place<'b>(&self, offset: u64, bytes: &'b [u8]) -> Vec<(u64, &'b [u8])> {
        let mut parts = Vec::new();
        for (extents, raid) in &self.0 {
            for Extent { source_offset, disk_offset, len, .. } in extents {
                let start = offset.max(*source_offset);
                let end = (offset + bytes.len() as u64).min(source_offset + len);
                if start < end {
                    let at = disk_offset + (start - source_offset);
                    let part = &bytes[(start - offset) as usize..(end - offset) as usize];
                    match raid {
                        Some(raid) => parts.extend(raid.place(at, part)),
                        None => parts.push((at, part)),
                    }
                }
            }
        }
        parts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: &str = r#"{"is_uefi":true,"memory_bytes":1,"processors":1,"empty":[],"disks":[{"name":"a","size_bytes":90,"sector_bytes":512,"extents":[
        {"volume":null,"source_offset":0,"disk_offset":0,"len":5},
        {"volume":"/","source_offset":30,"disk_offset":10,"len":20},
        {"volume":"/","source_offset":0,"disk_offset":60,"len":30}]}]}"#;

    #[test]
    fn each_byte_of_a_volume_needs_exactly_one_place() {
        let size_of = |source: Option<&str>| source.map_or(Some(5), |it| (it == "/").then_some(50));
        let check = |json: &str| MachineLayout::parse(json.as_bytes())?.check(size_of);
        check(STORED).expect("sound");
        for (right, wrong) in [
            (":90", ":89"),
            (":60", ":29"),
            (":20", ":19"),
            (":30,", ":29,"),
            ("/", "/srv"),
            ("512", "0"),
            (":60", ":18446744073709551615"),
        ] {
            assert!(check(&STORED.replace(right, wrong)).is_err(), "{wrong}");
        }
    }
}
