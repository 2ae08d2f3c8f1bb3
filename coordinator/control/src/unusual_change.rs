//! Compares a backup with the history of its VM. Pure.
//!
//! Encrypted data neither compresses nor deduplicates, so the statistics of a backup show how much of
//! it a guest may have written. What exceeds the VM's usual rate is summed up from backup to backup
//! (a CUSUM chart), so that a slow rewrite passes the limit, too. Before an alarm, and after a widespread
//! change, the leader looks at what has become of the guest's old files.
//!
//! `docs/internals/rules/unusual-change.md` has the error rates; after a change of these constants, measure
//! them again.

#[cfg(all(test, unix))]
mod evaluation;
pub mod lookahead;
pub mod routine;
#[cfg(test)]
mod tests;

use outrider_proto::ids::{DomainId, PointId, VmKey};
use outrider_proto::rpc::FileChanges;
use outrider_proto::time::DAY_MS;
use outrider_state::State;
use outrider_state::facts::RunStats;
use outrider_state::jobs::{Job, Work};
use outrider_state::points::Point;
use outrider_state::points::ancestry::{Ancestry, LinePosition};
use outrider_state::points::unusual_change::{ChangeAssessment, ChangeHistory, ChangeRise};

/// Days with backups that a history keeps: enough to contain a monthly task.
const MAX_DAYS: usize = 35;
/// Days with backups that show what is usual, including a weekly task.
const MIN_DAYS: usize = 7;
/// No smaller change is unusual.
const MIN_LIMIT_BYTES: u64 = 16 << 20;
/// The limit, as a share of the VM's data.
const LIMIT_PERCENT: u64 = 3;
/// The limit for a single backup while the history is shorter than [`MIN_DAYS`].
const EARLY_LIMIT_PERCENT: u64 = 20;
/// The limit is at least this share of the VM's highest day.
const PEAK_PERCENT: u64 = 150;
/// A rise shrinks by this share of the VM's mean rate, and by [`MIN_DRAIN_PERMILLE`] of its data a day.
const DRAIN_PERCENT: u64 = 150;
const MIN_DRAIN_PERMILLE: u64 = 1;
/// The files are compared if a backup has new data of this share of the VM's data, however it compresses.
const WIDESPREAD_PERCENT: u64 = 10;
/// A rise is an alarm if lost files account for this share of the limit. The rest is sampling error.
const LOST_PERCENT: u64 = 50;
/// Bounds the compression ratio that counts as usual. Where nothing compresses, only volume tells.
const MAX_USUAL_RATIO: f64 = 0.75;

/// The figures of one backup.
#[derive(Debug, Clone, Copy)]
pub struct BackupFigures {
    pub stats: RunStats,
    pub taken_ms: u64,
    /// Whether it read all allocated data.
    pub is_full: bool,
    /// What has happened to the files since the point that an earlier assessment has named.
    pub files: Option<FileChanges>,
}

impl BackupFigures {
    fn of(point: &Point) -> Self {
        Self {
            stats: point.stats,
            taken_ms: point.taken_ms,
            is_full: point.parent.is_none(),
            files: None,
        }
    }

    /// As if this backup had also sent the new data of an earlier job.
    fn including(self, earlier: RunStats) -> Self {
        let own = self.stats;
        let earlier_bytes = Self { stats: earlier, ..self }.touched_bytes();
        let new_bytes = self.touched_bytes().saturating_add(earlier_bytes);
        let read_bytes = own.read_bytes.max(own.zero_bytes.saturating_add(new_bytes));

        let stats = RunStats {
            read_bytes,
            known_bytes: read_bytes.saturating_sub(own.zero_bytes).saturating_sub(new_bytes),
            chunks_new: own.chunks_new.saturating_add(earlier.chunks_new),
            sampled_chunks: 0,
            sent_bytes: own.sent_bytes.saturating_add(earlier.sent_bytes),
            patch_saved_bytes: own.patch_saved_bytes.saturating_add(earlier.patch_saved_bytes),
            ..own
        };
        Self { stats, ..self }
    }

    /// The new data before compression, bytes.
    fn plain_bytes(&self) -> u64 {
        self.touched_bytes().saturating_sub(self.stats.patch_saved_bytes)
    }

    /// The size of the chunks with new data, bytes. Chunks that were only compared count as read, too.
    fn touched_bytes(&self) -> u64 {
        let RunStats { read_bytes, zero_bytes, known_bytes, chunks_new, sampled_chunks, .. } =
            self.stats;
        let unknown = read_bytes.saturating_sub(zero_bytes).saturating_sub(known_bytes);
        scale(unknown, chunks_new, chunks_new.saturating_add(sampled_chunks))
    }

    /// How much of the new data is incompressible if the rest compresses like the VM's, bytes.
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "an estimate; the cast saturates"
    )]
    fn incompressible_bytes(&self, history: &ChangeHistory) -> u64 {
        let usual = history.sent_bytes as f64 / history.plain_bytes.max(1) as f64;
        let usual = usual.min(MAX_USUAL_RATIO);
        let plain = self.plain_bytes();
        let surplus = self.stats.sent_bytes as f64 - usual * plain as f64;
        plain.min((surplus / (1.0 - usual)) as u64)
    }
}

/// Assesses a backup of a VM that is about to be committed. It is stored in `domain`.
pub fn assess(
    state: &State,
    vm: &VmKey,
    backup: &BackupFigures,
    domain: Option<DomainId>,
) -> ChangeAssessment {
    let ancestry = state.ancestry_of_disks(vm);
    let parent = ancestry.as_ref().and_then(|disks| disks.path.last().copied());
    let history = state.changes.histories.get(vm);
    assess_after(
        &state.history(vm),
        history,
        state,
        (vm, ancestry.as_ref(), parent),
        backup,
        domain,
    )
}

/// What the figures show of the point of a VM's pending assessment, and which comparison it needs.
///
/// They are judged anew, because the point may have waited for the result of an earlier one, and
/// because damage, a deletion or a failover may have changed the point to compare with.
pub fn reassess(state: &State, vm: &VmKey) -> Option<ChangeAssessment> {
    let (_, at_commit) = state.changes.pending.get(vm)?;
    let current = assess_pending(state, vm, None);
    // Figures that were unusual stay so if nothing is left to compare them with.
    let current = current
        .filter(|current| current.compare_with.is_some() || at_commit.passed_limit_bytes.is_none());
    Some(current.unwrap_or_else(|| ChangeAssessment { compare_with: None, ..at_commit.clone() }))
}

/// The final assessment of a VM's pending one. `files` are the result of the comparison that
/// [`reassess`] asks for; without them, the backup's figures decide.
pub fn conclude(state: &State, vm: &VmKey, files: Option<FileChanges>) -> Option<ChangeAssessment> {
    let by_files = files.and_then(|files| assess_pending(state, vm, Some(files)));
    Some(ChangeAssessment { compare_with: None, ..by_files.or_else(|| reassess(state, vm))? })
}

/// The point whose files decide a VM's pending assessment. If the assessed point has lost data, that
/// is the next intact backup of the same disks, so that the checks of later backups do not wait for ever.
pub fn point_to_compare<'s>(state: &'s State, vm: &VmKey) -> Option<&'s Point> {
    let assessed = state.points.get(&state.unassessed_point(vm)?)?;
    if state.missing(&assessed.id) == 0 || state.is_damage_unconfirmed(&assessed.id) {
        return Some(assessed);
    }

    let can_stand_in = |point: &&Point| {
        let paths = point.ancestry.as_deref().zip(assessed.ancestry.as_deref());
        state.missing(&point.id) == 0
            && point.domain == assessed.domain
            && paths.and_then(|(own, earlier)| own.descends_from(earlier)) == Some(true)
    };
    let queued = state.changes.queued.get(vm).into_iter().flatten();
    queued.filter_map(|id| state.points.get(id)).find(can_stand_in).or(Some(assessed))
}

/// `None` if an operator has deleted the point.
fn assess_pending(
    state: &State,
    vm: &VmKey,
    files: Option<FileChanges>,
) -> Option<ChangeAssessment> {
    assess_listed(state, vm, state.unassessed_point(vm)?, state.changes.histories.get(vm), files)
}

/// Assesses a committed point, given the VM's history before it.
fn assess_listed(
    state: &State,
    vm: &VmKey,
    id: PointId,
    history: Option<&ChangeHistory>,
    files: Option<FileChanges>,
) -> Option<ChangeAssessment> {
    let points = state.history(vm);
    let at = points.iter().position(|point| point.id == id)?;
    let backup = BackupFigures { files, ..BackupFigures::of(points[at]) };
    let ancestry = points[at].ancestry.as_deref();
    let parent = ancestry.and_then(|own| own.of_parent()?.path.pop());
    let domain = points[at].domain;
    Some(assess_after(&points[..at], history, state, (vm, ancestry, parent), &backup, domain))
}

/// Assesses a backup against those of the VM's earlier points that are on its branch.
fn assess_after(
    earlier_points: &[&Point],
    history: Option<&ChangeHistory>,
    state: &State,
    (vm, ancestry, parent): (&VmKey, Option<&Ancestry>, Option<LinePosition>),
    backup: &BackupFigures,
    domain: Option<DomainId>,
) -> ChangeAssessment {
    let mut ancestors = earlier_points.to_vec();
    ancestors.retain(|point| ancestry.is_none_or(|ancestry| !ancestry.excludes(point)));
    let points = if ancestors.is_empty() { earlier_points } else { &ancestors[..] };

    let mut history = history.cloned().unwrap_or_else(|| replay(points));
    let held = state.change_in(vm, ancestry).map(|(held, _)| held.id);
    let is_reported = held.is_some();
    if let (Some(rise), Some(ancestry)) = (history.rise, ancestry)
        && !is_reported
        && has_left_behind(state, ancestry, &rise)
    {
        history.discard_rise();
    }

    // The first backup in a dedup domain sends everything, so it does not show what has changed.
    let first = state.keys.as_ref().map(|keys| keys.default_domain);
    let shares_chunks = |point: &&&Point| point.domain.or(first) == domain.or(first);
    let Some(previous) = points.last().filter(shares_chunks) else {
        learn(&mut history, backup);
        return ChangeAssessment { history, passed_limit_bytes: None, compare_with: None };
    };

    // An alarm that was raised ahead of its turn has no rise yet, and its days must not become usual.
    if held == Some(previous.id) && history.rise.is_none() {
        let first_day = backup.taken_ms / DAY_MS;
        history.rise = Some(ChangeRise {
            after: previous.id,
            clean_until: parent,
            first_day,
            excess_bytes: 0,
        });
    }

    let unmeasured_bytes = unmeasured_bytes(state, previous, backup);
    let stored_earlier = ways_back_on_disks(state, previous, ancestry);
    let backup = &stored_earlier.into_iter().fold(*backup, BackupFigures::including);
    let before = (previous.id, parent, previous.taken_ms);
    let assessment = advance(history.clone(), before, backup, unmeasured_bytes, is_reported);

    // A damaged point stays the last clean one, but its files cannot be compared.
    let last_clean = assessment.compare_with.and_then(|id| state.points.get(&id));
    let Some(damaged) = last_clean.filter(|point| state.missing(&point.id) > 0) else {
        return assessment;
    };

    let backup = BackupFigures { files: backup.files.map(without_excuses), ..*backup };
    let assessment = advance(history, before, &backup, unmeasured_bytes, is_reported);
    ChangeAssessment { compare_with: Some(state.last_intact(damaged).id), ..assessment }
}

/// What a comparison proves if an older point has stood in for the last clean one. Files that were
/// created between those two look new, even if they have been encrypted since.
pub fn without_excuses(files: FileChanges) -> FileChanges {
    FileChanges { harmless_bytes: 0, ..files }
}

/// Whether a restore or a failover has gone back to the point before a rise, or further.
fn has_left_behind(state: &State, ancestry: &Ancestry, rise: &ChangeRise) -> bool {
    ancestry.parent == Some(rise.after)
        || state.points.get(&rise.after).is_some_and(|before| ancestry.excludes(before))
}

/// How much of a backup's new data interrupted attempts may have sent, so that its figures lack it.
fn unmeasured_bytes(state: &State, previous: &Point, backup: &BackupFigures) -> u64 {
    let data_bytes = backup.stats.changed_bytes.saturating_sub(backup.stats.zero_bytes);
    let bytes = data_bytes.saturating_sub(backup.touched_bytes());
    let was_interrupted = |job: &Job| {
        job.vm == previous.vm
            && matches!(job.work, Work::Backup { .. })
            && job.attempts.first().is_some_and(|it| it.started_ms > previous.committed_ms)
            && (job.attempts.len() > 1 || job.has_ended() && job.committed.is_none())
    };
    if bytes >= MIN_LIMIT_BYTES && state.jobs.iter().any(was_interrupted) { bytes } else { 0 }
}

/// The figures of the ways back whose data is still or again on the disks, so that a backup finds it
/// stored. That happens if their restore has failed, or was undone.
fn ways_back_on_disks(
    state: &State,
    previous: &Point,
    ancestry: Option<&Ancestry>,
) -> Vec<RunStats> {
    // Most commits need no search of all jobs.
    if state.points.ways_back().next().is_none() {
        return Vec::new();
    }

    let parent = ancestry.and_then(|own| state.points.get(&own.parent?));
    let undone_restore = parent.and_then(|parent| parent.way_back).map(|mark| mark.restore);
    let mut jobs = Vec::from_iter(state.jobs.iter().filter(|job| {
        job.way_back().is_some()
            && job.created_ms > previous.committed_ms
            && state.workload_id(&job.vm) == state.workload_id(&previous.vm)
    }));
    jobs.sort_by_key(|job| job.created_ms);

    let mut brought_back = Vec::new();
    let mut not_overwritten = Vec::new();
    for job in jobs {
        not_overwritten.push(job.stats);

        let restore = job.way_back().and_then(|work| state.jobs.get(work.restore));
        match restore.filter(|restore| restore.restored_vm.is_some()) {
            Some(restore) if Some(restore.id) == undone_restore => {
                brought_back.append(&mut not_overwritten);
            }
            Some(_) => not_overwritten.clear(),
            None => {}
        }
    }
    [brought_back, not_overwritten].concat()
}

/// The history of a VM whose points were made before it had one, or by the VM that it continues.
fn replay(points: &[&Point]) -> ChangeHistory {
    let mut history = ChangeHistory::default();
    for (index, point) in points.iter().enumerate() {
        let backup = BackupFigures::of(point);
        if index > 0 {
            let bytes = backup.incompressible_bytes(&history);
            add_to_day(&mut history, backup.taken_ms / DAY_MS, bytes);
        }
        learn(&mut history, &backup);
    }
    history
}

/// Adds a backup that follows the point `before`. While a change `is_reported`, its rise stays.
fn advance(
    mut history: ChangeHistory,
    (before, clean_until, previous_ms): (PointId, Option<LinePosition>, u64),
    backup: &BackupFigures,
    unmeasured_bytes: u64,
    is_reported: bool,
) -> ChangeAssessment {
    let (day, mut bytes) = (backup.taken_ms / DAY_MS, backup.incompressible_bytes(&history));
    if is_reported {
        add_to_day(&mut history, day, bytes);
        return ChangeAssessment { history, passed_limit_bytes: None, compare_with: None };
    }
    let new = ChangeRise { after: before, clean_until, first_day: day, excess_bytes: 0 };
    // A rise that has outlasted the usual days of the history is the new normal.
    let open = history.rise.filter(|rise| days_before(&history, rise).len() >= MIN_DAYS);
    let mut rise = open.unwrap_or(new);
    let usual = days_before(&history, &rise);
    let is_early = usual.len() < MIN_DAYS;
    let elapsed_ms = if is_early { 0 } else { backup.taken_ms.saturating_sub(previous_ms) };
    let drained = scale(daily_drain(usual, history.data_bytes), elapsed_ms, DAY_MS);
    let limit = limit_bytes(&history, usual);
    rise.excess_bytes = rise.excess_bytes.saturating_add(bytes).saturating_sub(drained);
    let mut is_unusual = rise.excess_bytes >= limit;
    let is_widespread = backup.touched_bytes()
        >= scale(history.data_bytes, WIDESPREAD_PERCENT, 100).max(MIN_LIMIT_BYTES);
    let compare_with = (is_unusual || is_widespread || unmeasured_bytes > 0).then_some(rise.after);
    if let Some(files) = backup.files {
        let days = (day.saturating_sub(rise.first_day) + 1) * u64::from(!is_early);
        let replaced = files
            .replaced_bytes
            .saturating_sub(daily_drain(usual, history.data_bytes).saturating_mul(days));
        let random = rise.excess_bytes.saturating_add(unmeasured_bytes.min(files.random_bytes));
        let lost = files.encrypted_bytes.saturating_add(replaced.min(random));
        // What no file accounts for may lie on a volume that cannot be read.
        let unexplained = rise.excess_bytes.saturating_sub(files.harmless_bytes);
        let is_confirmed = is_unusual && lost >= scale(limit, LOST_PERCENT, 100);
        is_unusual = is_confirmed || lost.max(unexplained) >= limit;
        if is_unusual {
            rise.excess_bytes = rise.excess_bytes.max(lost);
            bytes = bytes.max(files.encrypted_bytes);
        } else {
            // Harmless data neither stays in the sum nor raises the limit.
            let left = lost.max(unexplained);
            bytes = bytes.saturating_sub(rise.excess_bytes.saturating_sub(left));
            rise.excess_bytes = left;
        }
    }
    history.rise = (is_unusual || !is_early && rise.excess_bytes > 0).then_some(rise);
    add_to_day(&mut history, day, bytes);
    if history.rise.is_none() {
        learn(&mut history, backup);
    }
    ChangeAssessment { history, passed_limit_bytes: is_unusual.then_some(limit), compare_with }
}

/// What raises the alarm for a VM, given those days of its history that were usual.
fn limit_bytes(history: &ChangeHistory, usual: &[(u64, u64)]) -> u64 {
    let is_early = usual.len() < MIN_DAYS;
    let percent = if is_early { EARLY_LIMIT_PERCENT } else { LIMIT_PERCENT };
    let known_days = if is_early { &history.days[..] } else { usual };
    let peak = known_days.iter().map(|(_, bytes)| *bytes).max().unwrap_or(0);

    scale(history.data_bytes, percent, 100).max(scale(peak, PEAK_PERCENT, 100)).max(MIN_LIMIT_BYTES)
}

fn days_before<'h>(history: &'h ChangeHistory, rise: &ChangeRise) -> &'h [(u64, u64)] {
    &history.days[..history.days.partition_point(|(day, _)| *day < rise.first_day)]
}

/// By how much a rise shrinks in a day, bytes.
fn daily_drain(usual: &[(u64, u64)], data_bytes: u64) -> u64 {
    let sum = usual.iter().fold(0u64, |sum, (_, bytes)| sum.saturating_add(*bytes));
    let span = usual.last().zip(usual.first()).map_or(0, |(last, first)| last.0 - first.0) + 1;
    scale(sum / span, DRAIN_PERCENT, 100).saturating_add(scale(
        data_bytes,
        MIN_DRAIN_PERMILLE,
        1000,
    ))
}

/// Takes the size and the compression ratio of the VM's data from a usual backup.
fn learn(history: &mut ChangeHistory, backup: &BackupFigures) {
    let stats = &backup.stats;
    if backup.is_full {
        history.data_bytes = stats.read_bytes.saturating_sub(stats.zero_bytes);
    } else if history.data_bytes == 0 {
        // A guess until the disks are read in full again.
        history.data_bytes = stats.disk_bytes / 4;
    }
    history.plain_bytes = history.plain_bytes.saturating_add(backup.plain_bytes());
    history.sent_bytes = history.sent_bytes.saturating_add(stats.sent_bytes);
}

/// Days stay in order under a wrong clock: those that it dated ahead are dropped.
fn add_to_day(history: &mut ChangeHistory, day: u64, bytes: u64) {
    let days = &mut history.days;
    days.retain(|(other, _)| *other <= day);
    match days.last_mut() {
        Some((last, sum)) if *last == day => *sum = sum.saturating_add(bytes),
        _ => days.push((day, bytes)),
    }
    days.drain(..days.len().saturating_sub(MAX_DAYS));
}

/// `value * numerator / denominator`, without overflow.
fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let scaled = u128::from(value) * u128::from(numerator) / u128::from(denominator.max(1));
    u64::try_from(scaled).unwrap_or(u64::MAX)
}
