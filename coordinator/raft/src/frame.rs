//! Checksummed frames. They wrap each log record, mark and small file in a member's folder.
//!
//! The checksum also covers the frame's position, so a valid frame in the wrong place is not
//! accepted.

use std::io;
use std::path::Path;

use outrider_process::io::disk::Disk;
use outrider_process::io::fs::{FsError, write_atomic};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::store::{decode, encode};

/// Length of the header: magic, payload length, checksum.
pub(super) const HEADER_LEN: usize = 24;
const MAGIC: [u8; 4] = *b"ORF1";

/// Position of a frame: number of the file, and offset in it.
pub(super) type Place = (u64, u64);

/// Position of the frame in a file that holds only one.
const SINGLE_FRAME: Place = (0, 0);

fn checksum(place: Place, payload: &[u8]) -> [u8; 16] {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&place.0.to_le_bytes()).update(&place.1.to_le_bytes()).update(payload);
    let mut sum = [0; 16];
    sum.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
    sum
}

/// Wraps a payload.
pub(super) fn wrap(place: Place, payload: &[u8]) -> Vec<u8> {
    let len = u32::try_from(payload.len()).expect("a payload is far below 4 GiB");
    let mut frame = Vec::with_capacity(HEADER_LEN + payload.len());
    frame.extend_from_slice(&MAGIC);
    frame.extend_from_slice(&len.to_le_bytes());
    frame.extend_from_slice(&checksum(place, payload));
    frame.extend_from_slice(payload);
    frame
}

/// The payload of the frame at the start of `bytes`. `None` if the frame is not intact.
pub(super) fn unwrap(place: Place, bytes: &[u8]) -> Option<&[u8]> {
    let (head, rest) = bytes.split_at_checked(HEADER_LEN)?;
    let len = u32::from_le_bytes(head[4..8].try_into().ok()?);
    let payload = rest.get(..usize::try_from(len).ok()?)?;
    (head[..4] == MAGIC && head[8..] == checksum(place, payload)).then_some(payload)
}

/// Replaces the whole content of a small file.
///
/// # Durability
/// As [`write_atomic`].
///
/// # Errors
/// As [`write_atomic`].
pub(super) fn save<T: Serialize>(path: &Path, value: &T) -> Result<(), FsError> {
    write_atomic(path, &wrap(SINGLE_FRAME, &encode(value)))
}

/// Like [`save`], on a given disk.
///
/// # Errors
/// The I/O error.
pub(super) fn save_on<T: Serialize>(disk: &dyn Disk, path: &Path, value: &T) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = disk.open(&new)?;
    // An earlier attempt may have left a longer file.
    file.set_len(0)?;
    file.write_at(0, &[&wrap(SINGLE_FRAME, &encode(value))])?;
    file.sync()?;
    // Windows cannot rename an open file.
    drop(file);
    disk.rename(&new, path)
}

/// Reads what [`save`] wrote. `None` if there is no such file.
///
/// # Errors
/// The I/O error; `InvalidData` if the content is damaged.
pub(super) fn load<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read?,
    };
    let payload =
        unwrap(SINGLE_FRAME, &bytes).filter(|payload| HEADER_LEN + payload.len() == bytes.len());
    let payload = payload.ok_or(io::ErrorKind::InvalidData)?;
    decode(payload).map(Some).map_err(io::Error::from)
}
