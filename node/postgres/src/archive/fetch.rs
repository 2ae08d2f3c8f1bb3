//! Answers a `restore_command`. PostgreSQL follows the highest timeline that it is given, and takes
//! any missing file for the end of the log. So it sees one branch, and a gap is an error.

use outrider_proto::ids::PointId;

use super::{Branch, WalArchive};
use crate::entry::agree;
use crate::files::segment_start;
use crate::{SegmentRun, WalFile, history_text, segment_name};

/// A file that recovery needs.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("WAL file {file} is missing or damaged")]
pub struct WalGap {
    /// Its name.
    pub file: String,
}

/// Where the content of a file is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FetchAnswer {
    /// In this point.
    Point(PointId),
    /// It is derived.
    Text(String),
    /// The file lies outside the archived log.
    End,
}

impl WalArchive {
    /// Finds a file for the recovery of the base backup with this label, or else of production.
    ///
    /// # Errors
    /// [`WalGap`]: the log continues behind it.
    pub fn fetch(&self, file: WalFile, label: u64) -> Result<FetchAnswer, WalGap> {
        let base = self.bases.iter().find(|base| label != 0 && base.backup.label == label);
        let mut ranked = self.ranked();
        ranked.sort_by_key(|at| base.is_some_and(|base| !self.leads_to(base, *at)));
        let tip = ranked.first().map(|at| &self.branches[*at]);
        let alone = base.filter(|it| it.place.is_none() && it.backup.anchor.is_some());
        let (timeline, high, low) = match file {
            WalFile::Segment(timeline, high, low) => (timeline, high, low),
            WalFile::History(timeline) if alone.is_none() => return self.history(timeline, tip),
            _ => return Ok(FetchAnswer::End),
        };
        let unusable = self.unusable.iter().find_map(|it| Some(it.run()?.segment_bytes));
        let Some(bytes) = tip.map(|it| it.segment_bytes).or(unusable) else {
            return Ok(FetchAnswer::End);
        };
        let lsn = segment_start(high, low, bytes);
        let end_unless = |is_gap: bool| match is_gap {
            true => Err(WalGap { file: segment_name(timeline, lsn, bytes) }),
            false => Ok(FetchAnswer::End),
        };
        if let Some(base) = base.map(|it| &it.backup)
            && let Some((last, _)) = base.anchor
            && (alone.is_some() || lsn <= last && self.on_path(ranked[0], timeline, lsn).is_none())
        {
            // PostgreSQL then reads the backup's own file.
            return end_unless(lsn > last && self.goes_on(base.system, lsn, base.consistent_ms));
        }
        for &tip in &ranked {
            if let Some(point) = self.on_path(tip, timeline, lsn) {
                // PostgreSQL would take the place where the file breaks off for the end of the log.
                end_unless(self.branches[tip].breaks_off_in(lsn) && self.goes_on_behind(tip))?;
                return Ok(FetchAnswer::Point(point));
            }
            if (self.branches[tip].timeline, self.branches[tip].end) == (timeline, lsn) {
                return end_unless(self.gap_after(tip).is_some());
            }
        }
        let began = |it: &Branch| it.history.last().map_or(0, |at| at.lsn - at.lsn % bytes);
        let mut named = self.branches.iter().filter(|it| it.timeline == timeline);
        let mut unusable = self.unusable.iter().filter_map(|it| it.run());
        end_unless(
            named.any(|it| (began(it)..it.end).contains(&lsn))
                || unusable.any(|it| it.start.timeline == timeline && it.segment(lsn).is_some()),
        )
    }

    fn on_path(&self, tip: usize, timeline: u32, lsn: u64) -> Option<PointId> {
        let (at, _) = self.path(tip).filter(|(_, end)| lsn < *end).last()?;
        let branch = Some(&self.branches[at]).filter(|it| it.timeline == timeline)?;
        Some(branch.piece(lsn)?.point)
    }

    fn history(&self, timeline: u32, tip: Option<&Branch>) -> Result<FetchAnswer, WalGap> {
        let mut archived = self.histories.iter().filter(|it| it.1 == timeline);
        let found = |it: &(PointId, _, _)| FetchAnswer::Point(it.0);
        let Some(tip) = tip else { return Ok(archived.next().map_or(FetchAnswer::End, found)) };
        if timeline > tip.timeline {
            // Only its first segment shows whether a timeline is production's. A replica that got
            // the history of a copy would leave its primary.
            return Ok(FetchAnswer::End);
        }
        // PostgreSQL also asks for the numbers in between, to find the highest one.
        let switches = &tip.history[..tip.history.partition_point(|it| it.timeline < timeline)];
        let has_earlier = |it: &Branch| it.timeline < timeline && it.system == tip.system;
        match archived.find(|it| switches.is_empty() || it.2.last() == switches.last()) {
            Some(file) => Ok(found(file)),
            None if !switches.is_empty() => Ok(FetchAnswer::Text(history_text(switches))),
            None if self.bases.is_empty() && self.branches.iter().any(has_earlier) => {
                Err(WalGap { file: format!("{timeline:08X}.history") })
            }
            None => Ok(FetchAnswer::End),
        }
    }

    /// The segment behind a branch, if its cluster is known to have come further.
    pub(super) fn gap_after(&self, at: usize) -> Option<WalGap> {
        let it = &self.branches[at];
        let is_passed = self.bases.iter().filter(|base| base.place.is_none()).any(|base| {
            agree(base.backup.system, it.system)
                && base.backup.consistent_ms >= it.until_ms
                && base.backup.start.lsn >= it.end + it.segment_bytes
        });
        let children = (0..self.branches.len()).filter(|c| self.branches[*c].parent == Some(at));
        let is_continued = children.into_iter().any(|child| self.is_successor(child));
        (!is_continued && (is_passed || self.goes_on(it.system, it.end, it.until_ms)))
            .then(|| WalGap { file: self.missing_file(at) })
    }

    /// A file of the gap behind a branch. If the log goes on only on a later timeline, the branch's
    /// own next file may never have existed.
    fn missing_file(&self, at: usize) -> String {
        let branch = &self.branches[at];
        let bytes = branch.segment_bytes;
        if self.goes_on_behind(at) {
            let last = branch.end - bytes;
            let lsn = if branch.breaks_off_in(last) { last } else { branch.end };
            return segment_name(branch.timeline, lsn, bytes);
        }

        let next_run = self.unreachable_runs(branch).min_by_key(|run| run.start.lsn);
        match next_run {
            Some(run) if run.is_damaged() => segment_name(run.start.timeline, run.start.lsn, bytes),
            Some(run) if run.history.is_empty() && run.promotion.is_none() && run.system != 0 => {
                segment_name(run.start.timeline, run.start.lsn.saturating_sub(bytes), bytes)
            }
            _ => segment_name(branch.timeline, branch.end, bytes),
        }
    }

    /// Whether the timeline of a branch has later log that no way leads to.
    pub(super) fn goes_on_behind(&self, at: usize) -> bool {
        let branch = &self.branches[at];
        self.unreachable_runs(branch).any(|run| run.start.timeline == branch.timeline)
    }

    /// The runs of a branch's cluster that end behind it, and are unusable or follow nothing.
    fn unreachable_runs(&self, branch: &Branch) -> impl Iterator<Item = &SegmentRun> {
        let roots = self.branches.iter().filter(|root| root.parent.is_none());
        let unusable = self.unusable.iter().filter_map(|entry| entry.run());
        roots
            .map(|root| root.pieces[0].run())
            .chain(unusable)
            .filter(move |run| agree(run.system, branch.system) && run.end() > branch.end)
    }

    /// Whether there is later log behind an LSN that no way leads to.
    fn goes_on(&self, system: u64, lsn: u64, since_ms: u64) -> bool {
        let roots = self.branches.iter().filter(|it| it.parent.is_none() && it.start >= lsn);
        let unusable = self.unusable.iter().filter_map(|it| it.run()).filter(|it| it.end() > lsn);
        let mut all = roots
            .map(|it| (it.system, it.began_ms))
            .chain(unusable.map(|it| (it.system, it.until_ms)));
        all.any(|(own, at_ms)| agree(own, system) && (at_ms == 0 || at_ms >= since_ms))
    }
}
