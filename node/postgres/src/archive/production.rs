//! Decides which branch was production at a moment. Where the log does not show that, the moment is
//! in no window, and an operator chooses.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

use serde::{Deserialize, Serialize};

use super::{Branch, PlacedBase, WalArchive};
use crate::entry::agree;

/// Moments that can be recovered, both ends included.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryWindow {
    /// The off-site target, with the label of its disk. Empty: the place that was asked.
    pub target: String,
    /// By the clock of the database's server.
    pub from_unix_ms: u64,
    /// By the same clock.
    pub until_unix_ms: u64,
}

/// The log of one server, which an operator can choose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BranchSpan {
    /// Its number, with a suffix if several branches have that.
    pub timeline: String,
    /// The first moment that it recovers.
    pub from_unix_ms: u64,
    /// The last one.
    pub until_unix_ms: u64,
    /// 0: it has none.
    pub last_commit_unix_ms: u64,
    /// Between each two of these times it was down or idle, while another server ran.
    pub pauses_unix_ms: Vec<(u64, u64)>,
}

impl Branch {
    fn covers(&self, at_ms: u64) -> bool {
        self.spans.iter().any(|it| it.contains(&at_ms))
    }

    pub(super) fn highest_ms(&self) -> u64 {
        self.steps.iter().map(|it| it.high_ms).fold(self.until_ms, u64::max)
    }

    fn last_commit_ms(&self) -> u64 {
        self.commits.map_or(0, |it| it.1)
    }

    /// Each restart without a commit begins a pause of its own.
    fn merged_pauses(&self) -> Vec<(u64, u64)> {
        let mut pauses: Vec<(u64, u64)> = Vec::new();
        for &(from_ms, until_ms) in BTreeSet::from_iter(&self.pauses) {
            match pauses.last_mut().filter(|last| from_ms < last.1) {
                Some(last) => last.1 = last.1.max(until_ms),
                None => pauses.push((from_ms, until_ms)),
            }
        }
        pauses
    }

    /// A server that returns after another one ran counts only when it works again.
    pub(super) fn active_until_ms(&self) -> u64 {
        self.pauses.iter().rfold(self.until_ms, |end, it| if it.1 > end { it.0 } else { end })
    }
}

/// Whether some of these times are between the two of a pause.
fn interrupts(times: &RangeInclusive<u64>, pause: (u64, u64)) -> bool {
    !times.is_empty() && *times.start() < pause.1 && pause.0 < *times.end()
}

impl WalArchive {
    /// The windows, oldest first.
    #[must_use]
    pub fn windows(&self, target: &str) -> Vec<RecoveryWindow> {
        let (lives, mut edges) = (self.lives(), BTreeSet::new());
        for (branch, life) in self.branches.iter().zip(&lives) {
            let times = branch.spans.iter().chain([life]);
            edges.extend(times.flat_map(|it| [*it.start(), it.end().saturating_add(1)]));
            edges.extend(branch.pauses.iter().flat_map(|it| [it.0 + 1, it.1]));
        }
        let periods = edges.iter().zip(edges.iter().skip(1)).map(|(from, next)| (*from, next - 1));
        let known = periods.filter(|it| self.production_at(it.0, &lives).is_some());
        let alone = self.complete_bases().map(|base| base.backup.consistent_ms).map(|at| (at, at));
        let mut windows: Vec<RecoveryWindow> = Vec::new();
        for (from_unix_ms, until_unix_ms) in BTreeSet::from_iter(known.chain(alone)) {
            match windows.last_mut().filter(|it| from_unix_ms.saturating_sub(1) <= it.until_unix_ms)
            {
                Some(last) => last.until_unix_ms = last.until_unix_ms.max(until_unix_ms),
                None => {
                    let target = target.to_owned();
                    windows.push(RecoveryWindow { target, from_unix_ms, until_unix_ms });
                }
            }
        }

        // The edges of two branches can leave a single moment between them.
        let end_ms = windows.last().map(|window| window.until_unix_ms);
        windows.retain(|window| {
            window.from_unix_ms < window.until_unix_ms
                || end_ms == Some(window.until_unix_ms)
                || self.bases.iter().any(|base| base.backup.consistent_ms == window.from_unix_ms)
        });
        windows
    }

    /// The branches that recover moments outside the windows.
    #[must_use]
    pub fn undecided_branches(&self) -> Vec<BranchSpan> {
        let windows = self.windows("");
        let is_shown = |span: &RangeInclusive<u64>| {
            windows
                .iter()
                .any(|it| it.from_unix_ms <= *span.start() && *span.end() <= it.until_unix_ms)
        };
        let all = 0..self.branches.len();
        self.describe(all.filter(|at| !self.branches[*at].spans.iter().all(is_shown)))
    }

    /// The branch for a moment or for the end of the log, or else those to choose from.
    pub(super) fn choose(
        &self,
        to_ms: Option<u64>,
        timeline: Option<&str>,
    ) -> Result<usize, Vec<BranchSpan>> {
        let (mut found, lives) = (self.ranked(), self.lives());
        found.retain(|&at| {
            let branch = &self.branches[at];
            let moment = to_ms.unwrap_or(branch.highest_ms());
            timeline.is_none_or(|it| it == branch.timeline.to_string() || it == self.full_name(at))
                && to_ms.is_none_or(|it| it <= branch.until_ms)
                && self.base_for(at, moment).is_some()
        });
        let covers = |at: &usize| to_ms.is_none_or(|to_ms| self.branches[*at].covers(to_ms));
        if timeline.is_none() || found.iter().any(covers) {
            found.retain(covers);
        }
        let chosen = match (to_ms, timeline, found.first().copied()) {
            (Some(to_ms), None, _) => self.production_at(to_ms, &lives),
            (None, None, Some(first)) => {
                found.retain(|at| *at == first || self.contests(*at, first, &lives));
                (found.len() == 1).then_some(first)
            }
            (.., first) => first.filter(|_| found.len() == 1),
        };
        chosen.ok_or_else(|| self.describe(found.into_iter()))
    }

    /// The branch of the only server that ran at a moment, if that is no copy and recovers it.
    fn production_at(&self, at_ms: u64, lives: &[RangeInclusive<u64>]) -> Option<usize> {
        let running = Vec::from_iter((0..lives.len()).filter(|&at| {
            let (branch, life) = (&self.branches[at], &lives[at]);
            (life.contains(&at_ms) || !branch.is_beside && branch.covers(at_ms))
                && !branch.pauses.iter().any(|it| interrupts(&(at_ms..=at_ms), *it))
        }));
        running.iter().copied().find(|&at| {
            let branch = &self.branches[at];
            let is_stranger = |it: &Branch| !agree(it.system, branch.system) && !it.covers(at_ms);
            !branch.is_copy
                && branch.covers(at_ms)
                && running
                    .iter()
                    .all(|it| self.includes(at, *it) || is_stranger(&self.branches[*it]))
        })
    }

    /// Whether a branch may be production instead of `first`: it was in use since the last base
    /// backup of that one, and has committed beside it, or outlasted it, or run while it was down.
    fn contests(&self, at: usize, first: usize, lives: &[RangeInclusive<u64>]) -> bool {
        let (other, own, life) = (&self.branches[at], &self.branches[first], &lives[at]);
        let base_ms = |at| self.base_for(at, u64::MAX).map_or(0, |it| it.backup.consistent_ms);

        // A promoted replica may have commits that its primary has never archived.
        let has_later_commits = other.is_beside
            && other.parent == Some(first)
            && (own.until_ms.saturating_add(1)..other.began_ms).contains(&other.inherited_ms);
        if has_later_commits {
            return true;
        }

        // Beside another server, booting is no use.
        let began_ms = if other.is_beside { 0 } else { *life.start() };
        let used_ms = other.last_commit_ms().max(began_ms).max(base_ms(at));
        !self.includes(first, at)
            && !life.is_empty()
            && used_ms > base_ms(first)
            && (other.active_until_ms() > own.last_commit_ms().max(own.began_ms)
                || other.last_commit_ms() > own.began_ms
                || own.pauses.iter().any(|pause| interrupts(life, *pause)))
    }

    /// Whether a base backup is of a server that another one has replaced while it was down, and
    /// that has committed nothing since; or of a replica that cannot follow the new server.
    pub(super) fn is_stale(&self, base: &PlacedBase) -> bool {
        let backup = &base.backup;
        let timeline = backup.replayed.unwrap_or(backup.start).timeline;
        let all = || self.branches.iter().enumerate().filter(|it| it.1.system == backup.system);
        let was_replaced_at = |at_ms: u64| {
            let mut own = all().filter(|it| it.1.timeline == timeline || self.leads_to(base, it.0));
            own.all(|(_, it)| {
                let is_paused = it.pauses.iter().any(|it| interrupts(&(at_ms..=at_ms), *it));
                it.last_commit_ms() < at_ms
                    && (is_paused || !(it.began_ms..=it.until_ms).contains(&at_ms))
            })
        };
        let later = all().map(|it| it.1).filter(|it| it.timeline > timeline && !it.is_beside);
        let mut used =
            later.filter(|it| it.commits.is_some() && it.began_ms < backup.consistent_ms);
        used.any(|branch| {
            (backup.anchor.is_some() || branch.abandons(backup)) && was_replaced_at(branch.began_ms)
        })
    }

    /// All branches; that of production first, then those that it was on before, then copies.
    pub(super) fn ranked(&self) -> Vec<usize> {
        let last_ms = self.branches.iter().map(Branch::active_until_ms).max();
        let mut order = Vec::from_iter(0..self.branches.len());
        order.sort_by_cached_key(|&at| {
            let branch = &self.branches[at];
            let base_ms = self.base_for(at, u64::MAX).map(|base| base.backup.consistent_ms);
            let returned =
                branch.pauses.last().filter(|_| Some(branch.active_until_ms()) == last_ms);
            let chosen_ms = Some(branch.began_ms).max(base_ms).max(returned.map(|it| it.1));
            (branch.is_copy, base_ms.is_none(), Reverse((chosen_ms, at)))
        });
        order
    }

    /// Whether the way to `tip` has all of a branch.
    pub(super) fn includes(&self, tip: usize, at: usize) -> bool {
        self.path(tip).any(|on| on == (at, self.branches[at].end))
    }

    /// When each server may have been production. Beside another one, it must have been used.
    fn lives(&self) -> Vec<RangeInclusive<u64>> {
        let life = |(at, branch): (usize, &Branch)| {
            let commit_ms = branch.commits.map_or(u64::MAX, |it| it.0.max(branch.began_ms));
            let from_ms = if branch.is_beside { commit_ms } else { branch.began_ms };
            from_ms.min(self.first_base_ms(at).unwrap_or(u64::MAX))..=branch.until_ms
        };
        self.branches.iter().enumerate().map(life).collect()
    }

    fn first_base_ms(&self, at: usize) -> Option<u64> {
        let own = self.bases.iter().find(|base| base.place.is_some_and(|(own, _)| own == at));
        own.map(|base| base.backup.consistent_ms)
    }

    /// Derives what depends on other branches and on the base backups.
    pub(super) fn compare_branches(&mut self) {
        let mut lives = self.lives();
        // These show a server, too, although they are on no branch.
        let unusable = self.unusable.iter().filter_map(|it| it.run());
        lives.extend(unusable.map(|it| it.first_ms..=it.until_ms));
        let alone = self.bases.iter().filter(|base| base.place.is_none());
        lives.extend(alone.map(|it| it.backup.consistent_ms..=it.backup.consistent_ms));
        for at in 0..self.branches.len() {
            self.branches[at].spans = self.spans(at);
            self.branches[at].pauses.retain(|pause| {
                lives
                    .iter()
                    .enumerate()
                    .any(|(other, life)| other != at && interrupts(life, *pause))
            });
        }
        let mut has_base = vec![false; self.branches.len()];
        for (at, _) in self.bases.iter().filter_map(|base| base.place) {
            self.path(at).for_each(|(at, _)| has_base[at] = true);
        }
        let mut order = Vec::from_iter(0..self.branches.len());
        order.sort_by_key(|at| self.branches[*at].began_ms);
        let mut written_until = BTreeMap::new();
        for at in order {
            let (is_successor, branch) = (self.is_successor(at), &self.branches[at]);
            let until_ms = written_until.entry(branch.system).or_insert(0);
            // The clocks of two servers differ, so a parent that has ended does not count.
            let parent = branch.parent.map(|at| &self.branches[at]);
            let ended_ms = parent.filter(|_| is_successor).map_or(0, |it| it.until_ms);
            let is_copy = !has_base[at]
                && (branch.is_beside
                    || *until_ms > branch.began_ms.max(ended_ms)
                    || parent.is_some_and(|it| it.is_copy));
            *until_ms = (*until_ms).max(if is_copy { 0 } else { branch.active_until_ms() });
            self.branches[at].is_copy = is_copy;
        }
    }

    fn spans(&self, at: usize) -> Vec<RangeInclusive<u64>> {
        let branch = &self.branches[at];
        let mut spans = Vec::from_iter(self.first_base_ms(at).map(|it| it..=branch.until_ms));
        if let Some(first) = self.bases.iter().find(|base| self.leads_to(base, at)) {
            let first_ms = first.backup.consistent_ms;
            spans.push(first_ms.max(branch.began_ms)..=branch.until_ms);
            if let Some(parent) = branch.parent.filter(|_| self.is_successor(at)) {
                spans.push(first_ms.max(self.branches[parent].until_ms)..=branch.inherited_ms);
            }
        }
        for times in self.repeated_times(at) {
            let outside = |it: &RangeInclusive<u64>| {
                let (from, until) = (*it.start(), *it.end());
                [from..=until.min(times.start.saturating_sub(1)), from.max(times.end)..=until]
            };
            spans = spans.iter().flat_map(outside).filter(|it| !it.is_empty()).collect();
        }
        spans.retain(|span| !span.is_empty());
        spans
    }

    /// The times that the way to a branch passes twice, up to a base backup behind that step.
    pub(super) fn repeated_times(&self, tip: usize) -> Vec<Range<u64>> {
        let mut times = Vec::new();
        for (at, end) in self.path(tip) {
            for step in self.branches[at].steps.iter().filter(|it| it.lsn < end) {
                let bases = self.bases_for(tip, step.high_ms);
                let first = bases.take_while(|it| it.backup.start.lsn >= step.lsn).last();
                times.push(step.low_ms..first.map_or(step.high_ms, |it| it.backup.consistent_ms));
            }
        }
        times.retain(|it| !it.is_empty());
        times
    }

    fn full_name(&self, at: usize) -> String {
        let branch = &self.branches[at];
        let hash = branch.segment(branch.start).map_or(0, |it| it.0);
        format!("{}-{:06x}", branch.timeline, hash & 0xff_ffff)
    }

    fn describe(&self, chosen: impl Iterator<Item = usize>) -> Vec<BranchSpan> {
        let mut all = Vec::from_iter(chosen.map(|at| {
            let branch = &self.branches[at];
            let namesakes = self.branches.iter().filter(|it| it.timeline == branch.timeline);
            let is_unique = namesakes.count() == 1;
            BranchSpan {
                timeline: if is_unique { branch.timeline.to_string() } else { self.full_name(at) },
                from_unix_ms: branch.spans.iter().map(|it| *it.start()).min().unwrap_or(0),
                until_unix_ms: branch.until_ms,
                last_commit_unix_ms: branch.last_commit_ms(),
                pauses_unix_ms: branch.merged_pauses(),
            }
        }));
        all.sort_by_key(|it| it.from_unix_ms);
        all
    }
}
