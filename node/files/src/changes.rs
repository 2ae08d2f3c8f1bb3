//! Estimates what has happened to a guest's files between two recovery points.
//!
//! The statistics of a backup cannot tell encryption from a new archive or a defragmentation. The old
//! files can: only encryption takes them away. All files are listed, and a sample of their bytes is
//! compared.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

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
/// Unreadable volumes count unless the files are this many times as large, as beside a boot partition.
const NEGLIGIBLE_FACTOR: u64 = 100;

/// What can be read of a point, and what cannot.
#[derive(Default)]
struct Listing<'v> {
    /// The files that are not empty, by a hash of their file system and path.
    files: BTreeMap<u64, ListedFile<'v>>,
    /// Hashes of the unreadable paths of each file system, by a hash of its id.
    damage: HashMap<u64, HashSet<u64>>,
    /// The sizes of the volumes without a readable file system.
    unreadable_sizes: Vec<u64>,
}

#[derive(Clone, Copy)]
struct ListedFile<'v> {
    volume: &'v Volume,
    /// A hash of its id.
    file_system: u64,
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
    let (old, new) = (old.filter(|listing| !listing.files.is_empty())?, new?);
    let broken = new.broken_since(&old);
    // Such a volume may hold the incompressible data, so files that compress must not excuse it.
    let has_blind_spot = new.unreadable_bytes() > old.file_bytes() / NEGLIGIBLE_FACTOR;

    let (old, new) = (old.files, new.files);
    let (mut changes, mut added) = (FileChanges::default(), HashMap::<u64, Vec<_>>::new());
    for (path, file) in &new {
        let earlier = old.get(path).map_or(0, |file| file.size);
        changes.harmless_bytes =
            changes.harmless_bytes.saturating_add(file.size.saturating_sub(earlier));
        if earlier == 0 {
            added.entry(file.size).or_default().push(*file);
        }
    }
    if has_blind_spot {
        changes.harmless_bytes = incompressible_growth(&old, &new, is_unchanged, goes_on)?;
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
            (Some(now), _) => match file.fate(now, offset, is_unchanged) {
                Fate::Harmless if has_blind_spot && !now.is_incompressible_at(offset) => {
                    Fate::Unchanged
                }
                fate => fate,
            },
            (None, Some(now)) => match file.fate(now, offset, is_unchanged) {
                // It is counted among the new ones.
                Fate::Harmless => Fate::Unchanged,
                fate => fate,
            },
            (None, None) => {
                let candidates = added.get(&file.size).map_or(&[][..], Vec::as_slice);
                match file.fate_without_its_name(candidates, offset) {
                    // A deletion leaves the file system readable.
                    Fate::Replaced if broken.contains(&file.file_system) => Fate::Encrypted,
                    fate => fate,
                }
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

/// How much incompressible data was written to new files and to the ends of old ones, bytes.
fn incompressible_growth(
    old: &BTreeMap<u64, ListedFile<'_>>,
    new: &BTreeMap<u64, ListedFile<'_>>,
    is_unchanged: IsUnchanged<'_>,
    goes_on: &dyn Fn() -> bool,
) -> Option<u64> {
    let growth = new.iter().map(|(path, file)| {
        let old_size = old.get(path).map_or(0, |earlier| earlier.size);
        ((file, old_size), file.size.saturating_sub(old_size))
    });
    let (share, places) = samples(growth, SAMPLES)?;

    let mut bytes = 0_u64;
    for ((file, old_size), distance) in places {
        goes_on().then_some(())?;
        let offset = old_size + distance;
        let is_renamed =
            file.place(offset, 1).is_some_and(|(disk, range)| is_unchanged(disk, range));
        if !is_renamed && file.is_incompressible_at(offset) {
            bytes = bytes.saturating_add(share);
        }
    }
    Some(bytes)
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

fn hash_of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

fn list<'v>(volumes: &'v Volumes, goes_on: &dyn Fn() -> bool) -> Option<Listing<'v>> {
    let unreadable_sizes = volumes.unrecognised_sizes.clone();
    let mut listing = Listing { unreadable_sizes, ..Listing::default() };
    let files = &mut listing.files;
    for volume in &volumes.volumes {
        let Ok(root) = volume.root() else {
            listing.unreadable_sizes.push(volume.size);
            continue;
        };
        let file_system = hash_of(&root.fs.facts().id);
        let damage = listing.damage.entry(file_system).or_default();

        let mut found = Vec::new();
        let mut each = |names: &[Name], step: WalkStep<'_>| {
            let path = hash_of((&root.fs.facts().id, names));
            match step {
                WalkStep::Entry { entry, .. } if entry.kind == FileKind::File => {
                    found.push((entry.id, path));
                }
                WalkStep::Trouble(_) => _ = damage.insert(path),
                WalkStep::Entry { .. } | WalkStep::Note(_) => {}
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
            let Ok(stat) = root.fs.stat(id) else {
                damage.insert(path);
                continue;
            };
            // Holes would take the samples from the data.
            let is_dense = |size: u64| {
                size <= SAMPLE_BYTES
                    || root.fs.data(id).is_ok_and(|data| data.total_len() >= size / 2)
            };
            if stat.size > 0 && stat.unreadable.is_none() && is_dense(stat.size) {
                files.insert(path, ListedFile { volume, file_system, id, size: stat.size });
            }
        }
    }
    Some(listing)
}

impl Listing<'_> {
    fn file_bytes(&self) -> u64 {
        self.files.values().map(|file| file.size).fold(0, u64::saturating_add)
    }

    fn unreadable_bytes(&self) -> u64 {
        self.unreadable_sizes.iter().copied().fold(0, u64::saturating_add)
    }

    /// The file systems that have become unreadable, or partly so. Those of a removed disk have not.
    fn broken_since(&self, earlier: &Self) -> HashSet<u64> {
        let has_lost_volume =
            self.damage.is_empty() || self.unreadable_bytes() > earlier.unreadable_bytes();
        let broken = earlier.damage.iter().filter(|(id, known)| {
            self.damage.get(*id).map_or(has_lost_volume, |paths| !paths.is_subset(known))
        });
        broken.map(|(id, _)| *id).collect()
    }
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

    /// Whether the block has at least seven bits of entropy in a byte, as compressed formats do.
    fn is_incompressible_at(&self, offset: u64) -> bool {
        let block = self.read(offset - offset % BLOCK_BYTES as u64, BLOCK_BYTES as u64);
        block.len() >= MIN_JUDGED_BYTES && chi_squared(&block) <= block.len()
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
