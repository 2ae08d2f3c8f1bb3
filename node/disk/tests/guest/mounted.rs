//! Compares any image with the same file system as the kernel shows it. `OUTRIDER_IMAGE` gives the
//! image, `OUTRIDER_MOUNTED` the folder where it is mounted read-only. Without them, nothing is
//! tested.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::RawDisk;
use outrider_disk::guest::{FileId, FileSystem, GuestDisk, Limits, path};

use super::images::content;

/// Path below the root -> the compared properties.
type Facts = BTreeMap<Vec<u8>, (u32, u64, i64, u32, Vec<u8>)>;

fn folder(root: &Path, at: &Path, out: &mut Facts) {
    for entry in std::fs::read_dir(at).expect("a folder") {
        let path = entry.expect("an entry").path();
        let about = path.symlink_metadata().expect("there");
        let name = path.strip_prefix(root).expect("below").as_os_str().as_bytes().to_vec();
        let (size, bytes) = match about.file_type() {
            t if t.is_symlink() => {
                (0, std::fs::read_link(&path).expect("a link").as_os_str().as_bytes().to_vec())
            }
            t if t.is_file() => (about.len(), hash(&std::fs::read(&path).expect("readable"))),
            _ => (0, Vec::new()),
        };
        out.insert(name, (about.mode() & 0o7777, size, about.mtime(), about.nlink() as u32, bytes));
        if about.is_dir() {
            folder(root, &path, out);
        }
    }
}

fn hash(bytes: &[u8]) -> Vec<u8> {
    let sum = crc32c::crc32c(bytes);
    [sum.to_le_bytes(), crc32fast::hash(bytes).to_le_bytes()].concat()
}

fn image(fs: &dyn FileSystem, at: FileId, prefix: &[u8], out: &mut Facts) {
    for entry in path::sorted(fs, at).expect("readable") {
        let name = match prefix {
            b"" => entry.name.as_bytes().to_vec(),
            prefix => [prefix, b"/", entry.name.as_bytes()].concat(),
        };
        let stat = fs.stat(entry.id).expect("readable");
        let bytes = match (&stat.target, stat.mode) {
            (Some(target), _) => target.as_bytes().to_vec(),
            _ if stat.kind == outrider_disk::guest::FileKind::File => {
                hash(&content(fs, entry.id).expect("readable"))
            }
            _ => Vec::new(),
        };
        let time = stat.modified.expect("has one").seconds;
        out.insert(
            name.clone(),
            (stat.mode.expect("Unix").into(), stat.size, time, stat.links, bytes),
        );
        if stat.kind == outrider_disk::guest::FileKind::Directory {
            image(fs, entry.id, &name, out);
        }
    }
}

#[test]
fn an_image_is_what_the_kernel_shows() {
    let named = |name: &str| std::env::var_os(name).map(PathBuf::from);
    let (Some(path), Some(mounted)) = (named("OUTRIDER_IMAGE"), named("OUTRIDER_MOUNTED")) else {
        return;
    };
    let fs = replayed(&path);
    eprintln!("{:?}, doubt: {:?}", fs.facts(), fs.doubt());
    eprintln!("{} files and folders are the same", assert_same(&*fs, &mounted));
}

/// The first volume of an image, with its journal replayed.
pub(crate) fn replayed(path: &Path) -> Box<dyn FileSystem> {
    let disk = GuestDisk::open(Arc::new(RawDisk::open(path).expect("opens")), Limits::default());
    let disk = disk.expect("readable");
    disk.replayed(disk.volumes.first().expect("a volume")).expect("a file system")
}

/// Returns the number of files and folders.
pub(crate) fn assert_same(fs: &dyn FileSystem, mounted: &Path) -> usize {
    let (mut expected, mut found) = (Facts::new(), Facts::new());
    folder(mounted, mounted, &mut expected);
    image(fs, fs.root(), b"", &mut found);
    for (name, facts) in &expected {
        assert_eq!(found.get(name), Some(facts), "{}", String::from_utf8_lossy(name));
    }
    assert_eq!(found.len(), expected.len());
    found.len()
}
