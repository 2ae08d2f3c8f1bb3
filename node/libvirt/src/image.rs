//! What the agent reads from an image file itself, while QEMU may be writing to it. Blocks.

use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::time::SystemTime;

use crate::domain::Image;

/// The byte that QEMU locks while it may write to an image.
const WRITER_LOCK_OFFSET: libc::off_t = 101;
/// The byte that QEMU locks while no other process may write to an image.
const NO_WRITERS_LOCK_OFFSET: libc::off_t = 201;
const QCOW2_MAGIC: &[u8] = b"QFI\xfb";
/// The qcow2 specification's bound on the name of a backing file.
const MAX_BACKING_NAME_BYTES: u64 = 1023;

/// The facts in an image's header. QEMU writes them through at once.
#[derive(Debug, Default)]
pub(crate) struct ImageHeader {
    /// The size that the guest sees, in bytes; 0: unknown.
    pub(crate) size: u64,
    pub(crate) has_internal_snapshots: bool,
    /// Whether dirty bitmaps were stored. A running QEMU stores new ones only when it closes the image.
    pub(crate) has_stored_bitmaps: bool,
    /// Whether the image still reads from a recovery point.
    pub(crate) is_hydrating: bool,
    /// The name of its backing file, which may be relative to the image.
    pub(crate) backing: Option<String>,
}

impl ImageHeader {
    /// Knows nothing of an image that is not a local raw or qcow2 image, or cannot be read.
    pub(crate) fn read(image: &Image) -> Self {
        let header = match image.format.as_str() {
            _ if !image.path.starts_with('/') => return Self::default(),
            "qcow2" => Self::of_qcow2(&image.path),
            "raw" => File::open(&image.path)
                .and_then(|mut file| file.seek(SeekFrom::End(0)))
                .map(|size| Self { size, ..Self::default() }),
            _ => return Self::default(),
        };
        header.unwrap_or_default()
    }

    fn of_qcow2(path: &str) -> io::Result<Self> {
        let file = File::open(path)?;
        let mut header = [0_u8; 96];
        file.read_exact_at(&mut header, 0)?;
        if !header.starts_with(QCOW2_MAGIC) {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let number = |offset: usize, length: usize| {
            header[offset..offset + length].iter().fold(0, |n, byte| n << 8 | u64::from(*byte))
        };
        let mut backing = vec![0; number(16, 4).min(MAX_BACKING_NAME_BYTES) as usize];
        file.read_exact_at(&mut backing, number(8, 8))?;
        Ok(Self {
            size: number(24, 8),
            backing: (!backing.is_empty()).then(|| String::from_utf8_lossy(&backing).into_owned()),
            has_internal_snapshots: number(60, 4) > 0,
            has_stored_bitmaps: number(4, 4) >= 3 && number(88, 8) & 1 != 0,
            is_hydrating: outrider_qemu::image::overlay::is_export(&String::from_utf8_lossy(
                &backing,
            )),
        })
    }
}

/// Changes when a file is replaced, written to, or opened for writing by QEMU.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileStamp {
    inode: u64,
    length: u64,
    modified: SystemTime,
    pub(crate) has_writer: bool,
}

impl FileStamp {
    /// Opens the file, so that a network file system asks its server. Takes no lock.
    pub(crate) fn read(path: &str) -> io::Result<Self> {
        let file = File::open(path)?;
        let has_writer = is_locked(&file, WRITER_LOCK_OFFSET);
        let metadata = file.metadata()?;
        Ok(Self {
            inode: metadata.ino(),
            length: metadata.len(),
            modified: metadata.modified()?,
            has_writer,
        })
    }
}

/// Whether a QEMU on any host reads the image, and relies on it not to change.
pub(crate) fn is_open_as_backing(path: &str) -> bool {
    File::open(path).is_ok_and(|file| {
        is_locked(&file, NO_WRITERS_LOCK_OFFSET) && !is_locked(&file, WRITER_LOCK_OFFSET)
    })
}

/// Whether QEMU holds its lock on this byte. False where the file system has no locks.
#[expect(unsafe_code, reason = "rustix panics on QEMU's locks, which belong to no process")]
fn is_locked(file: &File, offset: libc::off_t) -> bool {
    // SAFETY: `flock` consists of integers, for which zero is valid.
    let mut lock: libc::flock = unsafe { std::mem::zeroed() };
    (lock.l_type, lock.l_start, lock.l_len) = (libc::F_WRLCK as _, offset, 1);
    // SAFETY: the descriptor is open, and `F_GETLK` writes only to `lock`.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_GETLK, &raw mut lock) };
    result == 0 && lock.l_type != libc::F_UNLCK as libc::c_short
}
