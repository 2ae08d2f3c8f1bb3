//! An NTFS or ext4 image that is changed with the file system's own tools, and the figures of its backups.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;

use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_files::changes::Comparison;
use outrider_files::{GuestSource, OpenedPoint};
use outrider_proto::ids::{ChunkId, DomainId, FabricId, KeyEpoch, WriterId};
use outrider_proto::record::Kind;
use outrider_proto::rpc::FileChanges;
use outrider_proto::seal::{DomainKeys, Key32, Sealer};
use rustix::fs::{XattrFlags, lremovexattr, lsetxattr};
use tempfile::TempDir;

pub(super) const PROGRAMS: [&str; 4] = ["mkntfs", "ntfscp", "mke2fs", "debugfs"];
/// For folders and stubs on NTFS. They need the right to mount.
pub(super) const MOUNT_PROGRAMS: [&str; 2] = ["ntfs-3g", "umount"];
const REPARSE_ATTRIBUTE: &str = "system.ntfs_reparse_data";
/// The tag of Data Deduplication, and eight bytes.
const REPARSE_POINT: &[u8] = b"\x13\0\0\x80\x08\0\0\0anything";
const IMAGE_BYTES: usize = 112 << 20;
const BLOCK_BYTES: usize = 4096;
/// The smallest chunk size, because the images are small.
const CHUNK_BYTES: usize = 64 << 10;

pub(super) struct Volume {
    dir: TempDir,
    pub(super) is_ntfs: bool,
    /// Runs from the first change that needs it to the next backup.
    ntfs_driver: Option<Child>,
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
            ntfs_driver: None,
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
            ntfs_driver: None,
            stored: self.stored.clone(),
            backups: self.backups.clone(),
        }
    }

    pub(super) fn create(&self, name: &str, content: &[u8]) {
        if self.ntfs_driver.is_some() {
            return std::fs::write(self.dir.path().join("mounted").join(name), content)
                .expect("written");
        }
        std::fs::write(self.dir.path().join("content"), content).expect("written");
        match self.is_ntfs {
            true => self.run("ntfscp", &["-q", "image", "content", name]),
            false => self.debugfs(&format!("write content {name}")),
        };
    }

    pub(super) fn create_folder(&mut self, name: &str) {
        if self.is_ntfs {
            return std::fs::create_dir(self.mounted(name)).expect("created");
        }
        self.debugfs(&format!("mkdir {name}"));
    }

    pub(super) fn rename(&mut self, name: &str, new_name: &str) {
        if self.is_ntfs {
            return std::fs::rename(self.mounted(name), self.mounted(new_name)).expect("renamed");
        }
        self.debugfs(&format!("ln {name} {new_name}"));
        self.debugfs(&format!("unlink {name}"));
    }

    pub(super) fn remove(&mut self, name: &str) {
        if self.is_ntfs {
            return std::fs::remove_file(self.mounted(name)).expect("removed");
        }
        self.delete(name);
    }

    /// Leaves what Data Deduplication leaves: a sparse file with a reparse point. It has only these
    /// blocks, by their numbers.
    pub(super) fn make_stub(&mut self, name: &str, size: usize, blocks: &[(usize, &[u8])]) {
        let mut file = File::create(self.mounted(name)).expect("emptied");
        file.set_len(size as u64).expect("sized");
        for (number, block) in blocks {
            file.seek(SeekFrom::Start((number * BLOCK_BYTES) as u64)).expect("sought");
            file.write_all(block).expect("written");
        }
        drop(file);
        lsetxattr(self.mounted(name), REPARSE_ATTRIBUTE, REPARSE_POINT, XattrFlags::empty())
            .expect("a reparse point");
    }

    /// Turns stubs into plain files with their own blocks.
    pub(super) fn remove_reparse_points<'n>(&mut self, names: impl Iterator<Item = &'n str>) {
        for name in names {
            lremovexattr(self.mounted(name), REPARSE_ATTRIBUTE).expect("a stub");
        }
        // The kernel takes them for links until it sees them anew.
        self.unmount();
    }

    /// The path of a file while NTFS is mounted.
    fn mounted(&mut self, name: &str) -> PathBuf {
        let root = self.dir.path().join("mounted");
        if self.ntfs_driver.is_none() {
            std::fs::create_dir_all(&root).expect("a folder");
            let program = outrider_prerequisites::program("ntfs-3g").expect("installed");
            let mut command = Command::new(program);
            command.args(["-o", "no_detach,big_writes", "image", "mounted"]);
            command.current_dir(self.dir.path()).stdout(Stdio::null()).stderr(Stdio::piped());
            let driver = self.ntfs_driver.insert(command.spawn().expect("started"));

            let messages = BufReader::new(driver.stderr.as_mut().expect("piped")).lines();
            let is_mounted = messages.map_while(Result::ok).any(|line| line.contains("Mounted"));
            assert!(is_mounted, "ntfs-3g needs the right to mount with FUSE");
        }
        root.join(name)
    }

    fn unmount(&mut self) {
        if let Some(mut driver) = self.ntfs_driver.take() {
            self.run("umount", &["mounted"]);
            driver.wait().expect("ended");
        }
    }

    /// Frees a file's blocks. NTFS is not mounted for this, so an empty file remains there.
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
        self.unmount();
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

    /// The last backup, and an earlier one by its number from 0, as disks.
    pub(super) fn disks_since(&self, backup: usize) -> [Arc<dyn ReadDisk>; 2] {
        [backup, self.backups.len() - 1].map(|number| self.backups[number].clone() as _)
    }

    pub(super) fn explain_since(&self, backup: usize) -> FileChanges {
        compare(self.disks_since(backup).map(|disk| vec![disk]), |points| points.explain().ok()?)
    }

    pub(super) fn quiet_losses_since(&self, backup: usize) -> FileChanges {
        let disks = self.disks_since(backup).map(|disk| vec![disk]);
        compare(disks, |points| points.find_quiet_losses().ok()?)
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

impl Drop for Volume {
    fn drop(&mut self) {
        self.unmount();
    }
}

/// A disk with these bytes, which must fill whole chunks.
pub(super) fn raw_disk(bytes: &[u8]) -> Arc<dyn ReadDisk> {
    let chunks = bytes.chunks(CHUNK_BYTES).map(Arc::from).collect();
    Arc::new(Snapshot { info: DiskInfo::raw(bytes.len() as u64), chunks })
}

/// Compares an earlier and a later point with these disks.
pub(super) fn compare(
    disks: [Vec<Arc<dyn ReadDisk>>; 2],
    method: impl FnOnce(&Comparison<'_>) -> Option<FileChanges>,
) -> FileChanges {
    let source = |(slot, disk): (usize, _)| GuestSource {
        slot: slot.to_string(),
        name: String::new(),
        disk,
        left_out: RangeSet::new(),
    };
    let [earlier, later] = &disks
        .map(|disks| OpenedPoint::of_sources(disks.into_iter().enumerate().map(source).collect()));
    method(&Comparison { earlier, later, goes_on: &|| true }).expect("readable")
}
