//! What outlasts the end of a scanning process: which files are done, and which one has ended it.
//!
//! The files of a scan are numbered in the order of the comparison, which is the same in each
//! attempt. When a process ends, the files that it was scanning become suspects. The next attempt
//! scans each suspect alone, and one that ends that process too is given up.

use std::collections::BTreeMap;
use std::ops::Range;

use outrider_disk::RangeSet;
use serde::{Deserialize, Serialize};

/// The state of one point's scan, without anything that a guest has chosen.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Journal {
    /// The numbers depend on it. `None` before the first attempt.
    has_baseline: Option<bool>,
    /// The files that were read completely and match nothing. All others are scanned again.
    #[serde(with = "ranges")]
    clean: RangeSet,
    #[serde(with = "ranges")]
    suspects: RangeSet,
    /// With the reason.
    given_up: BTreeMap<u64, String>,
    open_runs: Vec<Range<u64>>,
}

/// A step of a scan.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the variants describe their fields")]
pub enum JournalEvent {
    /// The comparison begins, with or without the baseline.
    Started { has_baseline: bool },
    /// A thread begins to scan these files.
    Begun(Range<u64>),
    /// It has finished them. They are clean if all were read and none matches.
    Finished { files: Range<u64>, are_clean: bool },
}

/// What an attempt does with a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Treatment<'a> {
    Scan,
    ScanAlone,
    Clean,
    GivenUp(&'a str),
}

impl Journal {
    /// Applies an event of the running attempt.
    pub fn record(&mut self, event: JournalEvent) {
        match event {
            JournalEvent::Started { has_baseline } => {
                if self.has_baseline != Some(has_baseline) {
                    *self = Self { has_baseline: Some(has_baseline), ..Self::default() };
                }
            }
            JournalEvent::Begun(files) => self.open_runs.push(files),
            JournalEvent::Finished { files, are_clean } => {
                self.open_runs.retain(|run| *run != files);
                if are_clean {
                    self.clean.insert(files.start, files.end - files.start);
                }
            }
        }
    }

    /// Whether a file is being scanned.
    #[must_use]
    pub fn is_scanning(&self) -> bool {
        !self.open_runs.is_empty()
    }

    /// Prepares the next attempt after the process has ended. `reason` is a clause about the file
    /// that is to blame, if one is.
    pub fn blame(&mut self, reason: &str) {
        match &std::mem::take(&mut self.open_runs)[..] {
            [run] if self.suspects.contains(run.start) => {
                self.given_up.insert(run.start, reason.to_owned());
            }
            runs => {
                for run in runs {
                    self.suspects.insert(run.start, run.end - run.start);
                }
            }
        }
    }

    pub(super) fn has_given_up_baseline(&self) -> bool {
        self.has_baseline == Some(false)
    }

    pub(super) fn treatment(&self, file: u64) -> Treatment<'_> {
        match self.given_up.get(&file) {
            Some(reason) => Treatment::GivenUp(reason),
            None if self.clean.contains(file) => Treatment::Clean,
            None if self.suspects.contains(file) => Treatment::ScanAlone,
            None => Treatment::Scan,
        }
    }
}

mod ranges {
    use outrider_disk::{ByteRange, RangeSet};
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(set: &RangeSet, to: S) -> Result<S::Ok, S::Error> {
        to.collect_seq(set.iter().map(|range| (range.start, range.len)))
    }

    pub(super) fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<RangeSet, D::Error> {
        let pairs = Vec::<(u64, u64)>::deserialize(from)?;
        Ok(pairs.into_iter().map(|(start, len)| ByteRange::new(start, len)).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_given_up_only_after_it_has_ended_a_process_alone() {
        let mut journal = Journal::default();
        journal.record(JournalEvent::Started { has_baseline: true });
        for (files, are_clean) in [(0..2, true), (2..4, false)] {
            journal.record(JournalEvent::Begun(files.clone()));
            journal.record(JournalEvent::Finished { files, are_clean });
        }
        journal.record(JournalEvent::Begun(4..5));
        journal.blame("first");
        assert_eq!(journal.treatment(4), Treatment::ScanAlone);

        journal.record(JournalEvent::Started { has_baseline: true });
        journal.record(JournalEvent::Begun(4..5));
        journal.blame("second");
        let text = serde_json::to_string(&journal).expect("JSON");
        let mut journal: Journal = serde_json::from_str(&text).expect("a journal");
        assert_eq!(
            [1, 2, 4, 5].map(|file| journal.treatment(file)),
            [Treatment::Clean, Treatment::Scan, Treatment::GivenUp("second"), Treatment::Scan]
        );

        journal.record(JournalEvent::Started { has_baseline: false });
        assert_eq!([1, 4].map(|file| journal.treatment(file)), [Treatment::Scan, Treatment::Scan]);
    }
}
