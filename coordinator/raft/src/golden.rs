//! What a member stores is read as every release wrote it.

use openraft::EntryPayload;
use outrider_state::golden::{check, unreadable_by_releases};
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
    let mut new = unreadable_by_releases::<Record>("log");
    assert!(!new.is_empty(), "this release has new commands");

    new.retain(|(_, record)| is_too_low(record));
    let paths: Vec<_> = new.iter().map(|(path, _)| path).collect();
    assert!(paths.is_empty(), "give these a level in `level_of`: {paths:#?}");
}

#[test]
fn the_small_files_of_a_member_keep_every_field() {
    check::<crate::snapshots::SnapshotPointer>("snapshot-pointer");
    check::<crate::log::mark::DurableMark>("log-mark");
    check::<crate::admission::StoredParticipation>("admission");
    check::<crate::memory::AcknowledgedPosition>("acknowledged");
}
