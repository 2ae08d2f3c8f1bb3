//! An NTFS or ext4 image that is changed with the file system's own tools, and the figures of its backups.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::process::Command;
use std::sync::Arc;

use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_files::{GuestSource, Volumes};
use outrider_proto::ids::{ChunkId, DomainId, FabricId, KeyEpoch, WriterId};
use outrider_proto::record::Kind;
use outrider_proto::rpc::FileChanges;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tempfile::TempDir;

pub(super) const PROGRAMS: [&str; 4] = ["mkntfs", "ntfscp", "mke2fs", "debugfs"];
const IMAGE_BYTES: usize = 112 << 20;
const BLOCK_BYTES: usize = 4096;
/// The smallest chunk size, because the images are small.
const CHUNK_BYTES: usize = 64 << 10;

pub(super) struct Volume {
    dir: TempDir,
    is_ntfs: bool,
    /// The chunks of all backups so far.
    stored: HashMap<ChunkId, Arc<[u8]>>,
    backups: Vec<Arc<Snapshot>>,
}

/// The image at one backup.
struct Snapshot {
    info: DiskInfo,
    chunks: Vec<Arc<[u8]>>,
}

impl ReadDisk for Snapshot {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, offset: u64, mut buf: &mut [u8]) -> Result<(), DiskError> {
        let mut at = usize::try_from(offset).expect("small");
        while !buf.is_empty() {
            at += buf.write(&self.chunks[at / CHUNK_BYTES][at % CHUNK_BYTES..]).expect("memory");
        }
        Ok(())
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, self.info.size))
    }
}

impl Volume {
    pub(super) fn format(is_ntfs: bool) -> Self {
        let volume = Self {
            dir: tempfile::tempdir().expect("a folder"),
            is_ntfs,
            stored: [].into(),
            backups: Vec::new(),
        };
        let image = File::create(volume.dir.path().join("image")).expect("created");
        image.set_len(IMAGE_BYTES as u64).expect("sized");
        match is_ntfs {
            true => volume.run("mkntfs", &["-F", "-Q", "-q", "-c", "4096", "image"]),
            false => volume.run("mke2fs", &["-F", "-q", "-t", "ext4", "-b", "4096", "image"]),
        };
        volume
    }

    pub(super) fn fork(&self) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::copy(self.dir.path().join("image"), dir.path().join("image")).expect("copied");
        Self {
            dir,
            is_ntfs: self.is_ntfs,
            stored: self.stored.clone(),
            backups: self.backups.clone(),
        }
    }

    pub(super) fn create(&self, name: &str, content: &[u8]) {
        std::fs::write(self.dir.path().join("content"), content).expect("written");
        match self.is_ntfs {
            true => self.run("ntfscp", &["-q", "image", "content", name]),
            false => self.debugfs(&format!("write content {name}")),
        };
    }

    /// Frees a file's blocks. The NTFS tools cannot unlink, so an empty file remains there.
    pub(super) fn delete(&self, name: &str) {
        match self.is_ntfs {
            true => self.create(name, &[]),
            false => drop(self.debugfs(&format!("rm {name}"))),
        }
    }

    /// Replaces a file's content, in the blocks that it has, with as many bytes.
    pub(super) fn overwrite(&self, name: &str, content: &[u8]) {
        if self.is_ntfs {
            return self.create(name, content);
        }
        let extents = self.debugfs(&format!("dump_extents -l {name}")).replace(['/', '-'], " ");
        let image = File::options().write(true).open(self.dir.path().join("image"));
        let (mut image, mut written) = (image.expect("opened"), 0);
        for line in extents.lines().skip(1) {
            let numbers: Vec<usize> =
                line.split_whitespace().filter_map(|n| n.parse().ok()).collect();
            let [.., first, last, physical, _, _] = numbers[..] else { panic!("{extents}") };
            let part = &content[first * BLOCK_BYTES..content.len().min((last + 1) * BLOCK_BYTES)];
            image.seek(SeekFrom::Start((physical * BLOCK_BYTES) as u64)).expect("sought");
            image.write_all(part).expect("written");
            written += part.len();
        }
        assert_eq!(written, content.len(), "{extents}");
    }

    /// Deduplicates and seals the image as an agent does. Returns the new bytes before and after.
    pub(super) fn back_up(&mut self) -> (u64, u64) {
        let keys = DomainKeys {
            domain: DomainId::from_bytes([1; 16]),
            id_key: Key32([2; 32]),
            data_keys: [(KeyEpoch(1), Key32([3; 32]))].into(),
            current: KeyEpoch(1),
        };
        let sealer =
            Sealer::new(Arc::new(keys), WriterId::of(FabricId::from_bytes([4; 16]), "hv1"));
        let mut image = File::open(self.dir.path().join("image")).expect("opened");
        let mut chunk = vec![0; CHUNK_BYTES];
        let zeros = || vec![Arc::from(&chunk[..]); IMAGE_BYTES / CHUNK_BYTES];
        let mut chunks = self.backups.last().map_or_else(zeros, |last| last.chunks.clone());
        let (mut plain, mut sent) = (0, 0);
        for known in &mut chunks {
            image.read_exact(&mut chunk).expect("read");
            if **known == *chunk {
                continue;
            }
            *known =
                Arc::clone(self.stored.entry(sealer.chunk_id(&chunk)).or_insert_with_key(|id| {
                    plain += chunk.len() as u64;
                    sent += sealer.seal(Kind::Data, *id, &[], &chunk).expect("sealed").bytes().len()
                        as u64;
                    chunk[..].into()
                }));
        }
        self.backups.push(Arc::new(Snapshot { info: DiskInfo::raw(IMAGE_BYTES as u64), chunks }));
        (plain, sent)
    }

    /// Compares the files of the last backup with those of an earlier one, by its number from 0.
    pub(super) fn compare_with(&self, backup: usize) -> FileChanges {
        let [before, after] = [backup, self.backups.len() - 1].map(|number| {
            let disk = self.backups[number].clone();
            Volumes::open(vec![GuestSource {
                slot: String::new(),
                name: String::new(),
                disk,
                left_out: RangeSet::new(),
            }])
        });
        outrider_files::changes::compare(&before, &after, &|_, _| false, &|| true)
            .expect("readable")
    }

    fn debugfs(&self, command: &str) -> String {
        self.run("debugfs", &["-w", "-R", command, "image"])
    }

    fn run(&self, program: &str, args: &[&str]) -> String {
        let path = outrider_prerequisites::program(program).expect("installed");
        let ran = Command::new(path).args(args).current_dir(self.dir.path()).output().expect("ran");
        let errors = String::from_utf8_lossy(&ran.stderr);
        // `debugfs` prints its version, then its errors, and always succeeds.
        let has_failed =
            !ran.status.success() || program == "debugfs" && errors.lines().count() > 1;
        assert!(!has_failed, "{program} {args:?}: {errors}");
        String::from_utf8_lossy(&ran.stdout).into_owned()
    }
}

#[test]
fn renamed_and_new_files_are_judged_by_their_content() {
    if !outrider_prerequisites::have(&PROGRAMS) {
        return;
    }
    const BYTES: usize = 64 << 10;
    let (mut volume, text, mut noise) = (Volume::format(false), vec![b't'; BYTES], vec![0; BYTES]);
    StdRng::seed_from_u64(1).fill_bytes(&mut noise);
    volume.create("moved", &text);
    volume.create("locked", &text);
    volume.back_up();
    volume.overwrite("locked", &[&noise[..BLOCK_BYTES], &text[BLOCK_BYTES..]].concat());
    for name in ["moved", "locked"] {
        volume.debugfs(&format!("ln {name} {name}.new"));
        volume.debugfs(&format!("unlink {name}"));
    }
    volume.create("download", &noise);
    volume.back_up();
    let found = volume.compare_with(0);
    let figures = [found.encrypted_bytes, found.replaced_bytes, found.random_bytes];
    assert_eq!(figures.map(|bytes| bytes / BYTES as u64), [1, 0, 1], "{found:?}");
}

#[test]
fn beside_an_unreadable_volume_only_incompressible_data_is_harmless() {
    const BYTES: usize = 64 << 10;
    if !outrider_prerequisites::have(&PROGRAMS) {
        return;
    }
    let mut noise = vec![0; BYTES];
    StdRng::seed_from_u64(1).fill_bytes(&mut noise);

    let mut volume = Volume::format(false);
    volume.create("table", &vec![b'a'; BYTES]);
    volume.back_up();
    volume.overwrite("table", &vec![b'b'; BYTES]);
    volume.create("log", &vec![b'l'; BYTES]);
    volume.create("download", &noise);
    volume.back_up();

    let unreadable = Arc::new(Snapshot {
        info: DiskInfo::raw(16 * CHUNK_BYTES as u64),
        chunks: vec![Arc::from(noise); 16],
    });
    let source = |disk: Arc<Snapshot>| GuestSource {
        slot: String::new(),
        name: String::new(),
        disk,
        left_out: RangeSet::new(),
    };
    let [before, after] = [0, 1].map(|number| {
        Volumes::open(vec![source(volume.backups[number].clone()), source(unreadable.clone())])
    });
    let found = outrider_files::changes::compare(&before, &after, &|_, _| false, &|| true);

    assert_eq!(found.expect("readable").harmless_bytes, BYTES as u64);
    assert_eq!(volume.compare_with(0).harmless_bytes, 3 * BYTES as u64);
}
