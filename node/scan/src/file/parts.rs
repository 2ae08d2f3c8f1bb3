//! Presents a large file to the YARA rules in overlapping parts.

use std::fmt;
use std::sync::OnceLock;

use boreal::memory::{FragmentedMemory, MemoryParams, Region, RegionDescription};
use outrider_disk::RangeSet;
use outrider_files::diff::DiffFile;
use outrider_process::causes::with_causes;

use super::{Deadline, FileScanner};

/// Each part is read with this many bytes of the next one: more than a string can match.
const OVERLAP: u64 = 16 << 10;

/// The parts are described without their overlap, so that a hash of a range sees each byte once.
pub(super) struct FileParts<'a> {
    scanner: &'a FileScanner<'a>,
    file: &'a DiffFile<'a>,
    /// The search for strings skips the parts that lie in a hole. `None` after that search.
    searched_ranges: Option<RangeSet>,
    /// The offset of the current part.
    current: Option<u64>,
    buffered: Option<u64>,
    buffer: Vec<u8>,
    deadline: Deadline,
    failure: &'a OnceLock<String>,
}

impl<'a> FileParts<'a> {
    /// The library ignores a part that cannot be fetched, so the reason goes to `failure`.
    pub(super) fn new(
        scanner: &'a FileScanner<'a>,
        file: &'a DiffFile<'a>,
        deadline: Deadline,
        failure: &'a OnceLock<String>,
    ) -> Result<Self, String> {
        let mut data = RangeSet::single(0, file.size);
        if file.stream.is_none() {
            let file_system = file.volume.file_system().map_err(|error| with_causes(error))?;
            data = file_system.data(file.id).map_err(|error| with_causes(&error))?;
        }

        // A match may begin with the zeros of a hole.
        let mut searched = RangeSet::single(0, 1);
        for range in data.iter() {
            let start = range.start.saturating_sub(OVERLAP);
            searched.insert(start, range.end() - start);
        }
        searched.insert(file.size.saturating_sub(OVERLAP), OVERLAP.min(file.size));

        Ok(Self {
            scanner,
            file,
            searched_ranges: Some(searched),
            current: None,
            buffered: None,
            buffer: Vec::new(),
            deadline,
            failure,
        })
    }

    fn succeeded(&self, result: Result<(), String>) -> Option<()> {
        result.map_err(|reason| self.failure.set(reason)).ok()
    }
}

impl FragmentedMemory for FileParts<'_> {
    fn next(&mut self, _: &MemoryParams) -> Option<RegionDescription> {
        if self.failure.get().is_some() {
            return None;
        }
        self.succeeded(self.deadline.check())?;

        let part_bytes = self.scanner.limits.part_bytes;
        let mut start = self.current.map_or(Some(0), |start| start.checked_add(part_bytes))?;
        if let Some(searched) = &self.searched_ranges {
            let next_data = searched.first_ending_after(start)?.start;
            start = start.max(next_data - next_data % part_bytes);
        }
        if start >= self.file.size {
            return None;
        }

        self.current = Some(start);
        let length = part_bytes.min(self.file.size - start) as usize;
        Some(RegionDescription { start: start as usize, length })
    }

    fn fetch(&mut self, _: &MemoryParams) -> Option<Region<'_>> {
        let start = self.current?;
        if self.buffered != Some(start) {
            let length = (self.scanner.limits.part_bytes + OVERLAP).min(self.file.size - start);
            self.buffered = None;
            self.buffer.resize(length as usize, 0);
            let read = self.scanner.read(self.file, start, &mut self.buffer);
            self.succeeded(read)?;
            self.buffered = Some(start);
        }

        Some(Region { start: start as usize, mem: &self.buffer })
    }

    fn reset(&mut self) {
        self.current = None;
        self.searched_ranges = None;
    }
}

impl fmt::Debug for FileParts<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileParts").field("current", &self.current).finish_non_exhaustive()
    }
}
