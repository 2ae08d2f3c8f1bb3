//! What a recovery point holds of a database. It travels with the point, so that each place can
//! tell by itself what it recovers. Times are Unix milliseconds; a 0 stands for unknown.

use outrider_proto::ids::PointId;
use serde::{Deserialize, Serialize};

use crate::files::segment_start;
use crate::{BranchSpan, RecoveryWindow, WalFile, WalPosition};

/// At one segment a minute, a year has 5,256 runs.
pub const MAX_RUN_SEGMENTS: usize = 100;
const MAX_JSON_BYTES: usize = 256 << 10;
/// Far above any real position, and low enough that no sum overflows.
const MAX_LSN: u64 = 1 << 62;
/// Commits reach the log in the order of their times, give or take this.
const MAX_DISORDER_MS: u64 = 5000;
/// Stands for the last record in the link of a damaged segment. No record has an odd LSN.
const DAMAGED_RECORD: u32 = 3;
/// The same for a segment whose log ends early, as it does in the last file of a crashed server.
pub(crate) const INVALID_RECORD: u32 = 5;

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
    /// For a replica, how far it had replayed. Only a log that passes this position continues the backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replayed: Option<WalPosition>,
    /// It is a replica's, and includes the WAL up to that position.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_replayed_wal: bool,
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
    /// The same for the last segment. See also [`Self::is_opaque`].
    pub until_ms: u64,
    /// The same for each segment but the last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier_ms: Vec<u64>,
    /// The times of the first and the last commit, without those before a promotion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commits: Option<(u64, u64)>,
    /// The server was restarted between each two of these times, and has committed nothing.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pauses: Vec<(u64, u64)>,
    /// A server that had archived before this one was still running: on the same machine, or, at the
    /// beginning of a timeline, on another node of the guest cluster. A node that does not report
    /// counts as running one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_beside: bool,
    /// Where the server's clock was set back.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub steps: Vec<ClockStep>,
}

/// Times that the log passes twice. A recovery from before would stop at the first pass.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockStep {
    /// The first one of its segment.
    pub lsn: u64,
    /// The time before it.
    pub high_ms: u64,
    /// The time after it.
    pub low_ms: u64,
}

impl ClockStep {
    /// The step between two consecutive times, if there is one.
    #[must_use]
    pub fn between(lsn: u64, high_ms: u64, low_ms: u64) -> Option<Self> {
        let is_step = low_ms != 0 && high_ms.saturating_sub(low_ms) > MAX_DISORDER_MS;
        is_step.then_some(Self { lsn, high_ms, low_ms })
    }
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
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum LogQuery {
    /// Gives a [`DatabaseStatus`].
    Status,
    /// Gives the result of [`crate::WalArchive::plan_from`].
    Plan {
        /// `None`: the end of the log.
        to_ms: Option<u64>,
        /// `None`: the one that production was on.
        timeline: Option<String>,
        /// `None`: the newest base backup that leads there.
        base: Option<PointId>,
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
    /// Those that also have moments outside the windows.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub branches: Vec<BranchSpan>,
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

/// The later of two consecutive times, or the second one if the clock was set back.
pub(crate) fn advanced(old_ms: u64, new_ms: u64) -> u64 {
    ClockStep::between(0, old_ms, new_ms).map_or(old_ms.max(new_ms), |step| step.low_ms)
}

/// From the beginning of the first period to the end of the last.
pub(crate) fn joined(a: Option<(u64, u64)>, b: Option<(u64, u64)>) -> Option<(u64, u64)> {
    a.into_iter().chain(b).reduce(|a, b| (a.0, advanced(a.1, b.1)))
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

    /// What the catalogue shows of a WAL file without an entry, such as one in an archive of 0.3.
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
                commits: Some((archived_ms, archived_ms)),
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

    /// Records that its one segment was damaged before it was archived.
    pub fn mark_damaged(&mut self) {
        if let [(_, (_, last_record))] = &mut self.segments[..] {
            *last_record = DAMAGED_RECORD;
        }
    }

    /// Such a segment is stored in a run of its own, and counts as missing.
    pub(crate) fn is_damaged(&self) -> bool {
        matches!(self.segments[..], [(_, (_, DAMAGED_RECORD))])
    }

    /// Whether it is one segment that a crashed server has not written to its end.
    pub(crate) fn is_unfinished(&self) -> bool {
        matches!(self.segments[..], [(_, (1.., 0 | INVALID_RECORD))]) && !self.is_opaque()
    }

    /// Whether it is one segment that no recovery gets through.
    pub(crate) fn ends_early(&self) -> bool {
        matches!(self.segments[..], [(_, (_, INVALID_RECORD))])
    }

    /// Whether its records were not read, because their format is unknown. Such a run has the time
    /// of its first file, and no time up to which it is complete. So it is in no window.
    pub(crate) fn is_opaque(&self) -> bool {
        self.first_ms != 0 && self.until_ms == 0
    }

    /// Whether it has that segment as the same server has finished it, with all of its commits.
    pub(crate) fn finishes(&self, rescued: &Self) -> bool {
        (self.system, self.start.timeline) == (rescued.system, rescued.start.timeline)
            && !self.ends_early()
            && self.segment(rescued.start.lsn).is_some_and(|(_, (_, last))| last != 0)
            && rescued.commits.is_none_or(|(_, at_ms)| self.pauses.iter().any(|it| it.0 == at_ms))
    }

    /// This run followed by `next`, if that continues it and there is room.
    #[must_use]
    pub fn extended(&self, next: &Self) -> Option<Self> {
        let fits = self.segments.len() + next.segments.len() <= MAX_RUN_SEGMENTS
            && (self.system, self.segment_bytes) == (next.system, next.segment_bytes)
            && self.is_opaque() == next.is_opaque()
            && !self.is_damaged()
            && !next.is_damaged()
            && next.start == WalPosition { lsn: self.end(), ..self.start };
        let mut pauses = Vec::from_iter(self.pauses_since(0));
        next.continue_pauses(&mut pauses, self.until_ms);
        fits.then(|| Self {
            segments: [&self.segments[..], &next.segments].concat(),
            until_ms: advanced(self.until_ms, next.until_ms),
            steps: self.steps_after(None).chain(next.steps_after(self.commits)).collect(),
            earlier_ms: [&self.earlier_ms[..], &[self.until_ms], &next.earlier_ms].concat(),
            commits: joined(self.commits, next.commits),
            pauses,
            ..self.clone()
        })
    }

    /// One of its segments as a run. It may have fewer commits than it states.
    #[must_use]
    pub fn part(&self, index: usize) -> Option<Self> {
        let is_last = index + 1 == self.segments.len();
        let until_ms = if is_last { self.until_ms } else { *self.earlier_ms.get(index)? };
        let segments = vec![*self.segments.get(index)?];
        let commits = self.commits.map(|it| (it.0, it.1.min(until_ms))).filter(|it| it.0 <= it.1);
        let mut part = Self { segments, until_ms, commits, earlier_ms: Vec::new(), ..self.clone() };
        if let Some(before) = index.checked_sub(1) {
            let since_ms = *self.earlier_ms.get(before)?;
            part.commits = commits.map(|it| (it.0.max(since_ms).min(it.1), it.1));
            part.start.lsn += index as u64 * self.segment_bytes;
            (part.follows, part.first_ms) = (self.segments[before].1, until_ms);
            (part.history, part.promotion) = (Vec::new(), None);
        }
        Some(part)
    }

    /// Its steps, and the one from these earlier commits to its own.
    pub(crate) fn steps_after(
        &self,
        commits: Option<(u64, u64)>,
    ) -> impl Iterator<Item = ClockStep> {
        let own_ms = self.commits.map_or(self.first_ms, |it| it.0);
        let first = commits.and_then(|it| ClockStep::between(self.start.lsn, it.1, own_ms));
        first.into_iter().chain(self.steps.iter().copied())
    }

    /// Adds its pauses to those up to `until_ms`. An open one lasts until its first commit.
    pub(crate) fn continue_pauses(&self, pauses: &mut Vec<(u64, u64)>, until_ms: u64) {
        if let Some(open) = pauses.last_mut().filter(|it| it.1 > until_ms) {
            open.1 = open.1.max(self.commits.map_or(self.until_ms.saturating_add(1), |it| it.0));
        }
        pauses.extend(self.pauses_since(until_ms));
    }

    /// Its pauses from a time on, and up to its end.
    pub(crate) fn pauses_since(&self, since_ms: u64) -> impl Iterator<Item = (u64, u64)> {
        let end_ms = self.until_ms.saturating_add(1);
        let cut = self.pauses.iter().map(move |it| (it.0.max(since_ms), it.1.min(end_ms)));
        cut.filter(|it| it.0 < it.1)
    }

    pub(crate) fn segment(&self, lsn: u64) -> Option<(u64, SegmentLink)> {
        let index = lsn.checked_sub(self.start.lsn)? / self.segment_bytes;
        self.segments.get(usize::try_from(index).ok()?).copied()
    }
}
