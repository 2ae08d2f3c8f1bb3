//! XFS that Linux had in use when its disk stopped.
//!
//! `xfs_log/in-use.img.gz` is such an image; `the_stored_image_is_made_again` writes it.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::guest::{FileSystem, GuestDisk, Limits};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::images::{MemoryDisk, Node, Tree, blank, have, open, run, text, tree};
use super::mounted::{assert_same, replayed};

const STORED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guest/xfs_log/in-use.img.gz");

/// A mounted image.
struct Mounted(PathBuf);

impl Mounted {
    fn new(image: &Path, options: &str) -> Self {
        let folder = image.with_extension("mounted");
        fs::create_dir_all(&folder).expect("a folder");
        run("mount", &["-o", &format!("loop,{options}"), text(image), text(&folder)]);
        Self(folder)
    }

    /// Stops all writes, as a power cut does. With `logged`, the log has all changes by then.
    fn stop(self, logged: bool) {
        run(
            "xfs_io",
            &["-x", "-c", if logged { "shutdown -f" } else { "shutdown" }, text(&self.0)],
        );
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        run("umount", &[text(&self.0)]);
    }
}

fn make(image: &Path, options: &[&str]) {
    let _ = fs::remove_file(image);
    blank(image, 48);
    run(
        "mkfs.xfs",
        &[&["-q", "--unsupported", "-d", "agcount=2"], options, &[text(image)]].concat(),
    );
}

fn write(path: &Path, pieces: impl Iterator<Item = u64>, byte: u8) -> std::io::Result<()> {
    let file = File::options().create(true).truncate(false).write(true).open(path)?;
    for piece in pieces {
        file.write_all_at(&[byte; 700], piece * 8192)?;
    }
    file.sync_data()
}

/// What the stored image had when it was last unmounted.
fn before(root: &Path) -> std::io::Result<()> {
    fs::create_dir(root.join("many"))?;
    (0..150)
        .try_for_each(|n| fs::write(root.join(format!("many/file with the number {n}")), ""))?;
    write(&root.join("removed"), 0..1, 1)?;
    write(&root.join("grows"), 0..2, 2)
}

/// What only its log has.
fn after(root: &Path) -> std::io::Result<()> {
    fs::remove_file(root.join("removed"))?;
    fs::rename(root.join("many/file with the number 7"), root.join("renamed"))?;
    fs::create_dir(root.join("new"))?;
    (0..40).try_for_each(|n| fs::write(root.join(format!("new/another name {n}")), ""))?;
    symlink("x".repeat(900), root.join("long link"))?;
    // Too many extents for a list in the inode.
    write(&root.join("grows"), 2..40, 3)
}

fn tree_of(root: &Path, folder: &str, out: &mut Tree) {
    for entry in
        fs::read_dir(root.join(folder.trim_start_matches('/'))).expect("a folder").flatten()
    {
        let (path, name) = (entry.path(), format!("{folder}/{}", entry.file_name().display()));
        let node = match fs::read_link(&path) {
            Ok(target) => Node::Link(text(&target).into()),
            Err(_) if path.is_dir() => Node::Directory,
            Err(_) => Node::File(fs::read(&path).expect("readable")),
        };
        if node == Node::Directory {
            tree_of(root, &name, out);
        }
        out.insert(name.into_bytes(), node);
    }
}

fn unpacked(dir: &Path) -> PathBuf {
    let packed = dir.join("in-use.img.gz");
    fs::copy(STORED, &packed).expect("the stored image");
    run("gzip", &["-d", text(&packed)]);
    packed.with_extension("")
}

#[test]
fn changes_that_only_the_log_has_are_read_on_request() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (image, model) = (unpacked(dir.path()), dir.path().join("model"));
    let assert_like_model = |fs: &dyn FileSystem| {
        let mut expected = Tree::new();
        tree_of(&model, "", &mut expected);
        assert!(tree(fs) == expected);
    };
    fs::create_dir(&model).and_then(|()| before(&model)).expect("written");
    let older = open(&image);
    assert_like_model(&*older);
    assert!(older.doubt().expect("readable").is_some_and(|doubt| doubt.contains("in use")));
    after(&model).expect("written");
    let newer = replayed(&image);
    assert_like_model(&*newer);
    assert_eq!(newer.doubt().expect("readable"), None);
}

/// The stored image and the place of its log. Records without a checksum are valid, so damage reaches
/// the code behind it.
pub(super) fn without_checksums() -> (Vec<u8>, std::ops::Range<usize>) {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let mut bytes = fs::read(unpacked(dir.path())).expect("readable");
    let is_header = |at: &usize| bytes[*at..].starts_with(&[0xfe, 0xed, 0xba, 0xbe, 0, 0, 0, 1]);
    let headers: Vec<usize> = (0..bytes.len()).step_by(512).filter(is_header).collect();
    let log = headers[0]..headers[headers.len() - 1] + 512;
    headers.iter().for_each(|at| bytes[at + 32..at + 36].fill(0));
    (bytes, log)
}

#[test]
fn no_damage_of_the_log_makes_its_reader_panic() {
    let (bytes, log) = without_checksums();
    let used: Vec<usize> = log.filter(|at| bytes[*at] != 0).collect();
    let (mut disk, mut doubts) = (Arc::new(MemoryDisk::new(bytes)), 0);
    let mut random = StdRng::seed_from_u64(1);
    for _ in 0..1000 {
        let (at, change) = (used[random.random_range(0..used.len())], random.random::<u8>());
        Arc::get_mut(&mut disk).expect("not shared").bytes[at] ^= change;
        {
            let guest = GuestDisk::open(disk.clone(), Limits::default()).expect("readable");
            let fs = guest.replayed(&guest.volumes[0]).expect("the superblock is sound");
            doubts += usize::from(fs.doubt().expect("readable").is_some());
            let _ = fs.list(fs.root(), &mut |entry| {
                let _ = (fs.stat(entry.id), fs.data(entry.id), fs.list(entry.id, &mut |_| Ok(())));
                Ok(())
            });
        }
        Arc::get_mut(&mut disk).expect("not shared").bytes[at] ^= change;
    }
    assert!(doubts > 0, "some damage is reported");
}

#[test]
#[ignore = "needs root and a kernel with XFS; changes the stored image"]
fn the_stored_image_is_made_again() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let image = dir.path().join("in-use.img");
    make(&image, &[]);
    before(&Mounted::new(&image, "rw").0).expect("written");
    let mounted = Mounted::new(&image, "rw");
    after(&mounted.0).expect("written");
    mounted.stop(true);
    run("gzip", &["-9n", text(&image)]);
    fs::copy(image.with_extension("img.gz"), STORED).expect("stored");
}

/// One random change. Many fail, because their file is missing or the volume is full.
fn change(root: &Path, random: &mut StdRng) -> std::io::Result<()> {
    let mut name = || {
        let (folder, file) = (random.random_range(0..4), random.random_range(0..300_usize));
        root.join(format!("folder {folder}/{} {file}", "n".repeat(file % 90)))
    };
    let (path, other) = (name(), name());
    let folder = path.parent().expect("below the root");
    fs::create_dir_all(folder)?;
    let (number, byte) = (random.random_range(0..60), random.random());
    match random.random_range(0..200) {
        0 => fs::remove_dir_all(folder),
        1..5 => write(&path, (0..number * 6).step_by(2), byte),
        5..30 => write(&path, number..number + 2, byte),
        30..50 => File::options().write(true).open(path)?.set_len(number * 3000),
        50..80 => fs::rename(path, other),
        80..90 => fs::hard_link(path, other),
        90..100 => symlink(format!("/missing/{}", "t/".repeat(507 - number as usize * 8)), path),
        100..130 => fs::remove_file(path),
        130..140 => fs::create_dir(path),
        _ => File::create_new(path).map(drop),
    }
}

#[test]
#[ignore = "needs root and a kernel with XFS"]
fn random_changes_are_replayed_as_the_kernel_replays_them() {
    if !have(&["mkfs.xfs", "xfs_io"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (image, copy) = (dir.path().join("xfs.img"), dir.path().join("copy.img"));
    let shapes = [
        (&["-m", "bigtime=1"][..], "rw"),
        (&["-m", "bigtime=0", "-b", "size=1024", "-n", "size=8192"], "logbsize=256k"),
        (&["-s", "size=4096", "-i", "size=1024,nrext64=1"], "logbsize=64k"),
    ];
    for (seed, (options, mount)) in (0..).zip(shapes) {
        make(&image, options);
        let mut random = StdRng::seed_from_u64(seed);
        // Each round continues with what the kernel recovers from the last, so the log wraps.
        for round in 0..25 {
            let mounted = Mounted::new(&image, mount);
            for _ in 0..random.random_range(1..1500) {
                let _ = change(&mounted.0, &mut random);
            }
            mounted.stop(round % 2 == 0);
            run("cp", &["--sparse=always", text(&image), text(&copy)]);
            let fs = replayed(&image);
            assert_eq!(fs.doubt().expect("readable"), None, "{options:?}, round {round}");
            let same = assert_same(&*fs, &Mounted::new(&copy, "noatime").0);
            eprintln!("{options:?}, round {round}: {same} files and folders are the same");
        }
    }
}
