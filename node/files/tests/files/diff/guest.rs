//! Changes a mounted file system at random, and reads it through its driver.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use outrider_disk::guest::FileKind;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{XattrFlags, lgetxattr, lremovexattr, setxattr};

use crate::made::noise;

/// The driver of NTFS shows an alternate stream as an extended attribute.
const STREAMS: [&str; 2] = ["Zone.Identifier", "hidden"];

/// A file, or an alternate stream.
#[derive(Clone)]
pub(super) struct Item {
    pub(super) kind: FileKind,
    /// Or the target of a link.
    pub(super) content: Vec<u8>,
    /// The number of its creation, and its stream.
    pub(super) identity: (u64, &'static str),
}

/// By path.
pub(super) type Snapshot = BTreeMap<String, Item>;

pub(super) struct Guest {
    root: PathBuf,
    is_ntfs: bool,
    random: StdRng,
    /// The number of the last creation of each inode.
    creations: HashMap<u64, u64>,
    counter: u64,
}

impl Guest {
    pub(super) fn new(root: &Path, is_ntfs: bool, seed: u64) -> Self {
        let random = StdRng::seed_from_u64(seed);
        Self { root: root.to_owned(), is_ntfs, random, creations: HashMap::new(), counter: 0 }
    }

    /// Creates directories, one of which needs several blocks, and files in them.
    pub(super) fn install(&mut self) {
        for name in ["many", "packed", "docs", "docs/old"] {
            self.create_directory(&self.root.join(name));
        }
        if self.is_ntfs {
            let compressed = 0x810_u32.to_be_bytes();
            let folder = self.root.join("packed");
            setxattr(folder, "system.ntfs_attrib_be", &compressed, XattrFlags::empty())
                .expect("set");
        }

        for (folder, count) in [("many", 120), ("packed", 30), ("docs", 15), ("docs/old", 15)] {
            for _ in 0..count {
                let path = self.new_name(&self.root.join(folder));
                self.create_file(&path);
            }
        }
    }

    pub(super) fn work(&mut self, steps: usize) {
        for _ in 0..steps {
            let paths = self.paths();
            let mut pick = |wanted: fn(&fs::Metadata) -> bool| {
                let found = Vec::from_iter(paths.iter().filter(|(_, about)| wanted(about)));
                found.choose(&mut self.random).expect("there is one").0.clone()
            };
            let file = pick(fs::Metadata::is_file);
            let directory = pick(fs::Metadata::is_dir);
            let any = pick(|_| true);

            if self.random.random_bool(0.5) {
                self.change_content(&file, &any);
            } else {
                self.change_names(&file, &directory, &any);
            }
        }
    }

    fn change_content(&mut self, path: &Path, any: &Path) {
        let mut content = fs::read(path).expect("readable");
        let file = File::options().write(true).open(path).expect("writable");
        let offset = self.random.random_range(0..content.len().max(1));
        let data = self.data();

        match self.random.random_range(0..9) {
            // The driver of NTFS can only append to a compressed file, or write it again.
            0..=2 if !content.is_empty() => {
                content[offset] ^= 1;
                if is_compressed(path) {
                    fs::write(path, &content)
                } else {
                    file.write_all_at(&content[offset..=offset], offset as u64)
                }
            }
            3 => file.write_all_at(&data, content.len() as u64),
            4 => fs::write(path, &content),
            5 if !is_compressed(path) => file.write_all_at(&data, content.len() as u64 + 300_000),
            6 if !is_compressed(path) => file.set_len(offset as u64 * 2),
            7 | 8 if self.is_ntfs => {
                self.change_stream(if any.is_symlink() { path } else { any });
                Ok(())
            }
            _ => file.set_permissions(fs::Permissions::from_mode(0o700)),
        }
        .expect("changed");

        // Times that say nothing, or the opposite of the truth.
        let seconds = if self.random.random_bool(0.7) { 0 } else { self.counter };
        file.set_modified(time(seconds)).expect("forged");
    }

    fn change_stream(&mut self, path: &Path) {
        let name = format!("user.{}", STREAMS.choose(&mut self.random).expect("two"));
        if self.random.random_bool(0.3) && lremovexattr(path, &name).is_ok() {
            return;
        }

        // It also keeps its length.
        let len = *[20, 9000].choose(&mut self.random).expect("two");
        setxattr(path, &name, &noise(self.random.random(), len), XattrFlags::empty()).expect("set");
    }

    fn change_names(&mut self, file: &Path, directory: &Path, any: &Path) {
        let new = self.new_name(directory);
        match self.random.random_range(0..11) {
            0 => self.create_file(&new),
            1 => self.create_directory(&new),
            2 => self.create_link(&new),
            3 => fs::hard_link(file, new).expect("linked"),
            4 => fs::rename(file, new).expect("renamed"),
            5 if directory != self.root => {
                fs::rename(directory, self.new_name(&self.root.clone())).expect("renamed");
            }
            // As an editor saves: another file with the same path, and often with the same content.
            6 => {
                let mut content = fs::read(file).expect("readable");
                if self.random.random_bool(0.5) {
                    content.reverse();
                }
                self.write_new(&new, &content);
                fs::rename(new, file).expect("replaced");
            }
            // The new file may get the inode, and has the same content.
            7 => {
                let content = fs::read(file).expect("readable");
                fs::remove_file(file).expect("deleted");
                self.write_new(&new, &content);
            }
            8 if fs::remove_file(any).or_else(|_| fs::remove_dir(any)).is_ok() => {
                match self.random.random_range(0..3) {
                    0 => self.create_directory(any),
                    1 => self.create_link(any),
                    _ => self.create_file(any),
                }
            }
            9 => {
                fs::rename(file, &new).expect("renamed");
                self.change_content(&new, &new);
            }
            _ => fs::remove_file(file).expect("deleted"),
        }
    }

    fn new_name(&mut self, directory: &Path) -> PathBuf {
        self.counter += 1;
        directory.join(format!("a name with spaces, ü and the number {}", self.counter))
    }

    fn data(&mut self) -> Vec<u8> {
        let most = *[1, 500, 9000, 9000, 150_000].choose(&mut self.random).expect("some");
        let mut bytes = noise(self.random.random(), self.random.random_range(0..most));
        if self.random.random_bool(0.5) {
            bytes.iter_mut().for_each(|byte| *byte = b'a' + *byte % 2);
        }
        bytes
    }

    fn create_file(&mut self, path: &Path) {
        let data = self.data();
        self.write_new(path, &data);
    }

    fn write_new(&mut self, path: &Path, content: &[u8]) {
        fs::write(path, content).expect("written");
        File::open(path).and_then(|file| file.set_modified(time(0))).expect("forged");
        self.note_creation(path);
    }

    fn create_directory(&mut self, path: &Path) {
        fs::create_dir(path).expect("a directory");
        self.note_creation(path);
    }

    fn create_link(&mut self, path: &Path) {
        symlink(format!("target {}", self.random.random_range(0..3)), path).expect("a link");
        self.note_creation(path);
    }

    fn note_creation(&mut self, path: &Path) {
        self.counter += 1;
        self.creations.insert(path.symlink_metadata().expect("there").ino(), self.counter);
    }

    /// With the root.
    fn paths(&self) -> Vec<(PathBuf, fs::Metadata)> {
        let mut found = Vec::new();
        let mut rest = vec![self.root.clone()];
        while let Some(path) = rest.pop() {
            let about = path.symlink_metadata().expect("there");
            if about.is_dir() {
                let entries = fs::read_dir(&path).expect("a directory");
                rest.extend(entries.map(|entry| entry.expect("an entry").path()));
            }
            found.push((path, about));
        }
        found.sort_by(|a, b| a.0.cmp(&b.0));
        found
    }

    pub(super) fn snapshot(&self) -> Snapshot {
        let mut snapshot = Snapshot::new();
        for (path, about) in self.paths() {
            let name = format!("/{}", path.strip_prefix(&self.root).expect("below").display());
            let creation = self.creations.get(&about.ino()).copied().unwrap_or(0);
            for stream in STREAMS.into_iter().filter(|_| self.is_ntfs) {
                let mut content = vec![0; 10_000];
                if let Ok(len) = lgetxattr(&path, format!("user.{stream}"), &mut content[..]) {
                    content.truncate(len);
                    let item = Item { kind: FileKind::File, content, identity: (creation, stream) };
                    snapshot.insert(format!("{name}:{stream}"), item);
                }
            }

            let (kind, content) = if about.is_symlink() {
                let target = fs::read_link(&path).expect("a link");
                (FileKind::Symlink, target.as_os_str().as_bytes().to_vec())
            } else if about.is_dir() {
                (FileKind::Directory, Vec::new())
            } else {
                (FileKind::File, fs::read(&path).expect("readable"))
            };
            if path != self.root {
                snapshot.insert(name, Item { kind, content, identity: (creation, "") });
            }
        }
        snapshot
    }
}

fn time(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_500_000_000 + seconds)
}

fn is_compressed(path: &Path) -> bool {
    let mut attributes = [0; 4];
    lgetxattr(path, "system.ntfs_attrib_be", &mut attributes).is_ok()
        && u32::from_be_bytes(attributes) & 0x800 != 0
}
