//! The data set: raw images of three clones, another machine, and a database server. Machines hold
//! the files of a folder, laid out in blocks as a file system does.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use outrider_disk::RangeSet;
use outrider_disk::block_file::BlockFile;

use crate::files;
use crate::sample::fill;
use outrider_terminal::CommandError;

const MIB: u64 = 1 << 20;
const BLOCK: usize = 4096;
/// Of this many MiB, one of each clone is its own.
const UNIQUE_EVERY_MIB: u64 = 32;
/// Of this many MiB, one is rewritten each day, and another one gets a small write.
const REWRITTEN_EVERY_MIB: u64 = 12;

pub(super) struct CloneDisks {
    pub(super) paths: Vec<PathBuf>,
    /// Size of each disk, MiB.
    mib: u64,
}

impl CloneDisks {
    pub(super) fn create(folder: &Path, size: u64, from: &Path) -> Result<Self, CommandError> {
        std::fs::create_dir(folder)?;
        let names = ["clone-1", "clone-2", "clone-3", "other", "database"];
        let paths = names.map(|name| folder.join(format!("{name}.raw"))).to_vec();
        let disks = paths.iter().map(|path| BlockFile::create_new(path));
        let disks = disks.collect::<Result<Vec<_>, _>>()?;
        let (mib, mut content) = (size.div_ceil(MIB).max(REWRITTEN_EVERY_MIB), content_of(from));
        let too_few = || {
            CommandError::refused(format!(
                "{} has less than {} MiB of readable files",
                from.display(),
                2 * mib
            ))
            .hint("Name a larger folder with --from, or a smaller --size.")
        };
        for n in 0..mib {
            let (template, other) = content.next().zip(content.next()).ok_or_else(too_few)?;
            for (number, disk) in (0..).zip(&disks) {
                match number {
                    0..3 if n % UNIQUE_EVERY_MIB != 0 => disk.write_all_at(n * MIB, &template)?,
                    3 => disk.write_all_at(n * MIB, &other)?,
                    _ => disk.write_all_at(n * MIB, &rows(0, number, n))?,
                }
            }
        }
        disks.iter().try_for_each(BlockFile::sync)?;
        Ok(Self { paths, mib })
    }

    /// Bytes of all disks.
    pub(super) fn bytes(&self) -> u64 {
        self.paths.len() as u64 * self.mib * MIB
    }

    /// Writes the changes of a day, different bytes in the same places of each disk.
    pub(super) fn change(&self, day: u64) -> Result<RangeSet, CommandError> {
        let mut changed = RangeSet::new();
        for (number, path) in (0..).zip(&self.paths) {
            let disk = BlockFile::open_writable(path)?;
            for n in 0..self.mib {
                let len = match (n + day) % REWRITTEN_EVERY_MIB {
                    0 => MIB,
                    6 => 16 << 10,
                    _ => continue,
                };
                disk.write_all_at(n * MIB, &rows(day, number, n)[..len as usize])?;
                changed.insert(n * MIB, len);
            }
            disk.sync()?;
        }
        Ok(changed)
    }
}

/// One MiB that no other day, disk or place has, and that compresses to half.
fn rows(day: u64, disk: u64, place: u64) -> Vec<u8> {
    let mut bytes = vec![0; MIB as usize];
    fill(day << 48 | disk << 40 | place, &mut bytes);
    bytes
}

/// The files below a folder, one MiB after the other.
fn content_of(folder: &Path) -> impl Iterator<Item = Vec<u8>> {
    let mut files = files::below(folder).filter_map(|path| File::open(path).ok()).peekable();
    std::iter::from_fn(move || {
        let mut bytes = Vec::with_capacity(MIB as usize);
        while let room @ 1.. = MIB - bytes.len() as u64 {
            let read = files.peek()?.take(room).read_to_end(&mut bytes);
            if !read.is_ok_and(|read| read as u64 == room) {
                files.next();
                bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
            }
        }
        Some(bytes)
    })
}
