//! Numbered sections that follow the body of a manifest. Readers skip numbers that they do not
//! know.

use std::convert::Infallible;

use super::{
    CheckpointFacts, CheckpointTree, DiskManifest, FormerDisk, FrozenLayer, Hardware, ImageFormat,
    Machine, Manifest, UnknownFormat,
};

/// Maximum number of sections in a manifest.
const MAX_SECTIONS: usize = 64;
/// Section numbers.
const MACHINE: u16 = 1;
const TREE: u16 = 2;
const FORMATS: u16 = 3;
const CHECKPOINT_FACTS: u16 = 4;
const FORMER_DISKS: u16 = 5;
const OMITTED_DISKS: u16 = 6;
const DISKS_ONLY: u16 = 7;
const TRACKING: u16 = 8;
const HARDWARE: u16 = 9;
const EXCLUDED_DISKS: u16 = 10;
const GUARDIAN_KEYS: u16 = 11;
const STREAM: u16 = 12;
const GUEST_OS: u16 = 14;
const LOG: u16 = 20;
const EARLIER_FILES: u16 = 21;
const MOUNTS: u16 = 22;
const WAY_BACK: u16 = 23;

pub(super) type EncodeError = postcard::SerializerError<Infallible, Infallible>;
type DecodeError = postcard::DeserializerError<postcard::UnexpectedEnd, Infallible>;

/// Why the sections of a manifest cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum SectionError {
    #[error(transparent)]
    List(#[from] DecodeError),
    #[error("{0} sections")]
    TooMany(usize),
    #[error("section {number}: {source}")]
    Content { number: u16, source: DecodeError },
    #[error("section {number}: {found} entries, not as many as the things it describes")]
    Count { number: u16, found: usize },
    #[error(transparent)]
    Format(#[from] UnknownFormat),
}

/// A disk in section 5: the disk, its format and a description of its layers.
type FormerDisksSection = (DiskManifest, u8, Vec<FrozenLayer>);

pub(super) fn of(manifest: &Manifest) -> Result<Vec<(u16, Vec<u8>)>, EncodeError> {
    let mut sections = Vec::new();
    if manifest.machine != Machine::default() {
        sections.push((MACHINE, postcard::to_vec(&manifest.machine)?));
    }
    let tree = &manifest.tree;
    if *tree != CheckpointTree::default() {
        sections.push((TREE, postcard::to_vec(tree)?));
    }
    if manifest.disks.iter().any(|d| d.format != ImageFormat::default()) {
        let formats: Vec<u8> = manifest.disks.iter().map(|d| d.format as u8).collect();
        sections.push((FORMATS, postcard::to_vec(&formats)?));
    }
    if tree.checkpoints.iter().any(|c| c.facts != CheckpointFacts::default()) {
        let facts: Vec<&CheckpointFacts> = tree.checkpoints.iter().map(|c| &c.facts).collect();
        sections.push((CHECKPOINT_FACTS, postcard::to_vec(&facts)?));
    }
    if !tree.former.is_empty() {
        let former: Vec<(&DiskManifest, u8, &[FrozenLayer])> = tree
            .former
            .iter()
            .map(|f| (&f.disk, f.disk.format as u8, f.layers.as_slice()))
            .collect();
        sections.push((FORMER_DISKS, postcard::to_vec(&former)?));
    }
    if !manifest.omitted.is_empty() {
        sections.push((OMITTED_DISKS, postcard::to_vec(&manifest.omitted)?));
    }
    if !manifest.content.is_default() {
        sections.push((DISKS_ONLY, postcard::to_vec(&manifest.content)?));
    }
    if !manifest.tracking.is_empty() {
        sections.push((TRACKING, postcard::to_vec(&manifest.tracking)?));
    }
    if manifest.machine.hardware != Hardware::default() {
        sections.push((HARDWARE, postcard::to_vec(&manifest.machine.hardware)?));
    }
    if !manifest.excluded_disks.is_empty() {
        sections.push((EXCLUDED_DISKS, postcard::to_vec(&manifest.excluded_disks)?));
    }
    if !manifest.guardian_keys.is_empty() {
        sections.push((GUARDIAN_KEYS, postcard::to_vec(&manifest.guardian_keys)?));
    }
    if let Some(stream) = &manifest.stream {
        sections.push((STREAM, postcard::to_vec(stream)?));
        if !stream.log.is_empty() {
            sections.push((LOG, postcard::to_vec(&stream.log)?));
        }
        if !stream.earlier.is_empty() {
            sections.push((EARLIER_FILES, postcard::to_vec(&stream.earlier)?));
        }
    }
    if let Some(os) = &manifest.machine.guest_os {
        sections.push((GUEST_OS, postcard::to_vec(os)?));
    }
    if !manifest.machine.mounts.is_empty() {
        sections.push((MOUNTS, postcard::to_vec(&manifest.machine.mounts)?));
    }
    if let Some(mark) = &manifest.way_back {
        sections.push((WAY_BACK, postcard::to_vec(mark)?));
    }
    Ok(sections)
}

pub(super) fn read(manifest: &mut Manifest, bytes: &[u8]) -> Result<(), SectionError> {
    let mut sections: Vec<(u16, Vec<u8>)> = postcard::from_bytes(bytes)?;
    if sections.len() > MAX_SECTIONS {
        return Err(SectionError::TooMany(sections.len()));
    }
    // Later sections add to earlier ones, so they are read in numerical order.
    sections.sort_by_key(|(number, _)| *number);
    for (number, content) in sections {
        read_one(manifest, number, &content)?;
    }
    Ok(())
}

fn read_one(manifest: &mut Manifest, number: u16, content: &[u8]) -> Result<(), SectionError> {
    let failed = |source| SectionError::Content { number, source };
    match number {
        MACHINE => manifest.machine = postcard::from_bytes(content).map_err(failed)?,
        TREE => manifest.tree = postcard::from_bytes(content).map_err(failed)?,
        FORMATS => {
            let formats: Vec<u8> = postcard::from_bytes(content).map_err(failed)?;
            if formats.len() != manifest.disks.len() {
                return Err(SectionError::Count { number, found: formats.len() });
            }
            for (disk, format) in manifest.disks.iter_mut().zip(formats) {
                disk.format = format.try_into()?;
            }
        }
        CHECKPOINT_FACTS => {
            let facts: Vec<CheckpointFacts> = postcard::from_bytes(content).map_err(failed)?;
            if facts.len() != manifest.tree.checkpoints.len() {
                return Err(SectionError::Count { number, found: facts.len() });
            }
            for (checkpoint, facts) in manifest.tree.checkpoints.iter_mut().zip(facts) {
                checkpoint.facts = facts;
            }
        }
        FORMER_DISKS => {
            let former: Vec<FormerDisksSection> = postcard::from_bytes(content).map_err(failed)?;
            for (mut disk, format, layers) in former {
                disk.format = format.try_into()?;
                manifest.tree.former.push(FormerDisk { disk, layers });
            }
        }
        OMITTED_DISKS => manifest.omitted = postcard::from_bytes(content).map_err(failed)?,
        DISKS_ONLY => manifest.content = postcard::from_bytes(content).map_err(failed)?,
        TRACKING => manifest.tracking = postcard::from_bytes(content).map_err(failed)?,
        HARDWARE => manifest.machine.hardware = postcard::from_bytes(content).map_err(failed)?,
        EXCLUDED_DISKS => {
            manifest.excluded_disks = postcard::from_bytes(content).map_err(failed)?;
        }
        GUARDIAN_KEYS => manifest.guardian_keys = postcard::from_bytes(content).map_err(failed)?,
        STREAM => manifest.stream = Some(postcard::from_bytes(content).map_err(failed)?),
        GUEST_OS => {
            manifest.machine.guest_os = Some(postcard::from_bytes(content).map_err(failed)?);
        }
        MOUNTS => manifest.machine.mounts = postcard::from_bytes(content).map_err(failed)?,
        WAY_BACK => manifest.way_back = Some(postcard::from_bytes(content).map_err(failed)?),
        LOG | EARLIER_FILES => {
            let stream =
                manifest.stream.as_mut().ok_or(SectionError::Count { number, found: 1 })?;
            match number {
                LOG => stream.log = postcard::from_bytes(content).map_err(failed)?,
                _ => stream.earlier = postcard::from_bytes(content).map_err(failed)?,
            }
        }
        // Written by a later release and not needed by this one.
        _ => {}
    }
    Ok(())
}
