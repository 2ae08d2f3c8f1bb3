//! Free space, against the lists of `dumpe2fs` and `xfs_db`.

use std::path::Path;

use outrider_disk::{ByteRange, RangeSet};

use super::images::{blank, have, noise, open, run, run_with, text};

fn number(text: &str) -> u64 {
    text.trim().parse().expect("a number")
}

/// Nothing that is in use counts as free, and most of what is free is found.
fn assert_agrees(image: &Path, expected: &RangeSet, case: &str) {
    let found = open(image).free_space().expect(case);
    assert_eq!(found.subtract(expected), RangeSet::new(), "{case}");
    assert!(found.total_len() > expected.total_len() / 10 * 8, "{case}: {found:?}");
}

/// An ext image from which every other file was deleted.
fn ext(image: &Path, options: &str) {
    let file = image.with_extension("file");
    std::fs::write(&file, noise(1, 300_000)).expect("a new file");
    blank(image, 96);
    let options: Vec<&str> = options.split(' ').collect();
    run("mke2fs", &[&["-q", "-F"], &options[..], &[text(image)]].concat());
    let writes = (0..12).map(|i| format!("write {} f{i}\n", text(&file)));
    let script: String = writes.chain((0..6).map(|i| format!("rm f{}\n", i * 2))).collect();
    run_with("debugfs", &["-w", "-f", "-", text(image)], &script);
}

#[test]
fn free_blocks_of_ext_are_those_of_dumpe2fs() {
    if !have(&["mke2fs", "debugfs", "dumpe2fs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let image = dir.path().join("ext.img");
    for (block, options) in [
        (4096, "-t ext4 -g 2048"),
        (1024, "-t ext4 -O meta_bg,^resize_inode,^64bit -g 1024"),
        (1024, "-t ext4 -O ^flex_bg -E stride=700"),
        (2048, "-t ext4 -O sparse_super2,metadata_csum_seed -g 4096"),
        (1024, "-t ext3"),
    ] {
        ext(&image, &format!("-b {block} {options}"));
        let dump = run("dumpe2fs", &[text(&image)]);
        let lists = dump.lines().filter_map(|line| line.strip_prefix("  Free blocks: "));
        let expected = lists.flat_map(|list| list.split_terminator(", ")).map(|run| {
            let (first, last) = run.split_once('-').unwrap_or((run, run));
            ByteRange::new(number(first) * block, (number(last) + 1 - number(first)) * block)
        });
        assert_agrees(&image, &expected.collect(), options);
    }
}

#[test]
fn an_ext_file_system_in_doubt_has_no_free_space() {
    if !have(&["mke2fs", "debugfs"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let image = dir.path().join("ext.img");
    for (options, change) in [
        ("-t ext4", "feature needs_recovery"),
        ("-t ext4", "ssv state 3"),
        ("-t ext4", "freeb 1 4000"),
        ("-t ext4", "set_bg 0 flags 2"),
        ("-t ext4 -O bigalloc", "stats"),
    ] {
        ext(&image, options);
        run("debugfs", &["-w", "-R", change, text(&image)]);
        assert_eq!(
            open(&image).free_space().unwrap_or_default(),
            RangeSet::new(),
            "{options}: {change}"
        );
    }
}

/// The free extents according to `xfs_db`.
fn of_xfs(image: &Path) -> RangeSet {
    let ask = |command| run("xfs_db", &["-r", "-c", "sb 0", "-c", command, text(image)]);
    let field = |command| number(ask(command).split_once('=').expect("a field").1);
    let (block, group_blocks) = (field("print blocksize"), field("print agblocks"));
    let extent = |line: &str| {
        let numbers: Vec<u64> =
            line.split_whitespace().map(|word| word.parse().ok()).collect::<Option<_>>()?;
        let [group, first, count] = numbers[..] else { return None };
        Some(ByteRange::new((group * group_blocks + first) * block, count * block))
    };
    ask("freesp -d").lines().filter_map(extent).collect()
}

#[test]
fn free_blocks_of_xfs_are_those_of_xfs_db() {
    if !have(&["mkfs.xfs", "xfs_db"]) {
        return;
    }
    let dir = tempfile::tempdir().expect("a temporary folder");
    let image = dir.path().join("xfs.img");
    for option in ["-dagcount=3", "-bsize=1024", "-ssize=4096"] {
        blank(&image, 320);
        run("mkfs.xfs", &["-q", option, text(&image)]);
        assert_agrees(&image, &of_xfs(&image), option);
    }
}
