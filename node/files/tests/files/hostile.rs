//! Disks with names and links that would lead outside the target folder.

use std::fs::{create_dir_all, read, write};
use std::os::unix::fs::symlink;

use outrider_files::folder::{Folder, Options};
use outrider_files::transfer;

use super::made::{ext4, have, open, place, run, text, tree};

/// Replaces every occurrence of a byte sequence with another of the same length.
fn patch(image: &std::path::Path, from: &[u8], to: &[u8]) {
    assert_eq!(from.len(), to.len());
    let mut bytes = read(image).expect("an image");
    let places: Vec<usize> = bytes
        .windows(from.len())
        .enumerate()
        .filter(|(_, w)| *w == from)
        .map(|(at, _)| at)
        .collect();
    assert!(!places.is_empty(), "the name is on the disk");
    for at in places {
        bytes[at..at + to.len()].copy_from_slice(to);
    }
    write(image, bytes).expect("written");
}

#[test]
fn a_link_and_a_folder_of_one_name_lead_nowhere() {
    if !have(&["mke2fs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (root, outside) = (dir.path().join("root"), dir.path().join("outside"));
    create_dir_all(root.join("in/trap-b")).expect("a folder");
    create_dir_all(&outside).expect("a folder");
    symlink(&outside, root.join("in/trap-a")).expect("a link");
    write(root.join("in/trap-b/evil"), b"evil").expect("written");
    let image = dir.path().join("image");
    ext4(&root, &image, 32);
    patch(&image, b"trap-b", b"trap-a");
    let volumes = open(&image);
    let to = dir.path().join("to");
    // In the second run, the link already exists when the folder is restored.
    for _ in 0..2 {
        let mut folder =
            Folder::open(&to, Options { overwrite: true, ..Options::default() }).expect("opens");
        let report = transfer(&[place(&volumes, "/in")], &mut folder, &mut |_| {}).expect("ends");
        assert!(report.problem_count > 0, "one of the two cannot be made: {report:?}");
        assert_eq!(tree(&outside).len(), 0, "nothing is outside");
    }
}

#[test]
fn names_with_separators_and_dots_stay_in_the_folder() {
    if !have(&["mkfs.fat", "mcopy"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (image, source) = (dir.path().join("image"), dir.path().join("source"));
    std::fs::File::create(&image).and_then(|f| f.set_len(8 << 20)).expect("a new file");
    run("mkfs.fat", &[text(&image)]);
    write(&source, b"evil").expect("written");
    for name in ["xxyxxyevil one", "zz", "a long enough name"] {
        run("mcopy", &["-i", text(&image), text(&source), &format!("::{name}")]);
    }
    let wide = |text: &str| -> Vec<u8> { text.encode_utf16().flat_map(u16::to_le_bytes).collect() };
    // The first five characters of a long name are stored contiguously.
    patch(&image, &wide("xxyxx"), &wide("../.."));
    patch(&image, &wide("a lon"), &wide("/etc/"));
    let volumes = open(&image);
    let to = dir.path().join("a/b/to");
    let mut folder = Folder::open(&to, Options::default()).expect("opens");
    let report = transfer(&[place(&volumes, "/")], &mut folder, &mut |_| {}).expect("ends");
    assert_eq!((report.files, report.problem_count, report.renamed.len()), (3, 0, 2), "{report:?}");
    assert_eq!(tree(&to).len(), 3, "{:?}", tree(&to).keys());
    assert_eq!(tree(dir.path()).keys().filter(|path| path.ends_with("evil one")).count(), 0);
}
