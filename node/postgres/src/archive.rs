//! Tells a gap in a WAL archive from its end. PostgreSQL takes any missing file for the end, and then
//! opens the database without the later transactions.

use std::collections::BTreeMap;

use super::files::{WalFile, WalPosition, segment_start};

const DEFAULT_SEGMENT_BYTES: u64 = 16 << 20;

/// A file that recovery needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("WAL file {file} is missing or damaged")]
pub struct WalGap {
    /// Its name.
    pub file: String,
}

/// A recovery point of a WAL archive.
#[derive(Debug, Clone, Copy)]
pub struct ArchivedFile<'p> {
    /// The name of its file.
    pub name: &'p str,
    /// The size of its file, bytes.
    pub size: u64,
    /// Its checkpoint id.
    pub checkpoint: &'p str,
    /// Whether all of its data is in storage.
    pub is_intact: bool,
}

/// The segments and timelines of an archive.
#[derive(Debug)]
pub struct WalArchive {
    segment_bytes: u64,
    timelines: BTreeMap<u32, Timeline>,
    bases: Vec<WalPosition>,
}

#[derive(Debug, Default)]
struct Timeline {
    /// From its history file, if that is intact.
    parent: Option<WalPosition>,
    /// Whether each segment is intact, by its first LSN.
    segments: BTreeMap<u64, bool>,
}

impl<'p> FromIterator<ArchivedFile<'p>> for WalArchive {
    fn from_iter<I: IntoIterator<Item = ArchivedFile<'p>>>(files: I) -> Self {
        let mut archive = Self {
            segment_bytes: DEFAULT_SEGMENT_BYTES,
            timelines: BTreeMap::new(),
            bases: Vec::new(),
        };
        for file in files {
            match file.name.parse() {
                Ok(WalFile::Segment(timeline, high, low)) if file.size.is_power_of_two() => {
                    archive.segment_bytes = file.size;
                    let segments = &mut archive.timelines.entry(timeline).or_default().segments;
                    *segments.entry(segment_start(high, low, file.size)).or_default() |=
                        file.is_intact;
                }
                Ok(WalFile::History(timeline)) => {
                    let parent = &mut archive.timelines.entry(timeline).or_default().parent;
                    *parent = parent
                        .or(WalPosition::from_checkpoint(file.checkpoint)
                            .filter(|_| file.is_intact));
                }
                _ => {}
            }
        }
        archive
    }
}

impl WalArchive {
    /// Adds where base backups begin. The log has come that far, even if archiving had stopped.
    #[must_use]
    pub fn with_bases(self, bases: impl Iterator<Item = WalPosition>) -> Self {
        Self { bases: bases.collect(), ..self }
    }

    /// For a file that has no intact point: succeeds if it lies outside the archived log.
    ///
    /// # Errors
    /// [`WalGap`]: the log continues behind it.
    pub fn check_absent(&self, file: WalFile) -> Result<(), WalGap> {
        match file {
            WalFile::Segment(timeline, high, low) => {
                let lsn = segment_start(high, low, self.segment_bytes);
                let parent = self.timelines.get(&timeline).and_then(|it| it.parent);
                let first = parent.map_or(0, |parent| self.segment_of(parent.lsn));
                if (first..self.end_of(timeline)).contains(&lsn) {
                    return Err(self.missing_segment(timeline, lsn));
                }
            }
            // An archive may begin within a timeline, whose history is then in the base backup.
            WalFile::History(timeline) => {
                let has = |wanted: fn(&u32, &u32) -> bool| {
                    self.timelines.keys().any(|it| wanted(it, &timeline))
                };
                if has(u32::lt) && has(u32::ge) {
                    return Err(missing_history(timeline));
                }
            }
            WalFile::Other => {}
        }
        Ok(())
    }

    /// The first gap on any way from a base backup to the end of the log. `is_due`: the backup is so old
    /// that its own first segment must have been archived.
    #[must_use]
    pub fn first_gap(&self, base: WalPosition, is_due: bool) -> Option<WalGap> {
        if is_due && self.end_of(base.timeline) <= self.segment_of(base.lsn) {
            return Some(self.missing_segment(base.timeline, base.lsn));
        }
        let mut starts = BTreeMap::from([(base.timeline, base.lsn)]);
        for (&number, timeline) in
            self.timelines.iter().filter(|(number, _)| **number > base.timeline)
        {
            let Some(parent) = timeline.parent else { return Some(missing_history(number)) };
            if starts.get(&parent.timeline).is_some_and(|start| *start <= parent.lsn) {
                starts.insert(number, parent.lsn);
            }
        }
        starts.into_iter().find_map(|(number, start)| {
            let is_intact = |lsn: &u64| {
                self.timelines.get(&number).is_some_and(|it| it.segments.get(lsn) == Some(&true))
            };
            let mut needed =
                (self.segment_of(start)..self.end_of(number)).step_by(self.segment_bytes as usize);
            needed.find(|lsn| !is_intact(lsn)).map(|lsn| self.missing_segment(number, lsn))
        })
    }

    /// The end of the segments that a timeline is known to have completed. A child has its own copy of the
    /// segment in which it begins.
    fn end_of(&self, timeline: u32) -> u64 {
        let last = self.timelines.get(&timeline).and_then(|it| it.segments.keys().next_back());
        let reached = self.timelines.values().flat_map(|it| &it.parent).chain(&self.bases);
        let ends = reached.filter(|it| it.timeline == timeline).map(|it| self.segment_of(it.lsn));
        ends.chain(last.map(|lsn| lsn.saturating_add(self.segment_bytes))).max().unwrap_or(0)
    }

    fn segment_of(&self, lsn: u64) -> u64 {
        lsn - lsn % self.segment_bytes
    }

    fn missing_segment(&self, timeline: u32, lsn: u64) -> WalGap {
        let (high, low) = (lsn >> 32, (lsn & u64::from(u32::MAX)) / self.segment_bytes);
        WalGap { file: format!("{timeline:08X}{high:08X}{low:08X}") }
    }
}

fn missing_history(timeline: u32) -> WalGap {
    WalGap { file: format!("{timeline:08X}.history") }
}
