//! A version names one Raft level and one set of formats.

use std::path::Path;

use super::pins::Pins;

/// Each format, the file that defines it, and a word in the names of its version constants.
const FORMATS: [(&str, &str, &str); 16] = [
    ("raft-level", "coordinator/state/src/levels.rs", "LEVEL"),
    ("raft-messages", "coordinator/raft/src/network.rs", "VERSION"),
    ("coordinator-folder", "coordinator/raft/src/store.rs", "FORMAT"),
    ("state-backups", "coordinator/src/state_backups/seal.rs", "FORMAT"),
    ("wrapped-keys", "proto/process/src/secret/kek.rs", "VERSION"),
    ("frames", "proto/src/frame.rs", "VERSION"),
    ("journal", "proto/src/journal.rs", "VERSION"),
    ("manifests", "proto/src/manifest.rs", "VERSION"),
    ("pages", "proto/src/page.rs", "VERSION"),
    ("records", "proto/src/record.rs", "VERSION"),
    ("removal-records", "proto/src/removal.rs", "VERSION"),
    ("segments", "storage/format/src/segment.rs", "VERSION"),
    ("watermarks", "storage/format/src/watermark.rs", "VERSION"),
    ("point-folders", "storage/repository/folder/src/entries.rs", "FORMAT"),
    ("offsite-packs", "storage/repository/offsite/src/format/pack.rs", "MAGIC"),
    ("offsite-roots", "storage/repository/offsite/src/format/root.rs", "MAGIC"),
];

#[test]
fn a_format_or_the_raft_level_changes_only_with_the_version() {
    let version = concat!(env!("CARGO_PKG_VERSION"), " ");
    let found = FORMATS.map(|(name, file, word)| format!("{version}{name} {}", newest(file, word)));
    let mut pins = Pins::load("formats");
    pins.lines.retain(|line| line.starts_with(version));
    pins.assert_equal(&found.into());
}

/// Reads the source, so that the constants can stay private, and an added one counts.
fn newest(file: &str, word: &str) -> u32 {
    let source = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file));
    let number = |line: &str| {
        let (name, value) = line.split_once("const ")?.1.split_once(" = ")?;
        value
            .trim_matches(|c: char| !c.is_ascii_digit())
            .parse()
            .ok()
            .filter(|_| name.contains(word))
    };
    let newest = source.expect(file).lines().filter_map(number).max();
    newest.unwrap_or_else(|| panic!("{file} has no constant with {word} in its name"))
}
