//! The position of a pass over all segments. It is saved, so that a restart does not start the pass
//! again.

use std::path::Path;

use outrider_format::segment::{HEADER_LEN, SegmentNumber};
use outrider_process::io::fs::{self, FsError};
use serde::{Deserialize, Serialize};

use crate::store::gc::SegmentFile;

/// File in the data folder.
const FILE: &str = "scrub";

/// The position and times of a pass.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ScrubPosition {
    /// When this pass started, milliseconds since the Unix epoch.
    pub(crate) began_ms: u64,
    /// Everything before this position has been read.
    pub(crate) segment: u64,
    pub(crate) offset: u64,
    /// Number of bytes read.
    pub(crate) done: u64,
    /// When the last complete pass ended, milliseconds since the Unix epoch; 0: never.
    pub(crate) ended_ms: u64,
}

impl ScrubPosition {
    /// Loads the position from a data folder. If that fails, the pass starts from the beginning.
    pub(crate) fn load(dir: &Path) -> Self {
        let text = std::fs::read_to_string(dir.join(FILE)).ok();
        text.and_then(|text| toml::from_str(&text).ok()).unwrap_or_default()
    }

    /// Saves the position. Blocks.
    pub(crate) fn save(&self, dir: &Path) -> Result<(), FsError> {
        let text = toml::to_string(self).expect("numbers always encode");
        fs::write_atomic(&dir.join(FILE), text.as_bytes())
    }

    /// Starts the next pass.
    pub(crate) fn begin(&mut self, now_ms: u64) {
        *self = Self { began_ms: now_ms, ended_ms: self.ended_ms, ..Self::default() };
    }

    /// The next segment to read and the offset in it; `None` if the pass is complete. `files` are
    /// sorted by number. Segments that have been removed are skipped, because their remaining
    /// records are in later segments.
    pub(crate) fn next(&self, files: &[SegmentFile]) -> Option<(SegmentFile, u64)> {
        let file = files.get(files.partition_point(|file| file.number.0 < self.segment))?;
        let here = file.number == SegmentNumber(self.segment);
        Some((*file, if here { self.offset.max(HEADER_LEN) } else { HEADER_LEN }))
    }

    /// Updates the position after a read. `end` is the offset of the next record in this segment;
    /// `None` if there is none.
    pub(crate) fn read(&mut self, file: SegmentFile, end: Option<u64>, bytes: u64) {
        (self.segment, self.offset) = match end {
            Some(end) => (file.number.0, end),
            None => (file.number.0 + 1, 0),
        };
        self.done += bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(number: u64) -> SegmentFile {
        SegmentFile { number: SegmentNumber(number), sealed: true, len: 1000 }
    }

    #[test]
    fn a_pass_continues_after_a_restart_and_over_segments_that_are_gone() {
        let dir = tempfile::tempdir().expect("a folder");
        let mut place = ScrubPosition::load(dir.path());
        place.begin(7);
        assert_eq!(place.next(&[file(2), file(5)]), Some((file(2), HEADER_LEN)));
        place.read(file(2), Some(600), 536);
        place.save(dir.path()).expect("kept");

        let mut place = ScrubPosition::load(dir.path());
        assert_eq!((place.began_ms, place.done), (7, 536));
        assert_eq!(place.next(&[file(2), file(5)]), Some((file(2), 600)));
        assert_eq!(place.next(&[file(5)]), Some((file(5), HEADER_LEN)), "it was compacted");
        place.read(file(5), None, 10);
        assert_eq!(place.next(&[file(2), file(5)]), None);
        assert_eq!(place.next(&[file(5), file(6)]), Some((file(6), HEADER_LEN)));

        std::fs::write(dir.path().join(FILE), "rubbish").expect("written");
        assert_eq!(ScrubPosition::load(dir.path()), ScrubPosition::default());
    }
}
