//! Compares replays with what Windows wrote. `OUTRIDER_NTFS_PAIRS` names a folder of volumes, as
//! `tests/ntfs-pairs` makes them: `NAME.before` has an open log with all changes that lead to `NAME.after`.

use std::path::{Path, PathBuf};

use super::super::log::{Log, LogFile, State};
use super::super::record::kind;
use super::*;
use crate::RawDisk;
use crate::guest::Limits;
use crate::guest::window::Window;

fn volumes() -> Vec<PathBuf> {
    let folder = std::env::var_os("OUTRIDER_NTFS_PAIRS").expect("OUTRIDER_NTFS_PAIRS is set");
    let all = std::fs::read_dir(folder).expect("a folder").map(|e| e.expect("listed").path());
    let mut found: Vec<_> = all.filter(|p| p.extension().is_some_and(|e| e == "before")).collect();
    assert!(!found.is_empty());
    found.sort();
    found
}

fn open(path: &Path) -> Ntfs {
    let disk = Arc::new(RawDisk::open(path).expect("an image"));
    Ntfs::open(Window::new(disk, Limits { bytes: u64::MAX, time: None })).expect("NTFS")
}

fn history(ntfs: &Ntfs) -> History {
    let file = LogFile::of(ntfs).expect("a log");
    let Ok(State::InUse(restart)) = file.state() else { panic!("the log is not in use") };
    History::read(&Log::open(file, restart).expect("opens")).expect("readable")
}

/// The bytes of the record or block of a change that have a meaning. `None` for a free record.
fn meaning(replay: &Replay<'_>, change: &Change, with_content: bool) -> Option<Vec<u8>> {
    let header = replay.read(change, 0, 8).expect("readable");
    let is_record = header.starts_with(b"FILE");
    if !is_record && !header.starts_with(b"INDX") {
        return None;
    }
    let size = (usize::from(u16_at(&header, 6)) - 1) * SECTOR;
    let mut bytes = replay.read(change, 0, size).expect("readable");
    fix_up(&mut bytes).expect("whole");
    if !is_record {
        let (first, used) = (u32_at(&bytes, 24) as usize, u32_at(&bytes, 28) as usize);
        return Some(bytes[24 + first..24 + used].to_vec());
    }
    if u16_at(&bytes, 22) & 1 == 0 {
        return None;
    }
    let mut meant = bytes[16..20].to_vec();
    let mut at = usize::from(u16_at(&bytes, 20));
    while u32_at(&bytes, at) != u32::MAX {
        let attribute = &bytes[at..][..u32_at(&bytes, at + 4) as usize];
        assert!(!attribute.is_empty(), "the record of change {:#x} has no end", change.lsn);
        // Without the padding after its value or its runs.
        let mut end = usize::from(u16_at(attribute, 20)) + u32_at(attribute, 16) as usize;
        if attribute[8] != 0 {
            end = u16_at(attribute, 32).into();
            while attribute[end] != 0 {
                end += 1 + usize::from((attribute[end] & 15) + (attribute[end] >> 4));
            }
        }
        // The content of a small file is not in the log.
        if u32_at(attribute, 0) == kind::DATA && attribute[8] == 0 && !with_content {
            end = u16_at(attribute, 20).into();
        }
        meant.extend(&attribute[..14]);
        meant.extend(&attribute[if with_content { 14 } else { 16 }..end]);
        at += attribute.len();
    }
    Some(meant)
}

fn structures(changes: &[Change]) -> Vec<&Change> {
    let of_structure =
        |c: &&Change| matches!(c.redo.target(), Some(Target::Record | Target::Block));
    let by_place: BTreeMap<_, _> =
        changes.iter().filter(of_structure).map(|c| ((c.clusters[0], c.offset), c)).collect();
    by_place.into_values().collect()
}

#[test]
#[ignore = "needs volumes that Windows wrote"]
fn a_replay_writes_what_windows_wrote() {
    let mut wrong = 0;
    for path in volumes() {
        let (before, after) = (open(&path), open(&path.with_extension("after")));
        let history = history(&before);
        let ours = Replay::of(&before, &history).unwrap_or_else(|e| panic!("{path:?}: {e}"));
        let as_it_is = |ntfs| Replay { ntfs, history: &history, sectors: Sectors::new() };
        let (old, new) = (as_it_is(&before), as_it_is(&after));
        let all = structures(&history.changes);
        let is_new = |c| meaning(&old, c, true) != meaning(&new, c, true);
        let changed = all.iter().filter(|change| is_new(change)).count();
        for change in &all {
            let [ours, theirs] = [&ours, &new].map(|of| meaning(of, change, !is_new(change)));
            if ours != theirs {
                println!("{:#x}\n{ours:02x?}\n{theirs:02x?}", change.lsn);
                wrong += 1;
            }
        }
        let (changes, all) = (history.changes.len(), all.len());
        println!(
            "{path:?}: {changes} changes of {all} records and blocks; the disk lacks {changed}"
        );
    }
    assert_eq!(wrong, 0);
}

#[test]
#[ignore = "needs volumes that Windows wrote"]
fn a_transaction_that_is_cut_off_leaves_nothing() {
    let (mut cuts, mut wrong) = (0, 0);
    for path in volumes() {
        let before = open(&path);
        let mut history = history(&before);
        // The disk never has a change that the log lacks.
        let disk = Replay { ntfs: &before, history: &history, sectors: Sectors::new() };
        let is_stored = |c: &&Change| disk.read(c, 0, 16).is_ok_and(|h| u64_at(&h, LSN) == c.lsn);
        let stored = history.changes.iter().rfind(is_stored).map_or(0, |change| change.lsn);
        let stored = stored.max(history.start);
        while history.changes.pop().is_some_and(|change| change.lsn > stored) {
            let undone = history.to_undo().expect("complete");
            let Some(first) = undone.last().map(|change| change.lsn) else { continue };
            let begin = history.changes.partition_point(|change| change.lsn < first);
            // Other transactions must not be in between, nor a part that stays.
            if first <= stored || undone.len() != history.changes.len() - begin {
                continue;
            }
            let cut = lasting(&before, &history, &history.changes[begin..]);
            let transaction = history.changes.split_off(begin);
            let never = lasting(&before, &history, &transaction);
            if cut != never {
                println!(
                    "{path:?}: {} changes from {first:#x}\n{cut:02x?}\n{never:02x?}",
                    transaction.len()
                );
                wrong += 1;
            }
            history.changes.extend(transaction);
            cuts += 1;
        }
    }
    println!("{cuts} cuts");
    assert!(cuts > 0 && wrong == 0, "{wrong} cuts leave something");
}

/// The records and blocks of a transaction after a replay, without the blocks that it creates: these
/// are unused again if it is undone.
fn lasting(ntfs: &Ntfs, history: &History, transaction: &[Change]) -> Vec<Option<Vec<u8>>> {
    let replay = Replay::of(ntfs, history).expect("replayed");
    let is_created = |block: &&Change| {
        let creates = |c: &Change| c.redo.op == op::UPDATE_NON_RESIDENT && c.redo.creates();
        transaction.iter().any(|c| creates(c) && c.clusters == block.clusters)
    };
    let old = structures(transaction).into_iter().filter(|change| !is_created(change));
    // Windows changes times and sizes in memory before it logs them, so the values that it logs as
    // the old ones may be newer than the last that it logged. Only the length of those is compared.
    let values = [op::UPDATE_RESIDENT, op::UPDATE_NAME_IN_ROOT, op::UPDATE_NAME_IN_BLOCK];
    let compared = |structure: &Change| {
        let mut meant = meaning(&replay, structure, false)?;
        let is_same =
            |c: &&Change| (&c.clusters, c.offset) == (&structure.clusters, structure.offset);
        if transaction.iter().filter(is_same).any(|c| values.contains(&c.redo.op)) {
            meant.fill(0);
        }
        Some(meant)
    };
    old.map(compared).collect()
}
