//! What a member stores is read as every release wrote it.

use openraft::EntryPayload;
use outrider_state::golden::{check, unreadable_by};
use outrider_state::levels::{FLOOR, level_of};

use crate::log::Record;

#[test]
fn snapshots_keep_every_field() {
    check::<crate::replica::AppliedState>("snapshot");
}

#[test]
fn the_log_keeps_every_command() {
    check::<Record>("log");
}

#[test]
fn a_command_that_the_oldest_member_cannot_read_has_a_level_above_the_floor() {
    let is_too_low = |record: &Record| match record {
        Record::Entry(crate::Entry { payload: EntryPayload::Normal(command), .. }) => {
            level_of(&command.change) <= FLOOR
        }
        _ => true,
    };
    let released = released_commands();
    let mut new = unreadable_by::<Record>(released.path().to_str().expect("text"), "log");
    assert!(!new.is_empty(), "this release has new commands");

    new.retain(|(_, record)| is_too_low(record));
    let paths: Vec<_> = new.iter().map(|(path, _)| path).collect();
    assert!(paths.is_empty(), "give these a level in `level_of`: {paths:#?}");
}

/// A folder with the commands of all releases up to the oldest member's. The golden folder of a
/// release holds only those that it added.
fn released_commands() -> tempfile::TempDir {
    let golden = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/golden");
    let read = |version| std::fs::read_to_string(golden.join(version).join("log.jsonl"));
    let versions = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0", "0.6.0"];
    let lines = versions.map(|version| read(version).expect("a golden file")).concat();

    let folder = tempfile::tempdir().expect("a directory");
    std::fs::write(folder.path().join("log.jsonl"), lines).expect("written");
    folder
}

#[test]
fn the_small_files_of_a_member_keep_every_field() {
    check::<crate::snapshots::SnapshotPointer>("snapshot-pointer");
    check::<crate::log::mark::DurableMark>("log-mark");
    check::<crate::admission::StoredParticipation>("admission");
    check::<crate::memory::AcknowledgedPosition>("acknowledged");
}
