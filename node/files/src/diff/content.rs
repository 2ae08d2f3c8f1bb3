//! Compares two contents of one length. It reads only what the ids of blocks do not prove equal.

use outrider_disk::ByteRange;
use outrider_disk::guest::{GuestError, Layout};

use super::{DiffFile, Step, blocks};

/// What is read at once.
const PIECE_BYTES: u64 = 256 << 10;

pub(super) enum Outcome {
    Equal,
    Different,
    /// The content on this side, 0 for the earlier one, cannot be read.
    Failed(usize, GuestError),
}

pub(super) fn compare(files: [&DiffFile<'_>; 2], step: &mut dyn FnMut() -> Step) -> Step<Outcome> {
    if is_encoded_alike(files) {
        return Ok(Outcome::Equal);
    }

    let mut pieces = [Vec::new(), Vec::new()];
    for range in &files[0].layout.data().union(&files[1].layout.data()) {
        let mut offset = range.start;
        while offset < range.end() {
            step()?;
            let (is_proven, len) = first_part(files, offset, range.end() - offset);
            if !is_proven {
                for (side, piece) in pieces.iter_mut().enumerate() {
                    // Unlike `resize`, this is quick in a debug build, too.
                    *piece = vec![0; len as usize];
                    match files[side].read_stored(offset, piece) {
                        Ok(read) => piece.truncate(read),
                        Err(error) => return Ok(Outcome::Failed(side, error)),
                    }
                }
                if pieces[0] != pieces[1] {
                    return Ok(Outcome::Different);
                }
            }
            offset += len;
        }
    }
    Ok(Outcome::Equal)
}

/// Whether the next bytes are proven equal, and how many they are.
fn first_part(files: [&DiffFile<'_>; 2], offset: u64, len: u64) -> (bool, u64) {
    let len = len.min(PIECE_BYTES);
    let [Some(earlier), Some(later)] = files.map(|file| file.stored_at(offset)) else {
        return (false, len);
    };

    let len = len.min(earlier.len).min(later.len);
    let ranges = [earlier, later].map(|range| ByteRange::new(range.start, len));
    blocks::first_part(files.map(DiffFile::disk), ranges)
}

/// Whether both are decoded in the same way from bytes that are proven equal.
fn is_encoded_alike(files: [&DiffFile<'_>; 2]) -> bool {
    let is_proven = |mut rest: ByteRange| {
        while rest.len > 0 {
            let (true, len) = blocks::first_part(files.map(DiffFile::disk), [rest; 2]) else {
                return false;
            };
            rest = ByteRange::new(rest.start + len, rest.len - len);
        }
        true
    };

    let layout = &files[0].layout;
    matches!(layout, Layout::Encoded { .. })
        && *layout == files[1].layout
        && layout.stored().all(is_proven)
}
