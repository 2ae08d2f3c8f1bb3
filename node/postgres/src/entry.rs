//! What a recovery point holds of a database. It travels with the point, so that each place can
//! tell by itself what it recovers. Times are Unix milliseconds; a 0 stands for unknown.

use serde::{Deserialize, Serialize};

use crate::files::segment_start;
use crate::{RecoveryWindow, WalFile, WalPosition};

/// At one segment a minute, a year has 5,256 runs.
pub const MAX_RUN_SEGMENTS: usize = 100;
const MAX_JSON_BYTES: usize = 256 << 10;
/// Far above any real position, and low enough that no sum overflows.
const MAX_LSN: u64 = 1 << 62;

/// The part of a database in one recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogEntry {
    /// A base backup.
    Base(BaseBackup),
    /// Segments.
    Run(SegmentRun),
    /// The history file of a timeline.
    History {
        /// Its number.
        timeline: u32,
        /// Where its ancestors end, oldest first.
        switches: Vec<WalPosition>,
    },
}

/// A tar of `pg_basebackup`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BaseBackup {
    /// The system identifier of its cluster.
    pub system: u64,
    /// Where its recovery begins.
    pub start: WalPosition,
    /// The [`fingerprint`] of its `backup_label`.
    pub label: u64,
    /// First LSN and fingerprint of the last segment that it includes, if that is complete. Only a
    /// log with this very segment continues the backup.
    pub anchor: Option<(u64, u64)>,
    /// The earliest moment that it recovers.
    pub consistent_ms: u64,
}

/// Consecutive segments of one timeline.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRun {
    /// The system identifier of their cluster.
    pub system: u64,
    /// Of the first one.
    pub start: WalPosition,
    /// The size of each.
    pub segment_bytes: u64,
    /// The [`fingerprint`] of each, and what its successor follows.
    pub segments: Vec<(u64, SegmentLink)>,
    /// The segment before the first one.
    pub follows: SegmentLink,
    /// Where the ancestors end, if the timeline begins in the first segment.
    pub history: Vec<WalPosition>,
    /// The promotion in the first segment.
    pub promotion: Option<Promotion>,
    /// All commits up to this time are in the first segment, or before it.
    pub first_ms: u64,
    /// The same for the last segment.
    pub until_ms: u64,
}

/// Tells segments of one name apart, by what their successor can know: a hash of the first page,
/// and the lower half of the LSN of the last record.
pub type SegmentLink = (u32, u32);

/// The beginning of a timeline. Commits between the two times may have been lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Promotion {
    /// The last commit before it; after a clean shutdown, `u64::MAX`.
    pub before_ms: u64,
    /// When the server opened.
    pub at_ms: u64,
}

/// A question about a database, which any place answers in JSON.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum LogQuery {
    /// Gives a [`DatabaseStatus`].
    Status,
    /// Gives a [`crate::RecoveryPlan`].
    Plan {
        /// `None`: the end of the log.
        to_ms: Option<u64>,
        /// `None`: the one that production was on.
        timeline: Option<u32>,
    },
    /// Gives the ids of the points with the log of one base backup.
    LogOfPoint,
    /// Gives the [`crate::LogPart`]s from a base backup to the end of its branch.
    Route {
        /// See [`BaseBackup::label`].
        label: u64,
    },
}

/// What is known of a database.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DatabaseStatus {
    /// As text, because many readers of JSON would round it. Empty: unknown.
    pub system_identifier: String,
    /// That of production; 0: no log is archived.
    pub timeline: u32,
    /// Oldest first, for each place.
    pub windows: Vec<RecoveryWindow>,
    /// Each ends with what to do.
    pub problems: Vec<String>,
}

/// The beginning of the BLAKE3 hash.
#[must_use]
pub fn fingerprint(content: &[u8]) -> u64 {
    truncate(blake3::hash(content))
}

pub(crate) fn truncate(hash: blake3::Hash) -> u64 {
    u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash is longer"))
}

/// Whether two values are equal as far as they are known.
pub(crate) fn agree<T: Default + PartialEq>(a: T, b: T) -> bool {
    a == b || a == T::default() || b == T::default()
}

impl LogEntry {
    /// The form in manifests and messages.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).expect("it has no maps")
    }

    /// `None` for the empty text of other points, and for an impossible entry.
    #[must_use]
    pub fn from_json(text: &str) -> Option<Self> {
        let text = Some(text).filter(|text| (1..MAX_JSON_BYTES).contains(&text.len()))?;
        serde_json::from_str(text).ok().filter(Self::is_valid)
    }

    /// What the catalogue shows of a WAL file without an entry, as version 0.3 archives them.
    #[must_use]
    pub fn of_plain_file(
        (name, size, hash): (&str, u64, &str),
        position: Option<WalPosition>,
        archived_ms: u64,
    ) -> Option<Self> {
        let hash = hash.parse::<uuid::Uuid>().map_or(0, |hash| hash.as_u64_pair().0);
        let entry = match name.parse().ok()? {
            WalFile::Segment(timeline, high, low) => Self::Run(SegmentRun {
                start: WalPosition { timeline, lsn: segment_start(high, low, size) },
                segment_bytes: size,
                segments: vec![(hash, (0, 0))],
                first_ms: archived_ms,
                until_ms: archived_ms,
                ..SegmentRun::default()
            }),
            WalFile::History(timeline) => {
                Self::History { timeline, switches: Vec::from_iter(position) }
            }
            WalFile::Other => return None,
        };
        Some(entry).filter(Self::is_valid)
    }

    fn is_valid(&self) -> bool {
        self.run().is_none_or(|run| {
            run.segment_bytes.is_power_of_two()
                && run.segment_bytes <= 1 << 30
                && run.start.lsn < MAX_LSN
                && run.start.lsn.is_multiple_of(run.segment_bytes)
                && (1..=MAX_RUN_SEGMENTS).contains(&run.segments.len())
        })
    }

    /// Its segments, if it has any.
    #[must_use]
    pub fn run(&self) -> Option<&SegmentRun> {
        if let Self::Run(run) = self { Some(run) } else { None }
    }

    /// The base backup, if it is one.
    #[must_use]
    pub fn base(&self) -> Option<&BaseBackup> {
        if let Self::Base(base) = self { Some(base) } else { None }
    }

    /// The system identifier, if it is known.
    #[must_use]
    pub fn system(&self) -> Option<u64> {
        self.run().map(|it| it.system).or(self.base().map(|it| it.system)).filter(|it| *it != 0)
    }
}

impl SegmentRun {
    /// The first LSN behind it.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.start.lsn + self.segments.len() as u64 * self.segment_bytes
    }

    /// Whether a longer run may take its place.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.system != 0 && self.segments.len() < MAX_RUN_SEGMENTS
    }

    /// This run followed by `next`, if that continues it and there is room.
    #[must_use]
    pub fn extended(&self, next: &Self) -> Option<Self> {
        let fits = self.segments.len() + next.segments.len() <= MAX_RUN_SEGMENTS
            && (self.system, self.segment_bytes) == (next.system, next.segment_bytes)
            && next.start == WalPosition { lsn: self.end(), ..self.start };
        fits.then(|| Self {
            segments: [&self.segments[..], &next.segments].concat(),
            until_ms: self.until_ms.max(next.until_ms),
            ..self.clone()
        })
    }

    pub(crate) fn segment(&self, lsn: u64) -> Option<(u64, SegmentLink)> {
        let index = lsn.checked_sub(self.start.lsn)? / self.segment_bytes;
        self.segments.get(usize::try_from(index).ok()?).copied()
    }
}
