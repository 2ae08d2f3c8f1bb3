//! Sets of directory entries: a file entry, its stream extension, and its name in parts of 15
//! characters.

use super::super::bytes::{u8_at, u16_at, u32_at, u64_at};
use super::super::{FileKind, GuestError, GuestTime, Name};
use super::{DIRECTORY, ExFat};

/// Entry types. Types below 0x80 are not in use.
pub(super) const END: u8 = 0;
pub(super) const LABEL: u8 = 0x83;
pub(super) const FILE: u8 = 0x85;
const STREAM: u8 = 0xc0;
const NAME: u8 = 0xc1;

const ENTRY: u64 = 32;
/// A file entry and up to 18 secondary entries.
const MAX_ENTRIES: u64 = 19;

/// The combined content of a file's entries.
#[derive(Debug, Clone)]
pub(super) struct EntrySet {
    pub(super) name: Name,
    pub(super) attributes: u16,
    /// Creation, modification and access time.
    pub(super) times: [Option<GuestTime>; 3],
    pub(super) first: u32,
    pub(super) len: u64,
    /// Number of bytes written; the rest read as zeros.
    pub(super) valid: u64,
    /// The clusters are contiguous and are not in the allocation table.
    pub(super) contiguous: bool,
}

impl EntrySet {
    pub(super) fn kind(&self) -> FileKind {
        if self.attributes & DIRECTORY != 0 { FileKind::Directory } else { FileKind::File }
    }
}

impl ExFat {
    /// Reads the set whose file entry is at `at`. The set may continue in the next cluster of its
    /// directory: either the adjacent one or the one that the allocation table gives. The checksum
    /// decides between them.
    pub(super) fn set(&self, at: u64) -> Result<EntrySet, GuestError> {
        let bad = |detail: &str| GuestError::damaged("a directory entry", detail);
        let within = at.checked_sub(self.heap).map(|offset| offset % self.cluster);
        let within = within.ok_or_else(|| bad("it is outside of all directories"))?;
        let first = self.window.bytes(at, ENTRY as usize)?;
        let count = u64::from(u8_at(&first, 1)) + 1;
        if u8_at(&first, 0) != FILE || !(3..=MAX_ENTRIES).contains(&count) {
            return Err(bad("it does not begin a file"));
        }
        let here = (count * ENTRY).min(self.cluster - within);
        let head = self.window.bytes(at, here as usize)?;
        let rest = (count * ENTRY - here) as usize;
        let set = if rest == 0 {
            Some(head).filter(|set| is_whole(set))
        } else {
            let cluster = (at - self.heap) / self.cluster + 2;
            let behind = u32::try_from(cluster + 1).ok();
            let named =
                u32::try_from(cluster).ok().and_then(|c| self.table.after(c).ok().flatten());
            [behind, named].into_iter().flatten().find_map(|next| {
                let tail = self.window.bytes(self.place(next), rest).ok()?;
                Some([head.as_slice(), tail.as_slice()].concat()).filter(|set| is_whole(set))
            })
        };
        parse(&set.ok_or_else(|| bad("its checksum is wrong"))?)
            .ok_or_else(|| bad("it is incomplete"))
    }
}

/// Whether the checksum of all entries matches the one in the first entry.
fn is_whole(set: &[u8]) -> bool {
    let summed = set.iter().enumerate().filter(|(at, _)| !matches!(at, 2 | 3));
    let sum = summed.fold(0_u16, |sum, (_, b)| sum.rotate_right(1).wrapping_add(u16::from(*b)));
    sum == u16_at(set, 2)
}

fn parse(set: &[u8]) -> Option<EntrySet> {
    let mut entries = set.as_chunks::<{ ENTRY as usize }>().0.iter();
    let file = entries.next()?;
    let stream = entries.next().filter(|e| u8_at(*e, 0) == STREAM)?;
    let len = usize::from(u8_at(stream, 3));
    let units: Vec<u8> = entries
        .take_while(|e| u8_at(*e, 0) == NAME)
        .flat_map(|e| e.get(2..).unwrap_or_default().iter().copied())
        .take(len * 2)
        .collect();
    if len == 0 || units.len() < len * 2 {
        return None;
    }
    let time = |at, hundredths, zone| time(u32_at(file, at), hundredths, u8_at(file, zone));
    Some(EntrySet {
        name: Name::from_utf16le(&units),
        attributes: u16_at(file, 4),
        times: [time(8, u8_at(file, 20), 22), time(12, u8_at(file, 21), 23), time(16, 0, 24)],
        first: u32_at(stream, 20),
        len: u64_at(stream, 24),
        valid: u64_at(stream, 8),
        contiguous: u8_at(stream, 1) & 2 != 0,
    })
}

/// A FAT timestamp, with a time zone if the writer recorded one: signed, 7 bits, in quarters of an
/// hour.
fn time(stamp: u32, hundredths: u8, zone: u8) -> Option<GuestTime> {
    let mut time = super::super::fat::time((stamp >> 16) as u16, stamp as u16, hundredths)?;
    if zone & 0x80 != 0 {
        let quarters = i64::from((zone << 1) as i8 >> 1);
        time.seconds -= quarters * 15 * 60;
        time.local = false;
    }
    Some(time)
}

#[cfg(test)]
mod tests {
    use super::time;

    #[test]
    fn zones_are_quarters_of_an_hour_east_of_greenwich() {
        // 2024-05-06 07:08:10
        let stamp = (44 << 25) | (5 << 21) | (6 << 16) | (7 << 11) | (8 << 5) | 5;
        let at = |zone| time(stamp, 0, zone).expect("a date");
        assert_eq!(at(0).seconds, 1_714_979_290);
        assert!(at(0).local);
        assert_eq!(at(0x80 | 4).seconds, 1_714_979_290 - 3600, "UTC+1");
        assert_eq!(at(0x80 | 0x7c).seconds, 1_714_979_290 + 3600, "UTC-1");
    }
}
