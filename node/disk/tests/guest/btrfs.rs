//! Btrfs as `mkfs.btrfs` fills it. `.ci/full machines` reads what a kernel wrote.

use std::sync::Arc;

use outrider_disk::guest::{GuestDisk, Limits, path};

use super::images::{MemoryDisk, Node, Tree, blank, have, noise, open, run, text, tree};

#[test]
fn what_mkfs_wrote_is_read_and_a_changed_node_is_refused() {
    if !have(&["mkfs.btrfs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (source, image) = (dir.path().join("source"), dir.path().join("image"));
    std::fs::create_dir_all(source.join("many")).expect("a folder");
    std::os::unix::fs::symlink("many", source.join("link")).expect("a link");
    let mut expected = Tree::from([
        (b"/many".to_vec(), Node::Directory),
        (b"/link".to_vec(), Node::Link(b"many".to_vec())),
    ]);
    for len in (0..6000).step_by(20).chain([2_500_007]) {
        let (name, bytes) = (format!("many/{len}"), noise(len as u64, len));
        std::fs::write(source.join(&name), &bytes).expect("a file");
        expected.insert(format!("/{name}").into_bytes(), Node::File(bytes));
    }
    for option in ["--checksum=xxhash", "--nodesize=65536", "--mixed"] {
        blank(&image, if option == "--mixed" { 24 } else { 128 });
        run("mkfs.btrfs", &["-q", option, "--rootdir", text(&source), text(&image)]);
        assert!(tree(&*open(&image)) == expected, "{option}");
    }
    let mut bytes = std::fs::read(&image).expect("the image");
    let id = bytes[0x1_0020..0x1_0030].to_vec();
    // Each node of the top level's tree.
    for node in bytes.chunks_mut(4096).filter(|it| it[32..48] == id[..] && it[88] == 5) {
        node[4000] ^= 1;
    }
    let disk = GuestDisk::open(Arc::new(MemoryDisk::new(bytes)), Limits::default()).expect("read");
    let fs = disk.file_system(&disk.volumes[0]).expect("its superblock is sound");
    let error = path::find(&*fs, b"/link").expect_err("damaged").to_string();
    assert!(error.contains("checksum"), "{error}");
}

#[test]
fn a_damaged_sector_is_read_from_its_second_copy_or_refused() {
    const SECTOR: usize = 4096;
    const DAMAGED_AT: usize = 300 * SECTOR;
    if !have(&["mkfs.btrfs"]) {
        return;
    }

    let dir = tempfile::tempdir().expect("a temporary folder");
    let source = dir.path().join("source");
    let image = dir.path().join("image");
    let content = noise(1, 2_500_007);
    std::fs::create_dir(&source).expect("a folder");
    std::fs::write(source.join("rows"), &content).expect("a file");
    blank(&image, 256);
    run("mkfs.btrfs", &["-qM", "-ddup", "-mdup", "--rootdir", text(&source), text(&image)]);

    let mut bytes = std::fs::read(&image).expect("the image");
    for has_sound_copy in [true, false] {
        let copy = bytes.chunks_mut(SECTOR).find(|copy| content[DAMAGED_AT..].starts_with(copy));
        copy.expect("another copy")[4000] ^= 1;

        let disk = Arc::new(MemoryDisk::new(bytes.clone()));
        let disk = GuestDisk::open(disk, Limits::default()).expect("a disk");
        let fs = disk.file_system(&disk.volumes[0]).expect("a file system");
        let file = path::find(&*fs, b"/rows").expect("a file");
        let read = |offset: usize| {
            let mut found = [0; 9000];
            fs.read(file, offset as u64, &mut found).map(|_| content[offset..].starts_with(&found))
        };

        assert!(read(DAMAGED_AT - 9000).expect("before the damage"));
        assert!(read(DAMAGED_AT + SECTOR).expect("behind the damage"));
        match read(DAMAGED_AT - 8999) {
            Ok(is_right) => assert!(is_right && has_sound_copy),
            Err(error) => assert!(!has_sound_copy && error.to_string().contains("wrong checksum")),
        }
    }
}
