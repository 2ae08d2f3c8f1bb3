//! Where the volumes of a machine lie on its disks. A recovery point with a layout can become a VM.

use serde::{Deserialize, Serialize};

/// The configuration file with a [`MachineLayout`], as JSON.
pub const LAYOUT_FILE: &str = "machine-layout.json";
/// The configuration file with what lies outside the volumes: partition tables, boot loaders and LVM's metadata.
pub const METADATA_FILE: &str = "machine-layout.bin";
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
    /// Partitions and logical volumes of these disks that no extent fills.
    pub empty: Vec<String>,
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

    /// The extents with the content of one source.
    pub fn extents_of<'a>(&'a self, volume: Option<&'a str>) -> impl Iterator<Item = &'a Extent> {
        self.disks
            .iter()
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
        for disk in &self.disks {
            let end = disk.extents.iter().try_fold(0, |end, it| {
                it.disk_offset.checked_add(it.len).filter(|_| it.disk_offset >= end)
            });
            if end.is_none_or(|end| end > disk.size_bytes)
                || ![512, 4096].contains(&disk.sector_bytes)
            {
                return Err(LayoutError::Disk(disk.name.clone()));
            }
        }
        let mut extents: Vec<&Extent> = self.disks.iter().flat_map(|disk| &disk.extents).collect();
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
