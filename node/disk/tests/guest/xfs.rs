//! XFS as `mkfs.xfs` fills it from a prototype.

use std::fmt::Write as _;
use std::fs::write;
use std::path::Path;

use outrider_disk::guest::{FileSystemKind, path};

use super::images::{
    Node, Tree, blank, content, have, noise, open, run, run_with, text, through_extents, tree,
};

/// Files, links and directories of every kind: stored in the inode, in one block, in many blocks.
fn prototype(dir: &Path) -> (String, Tree) {
    let (mut lines, mut tree) = (String::from("boot\n0 0\nd--755 0 0\n"), Tree::new());
    let mut file = |lines: &mut String, folder: &str, name: &str, bytes: Vec<u8>| {
        let source = dir.join(name);
        write(&source, &bytes).expect("a new file");
        let _ = writeln!(lines, "{name} ---640 7 9 {}", text(&source));
        tree.insert(format!("{folder}/{name}").into_bytes(), Node::File(bytes));
    };
    file(&mut lines, "", "empty", Vec::new());
    file(&mut lines, "", "백업🦊", b"small".to_vec());
    file(&mut lines, "", "big", noise(2, 6_000_007));
    let mut folders = Vec::new();
    // Some directories store their names in the inode, some in one block, some in many blocks with
    // an index.
    for (folder, count) in [("few", 3), ("some", 60), ("many", 4000)] {
        let _ = writeln!(lines, "{folder} d--755 0 0");
        for i in 0..count {
            let name = format!("{folder}-is-the-folder-of-file-{i:05}");
            // All files have the same source, because only their names matter.
            let _ = writeln!(lines, "{name} ---644 0 0 {}", text(&dir.join("백업🦊")));
            folders.push((format!("/{folder}/{name}"), Node::File(b"small".to_vec())));
        }
        folders.push((format!("/{folder}"), Node::Directory));
        lines.push_str("$\n");
    }
    let long = "x".repeat(200);
    for (name, target) in [("link", "few"), ("long", long.as_str())] {
        let _ = writeln!(lines, "{name} l--777 0 0 {target}");
        folders.push((format!("/{name}"), Node::Link(target.as_bytes().to_vec())));
    }
    lines.push_str("$\n");
    tree.extend(folders.into_iter().map(|(path, node)| (path.into_bytes(), node)));
    (lines, tree)
}

#[test]
fn what_mkfs_wrote_is_read_and_found_on_the_disk() {
    if !have(&["mkfs.xfs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (lines, expected) = prototype(dir.path());
    let prototype = dir.path().join("prototype");
    write(&prototype, lines).expect("a new file");
    let image = dir.path().join("xfs.img");
    for options in [
        &["-m", "crc=1,bigtime=1"][..],
        &["-m", "crc=1,bigtime=0", "-b", "size=1024", "-n", "size=8192"],
        &["-m", "crc=0", "-n", "ftype=0"],
        &["-m", "crc=0", "-n", "ftype=1", "-i", "size=512"],
    ] {
        let _ = std::fs::remove_file(&image);
        blank(&image, 320);
        let args =
            [&["-q", "-L", "라벨", "-p", text(&prototype)], options, &[text(&image)]].concat();
        run("mkfs.xfs", &args);
        let fs = open(&image);
        assert_eq!(fs.facts().kind, FileSystemKind::Xfs, "{options:?}");
        assert_eq!(fs.facts().label.to_string(), "라벨", "{options:?}");
        assert_eq!(fs.doubt().expect("readable"), None, "{options:?}");
        let found = tree(&*fs);
        assert_eq!(
            found.keys().collect::<Vec<_>>(),
            expected.keys().collect::<Vec<_>>(),
            "{options:?}"
        );
        let differs = found.iter().find(|(name, node)| expected.get(*name) != Some(node));
        let differs = differs.map(|(name, _)| String::from_utf8_lossy(name));
        assert_eq!(differs, None, "{options:?}");
        let file = path::find(&*fs, b"/big").expect("is there");
        assert!(through_extents(&*fs, file, &image) == content(&*fs, file).expect("reads"));
        let stat = fs.stat(file).expect("readable");
        assert_eq!(
            (stat.mode, stat.owner, stat.links),
            (Some(0o640), Some((7, 9)), 1),
            "{options:?}"
        );
        let now =
            std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).expect("after 1970");
        let made = stat.modified.expect("has one").seconds;
        assert!((now.as_secs() as i64 - made).abs() < 600, "{options:?}: {made}");
    }
}

#[test]
fn extended_attributes_are_read_from_the_inode_a_leaf_a_tree_and_blocks_of_their_own() {
    if !have(&["mkfs.xfs", "xfs_db"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let (image, mut expected) = (dir.path().join("xfs.img"), Vec::new());
    blank(&image, 320);
    run("mkfs.xfs", &["-q", text(&image)]);
    for (count, len) in [(1, 5), (3, 300), (30, 400), (1, 9000)] {
        let mut commands = String::from("path /\n");
        for name in (0..count).map(|n| format!("{len}-{n}")) {
            let _ = writeln!(commands, "attr_set -u -v {len} {name}");
            expected.push((format!("user.{name}").into_bytes(), vec![b'v'; len]));
        }
        run_with("xfs_db", &["-x", text(&image)], &commands);
        let fs = open(&image);
        let mut found = fs.extended_attributes(fs.root()).expect("readable").entries;
        found.sort();
        expected.sort();
        assert!(found == expected, "{count} of {len} bytes: {} found", found.len());
    }
}
