//! ext journals that need a replay: `debugfs` writes them, `e2fsck` replays them on a copy, and
//! this crate replays them in memory.

use std::fmt::Write as _;
use std::fs::{copy, read, write};
use std::path::Path;
use std::sync::Arc;

use outrider_disk::RawDisk;
use outrider_disk::guest::{FileSystem, GuestDisk, Limits, path};

use super::images::{Tree, blank, content, have, noise, open, run, text, tree};

const BLOCK: usize = 4096;

fn replayed(image: &Path) -> Box<dyn FileSystem> {
    let raw = RawDisk::open(image).expect("just made");
    let disk = GuestDisk::open(Arc::new(raw), Limits::default()).expect("readable");
    disk.replayed(&disk.volumes[0]).expect("a file system")
}

/// Runs commands of `debugfs` on an image.
fn debug(image: &Path, commands: &str) {
    let script = image.with_extension("commands");
    write(&script, commands).expect("a new file");
    run("debugfs", &["-w", "-f", text(&script), text(image)]);
}

/// The blocks that differ, and their newer content.
fn changes(older: &Path, newer: &Path) -> (Vec<usize>, Vec<u8>) {
    let (older, newer) = (read(older).expect("an image"), read(newer).expect("an image"));
    let pairs = older.chunks(BLOCK).zip(newer.chunks(BLOCK)).enumerate();
    let differ: Vec<_> = pairs.filter(|(_, (a, b))| a != b).map(|(at, (_, b))| (at, b)).collect();
    (
        differ.iter().map(|(at, _)| *at).collect(),
        differ.iter().flat_map(|(_, b)| b.to_vec()).collect(),
    )
}

fn list(blocks: &[usize]) -> String {
    let mut out = String::new();
    for block in blocks {
        let _ = write!(out, "{}{block}", if out.is_empty() { "" } else { "," });
    }
    out
}

/// A small file system without checksums, whose journal has written and revoked blocks.
pub(super) fn sample(dir: &Path) -> Vec<u8> {
    let (image, newer, bytes) = (dir.join("image"), dir.join("newer"), dir.join("bytes"));
    blank(&image, 16);
    run("mke2fs", &["-q", "-F", "-t", "ext4", "-b", "4096", "-O", "^metadata_csum", text(&image)]);
    copy(&image, &newer).expect("a copy");
    debug(&newer, "mkdir folder\n");
    let (blocks, content) = changes(&image, &newer);
    write(&bytes, content).expect("a new file");
    debug(&image, &format!("jo\njw -r 4000\njw -b {} {}\njc\n", list(&blocks), text(&bytes)));
    read(&image).expect("an image")
}

#[test]
fn a_journal_is_replayed_in_memory_as_e2fsck_does_on_the_disk() {
    if !have(&["mke2fs", "debugfs", "e2fsck"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let at = |name: &str| dir.path().join(name);
    std::fs::create_dir(at("root")).expect("a folder");
    for name in ["stays", "goes"] {
        write(at("root").join(name), noise(1, 50_000)).expect("a new file");
    }
    // This block begins like one of the journal's own blocks.
    let mut odd = vec![0xc0, 0x3b, 0x39, 0x98];
    odd.extend(noise(2, 30_000));
    write(at("odd"), &odd).expect("a new file");
    write(at("garbage"), noise(3, BLOCK)).expect("a new file");
    for features in ["metadata_csum,64bit", "^metadata_csum,^64bit"] {
        let (image, newer, checked) = (at("image"), at("newer"), at("checked"));
        let _ = std::fs::remove_file(&image);
        blank(&image, 32);
        let args = ["-q", "-F", "-t", "ext4", "-b", "4096", "-O", features, "-d"];
        run("mke2fs", &[&args[..], &[text(&at("root")), text(&image)]].concat());
        copy(&image, &newer).expect("a copy");
        debug(
            &newer,
            &format!("mkdir folder\ncd folder\nwrite {} odd\ncd /\nrm goes\n", text(&at("odd"))),
        );
        let (blocks, bytes) = changes(&image, &newer);
        assert!(blocks.len() > 5, "{blocks:?}");
        write(at("bytes"), bytes).expect("a new file");

        // Write a file's block and revoke it, then write newer data, then add a transaction without
        // a commit.
        let victim = {
            let fs = open(&image);
            let file = path::find(&*fs, b"stays").expect("there");
            fs.extents(file).expect("plain")[0].disk.start as usize / BLOCK
        };
        let (garbage, newest) = (at("garbage"), at("bytes"));
        let commands = format!(
            "jo\njw -b {victim} {}\njw -r {victim}\njw -b {} {}\njw -c -b {victim} {}\njc\n",
            text(&garbage),
            list(&blocks),
            text(&newest),
            text(&garbage),
        );
        debug(&image, &commands);

        let older = open(&image);
        assert!(older.doubt().expect("readable").is_some(), "{features}: it must be replayed");
        let expected = tree(&*open(&newer));
        let found = replayed(&image);
        assert_eq!(found.doubt().expect("readable"), None, "{features}");
        assert!(tree(&*found) == expected, "{features}: as the newer image");
        let file = path::find(&*found, b"/folder/odd").expect("there");
        assert!(content(&*found, file).expect("reads") == odd, "{features}");

        copy(&image, &checked).expect("a copy");
        // e2fsck exits with 1 if it repaired something.
        let e2fsck = format!("e2fsck -fy {} >/dev/null 2>&1; test $? -le 1", text(&checked));
        run("sh", &["-c", &format!("PATH=$PATH:/usr/sbin:/sbin; {e2fsck}")]);
        let mended: Tree = tree(&*open(&checked));
        assert!(mended == expected, "{features}: as e2fsck has it");
    }
}

#[test]
fn a_damaged_journal_is_reported_and_the_disk_is_read_as_it_is() {
    if !have(&["mke2fs", "debugfs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let image = dir.path().join("image");
    std::fs::create_dir(dir.path().join("root")).expect("a folder");
    write(dir.path().join("root/file"), b"content").expect("a new file");
    blank(&image, 32);
    run(
        "mke2fs",
        &[
            "-q",
            "-F",
            "-t",
            "ext4",
            "-b",
            "4096",
            "-d",
            text(&dir.path().join("root")),
            text(&image),
        ],
    );
    debug(&image, "feature needs_recovery\nclri <8>\n");
    let fs = replayed(&image);
    let doubt = fs.doubt().expect("readable").expect("there is one");
    assert!(doubt.contains("could not be replayed"), "{doubt}");
    let file = path::find(&*fs, b"file").expect("there");
    assert_eq!(content(&*fs, file).expect("reads"), b"content");
}
