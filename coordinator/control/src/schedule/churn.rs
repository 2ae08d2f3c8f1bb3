//! Estimates how much a VM's guest writes while a backup of it runs. Its checkpoint needs that much
//! space on the host. Pure.

use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::facts::BackupKind;
use outrider_state::points::Point;

/// Number of latest recovery points that count.
const MAX_SAMPLE_POINTS: usize = 10;
/// Shortest time for which a checkpoint is expected to be open, milliseconds.
const MIN_CHECKPOINT_MS: u64 = 3_600_000;
/// Points that were taken closer together than this say nothing about the rate, milliseconds. Nor do
/// those that a clock which was set back dated in the wrong order. An estimate that is far too high
/// would refuse all later backups, and so stay.
const MIN_POINT_DISTANCE_MS: u64 = 60_000;

/// Bytes that a checkpoint of the VM may need: the highest rate of change between its latest points,
/// for twice as long as its slowest backup took. 0 if nothing was measured yet.
pub fn expected(state: &State, vm: &VmKey) -> u64 {
    let history = state.history(vm);
    let latest = &history[history.len().saturating_sub(MAX_SAMPLE_POINTS)..];
    let window = latest.iter().map(|point| point.stats.duration_ms.saturating_mul(2)).max();
    let window = window.unwrap_or(0).max(MIN_CHECKPOINT_MS);
    let changed = |pair: &[&Point]| {
        let apart = pair[1].taken_ms.checked_sub(pair[0].taken_ms);
        let apart = apart.filter(|apart| *apart >= MIN_POINT_DISTANCE_MS)?;
        let bytes = u128::from(pair[1].stats.changed_bytes) * u128::from(window);
        Some(u64::try_from(bytes / u128::from(apart)).unwrap_or(u64::MAX))
    };
    // After a crash of the host, far more is read than the guest has written.
    let tracked = latest
        .windows(2)
        .filter(|pair| pair[1].kind == BackupKind::Incremental && !pair[1].tracking_unproven);
    tracked.filter_map(changed).max().map_or(0, |bytes| bytes.max(1))
}

/// Bytes that the guest has changed since the VM's last backup, at the mean rate between its latest
/// points. `None` if nothing was measured yet.
pub fn since_last_backup(state: &State, vm: &VmKey, now_ms: u64) -> Option<u64> {
    let history = state.history(vm);
    let latest = &history[history.len().saturating_sub(MAX_SAMPLE_POINTS)..];

    let mut changed_bytes = 0;
    let mut measured_ms = 0;
    for pair in latest.windows(2).filter(|pair| pair[1].kind == BackupKind::Incremental) {
        changed_bytes += u128::from(pair[1].stats.changed_bytes);
        measured_ms += pair[1].taken_ms.saturating_sub(pair[0].taken_ms);
    }
    if measured_ms < MIN_POINT_DISTANCE_MS {
        return None;
    }

    let passed_ms = now_ms.saturating_sub(latest.last()?.taken_ms);
    u64::try_from(changed_bytes.saturating_mul(passed_ms.into()) / u128::from(measured_ms)).ok()
}

#[cfg(test)]
mod tests {
    use outrider_proto::time::HOUR_MS;
    use outrider_state::facts::RunStats;
    use outrider_state::testing::World;
    use outrider_state::{Change, Outcome};

    use super::*;

    #[test]
    fn the_space_follows_from_what_changed_and_how_long_backups_take() {
        const GIB: u64 = 1 << 30;
        let mut w = World::new();
        let vm = w.vm(1, "hv1");
        let mut back_up = |at: u64, kind, changed_bytes| {
            w.now = at;
            let (job, epoch) = w.leased(&vm, "hv1");
            let stats = RunStats { changed_bytes, ..RunStats::default() };
            let proposal =
                outrider_state::points::CommitProposal { kind, stats, ..w.proposal(job, epoch) };
            let done = w.apply(Change::Commit(Box::new(proposal)));
            assert!(matches!(done, Outcome::Committed(_)));
            w.finish(job, epoch, true, None);
            expected(&w.state, &vm)
        };
        assert_eq!(
            back_up(HOUR_MS, BackupKind::Full, 900 * GIB),
            0,
            "a full backup measures nothing"
        );
        let found = back_up(25 * HOUR_MS, BackupKind::Incremental, 24 * GIB);
        assert!(found.abs_diff(GIB) < GIB / 100, "1 GiB an hour: {found}");
        let found = back_up(27 * HOUR_MS, BackupKind::Incremental, 20 * GIB);
        assert!(found.abs_diff(10 * GIB) < GIB / 10, "the highest rate counts: {found}");
        let found = back_up(26 * HOUR_MS, BackupKind::Incremental, 20 * GIB);
        assert!(found.abs_diff(10 * GIB) < GIB / 10, "a clock was set back: {found}");
    }
}
