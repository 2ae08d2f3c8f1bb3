//! Replays of NTFS logs. No tool of Linux writes such a log, so these tests do; the comparison with logs
//! of Windows is in `src/guest/ntfs/replay/tests.rs`.

use std::sync::Arc;

use outrider_disk::guest::page_files::search;
use outrider_disk::guest::{FileSystem, GuestDisk, Limits};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::images::{MemoryDisk, Node, blank, have, noise, run, text, tree};

const PAGE: usize = 4096;
/// Size of the log in pages, and the bits of an LSN below its lap.
const PAGES: usize = 64;
const BITS: u32 = 20;
/// Operations.
const NOTHING: u16 = 0;
const INITIALIZE_RECORD: u16 = 2;
const UPDATE_RESIDENT: u16 = 7;
const UPDATE_NON_RESIDENT: u16 = 8;
const UPDATE_RUNS: u16 = 9;
const ADD_TO_BLOCK: u16 = 0x0e;
const DELETE_FROM_BLOCK: u16 = 0x0f;
const FORGET: u16 = 0x1b;

fn number(bytes: &[u8], at: usize, len: usize) -> usize {
    bytes[at..at + len].iter().rev().fold(0, |sum, byte| sum << 8 | usize::from(*byte))
}

fn put(bytes: &mut [u8], at: usize, len: usize, number: usize) {
    bytes[at..at + len].copy_from_slice(&number.to_le_bytes()[..len]);
}

/// Exchanges the last bytes of the sectors with the fixups: applies them, or writes them.
fn fixups(mut bytes: Vec<u8>, apply: bool) -> Vec<u8> {
    let at = number(&bytes, 4, 2);
    for i in 1..=bytes.len() / 512 {
        let (end, saved) = (i * 512 - 2, at + 2 * i);
        if !apply {
            bytes.copy_within(end..end + 2, saved);
        }
        let from = if apply { saved } else { at };
        bytes.copy_within(from..from + 2, end);
    }
    bytes
}

fn page(magic: &[u8], fixups_at: usize) -> Vec<u8> {
    let mut page = [magic, &[0; PAGE - 4]].concat();
    put(&mut page, 4, 4, 9 << 16 | fixups_at);
    put(&mut page, fixups_at, 2, 0x0707);
    page
}

/// A volume with a log that begins near the end of its ring.
#[derive(Clone)]
struct Volume {
    bytes: Vec<u8>,
    version: usize,
    /// The pages of the ring with their numbers, and the offset in the last one.
    pages: Vec<(usize, Vec<u8>)>,
    at: usize,
    lap: usize,
    checkpoint: usize,
    /// The last change of the open transaction.
    last: usize,
}

impl Volume {
    fn new(bytes: Vec<u8>, version: usize) -> Self {
        let pages = vec![(PAGES - 1, page(b"RCRD", 40))];
        let mut volume = Self { bytes, version, pages, at: 3000, lap: 2, checkpoint: 0, last: 0 };
        volume.checkpoint = volume.append(2, &[0; 64]);
        volume
    }

    fn append(&mut self, kind: usize, data: &[u8]) -> usize {
        if self.at + 48 > PAGE {
            self.turn();
        }
        let lsn = (self.lap << BITS) + (self.pages.last().expect("a page").0 * PAGE + self.at) / 8;
        let mut record = [&[0; 48], data].concat();
        for (at, value) in [(0, lsn), (16, self.last), (24, data.len()), (32, 24 << 32 | kind)] {
            put(&mut record, at, 8, value);
        }
        record.resize(record.len().next_multiple_of(8), 0);
        for word in record.chunks(8) {
            if self.at == PAGE {
                self.turn();
            }
            let page = &mut self.pages.last_mut().expect("a page").1;
            page[self.at..][..8].copy_from_slice(word);
            put(page, 8, 8, lsn);
            self.at += 8;
        }
        put(&mut self.pages.last_mut().expect("a page").1, 32, 8, lsn);
        lsn
    }

    fn turn(&mut self) {
        let mut next = self.pages.last().expect("a page").0 + 1;
        if next == PAGES {
            (next, self.lap) = (if self.version == 2 { 34 } else { 4 }, self.lap + 1);
        }
        self.pages.push((next, page(b"RCRD", 40)));
        self.at = 64;
    }

    /// Logs a change of the record or block at `place` of the volume.
    fn log(&mut self, place: usize, at: [usize; 2], redo: (u16, &[u8]), undo: (u16, &[u8])) {
        let undo_at = 40 + redo.1.len().next_multiple_of(8);
        let mut data = vec![0; undo_at];
        let fields = [redo.0.into(), undo.0.into(), 40, redo.1.len(), undo_at, undo.1.len(), 24, 1];
        for (i, value) in fields.into_iter().chain(at).chain([place % PAGE / 512]).enumerate() {
            put(&mut data, 2 * i, 2, value);
        }
        put(&mut data, 32, 8, place / PAGE);
        data[40..][..redo.1.len()].copy_from_slice(redo.1);
        self.last = self.append(1, &[&data, undo.1].concat());
    }

    fn commit(&mut self) {
        self.log(0, [0, 0], (FORGET, &[]), (1, &[]));
        self.last = 0;
    }

    /// Takes over the content of files from a newer volume, and logs its records and blocks.
    fn log_changes_to(&mut self, newer: &[u8]) {
        let mut at = 0;
        while at < newer.len() {
            let (len, op) = match &newer[at..at + 4] {
                b"FILE" => (1024, INITIALIZE_RECORD),
                b"INDX" => (PAGE, UPDATE_NON_RESIDENT),
                _ => (1024, NOTHING),
            };
            let bytes = &newer[at..at + len];
            if op == NOTHING {
                self.bytes[at..at + len].copy_from_slice(bytes);
            } else if self.bytes[at..at + len] != *bytes {
                self.log(at, [0, 0], (op, &fixups(bytes.to_vec(), true)), (NOTHING, &[]));
            }
            at += len;
        }
        self.commit();
    }

    /// The place of the record or block with this name, its bytes, and the name's offset in them.
    fn find(&self, magic: &[u8], len: usize, name: &str) -> (usize, Vec<u8>, usize) {
        let name: Vec<u8> = name.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let places =
            (0..self.bytes.len()).step_by(len).filter(|at| self.bytes[*at..].starts_with(magic));
        let mut found = places.filter_map(|place| {
            let bytes = fixups(self.bytes[place..place + len].to_vec(), true);
            let at = bytes.windows(name.len()).position(|bytes| bytes == name)?;
            Some((place, bytes, at))
        });
        found.next().expect("the name is there")
    }

    /// The place of a file's record, the offset of its content's attribute, and that attribute.
    fn content_of(&self, name: &str) -> (usize, usize, Vec<u8>) {
        let (place, record, _) = self.find(b"FILE", 1024, name);
        let mut at = number(&record, 20, 2);
        while number(&record, at, 4) != 0x80 {
            at += number(&record, at + 4, 4);
        }
        (place, at, record[at..][..number(&record, at + 4, 4)].to_vec())
    }

    fn log_place(&self) -> usize {
        let attribute = self.content_of("$LogFile").2;
        let runs = &attribute[number(&attribute, 32, 2)..];
        number(runs, 1 + usize::from(runs[0] & 15), usize::from(runs[0] >> 4)) * PAGE
    }

    /// The volume with its log. The last page is only among the copies.
    fn image(&self) -> Vec<u8> {
        let (mut image, log) = (self.bytes.clone(), self.log_place());
        let mut write = |number: usize, page: Vec<u8>| {
            image[log + number * PAGE..][..PAGE].copy_from_slice(&fixups(page, false));
        };
        let mut restart = page(b"RSTR", 30);
        let minor = 2 - self.version;
        for (at, len, value) in [
            (16, 8, PAGE << 32 | PAGE),
            (24, 6, self.version << 32 | minor << 16 | 48),
            (48, 8, self.checkpoint),
            (64, 8, 64 << 48 | (64 - BITS as usize)),
            (72, 8, PAGES * PAGE),
            (86, 2, 64),
            (120, 8, self.checkpoint),
        ] {
            put(&mut restart, at, len, value);
        }
        write(0, restart);
        let mut pages = self.pages.clone();
        let (number, mut last) = pages.pop().expect("a page");
        let (at, len) = if self.version == 2 { (60, 4) } else { (8, 8) };
        put(&mut last, at, len, number * PAGE);
        write(3, last);
        pages.into_iter().for_each(|(number, page)| write(number, page));
        image
    }
}

fn replayed(image: Vec<u8>) -> Box<dyn FileSystem> {
    let disk =
        GuestDisk::open(Arc::new(MemoryDisk::new(image)), Limits::default()).expect("a disk");
    disk.replayed(&disk.volumes[0]).expect("a file system")
}

/// A volume before and after a file was added.
fn volumes() -> Option<[Vec<u8>; 2]> {
    if !have(&["mkntfs", "ntfscp"]) {
        return None;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (image, source) = (dir.path().join("ntfs.img"), dir.path().join("source"));
    blank(&image, 4);
    run("mkntfs", &["-F", "-q", "-c", "4096", text(&image)]);
    let add = |name: &str, bytes: &[u8]| {
        std::fs::write(&source, bytes).expect("a new file");
        run("ntfscp", &["-q", text(&image), text(&source), name]);
        std::fs::read(&image).expect("the image")
    };
    add("pagefile.sys", &noise(1, 10 * PAGE));
    Some([add("small.txt", b"old"), add("new.bin", &noise(2, 50_000))])
}

/// A volume whose log has complete transactions and an open one.
pub(super) fn sample() -> Option<Vec<u8>> {
    Some(busy(&volumes()?, 1).image())
}

/// A file is added and another one grows. Then a transaction that never ends removes the latter.
fn busy([before, after]: &[Vec<u8>; 2], version: usize) -> Volume {
    let mut volume = Volume::new(before.clone(), version);
    volume.log_changes_to(after);
    let (place, at, _) = volume.content_of("small.txt");
    volume.log(
        place,
        [at, 24],
        (UPDATE_RESIDENT, b"longer than before"),
        (UPDATE_RESIDENT, b"old"),
    );
    volume.commit();
    let (block, bytes, name) = Volume::new(after.clone(), version).find(b"INDX", PAGE, "small.txt");
    let entry = &bytes[name - 82..][..number(&bytes, name - 74, 2)];
    volume.log(place, [at, 24], (UPDATE_RESIDENT, b""), (UPDATE_RESIDENT, b"longer than before"));
    volume.log(block, [0, name - 82], (DELETE_FROM_BLOCK, &[]), (ADD_TO_BLOCK, entry));
    volume
}

#[test]
fn complete_transactions_are_redone_and_the_open_one_is_undone() {
    let Some(volumes) = volumes() else { return };
    for version in [1, 2] {
        let mut volume = busy(&volumes, version);
        let fs = replayed(volume.image());
        assert_eq!(fs.doubt().expect("readable"), None);
        let mut files = tree(&*fs);
        assert!(files[&b"/new.bin"[..]] == Node::File(noise(2, 50_000)));
        let small = files.remove(&b"/small.txt"[..]);
        assert_eq!(small, Some(Node::File(b"longer than before".into())));
        volume.commit();
        assert!(tree(&*replayed(volume.image())) == files, "the removal counts now");
    }
}

#[test]
fn a_log_that_lacks_a_page_is_replayed_up_to_there_and_says_so() {
    let Some(volumes) = volumes() else { return };
    let mut volume = busy(&volumes, 2);
    assert!(volume.pages.len() > 2);
    volume.pages.remove(1);
    let fs = replayed(volume.image());
    assert!(fs.doubt().expect("readable").is_some_and(|doubt| doubt.contains("gap")));
    volume.pages.remove(0);
    let fs = replayed(volume.image());
    assert!(
        fs.doubt().expect("readable").is_some_and(|doubt| doubt.contains("could not be replayed"))
    );
    assert!(tree(&*fs) == tree(&*replayed(volumes[0].clone())));
}

#[test]
fn the_page_file_of_a_running_guest_is_left_out_unless_the_log_moves_it() {
    let Some(volumes) = volumes() else { return };
    let mut volume = busy(&volumes, 2);
    volume.commit();
    let look =
        |volume: &Volume| search(Arc::new(MemoryDisk::new(volume.image())), Limits::default());
    assert_eq!(look(&volume).ranges().total_len(), 10 * PAGE as u64);
    let (place, at, attribute) = volume.content_of("pagefile.sys");
    let within = number(&attribute, 32, 2);
    let mut shorter = attribute[within..].to_vec();
    shorter[1] -= 1;
    volume.log(place, [at, within], (UPDATE_RUNS, &shorter), (UPDATE_RUNS, &attribute[within..]));
    assert_eq!(look(&volume).found.len(), 1, "the change is undone");
    volume.commit();
    let found = look(&volume);
    assert!(found.found.is_empty() && found.kept[0].contains("resizing"), "{found:?}");
}

#[test]
fn no_damage_of_a_log_makes_the_replay_panic() {
    let Some(volumes) = volumes() else { return };
    let rounds =
        std::env::var("OUTRIDER_DAMAGE_ROUNDS").map_or(600, |n| n.parse().expect("a number"));
    let volume = busy(&volumes, 2);
    let (whole, log) = (volume.image(), volume.log_place());
    let pages: Vec<usize> =
        [0, 3].into_iter().chain(volume.pages.iter().map(|page| page.0)).collect();
    let used = pages.iter().flat_map(|page| log + page * PAGE..log + (page + 1) * PAGE);
    let used: Vec<usize> = used.filter(|at| whole[at & !7..][..8] != [0; 8]).collect();
    let mut refused = 0;
    for seed in 0..rounds {
        let (mut random, mut image) = (StdRng::seed_from_u64(seed), whole.clone());
        for _ in 0..random.random_range(1..12) {
            image[used[random.random_range(..used.len())]] =
                [0, 0xff, random.random()][seed as usize % 3];
        }
        refused += usize::from(replayed(image).doubt().map_or(true, |doubt| doubt.is_some()));
    }
    assert!(refused > 0);
}
