//! Finds the segments that a stopped store has had, and that are not in its folder.
//!
//! Compaction takes a segment out of the watermarks and the index before it removes the file.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use outrider_format::medium::Medium;
use outrider_format::segment::{self, SegmentNumber};
use outrider_format::watermark::Watermarks;

use super::binding::Binding;
use crate::index::{IndexError, LsmTable};

const INDEX_CACHE_BYTES: u64 = 8 << 20;

/// The result of [`find`].
#[derive(Debug)]
pub struct MissingSegments {
    /// The files that should exist.
    pub paths: Vec<PathBuf>,
    /// Why more may be missing.
    pub doubts: Vec<String>,
}

/// Compares the `listed` segment files of a data folder with its watermarks and its index.
#[must_use]
pub fn find(data_dir: &Path, listed: &[PathBuf]) -> MissingSegments {
    let folder = data_dir.join("segments");
    let mut doubts = Vec::new();
    let marks = Watermarks::read(&Medium::default(), &folder).ok().flatten().unwrap_or_else(|| {
        doubts.push("the file WATERMARKS cannot be read".to_owned());
        Watermarks::default()
    });

    let mut expected: BTreeSet<SegmentNumber> = marks.lengths.keys().copied().collect();
    match indexed_segments(&data_dir.join("index")) {
        Ok(numbers) => expected.extend(numbers),
        Err(IndexError(reason)) => doubts.push(format!("the index cannot be read ({reason})")),
    }
    for (number, _) in listed.iter().filter_map(|path| segment::parse_name(path)) {
        expected.remove(&number);
    }

    let path_of = |number| segment::path(&folder, number, !marks.lengths.contains_key(&number));
    MissingSegments { paths: expected.into_iter().map(path_of).collect(), doubts }
}

fn indexed_segments(index_dir: &Path) -> Result<Vec<SegmentNumber>, IndexError> {
    if !index_dir.is_dir() {
        return Err(IndexError("it is not in this folder".to_owned()));
    }
    // Opening it may create files, which the node has to be able to write.
    #[cfg(unix)]
    {
        use std::os::unix::fs::MetadataExt;

        let user = rustix::process::geteuid().as_raw();
        if index_dir.metadata().is_ok_and(|metadata| metadata.uid() != user) {
            return Err(IndexError("run this command as the user who owns it".to_owned()));
        }
    }

    Binding(&LsmTable::open(index_dir, INDEX_CACHE_BYTES)?).segments()
}
