//! What a recovery reads, and what keeps it from reaching the present.

use std::collections::BTreeSet;

use outrider_proto::ids::PointId;
use serde::{Deserialize, Serialize};

use super::{Branch, BranchSpan, Piece, PlacedBase, WalArchive, WalGap};
use crate::entry::{advanced, agree};
use crate::{WalPosition, segment_name};

/// How long after a base backup its last segment may still be waiting for the archive.
const ARCHIVE_DELAY_MS: u64 = 15 * 60_000;
/// The same if nothing of its timeline is archived, as after a recovery that turned archiving off.
const NEW_TIMELINE_DELAY_MS: u64 = 60_000;

/// What one recovery reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryPlan {
    /// The base backup.
    pub base: PointId,
    /// The one before it from which the same log leads there.
    pub earlier_base: Option<PointId>,
    /// The timeline of the base backup.
    pub base_timeline: u32,
    /// Whether it is consistent before the first segment of `log`.
    pub is_base_complete: bool,
    /// Whether `log` may end before that, so that the base backup has to open by its own WAL.
    #[serde(default)]
    pub is_log_behind: bool,
    /// The segments that follow it, in order.
    pub log: Vec<LogPart>,
    /// Where the ancestors of the last timeline end.
    pub history: Vec<WalPosition>,
    /// The highest timeline in the archive.
    pub last_timeline: u32,
    /// The moment that is reached.
    pub to_ms: u64,
    /// Why that may not be what the operator wants.
    pub warning: Option<String>,
}

/// Segments of one point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogPart {
    /// The point.
    pub point: PointId,
    /// Of the first segment.
    pub start: WalPosition,
    /// The first LSN behind the last one.
    pub end: u64,
    /// The size of each.
    pub segment_bytes: u64,
}

impl LogPart {
    /// The names of its files.
    pub fn files(&self) -> impl Iterator<Item = String> {
        let all = (self.start.lsn..self.end).step_by(self.segment_bytes as usize);
        all.map(|lsn| segment_name(self.start.timeline, lsn, self.segment_bytes))
    }
}

/// What has happened since the newest base backup. The texts follow the database's name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ArchiveFault {
    #[error("has no base backup that is an intact, uncompressed tar of `pg_basebackup`")]
    NoBase,
    #[error("has a newest backup that is not a full, uncompressed tar of `pg_basebackup`")]
    UnusableBase,
    #[error("has no archived WAL that continues its newest base backup")]
    NotContinued,
    #[error("has a gap in its log that no recovery gets past: {0}")]
    Gap(WalGap),
    #[error("has commits with later times than the end of its log: its clock was set back")]
    ClockSetBack,
    #[error(
        "has a fork in its log at WAL file {file}: a copy or a replica was promoted, or the server \
         was set back; until the next base backup, timeline {followed} counts as production"
    )]
    Fork { file: String, followed: u32 },
    #[error(
        "has its newest base backup from a former primary or its replica, which lacks later commits"
    )]
    StaleBase,
    #[error("gets WAL from cluster {found}, and its newest base backup is of cluster {expected}")]
    OtherCluster { found: u64, expected: u64 },
    #[error("has WAL of an unknown PostgreSQL version, which is stored but has no recovery window")]
    UnknownFormat,
}

impl ArchiveFault {
    /// Whether two servers have written the log.
    #[must_use]
    pub fn is_fork(&self) -> bool {
        matches!(self, Self::Fork { .. } | Self::StaleBase | Self::OtherCluster { .. })
    }

    /// What to do before a new base backup.
    #[must_use]
    pub fn remedy(&self) -> &'static str {
        match self {
            Self::NoBase | Self::UnusableBase => {
                "let its stream run `pg_basebackup -D - -Ft -X fetch`"
            }
            Self::StaleBase => {
                "stop that primary and rebuild its replicas, or commit on it if it is production \
                 again"
            }
            _ if self.is_fork() => {
                "keep the server that your users work on as it is, and set `archive_mode = off` on \
                 any other primary"
            }
            Self::ClockSetBack => "check the server's clock",
            Self::UnknownFormat => {
                "until a release of Outrider knows that version, recover it by hand with \
                 `outrider postgres fetch`; upgrade to that release"
            }
            Self::Gap(_) => {
                "look for that file and the later ones in `pg_wal` of each server, also of a \
                 promoted replica, and pass them to `outrider postgres archive`; if none has them \
                 intact, check `archive_command`"
            }
            _ => "run `outrider postgres check` on its server",
        }
    }
}

impl WalArchive {
    /// The system identifier and the timeline of production.
    #[must_use]
    pub fn production(&self) -> Option<(u64, u32)> {
        self.ranked().first().map(|at| (self.branches[*at].system, self.branches[*at].timeline))
    }

    /// Those that open without the archive.
    pub(super) fn complete_bases(&self) -> impl DoubleEndedIterator<Item = &PlacedBase> {
        self.bases.iter().filter(|base| base.backup.anchor.is_some())
    }

    /// The newest one from which a branch reaches a moment.
    pub(super) fn base_for(&self, tip: usize, at_ms: u64) -> Option<&PlacedBase> {
        self.bases_for(tip, at_ms).next()
    }

    pub(super) fn bases_for(&self, tip: usize, at_ms: u64) -> impl Iterator<Item = &PlacedBase> {
        let newest_first = self.bases.iter().rev();
        newest_first.filter(move |it| it.backup.consistent_ms <= at_ms && self.leads_to(it, tip))
    }

    /// The highest-ranked branch that continues a base backup.
    fn tip_of(&self, base: &PlacedBase) -> Option<usize> {
        self.ranked().into_iter().find(|tip| self.leads_to(base, *tip))
    }

    /// Plans the recovery to a moment, or to the end.
    ///
    /// # Errors
    /// The branches that have it, of which an operator must name one. There may be none.
    pub fn plan_from(
        &self,
        point: Option<PointId>,
        to_ms: Option<u64>,
        timeline: Option<&str>,
    ) -> Result<RecoveryPlan, Vec<BranchSpan>> {
        let is_wanted = |base: &PlacedBase| point.is_none_or(|it| it == base.point);
        let along_log = self.choose(to_ms, timeline).and_then(|tip| {
            let moment = to_ms.filter(|_| timeline.is_none());
            let tip = moment.and_then(|at_ms| self.heir(tip, at_ms)).unwrap_or(tip);
            let mut bases = self.bases_for(tip, to_ms.unwrap_or(self.branches[tip].highest_ms()));
            let ahead = self
                .bases
                .iter()
                .filter(|base| to_ms.is_none() && is_wanted(base) && self.outruns(base, tip));
            if let Some(base) = ahead.max_by_key(|base| base.backup.replayed.map(|end| end.lsn)) {
                let earlier_base = bases.next().map(|base| base.point);
                return Ok(RecoveryPlan {
                    earlier_base,
                    ..self.plan_ahead_of_log(base, Some(tip))
                });
            }

            let base = bases.find(|it| is_wanted(it)).ok_or_else(Vec::new)?;
            let earlier_base = bases.next().map(|it| it.point);
            Ok(RecoveryPlan { earlier_base, ..self.plan_along(base, Some(tip), to_ms) })
        });
        let alone = self.complete_bases().rfind(|base| {
            let at_ms = base.backup.consistent_ms;
            let is_better = match &along_log {
                Ok(plan) => plan.to_ms < at_ms && !self.has_replayed_past(plan.base, base),
                Err(all) => {
                    to_ms.is_some()
                        || point.is_none() && all.iter().all(|it| it.until_unix_ms < at_ms)
                }
            };
            is_better
                && is_wanted(base)
                && timeline.is_none_or(|it| it == base.backup.start.timeline.to_string())
                && to_ms.is_none_or(|to_ms| to_ms == at_ms)
        });
        let plan = alone.map_or(along_log, |base| Ok(self.plan_along(base, None, None)));
        plan.or_else(|choices| {
            let takes_any = choices.is_empty() && to_ms.is_none() && timeline.is_none();
            let base = self.bases.iter().rfind(|it| takes_any && is_wanted(it));
            let plan = base.and_then(|base| {
                let outrun_tip = || self.ranked().into_iter().find(|tip| self.outruns(base, *tip));
                let tip = self.tip_of(base).or_else(outrun_tip);
                (tip.is_some() || base.backup.has_replayed_wal)
                    .then(|| self.plan_ahead_of_log(base, tip))
            });
            plan.ok_or(choices)
        })
    }

    /// The branch that has the last commits of a crashed server, if they may precede a moment. The
    /// time of the server's last file does not rule that out: an asynchronous commit in the next
    /// segment is confirmed before that file is written.
    fn heir(&self, parent: usize, at_ms: u64) -> Option<usize> {
        let heirs = self.branches.iter().enumerate().filter(|(index, branch)| {
            branch.parent == Some(parent)
                && self.is_successor(*index)
                && (1..branch.began_ms).contains(&branch.inherited_ms)
                && at_ms < branch.began_ms
        });
        let (heir, _) = heirs.max_by_key(|(_, branch)| branch.inherited_ms)?;
        (!has_commit_after(self.branches[parent].commits, at_ms)).then_some(heir)
    }

    /// A replica's base backup has no known moment until the log has passed its end.
    fn plan_ahead_of_log(&self, base: &PlacedBase, tip: Option<usize>) -> RecoveryPlan {
        // The log behind a gap may still continue it.
        let own_tip = self.tip_of(base);
        let tip = tip.filter(|tip| self.leads_to(base, *tip)).or(own_tip).or(tip);
        let plan = self.plan_along(base, tip, None);
        let to_ms = tip.map_or(plan.to_ms, |tip| self.branches[tip].until_ms);

        let why = "has a base backup that is newer than its log, and may open with later commits";
        let warning =
            plan.warning.as_ref().map_or(why.to_owned(), |fault| format!("{why}; it {fault}"));
        RecoveryPlan { is_log_behind: true, to_ms, warning: Some(warning), ..plan }
    }

    /// Plans the recovery of a base backup with its log, up to the next one. It has a warning if
    /// that is the newest one, and does not lead to the present of production.
    #[must_use]
    pub fn plan_test(&self, point: PointId) -> Option<RecoveryPlan> {
        // Without a plan, the test would only read the point, and pass.
        if let Some(stale) = self.stale_bases.iter().find(|base| base.point == point) {
            let plan = self.plan_along(stale, None, None);
            let warning =
                Some("has this base backup from a former primary or its replica".to_owned());
            return Some(RecoveryPlan { warning, is_log_behind: !plan.is_base_complete, ..plan });
        }

        let base = self.bases.iter().find(|base| base.point == point)?;
        let tip = self.tip_of(base);
        let next = tip.and_then(|tip| self.next_base(base, tip));
        let mut plan = self.plan_along(base, tip, next.map(|next| next.backup.consistent_ms));
        plan.is_log_behind = !plan.is_base_complete && plan.to_ms <= base.backup.consistent_ms;
        let is_passed =
            self.branches.iter().any(|it| !it.is_copy && it.active_until_ms() > plan.to_ms);
        let is_newest = self.bases.last().is_some_and(|it| it.point == point);
        plan.warning.take_if(|_| !is_newest || !is_passed);
        Some(plan)
    }

    /// Where [`Self::fetch`] finds the segments for the base backup with this label.
    #[must_use]
    pub fn route(&self, label: u64) -> Vec<LogPart> {
        let base = self.bases.iter().find(|base| base.backup.label == label);
        let tip = self.ranked().into_iter().find(|at| base.is_none_or(|it| self.leads_to(it, *at)));
        let first = tip.and_then(|tip| self.bases.iter().find(|it| self.leads_to(it, tip)));
        first.map(|first| self.plan_along(first, tip, None).log).unwrap_or_default()
    }

    fn plan_along(&self, base: &PlacedBase, tip: Option<usize>, to: Option<u64>) -> RecoveryPlan {
        let (mut log, mut reached_ms) = (Vec::new(), base.backup.consistent_ms);
        for (piece, end) in tip.map(|tip| self.pieces_from(base, tip)).unwrap_or_default() {
            let run = piece.run();
            let included = u64::from(base.backup.anchor.is_some()) * run.segment_bytes;
            let lsn = piece.start.max(base.place.map_or(0, |(_, lsn)| lsn) + included);
            let (start, segment_bytes) = (WalPosition { lsn, ..run.start }, run.segment_bytes);
            let part = LogPart { point: piece.point, start, end, segment_bytes };
            log.extend((lsn < end).then_some(part));
            // The time of a run that the way leaves is that of another branch.
            if end == run.end() {
                reached_ms = advanced(reached_ms, run.until_ms).max(base.backup.consistent_ms);
                if to.is_some_and(|to_ms| has_commit_after(run.commits, to_ms)) {
                    break;
                }
            }
        }
        let timelines = self.branches.iter().map(|it| it.timeline);
        RecoveryPlan {
            base: base.point,
            earlier_base: None,
            base_timeline: base.backup.start.timeline,
            is_base_complete: base.backup.anchor.is_some(),
            is_log_behind: false,
            log,
            history: tip.map(|tip| self.branches[tip].history.clone()).unwrap_or_default(),
            last_timeline: timelines.chain(self.histories.iter().map(|it| it.1)).max().unwrap_or(0),
            to_ms: to.unwrap_or(reached_ms),
            warning: self.fault(0).map(|fault| fault.to_string()),
        }
    }

    /// The way from a base backup to the end of a branch; each piece with the LSN that ends it.
    fn pieces_from(&self, base: &PlacedBase, tip: usize) -> Vec<(&Piece, u64)> {
        let from = base.place.map_or(u64::MAX, |(_, lsn)| lsn);
        let backwards = self.path(tip).flat_map(|(at, end)| {
            let pieces = self.branches[at].pieces.iter().rev().filter(move |it| it.start < end);
            pieces.map(move |piece| (piece, piece.run().end().min(end)))
        });
        let mut pieces = Vec::from_iter(backwards.take_while(|(_, end)| *end > from));
        pieces.reverse();
        pieces
    }

    fn next_base(&self, base: &PlacedBase, tip: usize) -> Option<&PlacedBase> {
        let lsn = |base: &PlacedBase| base.place.map(|(_, lsn)| lsn);
        self.bases.iter().find(|next| lsn(next) > lsn(base) && self.leads_to(next, tip))
    }

    /// The points with the log of the chosen base backups: on each branch, up to the next one.
    pub fn log_of(&self, is_chosen: impl Fn(PointId) -> bool) -> BTreeSet<PointId> {
        let (mut points, mut timelines) = (BTreeSet::new(), BTreeSet::new());
        for base in self.bases.iter().filter(|base| is_chosen(base.point)) {
            for tip in (0..self.branches.len()).filter(|tip| self.leads_to(base, *tip)) {
                let next = self.next_base(base, tip).map(|next| next.backup.consistent_ms);
                for (piece, end) in self.pieces_from(base, tip) {
                    points.insert(piece.point);
                    timelines.insert(piece.run().start.timeline);
                    if end == piece.run().end() && next.is_some_and(|at| piece.run().until_ms >= at)
                    {
                        break;
                    }
                }
            }
        }
        points.extend(self.histories.iter().filter(|it| timelines.contains(&it.1)).map(|it| it.0));
        points
    }

    /// Whether a branch ends in an unknown format, and continues a base backup or is newer.
    fn has_opaque_log_after(&self, base: &PlacedBase) -> bool {
        self.branches.iter().enumerate().any(|(at, branch)| {
            branch.pieces.last().map(Piece::run).is_some_and(|run| {
                let is_damaged = branch.breaks_off_in(run.start.lsn) && self.goes_on_behind(at);
                run.is_opaque()
                    && !is_damaged
                    && (run.first_ms > base.backup.consistent_ms || self.leads_to(base, at))
            })
        })
    }

    fn has_base_for_production(&self) -> bool {
        self.ranked().first().is_some_and(|tip| {
            self.bases.iter().any(|base| self.leads_to(base, *tip) && !self.awaits_wal(base))
        })
    }

    /// Why the log does not lead from the newest base backup to one end.
    #[must_use]
    pub fn fault(&self, now_ms: u64) -> Option<ArchiveFault> {
        if self.stale_base_ms() > self.bases.last().map(|it| it.backup.consistent_ms) {
            return Some(ArchiveFault::StaleBase);
        }
        let Some(newest) = self.bases.last() else { return Some(ArchiveFault::NoBase) };
        if self.has_opaque_log_after(newest) {
            return Some(ArchiveFault::UnknownFormat);
        }
        // Until its WAL arrives, only an earlier base backup can protect the database.
        if self.awaits_wal(newest) && !self.has_base_for_production() {
            return Some(ArchiveFault::NotContinued);
        }

        let timeline = newest.backup.start.timeline;
        let is_new = timeline > 1
            && self.histories.iter().all(|it| it.1 != timeline)
            && self.branches.iter().all(|it| it.timeline != timeline);
        let delay_ms = if is_new { NEW_TIMELINE_DELAY_MS } else { ARCHIVE_DELAY_MS };
        let is_due = now_ms.saturating_sub(newest.backup.consistent_ms) > delay_ms;
        let (since_ms, expected) = (newest.backup.consistent_ms, newest.backup.system);
        let later = || self.branches.iter().enumerate().filter(|(_, it)| it.until_ms > since_ms);
        if let Some((_, other)) = later().find(|(_, it)| !agree(it.system, expected)) {
            return Some(ArchiveFault::OtherCluster { found: other.system, expected });
        }
        let Some((mut tip, _)) = newest.place else {
            let last = newest.backup.anchor.map_or(newest.backup.start.lsn, |(lsn, _)| lsn);
            let mut unusable = self.unusable.iter().filter_map(|it| it.run());
            let has_left = |branch: &Branch| {
                let is_before =
                    |switch: &WalPosition| switch.timeline == timeline && switch.lsn < last;
                !branch.is_copy && branch.history.iter().any(is_before)
            };
            let is_passed = later().any(|(_, branch)| branch.end > last || has_left(branch))
                || unusable.any(|it| it.until_ms >= since_ms && it.end() > last);
            return (is_due || is_passed).then_some(ArchiveFault::NotContinued);
        };
        while let Some(next) = (tip..self.branches.len())
            .filter(|at| self.branches[*at].parent == Some(tip))
            .find(|at| self.is_successor(*at) && self.leads_to(newest, *at))
        {
            tip = next;
        }
        let followed = *self.ranked().first()?;
        if let Some(gap) = self.gap_after(followed) {
            return Some(ArchiveFault::Gap(gap));
        }
        if self.repeated_times(followed).iter().any(|it| it.end > self.branches[followed].until_ms)
        {
            return Some(ArchiveFault::ClockSetBack);
        }
        let (_, other) = later().find(|(at, _)| !self.includes(tip, *at))?;
        let file = segment_name(other.timeline, other.start, other.segment_bytes);
        Some(ArchiveFault::Fork { file, followed: self.branches[followed].timeline })
    }
}

/// The times of commits are rounded up, and a moment is rounded down.
fn has_commit_after(commits: Option<(u64, u64)>, at_ms: u64) -> bool {
    commits.is_some_and(|(_, last_ms)| last_ms.saturating_sub(1) > at_ms)
}
