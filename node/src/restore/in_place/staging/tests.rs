use parking_lot::Mutex;
use proptest::prelude::*;

use outrider_disk::DiskInfo;
use outrider_hypervisor::FileGrowth;

use super::*;
use crate::pipeline::tests::noise;

const DISK_BYTES: usize = 64 << 10;
const OLD_BYTE: u8 = 0xee;
const ERASED: ByteRange = ByteRange { start: 40 << 10, len: 8 << 10 };

#[derive(Clone)]
struct MemoryDisk {
    info: DiskInfo,
    content: Arc<Mutex<Vec<u8>>>,
    passphrase: Option<&'static [u8]>,
    /// A write at this offset is acknowledged, and has no effect.
    lost_offset: Option<u64>,
    damage: Option<&'static str>,
}

impl MemoryDisk {
    fn new(passphrase: Option<&'static [u8]>) -> Self {
        Self {
            info: DiskInfo::raw(DISK_BYTES as u64),
            content: Arc::new(Mutex::new(vec![OLD_BYTE; DISK_BYTES])),
            passphrase,
            lost_offset: None,
            damage: None,
        }
    }

    fn is_unchanged(&self) -> bool {
        self.content.lock().iter().all(|byte| *byte == OLD_BYTE)
    }
}

impl DiskAccess for MemoryDisk {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        Ok(Box::new(self.clone()))
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        Ok(Box::new(self.clone()))
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        Ok(self.damage.map_or(Soundness::Sound, |damage| Soundness::Damaged(damage.into())))
    }

    fn growth(&self, _data: &RangeSet, _zeros: &RangeSet) -> Result<FileGrowth, DiskError> {
        Ok(FileGrowth { file: PathBuf::new(), bytes: 0 })
    }

    fn passphrase(&self) -> Option<&[u8]> {
        self.passphrase
    }
}

impl ReadDisk for MemoryDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> Result<(), DiskError> {
        buffer.copy_from_slice(&self.content.lock()[offset as usize..][..buffer.len()]);
        Ok(())
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, DISK_BYTES as u64))
    }
}

impl NewDisk for MemoryDisk {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        if self.lost_offset != Some(offset) {
            self.content.lock()[offset as usize..][..bytes.len()].copy_from_slice(bytes);
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<(), DiskError> {
        Ok(())
    }
}

fn data() -> Vec<u8> {
    noise(7, 4096)
}

fn expected_content() -> Vec<u8> {
    let mut content = vec![OLD_BYTE; DISK_BYTES];
    content[..4096].copy_from_slice(&data());
    content[8192..][..4096].copy_from_slice(&data());
    content[ERASED.start as usize..ERASED.end() as usize].fill(0);
    content
}

fn staged(folder: &Path, disk: &MemoryDisk) -> StagedWrite {
    let mut write = StagedWrite {
        log: folder.join("disk.redo"),
        log_salt: disk.passphrase.map(|_| "the salt of this log".to_owned()),
        ..StagedWrite::default()
    };

    let digest = LogDigest::default();
    let mut log = write.create_log(disk, digest.clone()).expect("created");
    log.write_zeroes(ERASED.start, ERASED.len).expect("written");
    for offset in [0, 8192] {
        log.write_at(offset, &data()).expect("written");
    }
    log.finish().expect("durable");

    write.log_bytes = digest.len();
    write.log_checksum = digest.checksum();
    write
}

fn apply(write: &StagedWrite, disk: &MemoryDisk, is_resumed: bool) -> Applied {
    write.apply(disk, "disk".as_ref(), is_resumed).expect("the disk can be written")
}

#[test]
fn the_log_of_an_encrypted_disk_hides_its_data_and_needs_its_passphrase() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = MemoryDisk::new(Some(b"sesame"));
    let write = staged(folder.path(), &disk);

    let log = std::fs::read(&write.log).expect("read");
    let has_piece = |piece: &[u8]| log.windows(piece.len()).filter(|found| *found == piece).count();
    assert_eq!(has_piece(&data()[..16]), 0);
    assert_eq!(has_piece(&log[100..116]), 1, "equal data is encrypted differently");

    let other_key = MemoryDisk { passphrase: Some(b"barley"), ..disk.clone() };
    assert!(matches!(apply(&write, &other_key, true), Applied::Doubtfully(_)));
    assert!(disk.is_unchanged());

    assert_eq!(apply(&write, &disk, true), Applied::Exactly);
    assert!(*disk.content.lock() == expected_content());
}

#[test]
fn a_write_that_the_disk_has_lost_is_found_when_it_is_read_back() {
    for lost_offset in [8192, ERASED.start] {
        let folder = tempfile::tempdir().expect("a folder");
        let disk = MemoryDisk { lost_offset: Some(lost_offset), ..MemoryDisk::new(None) };

        let applied = apply(&staged(folder.path(), &disk), &disk, false);
        let Applied::Doubtfully(doubt) = applied else { panic!("{lost_offset} is not noticed") };
        assert!(doubt.ends_with(&format!("near byte {lost_offset}")), "{doubt}");
    }
}

#[test]
fn an_image_that_is_damaged_after_the_commit_is_not_written() {
    let folder = tempfile::tempdir().expect("a folder");
    let disk = MemoryDisk { damage: Some("two blocks overlap"), ..MemoryDisk::new(None) };

    let applied = apply(&staged(folder.path(), &disk), &disk, true);
    assert_eq!(applied, Applied::Doubtfully("disk is damaged: two blocks overlap".into()));
    assert!(disk.is_unchanged());
}

#[test]
fn a_log_without_a_checksum_has_the_documented_layout() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = folder.path().join("disk.redo");
    let entries: [&[u8]; 7] = [
        &2_u64.to_le_bytes(),
        &3_u64.to_le_bytes(),
        &[1],
        b"abc",
        &6_u64.to_le_bytes(),
        &1_u64.to_le_bytes(),
        &[0],
    ];
    std::fs::write(&log, entries.concat()).expect("written");

    let disk = MemoryDisk::new(None);
    let write = StagedWrite { log, log_bytes: 37, ..StagedWrite::default() };
    assert_eq!(apply(&write, &disk, true), Applied::Exactly);
    assert_eq!(&disk.content.lock()[..8], b"\xee\xeeabc\xee\x00\xee");
}

proptest! {
    #[test]
    fn no_damage_to_a_log_reaches_the_disk_after_a_crash(
        position in prop_oneof![0_usize..60, 0_usize..8243],
        bit in 0_u8..8,
        is_cut_off: bool,
    ) {
        let folder = tempfile::tempdir().expect("a folder");
        let disk = MemoryDisk::new(None);
        let write = staged(folder.path(), &disk);

        let mut log = std::fs::read(&write.log).expect("read");
        log[position] ^= 1 << bit;
        log.truncate(if is_cut_off { position } else { log.len() });
        std::fs::write(&write.log, log).expect("written");

        prop_assert!(matches!(apply(&write, &disk, true), Applied::Doubtfully(_)));
        prop_assert!(disk.is_unchanged());
    }
}
