//! The names and the first bytes of the files that PostgreSQL archives, and of its base backups.

use std::str::FromStr;

use outrider_proto::ids::CheckpointId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::TAR_BLOCK;

/// A file that PostgreSQL would not have archived.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is not a WAL file of PostgreSQL: {why}; pass the file that `%p` and `%f` name, unchanged"
)]
pub struct InvalidWalFile {
    name: String,
    why: &'static str,
}

/// A place in the log: where a segment or a base backup begins, or where a timeline leaves its parent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WalPosition {
    /// Never 0.
    pub timeline: u32,
    /// The log sequence number.
    pub lsn: u64,
}

/// The kind of an archived file, by its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WalFile {
    /// A segment: its timeline, the upper half of its first LSN, and its number within that.
    Segment(u32, u32, u32),
    /// The history of a timeline.
    History(u32),
    /// A `.backup` or `.partial` file. No recovery reads it.
    Other,
}

impl FromStr for WalFile {
    type Err = InvalidWalFile;

    fn from_str(name: &str) -> Result<Self, InvalidWalFile> {
        let number = |at: usize| {
            let digits = name
                .get(at..at + 8)
                .filter(|it| it.bytes().all(|b| matches!(b, b'0'..=b'9' | b'A'..=b'F')));
            u32::from_str_radix(digits?, 16).ok()
        };
        let kind = || match (number(0).filter(|timeline| *timeline > 0)?, name.get(8..)?) {
            (timeline, ".history") => Some(Self::History(timeline)),
            (timeline, _) => match (number(8)?, number(16)?, name.get(24..)?) {
                (high, low, "") => Some(Self::Segment(timeline, high, low)),
                (.., ".partial") => Some(Self::Other),
                (.., rest) => {
                    (rest == format!(".{:08X}.backup", number(25)?)).then_some(Self::Other)
                }
            },
        };
        kind().ok_or_else(|| InvalidWalFile { name: name.to_owned(), why: "it has another name" })
    }
}

impl WalPosition {
    /// The position of a file of `size` bytes that begins with `head`; `None` for [`WalFile::Other`].
    ///
    /// # Errors
    /// [`InvalidWalFile`]: the content does not belong to the name.
    pub fn of_file(name: &str, head: &[u8], size: u64) -> Result<Option<Self>, InvalidWalFile> {
        let (found, why) = match name.parse()? {
            WalFile::Other => return Ok(None),
            WalFile::History(timeline) => (
                parse_history(head)
                    .pop()
                    .filter(|parent| parent.timeline < timeline && head.len() as u64 == size),
                "it names no parent timeline",
            ),
            WalFile::Segment(timeline, high, low) => {
                let lsn = segment_start(high, low, size);
                // `xlp_pageaddr` and `xlp_seg_size` of `XLogLongPageHeaderData`.
                let fits = head.get(8..16) == Some(&lsn.to_ne_bytes())
                    && u32::try_from(size)
                        .is_ok_and(|size| head.get(32..36) == Some(&size.to_ne_bytes()));
                (fits.then_some(Self { timeline, lsn }), "its header has another position or size")
            }
        };
        found.map(Some).ok_or_else(|| InvalidWalFile { name: name.to_owned(), why })
    }

    /// Where recovery from a base backup begins. `None` unless `head` begins a tar of `pg_basebackup`.
    #[must_use]
    pub fn of_base_backup(head: &[u8]) -> Option<Self> {
        let label = head.get(TAR_BLOCK..).filter(|_| head.starts_with(b"backup_label\0"))?;
        Self::of_label(&String::from_utf8_lossy(label.split(|byte| *byte == 0).next()?))
    }

    pub(crate) fn of_label(label: &str) -> Option<Self> {
        let value = |key| label.lines().find_map(|line| line.strip_prefix(key)?.split(' ').next());
        Self::parse(value("START TIMELINE: ")?, value("START WAL LOCATION: ")?)
    }

    fn parse(timeline: &str, lsn: &str) -> Option<Self> {
        let (high, low) = lsn.split_once('/')?;
        let half = |digits| u32::from_str_radix(digits, 16).ok().map(u64::from);
        Some(Self { timeline: timeline.parse().ok()?, lsn: half(high)? << 32 | half(low)? })
    }

    /// The checkpoint id of a stream's point.
    #[must_use]
    pub fn to_checkpoint(position: Option<Self>) -> CheckpointId {
        CheckpointId(
            position.map_or(Uuid::nil(), |it| Uuid::from_u64_pair(it.timeline.into(), it.lsn)),
        )
    }

    /// Reverses [`Self::to_checkpoint`].
    #[must_use]
    pub fn from_checkpoint(id: &str) -> Option<Self> {
        let (timeline, lsn) = id.parse::<Uuid>().ok()?.as_u64_pair();
        Some(Self { timeline: timeline.try_into().ok().filter(|it| *it > 0)?, lsn })
    }
}

pub(crate) fn is_label_of_replica(label: &str) -> bool {
    label.lines().any(|line| line == "BACKUP FROM: standby")
}

/// The first LSN of the segment whose name has these numbers.
#[must_use]
pub fn segment_start(high: u32, low: u32, segment_bytes: u64) -> u64 {
    (u64::from(high) << 32).wrapping_add(u64::from(low).wrapping_mul(segment_bytes))
}

/// The name of the segment with this LSN.
#[must_use]
pub fn segment_name(timeline: u32, lsn: u64, segment_bytes: u64) -> String {
    format!("{timeline:08X}{:08X}{:08X}", lsn >> 32, (lsn & u64::from(u32::MAX)) / segment_bytes)
}

/// Where each timeline of a history file ends.
#[must_use]
pub fn parse_history(content: &[u8]) -> Vec<WalPosition> {
    let switch = |line: &str| {
        let mut words = line.split_whitespace();
        WalPosition::parse(words.next()?, words.next()?)
    };
    String::from_utf8_lossy(content).lines().filter_map(switch).collect()
}

/// Reverses [`parse_history`].
#[must_use]
pub fn history_text(switches: &[WalPosition]) -> String {
    let line =
        |at: &WalPosition| format!("{}\t{:X}/{:X}\n", at.timeline, at.lsn >> 32, at.lsn as u32);
    switches.iter().map(line).collect()
}
