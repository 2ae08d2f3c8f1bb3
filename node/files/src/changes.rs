//! Estimates what has happened to a guest's files between two recovery points.
//!
//! The statistics of a backup cannot tell encryption from a new archive or a defragmentation. The old
//! files can: only encryption takes them away. All files are listed, and a sample of their bytes is
//! compared.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use outrider_disk::ByteRange;
use outrider_disk::guest::{FileId, FileKind, Name};
use outrider_proto::rpc::FileChanges;

use crate::volumes::{Volume, Volumes};
use crate::walk::{WalkStep, walk};

/// Number of places that are compared. Each stands for an equal share of the old files' bytes.
const SAMPLES: u64 = 512;
/// Long enough to contain an encrypted block if only every sixteenth is.
const SAMPLE_BYTES: u64 = 64 << 10;
/// Number of blocks that are read from the new files.
const NEW_SAMPLES: u64 = 64;
/// Each sample waits for storage.
const THREADS: usize = 4;
const BLOCK_BYTES: usize = 4096;
/// Shorter data does not show whether it is random.
const MIN_JUDGED_BYTES: usize = 512;
/// Bounds the memory of a comparison to about 150 MB.
const MAX_FILES: usize = 1_000_000;
/// Number of new files of its size among which a missing file is searched.
const MAX_RENAME_CANDIDATES: usize = 8;
/// A renamed file may have grown by this much, for example by a key.
const MAX_TRAILER_BYTES: u64 = 4096;
/// Bounds of the chi-squared statistic of byte values. Random data has 255, give or take 23. Compressed
/// formats lie between the two, and must not count as encrypted when they are written again.
const MAX_RANDOM: usize = 350;
const MIN_STRUCTURED: usize = 1000;

#[derive(Clone, Copy)]
struct ListedFile<'v> {
    volume: &'v Volume,
    id: FileId,
    size: u64,
}

/// The worst last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Unchanged,
    Harmless,
    Replaced,
    Encrypted,
}

/// Whether a range of the disk with this number, from 1, is known to be the same in both points.
pub type IsUnchanged<'a> = &'a (dyn Fn(usize, ByteRange) -> bool + Sync);

/// Compares the files of two points. `None` if the earlier one has none that can be read, if there are
/// too many, or once `goes_on` returns false. Blocks.
pub fn compare(
    before: &Volumes,
    after: &Volumes,
    is_unchanged: IsUnchanged<'_>,
    goes_on: &(dyn Fn() -> bool + Sync),
) -> Option<FileChanges> {
    let [old, new] = in_parallel([before, after], |volumes| list(volumes, goes_on));
    let (old, new) = (old.filter(|files| !files.is_empty())?, new?);
    let (mut changes, mut added) = (FileChanges::default(), HashMap::<u64, Vec<_>>::new());
    for (path, file) in &new {
        let earlier = old.get(path).map_or(0, |file| file.size);
        changes.harmless_bytes =
            changes.harmless_bytes.saturating_add(file.size.saturating_sub(earlier));
        if earlier == 0 {
            added.entry(file.size).or_default().push(*file);
        }
    }
    let mut by_inode = Vec::from_iter(added.values().flatten());
    by_inode.sort_unstable_by_key(|file| file.inode());
    let (new_share, blocks) = samples(by_inode.iter().map(|it| (it, it.size)), NEW_SAMPLES)?;
    for (file, offset) in blocks {
        goes_on().then_some(())?;
        let block = file.read(offset - offset % BLOCK_BYTES as u64, BLOCK_BYTES as u64);
        if looks_random(&block) {
            changes.random_bytes = changes.random_bytes.saturating_add(new_share);
        }
    }
    let (share, samples) = samples(old.iter().map(|(path, it)| (*path, it.size)), SAMPLES)?;
    if new.is_empty() {
        changes.random_bytes = share.saturating_mul(SAMPLES);
    }
    let judge = |&(path, offset): &(u64, u64)| {
        let file = &old[&path];
        let at = by_inode.binary_search_by_key(&file.inode(), |it| it.inode());
        let sizes = file.size..=file.size.saturating_add(MAX_TRAILER_BYTES);
        let renamed = at.ok().map(|at| by_inode[at]).filter(|now| sizes.contains(&now.size));
        goes_on().then(|| match (new.get(&path), renamed) {
            (Some(now), _) => file.fate(now, offset, is_unchanged),
            (None, Some(now)) => match file.fate(now, offset, is_unchanged) {
                // It is counted among the new ones.
                Fate::Harmless => Fate::Unchanged,
                fate => fate,
            },
            (None, None) => {
                file.fate_without_its_name(added.get(&file.size).map_or(&[], Vec::as_slice), offset)
            }
        })
    };
    let parts: [_; THREADS] =
        std::array::from_fn(|first| samples.iter().skip(first).step_by(THREADS));
    for fate in in_parallel(parts, |part| Vec::from_iter(part.map(judge))).concat() {
        let sum = match fate? {
            Fate::Unchanged => continue,
            Fate::Harmless => &mut changes.harmless_bytes,
            Fate::Replaced => &mut changes.replaced_bytes,
            Fate::Encrypted => &mut changes.encrypted_bytes,
        };
        *sum = sum.saturating_add(share);
    }
    Some(changes)
}

/// Spreads samples evenly over files with these sizes. Returns the bytes for which each one stands,
/// and their files and offsets.
fn samples<F: Copy>(
    files: impl Iterator<Item = (F, u64)> + Clone,
    count: u64,
) -> Option<(u64, Vec<(F, u64)>)> {
    let share = files.clone().try_fold(0_u64, |sum, it| sum.checked_add(it.1))?.div_ceil(count);
    let (mut samples, mut offset) = (Vec::new(), share / 2);
    for (file, size) in files {
        while offset < size {
            samples.push((file, offset));
            offset = offset.checked_add(share)?;
        }
        offset -= size;
    }
    Some((share, samples))
}

fn in_parallel<I: Send, T: Send, const N: usize>(
    inputs: [I; N],
    work: impl Fn(I) -> T + Sync,
) -> [T; N] {
    std::thread::scope(|scope| {
        let threads = inputs.map(|input| scope.spawn(|| work(input)));
        threads.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// The files that are not empty, by a hash of their file system and path.
fn list<'v>(
    volumes: &'v Volumes,
    goes_on: &dyn Fn() -> bool,
) -> Option<BTreeMap<u64, ListedFile<'v>>> {
    let mut files = BTreeMap::new();
    for volume in &volumes.volumes {
        let Ok(root) = volume.root() else { continue };
        let mut found = Vec::new();
        let mut each = |names: &[Name], step: WalkStep<'_>| {
            if let WalkStep::Entry { entry, .. } = step
                && entry.kind == FileKind::File
            {
                let path = (&root.fs.facts().id, names);
                found.push((
                    entry.id,
                    BuildHasherDefault::<DefaultHasher>::default().hash_one(path),
                ));
            }
            (goes_on() && files.len() + found.len() <= MAX_FILES).then_some(()).ok_or(())
        };
        walk(&root, &mut each).ok()?;
        // In the order of the metadata on the disk, and each hard link once.
        found.sort_unstable();
        found.dedup_by_key(|(id, _)| *id);
        for (id, path) in found {
            goes_on().then_some(())?;
            volume.renew();
            let stat =
                root.fs.stat(id).ok().filter(|stat| stat.size > 0 && stat.unreadable.is_none());
            // Holes would take the samples from the data.
            let is_dense = |size: u64| {
                size <= SAMPLE_BYTES
                    || root.fs.data(id).is_ok_and(|data| data.total_len() >= size / 2)
            };
            let size = stat.map(|stat| stat.size).filter(|size| is_dense(*size));
            files.extend(size.map(|size| (path, ListedFile { volume, id, size })));
        }
    }
    Some(files)
}

impl<'v> ListedFile<'v> {
    /// What a rename keeps. A new file may get that of a deleted one.
    fn inode(&self) -> (FileId, usize, &'v str) {
        (self.id, self.volume.disk, &self.volume.name)
    }

    /// Judges the bytes around `offset`, and the header, without which they are of no use.
    fn fate(&self, now: &Self, offset: u64, is_unchanged: IsUnchanged<'_>) -> Fate {
        let fate = |start, len| {
            let place =
                self.place(start, len).filter(|place| now.place(start, len) == Some(*place));
            if place.is_some_and(|(disk, range)| is_unchanged(disk, range)) {
                return Fate::Unchanged;
            }

            let (old, new) = (self.read(start, len), now.read(start, len));
            let blocks = old.chunks(BLOCK_BYTES).zip(new.chunks(BLOCK_BYTES));
            blocks.map(|(old, new)| fate_of_block(old, new)).max().unwrap_or(Fate::Replaced)
        };
        let start = offset / SAMPLE_BYTES * SAMPLE_BYTES;
        match (fate(0, BLOCK_BYTES as u64), fate(start, SAMPLE_BYTES)) {
            (header @ (Fate::Replaced | Fate::Encrypted), body) => header.max(body),
            (_, Fate::Unchanged) if self.position(offset) != now.position(offset) => Fate::Harmless,
            (_, body) => body,
        }
    }

    /// A file that was renamed is counted among the new ones.
    fn fate_without_its_name(&self, candidates: &[Self], offset: u64) -> Fate {
        let sample =
            |file: &Self| [file.read(0, BLOCK_BYTES as u64), file.read(offset, SAMPLE_BYTES)];
        let own = sample(self);
        let is_renamed = !own[0].is_empty()
            && candidates.iter().take(MAX_RENAME_CANDIDATES).any(|file| sample(file) == own);
        if is_renamed { Fate::Unchanged } else { Fate::Replaced }
    }

    /// Empty if it cannot be read.
    fn read(&self, offset: u64, len: u64) -> Vec<u8> {
        let mut bytes = vec![0; len as usize];
        let read =
            self.volume.file_system().ok().and_then(|fs| fs.read(self.id, offset, &mut bytes).ok());
        bytes.truncate(read.unwrap_or(0));
        bytes
    }

    /// The disk and the range with these bytes, if they lie in one piece, and not on a logical volume.
    fn place(&self, offset: u64, len: u64) -> Option<(usize, ByteRange)> {
        let (rest, len) = (self.extent_from(offset)?, len.min(self.size.checked_sub(offset)?));
        (self.volume.lvm_id.is_none() && len <= rest.len)
            .then(|| (self.volume.disk, ByteRange::new(rest.start, len)))
    }

    /// Where a byte lies on the disk.
    fn position(&self, offset: u64) -> Option<u64> {
        self.extent_from(offset).map(|rest| rest.start)
    }

    fn extent_from(&self, offset: u64) -> Option<ByteRange> {
        let extents = self.volume.file_system().ok()?.extents(self.id).ok()?;
        let extent = extents.iter().rfind(|extent| extent.file_offset <= offset)?;
        let skipped = offset - extent.file_offset;
        Some(ByteRange::new(
            extent.disk.start.checked_add(skipped)?,
            extent.disk.len.checked_sub(skipped)?,
        ))
    }
}

fn fate_of_block(old: &[u8], new: &[u8]) -> Fate {
    if new.starts_with(old) {
        Fate::Unchanged
    } else if !looks_random(new) || old.iter().all(|byte| *byte == 0) {
        Fate::Harmless
    } else if chi_squared(old) >= MIN_STRUCTURED {
        Fate::Encrypted
    } else {
        Fate::Replaced
    }
}

fn looks_random(bytes: &[u8]) -> bool {
    bytes.len() >= MIN_JUDGED_BYTES && chi_squared(bytes) <= MAX_RANDOM
}

fn chi_squared(bytes: &[u8]) -> usize {
    let mut counts = [0_usize; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    counts.iter().map(|count| count * count).sum::<usize>() * 256 / bytes.len() - bytes.len()
}
