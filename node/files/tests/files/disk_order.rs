//! A folder fetches the chunks that hold it once, however small the cache is.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::Ordering;

use outrider_files::archive::Tar;
use outrider_files::folder::{Folder, Options};
use outrider_files::transfer::Target;
use outrider_files::{Volumes, sources, transfer};
use tokio::runtime::Runtime;

use super::acls::Mount;
use super::diff::store::{Store, manifest};
use super::made::{ext4, have, noise, place, tree};

const CHUNK_BYTES: usize = 256 << 10;
const SMALL_CACHE_BYTES: usize = 8 * CHUNK_BYTES;
/// It holds all that the threads of a large file read at once, and lets a disk guess what is read next.
const USUAL_CACHE_BYTES: usize = 64 << 20;
const FILES: u64 = 600;
const FILE_BYTES: usize = 24 << 10;

/// The records that a transfer fetches beyond those that find its folder.
fn fetched(image: &Path, path: &str, cache_bytes: usize, target: &mut dyn Target) -> usize {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let store = Store::new(folder.path());
    let point = manifest(vec![store.add("disk", image)]);
    let runtime = Runtime::new().expect("a runtime");
    let _entered = runtime.enter();
    let volumes = Volumes::open(sources(store.clone(), store.sealer.clone(), &point, cache_bytes));
    let places = [place(&volumes, path)];

    store.reads.store(0, Ordering::Relaxed);
    let report = transfer(&places, target, &mut |_| {}).expect("it ends");
    assert_eq!(report.problems, []);
    store.reads.load(Ordering::Relaxed) as usize
}

#[test]
fn an_aged_folder_with_fragmented_files_is_fetched_once() {
    if !have(&["mkntfs", "ntfs-3g"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let image = dir.path().join("aged.img");
    let Some(mount) = Mount::new(&image) else { return };

    // The order of creation has nothing to do with the names, and some files grow later.
    let path = |step: u64| {
        let number = step * 379 % FILES;
        mount.0.join(format!("share/folder {}/file {number}", number / 15))
    };
    for step in 0..FILES {
        fs::create_dir_all(path(step).parent().expect("a folder")).expect("created");
        fs::write(path(step), noise(step, FILE_BYTES)).expect("written");
    }
    for step in (0..FILES).step_by(3).map(|step| step * 7 % FILES) {
        let mut file = File::options().append(true).open(path(step)).expect("it exists");
        file.write_all(&noise(FILES + step, FILE_BYTES)).expect("written");
    }
    let expected = tree(&mount.0.join("share"));
    drop(mount);

    let bytes = fs::read(&image).expect("an image");
    let zeros = vec![0; CHUNK_BYTES];
    let held = bytes.chunks(CHUNK_BYTES).filter(|chunk| *chunk != zeros).count();
    let to = dir.path().join("to");
    let mut folder = Folder::open(&to, Options::default()).expect("open");
    let records = fetched(&image, "/share", SMALL_CACHE_BYTES, &mut folder);
    drop(folder);
    assert!(records <= held, "{records} records for {held} chunks");

    let found = tree(&to.join("share"));
    assert!(found.keys().eq(expected.keys()));
    assert!(found.values().zip(expected.values()).all(|(a, b)| a.content == b.content));
}

#[test]
fn nothing_is_fetched_of_the_files_between_those_of_a_folder() {
    if !have(&["mke2fs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let root = dir.path().join("root");
    for folder in ["all", "wanted"] {
        fs::create_dir_all(root.join(folder)).expect("created");
    }
    for number in 0..4 {
        let path = root.join(format!("all/{number}"));
        fs::write(&path, noise(number, 20 * CHUNK_BYTES)).expect("written");
    }
    let wanted = root.join("wanted/file");
    fs::hard_link(root.join("all/1"), &wanted).expect("a link");
    let image = dir.path().join("image");
    ext4(&root, &image, 32);

    // The file starts within a chunk, and the entries of its folder are in another one.
    let held = wanted.metadata().expect("it exists").size() as usize / CHUNK_BYTES + 2;
    let records = fetched(&image, "/wanted", USUAL_CACHE_BYTES, &mut Tar::new(std::io::sink()));
    assert!(records <= held, "{records} records for {held} chunks");
}
