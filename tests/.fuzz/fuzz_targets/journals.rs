//! Replays the journal of an ext, NTFS or XFS file system after changing some of its bytes. The
//! first byte selects the image. Each change has six bytes: the sector, the offset in it, two values.
//!
//! The images are too large to be inputs; `node/disk/tests/guest/damage.rs` writes them.
#![no_main]

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use libfuzzer_sys::fuzz_target;
use outrider_disk::RawDisk;
use outrider_disk::block_file::ByteSource;
use outrider_disk::guest::{GuestDisk, Limits};
use outrider_disk::inspect::{SparseFile, inspect_guest};
use outrider_fuzz::{repository, write_seeds};

const SECTOR: usize = 512;
const LIMITS: Limits = Limits { bytes: 32 << 20, time: Some(Duration::from_secs(20)) };

/// Each image with the sectors of its journal.
static IMAGES: LazyLock<[(Vec<u8>, Vec<usize>); 3]> =
    LazyLock::new(|| ["ext", "ntfs", "xfs"].map(load));

fuzz_target!(init: write_seeds("journals", (0..3).map(|image| vec![image; 7])), |input: &[u8]| {
    let Some((image, changes)) = input.split_first() else { return };
    let (bytes, sectors) = &IMAGES[usize::from(*image) % IMAGES.len()];
    let change = |&[a, b, c, d, first, second]: &[u8; 6]| {
        let sector = sectors[usize::from(u16::from_le_bytes([a, b])) % sectors.len()];
        let at = sector * SECTOR + usize::from(u16::from_le_bytes([c, d])) % (SECTOR - 1);
        [(at, first), (at + 1, second)]
    };
    let changes = changes.as_chunks().0.iter().flat_map(change).collect();
    inspect_guest(Arc::new(ChangedImage { bytes, changes }), LIMITS);
});

struct ChangedImage {
    bytes: &'static Vec<u8>,
    changes: Vec<(usize, u8)>,
}

impl ByteSource for ChangedImage {
    fn size(&self) -> io::Result<u64> {
        self.bytes.size()
    }

    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.bytes.read_exact_at(offset, buf)?;
        for (at, value) in &self.changes {
            if let Some(byte) = buf.get_mut(at.wrapping_sub(offset as usize)) {
                *byte = *value;
            }
        }
        Ok(())
    }
}

/// Remembers which sectors are read.
struct WatchedImage(Vec<u8>, Mutex<BTreeSet<usize>>);

impl ByteSource for WatchedImage {
    fn size(&self) -> io::Result<u64> {
        self.0.size()
    }

    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let sectors = offset as usize / SECTOR..(offset as usize + buf.len()).div_ceil(SECTOR);
        self.1.lock().expect("no panic").extend(sectors);
        self.0.read_exact_at(offset, buf)
    }
}

/// The journal is what a replay reads, without the sectors that have a single value.
fn load(name: &str) -> (Vec<u8>, Vec<usize>) {
    let encoded = std::fs::read(repository(&format!("tests/.fuzz/corpus/journal-images/{name}")));
    let file = SparseFile::decode(&encoded.expect("see \"Fuzzing\" in docs/internals/testing.md"));
    let mut bytes = vec![0; file.len() as usize];
    file.read_exact_at(0, &mut bytes).expect("within the file");
    let image = Arc::new(WatchedImage(bytes.clone(), Mutex::default()));
    let raw = RawDisk::from_source(name.into(), image.clone()).expect("a disk");
    let disk = GuestDisk::open(Arc::new(raw), LIMITS).expect("a volume");
    let replayed = disk.replayed(&disk.volumes[0]).expect("a file system");
    assert_eq!(replayed.doubt().expect("readable"), None, "the journal of {name} is replayed");
    let read = std::mem::take(&mut *image.1.lock().expect("no panic"));
    let is_used = |n: &usize| bytes[n * SECTOR..][4..SECTOR].windows(2).any(|two| two[0] != two[1]);
    let sectors = read.into_iter().filter(is_used).collect();
    (bytes, sectors)
}
