//! Judges a WAL archive: whether PostgreSQL can be recovered from the latest base backup to its end.

use outrider_proto::ids::VmKey;
use outrider_proto::shell::quote;
use outrider_state::State;

use super::{Condition, Finding};
use crate::alarm::AlarmCode;

/// How long after a base backup its first segment may still be waiting for the archive.
const ARCHIVE_DELAY_MS: u64 = 15 * 60_000;

pub(super) fn gap(state: &State, archive: &VmKey, now_ms: u64) -> Option<Finding> {
    let stream = archive.base_backups()?;
    let name = state.vms.get(&stream).map_or_else(|| quote(&stream), |vm| quote(&vm.name));
    let back_up =
        format!("make a base backup as stream {name}, with `pg_basebackup -D - -Ft -X fetch`");
    let Some(base) = state.latest(&stream) else {
        // The stream has an alarm of its own when its first backup is late.
        return Some(Finding::new(Condition::Incomplete, "has no base backup", back_up));
    };
    let (why, next) = match base.wal_position() {
        None => (
            format!(
                "cannot be checked: recovery point {} is not an uncompressed base backup",
                base.id
            ),
            back_up,
        ),
        Some(start) => {
            let is_due = now_ms.saturating_sub(base.committed_ms) > ARCHIVE_DELAY_MS;
            let gap = state.wal_archive(archive).first_gap(start, is_due)?;
            (
                format!("has a gap that no recovery gets past: {gap}"),
                format!("check `archive_command` in PostgreSQL's log, then {back_up}"),
            )
        }
    };
    Some(Finding::new(Condition::Incomplete, why, next).alarm(AlarmCode::WalGap))
}
