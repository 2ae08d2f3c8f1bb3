//! Restores into a folder are exact and repeatable, and do not destroy existing files.

use std::fs::{File, create_dir_all, hard_link, read, set_permissions, write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::time::{Duration, SystemTime};

use outrider_files::folder::{Folder, Options};
use outrider_files::{TransferReport, Volumes, transfer};

use super::made::{assert_same, ext4, have, noise, open, place, tree};

/// Creates a folder with every kind of file.
pub(crate) fn source(root: &Path) {
    create_dir_all(root.join("home/anna/deep/er")).expect("a folder");
    let home = root.join("home/anna");
    write(home.join("small"), b"small").expect("written");
    write(home.join("empty"), b"").expect("written");
    write(home.join("백업 备份 🦊 \u{1b}[2J "), b"any name").expect("written");
    write(home.join("deep/er/big"), noise(1, 9_000_001)).expect("written");
    let sparse = File::create(home.join("sparse")).expect("a new file");
    sparse.set_len(30 << 20).expect("longer");
    sparse.write_all_at(&noise(2, 5000), 20 << 20).expect("written");
    hard_link(home.join("small"), home.join("deep/same")).expect("a link");
    symlink("../anna/small", home.join("link")).expect("a link");
    symlink("/etc/passwd", home.join("out")).expect("a link");
    for (name, mode) in [("small", 0o4750), ("empty", 0o400), ("deep", 0o700)] {
        set_permissions(home.join(name), PermissionsExt::from_mode(mode)).expect("set");
    }
    let old = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000);
    File::open(home.join("small")).and_then(|f| f.set_modified(old)).expect("set");
    File::open(home.join("deep")).and_then(|f| f.set_modified(old)).expect("set");
}

fn restore(volumes: &Volumes, path: &str, to: &Path, overwrite: bool) -> TransferReport {
    let mut folder = Folder::open(to, Options { overwrite, ..Options::default() }).expect("opens");
    let places = [place(volumes, path)];
    transfer(&places, &mut folder, &mut |_| {}).expect("goes to its end")
}

#[test]
fn a_folder_comes_back_as_it_was_and_once_more_changes_nothing() {
    if !have(&["mke2fs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (root, to, image) =
        (dir.path().join("root"), dir.path().join("to"), dir.path().join("image"));
    source(&root);
    ext4(&root, &image, 64);
    let volumes = open(&image);
    let report = restore(&volumes, "/home/anna", &to, false);
    assert_eq!(report.problems, []);
    assert_eq!((report.files, report.directories, report.links, report.links_out), (6, 3, 2, 1));
    let expected = tree(&root.join("home"));
    assert_same(&tree(&to), &expected);
    let sparse = to.join("anna/sparse").metadata().expect("there");
    assert!(sparse.blocks() * 512 < 1 << 20, "holes stay holes: {} blocks", sparse.blocks());
    let small = to.join("anna/small").metadata().expect("there");
    assert_eq!(small.mode() & 0o7000, 0, "a restored file gives nobody another user's rights");

    // A leftover of an interrupted restore.
    let left = to.join("anna/deep/.outrider-part-0123456789abcdef-7");
    write(&left, b"half").expect("written");
    std::fs::remove_file(to.join("anna/deep/er/big")).expect("removed");
    let again = restore(&volumes, "/home/anna", &to, false);
    assert_eq!((again.files, again.same, again.problems.len()), (1, 5, 0), "{again:?}");
    assert_same(&tree(&to), &expected);
    assert!(!left.exists());

    // A newer file of the same name is kept, unless it is to be overwritten.
    write(to.join("anna/small"), b"newer").expect("written");
    let kept = restore(&volumes, "/home/anna/small", &to.join("anna"), false);
    assert_eq!((kept.files, kept.problem_count), (0, 1));
    assert!(kept.problems[0].1.contains("--overwrite"), "{kept:?}");
    assert_eq!(read(to.join("anna/small")).expect("there"), b"newer");
    let replaced = restore(&volumes, "/home/anna/small", &to.join("anna"), true);
    assert_eq!((replaced.files, replaced.problem_count), (1, 0));
    assert_eq!(read(to.join("anna/small")).expect("there"), b"small");

    // The content of a whole volume is placed directly in the folder.
    let whole = restore(&volumes, "/", &dir.path().join("whole"), false);
    assert_eq!(whole.problems, []);
    assert!(dir.path().join("whole/home/anna/deep/same").exists());
}

#[test]
fn paths_go_through_links_and_mount_points_as_the_guest_has_them() {
    if !have(&["mke2fs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let root = dir.path().join("root");
    source(&root);
    symlink("/home/anna", root.join("shortcut")).expect("a link");
    symlink("loop", root.join("loop")).expect("a link");
    let image = dir.path().join("image");
    ext4(&root, &image, 64);
    let volumes = open(&image);
    assert_eq!(place(&volumes, "/shortcut/deep/../small").path(), "/home/anna/small");
    let choice = outrider_files::VolumeSelector::default();
    let endless = volumes.locate(&choice, b"/loop/x", true).err().expect("no end").to_string();
    assert!(endless.contains("symbolic links"), "{endless}");
    let missing = volumes.locate(&choice, b"/home/ann", true).err().expect("missing").to_string();
    assert!(missing.contains("/home holds anna"), "{missing}");
}
