//! Creates images with external tools, and compares folders.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use outrider_disk::{RangeSet, RawDisk};
use outrider_files::{GuestFile, GuestSource, VolumeSelector, Volumes};
pub(crate) use outrider_prerequisites::have;

/// Runs a tool that must succeed.
pub(crate) fn run(tool: &str, args: &[&str]) {
    let path = format!("{}:/usr/sbin:/sbin", std::env::var("PATH").unwrap_or_default());
    let out = Command::new(tool)
        .args(args)
        .env("PATH", path)
        .env("MTOOLS_SKIP_CHECK", "1")
        .env("LC_ALL", "C.UTF-8")
        .output()
        .expect("a program");
    let stderr = String::from_utf8_lossy(&out.stderr);
    assert!(
        out.status.success(),
        "{tool} {args:?}: {}{stderr}",
        String::from_utf8_lossy(&out.stdout)
    );
}

pub(crate) fn text(path: &Path) -> &str {
    path.to_str().expect("temporary folders have Unicode names")
}

/// Incompressible bytes.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut out = vec![0; len];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut out);
    out
}

/// Creates an ext4 image that contains a folder.
pub(crate) fn ext4(root: &Path, image: &Path, mib: u64) {
    std::fs::File::create(image).and_then(|f| f.set_len(mib << 20)).expect("a new file");
    let args = ["-q", "-F", "-t", "ext4", "-b", "4096", "-O", "^metadata_csum", "-d"];
    run("mke2fs", &[&args[..], &[text(root), text(image)]].concat());
}

pub(crate) fn open(image: &Path) -> Volumes {
    let disk = RawDisk::open(image).expect("just made");
    let source = GuestSource {
        slot: String::new(),
        name: "disk".into(),
        disk: Arc::new(disk),
        left_out: RangeSet::new(),
    };
    Volumes::open(vec![source])
}

pub(crate) fn place<'a>(volumes: &'a Volumes, path: &str) -> GuestFile<'a> {
    volumes.locate(&VolumeSelector::default(), path.as_bytes(), false).expect("it is there")
}

/// The compared properties of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Facts {
    pub(crate) kind: char,
    pub(crate) mode: u32,
    pub(crate) modified: i64,
    pub(crate) links: u64,
    pub(crate) content: Vec<u8>,
}

/// Everything below a folder.
pub(crate) fn tree(root: &Path) -> BTreeMap<PathBuf, Facts> {
    let mut out = BTreeMap::new();
    let mut folders = vec![root.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            let about = path.symlink_metadata().expect("there");
            let (kind, content) = if about.is_symlink() {
                ('l', std::fs::read_link(&path).expect("a link").as_os_str().as_bytes().to_vec())
            } else if about.is_dir() {
                folders.push(path.clone());
                ('d', Vec::new())
            } else {
                ('f', std::fs::read(&path).expect("a file"))
            };
            let of_link = about.is_symlink();
            let facts = Facts {
                kind,
                mode: if of_link { 0 } else { about.mode() & 0o777 },
                modified: if of_link { 0 } else { about.mtime() },
                links: if about.is_dir() { 0 } else { about.nlink() },
                content,
            };
            out.insert(path.strip_prefix(root).expect("below").to_owned(), facts);
        }
    }
    out
}

/// Compares two trees without printing megabytes.
pub(crate) fn assert_same(found: &BTreeMap<PathBuf, Facts>, expected: &BTreeMap<PathBuf, Facts>) {
    assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (path, facts) in expected {
        let found = &found[path];
        assert!(found.content == facts.content, "the content of {path:?} differs");
        assert_eq!(
            (found.kind, found.mode, found.modified, found.links),
            (facts.kind, facts.mode, facts.modified, facts.links),
            "{path:?}"
        );
    }
}
