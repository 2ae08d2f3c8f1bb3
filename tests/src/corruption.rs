//! Damages the files of a stopped storage node, as a power cut or bit rot would.

use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use outrider_format::scan::{Extent, ScannedEntry, scan};
use outrider_format::segment::{self, HEADER_LEN, SegmentHeader, SegmentKind};
use outrider_format::watermark::{self, Watermarks};
use outrider_proto::ids::ChunkId;

/// All segment files below a node's folder, with their headers.
#[must_use]
pub fn segments(folder: &Path) -> Vec<(PathBuf, SegmentHeader)> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
            let path = entry.path();
            if path.is_dir() {
                folders.push(path);
            } else if segment::parse_name(&path).is_some() {
                let mut head = vec![0; HEADER_LEN as usize];
                let read = File::open(&path).and_then(|f| f.read_exact_at(&mut head, 0));
                // A file that is being created has no header yet.
                if let (Ok(()), Ok(header)) = (read, SegmentHeader::decode(&head)) {
                    found.push((path, header));
                }
            }
        }
    }
    found.sort_by(|a, b| a.0.cmp(&b.0));
    found
}

/// Offset and length of a segment's records. `None` if a running node has just sealed the segment,
/// which renames it.
fn records(path: &Path) -> Option<Vec<(u64, u64)>> {
    let file = File::open(path).ok()?;
    let len = file.metadata().expect("a file").len();
    let mut found = Vec::new();
    let extent = Extent { len, watermark: 0 };
    scan(&file, extent, |record| found.push((record.offset, record.head.padded_len())))
        .expect("readable");
    Some(found)
}

/// Ids of all chunks and pages on a node's disk, garbage included. The node may be running.
#[must_use]
pub fn ids(folder: &Path) -> BTreeSet<ChunkId> {
    'again: loop {
        let mut ids = BTreeSet::new();
        for (path, header) in segments(folder) {
            if !matches!(header.kind, SegmentKind::Data | SegmentKind::Pages) {
                continue;
            }
            // The segment was just removed, or sealed and thereby renamed.
            let Ok(file) = File::open(&path) else { continue 'again };
            let len = file.metadata().expect("a file").len();
            let extent = Extent { len, watermark: 0 };
            let visit = |found: ScannedEntry| {
                ids.insert(found.record.id());
            };
            scan(&file, extent, visit).expect("readable");
        }
        return ids;
    }
}

/// Number of records of one kind that a node has written. The node may be running.
#[must_use]
pub fn count(folder: &Path, kind: SegmentKind) -> usize {
    loop {
        let of_kind = segments(folder).into_iter().filter(|(_, header)| header.kind == kind);
        let counted: Option<Vec<usize>> =
            of_kind.map(|(path, _)| records(&path).map(|r| r.len())).collect();
        if let Some(counted) = counted {
            return counted.into_iter().sum();
        }
    }
}

/// Simulates the worst power cut, in which all data that was not known to be durable is lost.
/// Returns the number of lost bytes.
pub fn power_cut(folder: &Path) -> u64 {
    let mut lost = 0;
    for (path, header) in segments(folder) {
        if segment::parse_name(&path).is_none_or(|(_, sealed)| sealed) {
            continue;
        }
        let beside = path.with_file_name(watermark::FILE_NAME);
        let marks = std::fs::read(beside).ok().and_then(|bytes| Watermarks::decode(&bytes));
        let known = marks.and_then(|m| m.lengths.get(&header.number).copied());
        let durable = known.unwrap_or(HEADER_LEN);
        let len = std::fs::metadata(&path).expect("a file").len();
        if len > durable {
            lost += len - durable;
            let file = OpenOptions::new().write(true).open(&path).expect("writable");
            file.set_len(durable).expect("cut");
        }
    }
    lost
}

/// Flips a byte in the middle of every data record. Returns the number of damaged records.
pub fn corrupt_data(folder: &Path) -> usize {
    corrupt(folder, SegmentKind::Data, 0)
}

/// Like [`corrupt_data`], but only for whole chunks of disks. A VM's configuration is smaller, and
/// differs in each recovery point.
pub fn corrupt_disk_chunks(folder: &Path) -> usize {
    corrupt(folder, SegmentKind::Data, 64 << 10)
}

/// Flips a byte in each record of this kind that has at least `least` bytes. The node may be
/// running if it writes nothing.
pub fn corrupt(folder: &Path, kind: SegmentKind, least: u64) -> usize {
    let mut ruined = 0;
    for (path, _) in segments(folder).iter().filter(|(_, h)| h.kind == kind) {
        let file = OpenOptions::new().read(true).write(true).open(path).expect("writable");
        let records = records(path).expect("no segment is sealed now");
        for (offset, len) in records.into_iter().filter(|(_, len)| *len >= least) {
            let at = offset + len / 2;
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).expect("readable");
            file.write_all_at(&[byte[0].wrapping_add(0x41)], at).expect("writable");
            ruined += 1;
        }
    }
    ruined
}

/// Ids of the chunks and pages of which a node has an intact copy. The node may be running.
#[must_use]
pub fn intact_records(folder: &Path) -> BTreeSet<ChunkId> {
    let mut found = BTreeSet::new();
    for (path, header) in segments(folder) {
        // A segment that is being sealed is read at the next attempt.
        let Ok(file) = File::open(&path) else { continue };
        let len = file.metadata().expect("a file").len();
        if matches!(header.kind, SegmentKind::Data | SegmentKind::Pages) {
            let extent = Extent { len, watermark: len };
            let note = |record: ScannedEntry| {
                found.insert(record.record.id());
            };
            scan(&file, extent, note).expect("readable");
        }
    }
    found
}
