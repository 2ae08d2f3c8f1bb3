//! Arranges the points of a database as a tree of branches. Names and positions repeat after a
//! rollback, a second promotion or `initdb`, so a segment follows another one only by its content.

mod fetch;
mod production;
mod recovery;
mod replica;
mod retention;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;

use outrider_proto::ids::PointId;

pub use self::fetch::{FetchAnswer, WalGap};
pub use self::production::{BranchSpan, RecoveryWindow};
pub use self::recovery::{ArchiveFault, LogPart, RecoveryPlan};
pub use self::replica::ReplicaRefusal;
use crate::entry::{advanced, agree, joined};
use crate::{
    BaseBackup, ClockStep, LogEntry, MAX_RUN_SEGMENTS, SegmentLink, SegmentRun, WalPosition,
};

/// A target has a pack for each segment, and checks all packs of each point that it gets. So runs
/// stay this short until they fill a long one together.
const SHORT_RUN_SEGMENTS: usize = 4;

/// The base backups and the log that one place has of a database.
#[derive(Debug, Default)]
pub struct WalArchive {
    /// A parent comes before its children.
    branches: Vec<Branch>,
    /// Oldest first.
    bases: Vec<PlacedBase>,
    /// Those that are left out as of a former primary or its replica, oldest first.
    stale_bases: Vec<PlacedBase>,
    histories: Vec<(PointId, u32, Vec<WalPosition>)>,
    /// Runs that are damaged or suspect. They show that the log went on.
    unusable: Vec<Arc<LogEntry>>,
    /// The points of segments that arrived damaged, by their fingerprints.
    damaged_segments: BTreeMap<u64, PointId>,
    superseded: BTreeMap<PointId, PointId>,
}

/// Segments of one timeline that follow each other without a gap.
#[derive(Debug)]
struct Branch {
    system: u64,
    timeline: u32,
    segment_bytes: u64,
    start: u64,
    end: u64,
    pieces: Vec<Piece>,
    /// It has the segment before `start`.
    parent: Option<usize>,
    /// Commits were read from the parent, so the format of this log is known.
    has_readable_parent: bool,
    history: Vec<WalPosition>,
    /// From this time on, its server wrote to it for certain.
    began_ms: u64,
    until_ms: u64,
    /// The first segment also has the commits of the parent's server up to this time.
    inherited_ms: u64,
    /// It began beside a server that went on, and has no base backup.
    is_copy: bool,
    /// As in [`SegmentRun`]; at its beginning.
    is_beside: bool,
    commits: Option<(u64, u64)>,
    steps: Vec<ClockStep>,
    /// In the end, only those in which another server ran.
    pauses: Vec<(u64, u64)>,
    /// The times for which it has the commits of its server, and a base backup.
    spans: Vec<RangeInclusive<u64>>,
}

/// The segments of a point, from `start` on.
#[derive(Debug)]
struct Piece {
    point: PointId,
    entry: Arc<LogEntry>,
    start: u64,
}

#[derive(Debug)]
struct PlacedBase {
    point: PointId,
    backup: BaseBackup,
    /// The branch and the segment from which the log continues it.
    place: Option<(usize, u64)>,
}

/// What to do with a segment that a server sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Admission {
    /// This point has it.
    Archived(PointId),
    /// It forms one run with those of these points, which may be none.
    Extends(Vec<PointId>),
    /// It begins a run beside another segment of its name.
    Conflict,
}

impl Piece {
    fn run(&self) -> &SegmentRun {
        self.entry.run().expect("only runs become pieces")
    }
}

impl Branch {
    fn piece(&self, lsn: u64) -> Option<&Piece> {
        let is_inside = (self.start..self.end).contains(&lsn);
        is_inside.then(|| &self.pieces[self.pieces.partition_point(|it| it.start <= lsn) - 1])
    }

    /// Whether a run that follows one of its segments belongs to it.
    fn takes(&self, run: &SegmentRun, lsn: u64) -> bool {
        self.end == lsn && (self.is_beside || !run.is_beside)
    }

    /// Whether its last segment has this LSN, and cannot be read to its end. A cluster never changes
    /// its format, so that includes an unknown format behind a known one.
    fn breaks_off_in(&self, lsn: u64) -> bool {
        let is_format_known = self.commits.is_some() || self.has_readable_parent;
        lsn + self.segment_bytes == self.end
            && self
                .piece(lsn)
                .map(Piece::run)
                .is_some_and(|run| run.ends_early() || run.is_opaque() && is_format_known)
    }

    /// Whether its history passes by what the replica of a base backup had replayed.
    fn abandons(&self, base: &BaseBackup) -> bool {
        let Some(replayed) = base.replayed else { return false };
        let is_replayed = |switch: &WalPosition| {
            switch.timeline == replayed.timeline && switch.lsn >= replayed.lsn
        };
        self.timeline > replayed.timeline
            && self.history.first().is_some_and(|first| first.timeline <= replayed.timeline)
            && !self.history.iter().any(is_replayed)
    }

    fn segment(&self, lsn: u64) -> Option<(u64, SegmentLink)> {
        self.piece(lsn)?.run().segment(lsn)
    }
}

impl WalArchive {
    /// Takes each point with its entry, and whether it is intact and trusted.
    pub fn new(points: impl IntoIterator<Item = (PointId, Arc<LogEntry>, bool)>) -> Self {
        let (mut archive, mut pieces) = (Self::default(), Vec::new());
        for (point, entry, is_usable) in points {
            match &*entry {
                _ if !is_usable => archive.unusable.push(entry),
                LogEntry::Run(run) if run.is_damaged() => {
                    archive.damaged_segments.insert(run.segments[0].0, point);
                    archive.unusable.push(entry);
                }
                LogEntry::Run(run) => pieces.push(Piece { point, start: run.start.lsn, entry }),
                LogEntry::History { timeline, switches } => {
                    archive.histories.push((point, *timeline, switches.clone()));
                }
                LogEntry::Base(backup) => {
                    archive.bases.push(PlacedBase { point, backup: backup.clone(), place: None });
                }
            }
        }
        let rescued = pieces.iter().filter(|it| it.run().is_unfinished());
        let finished = rescued.filter(|old| pieces.iter().any(|it| it.run().finishes(old.run())));
        let finished = Vec::from_iter(finished.map(|it| (it.point, it.start)));
        pieces.retain(|it| !finished.contains(&(it.point, it.start)));
        pieces.sort_by_cached_key(|it| {
            let run = it.run();
            (it.start, run.start.timeline, run.first_ms, Reverse(run.segments.len()), it.point)
        });
        pieces.into_iter().for_each(|piece| archive.add(piece));
        archive.bases.sort_by_key(|base| (base.backup.consistent_ms, base.point));
        for at in 0..archive.bases.len() {
            archive.bases[at].place = archive.place(&archive.bases[at].backup);
        }
        let bases = std::mem::take(&mut archive.bases).into_iter();
        let (stale, bases): (Vec<_>, Vec<_>) = bases.partition(|it| archive.is_stale(it));
        archive.bases = bases;
        archive.stale_bases = stale;
        archive.compare_branches();
        archive
    }

    /// The points whose segments are all in a longer run, each with the point of that.
    #[must_use]
    pub fn superseded(&self) -> &BTreeMap<PointId, PointId> {
        &self.superseded
    }

    /// Decides about a run of one segment.
    #[must_use]
    pub fn admit(&self, new: &SegmentRun) -> Admission {
        let WalPosition { timeline, lsn } = new.start;
        if let Some((_, piece)) = self.holder(new, lsn, None) {
            return Admission::Archived(piece.point);
        }

        // Sent again by hand, a damaged segment would pass for an unfinished one, and hide its gap.
        if let Some(point) = new.segment(lsn).and_then(|(hash, _)| self.damaged_segments.get(&hash))
        {
            return Admission::Archived(*point);
        }

        let is_complete = !new.is_unfinished() && !new.is_damaged();
        let before = self.predecessor(new, timeline).map(|at| &self.branches[at]);
        let Some(branch) =
            before.filter(|branch| branch.takes(new, lsn) && new.history.is_empty() && is_complete)
        else {
            let mut namesakes = self.with_name(timeline, lsn);
            let is_taken =
                namesakes.any(|(at, _)| !is_complete || !self.branches[at].breaks_off_in(lsn));
            return if is_taken { Admission::Conflict } else { Admission::Extends(Vec::new()) };
        };
        let is_open = |it: &&Piece| it.run().is_open() && it.start == it.run().start.lsn;
        let (mut points, mut segments) = (Vec::new(), 1);
        for piece in branch.pieces.iter().rev().take(MAX_RUN_SEGMENTS).take_while(is_open) {
            points.insert(0, piece.point);
            segments += piece.run().segments.len();
            if segments == MAX_RUN_SEGMENTS {
                return Admission::Extends(points);
            }
        }
        let last = branch.pieces.last().filter(is_open);
        let short = last.filter(|it| it.run().segments.len() < SHORT_RUN_SEGMENTS);
        Admission::Extends(Vec::from_iter(short.map(|it| it.point)))
    }

    fn stale_base_ms(&self) -> Option<u64> {
        self.stale_bases.last().map(|base| base.backup.consistent_ms)
    }

    fn add(&mut self, mut piece: Piece) {
        let entry = Arc::clone(&piece.entry);
        let Some(run) = entry.run() else { return };
        let (timeline, mut parent) = (run.start.timeline, None);
        while let Some((at, known)) = self.holder(run, piece.start, parent) {
            let longer = known.run();
            let mut parts = longer.segments.windows(run.segments.len());
            if longer.end() > run.end() && parts.any(|part| part == run.segments) {
                self.superseded.insert(piece.point, known.point);
                return;
            }
            (parent, piece.start) = (Some(at), piece.start + run.segment_bytes);
        }
        if piece.start == run.end() {
            return;
        }
        let is_trimmed = parent.is_some();
        let parent =
            parent.or_else(|| self.predecessor(run, timeline).filter(|_| run.history.is_empty()));
        if let Some(branch) = parent.map(|at| &mut self.branches[at])
            && branch.takes(run, piece.start)
        {
            run.continue_pauses(&mut branch.pauses, branch.until_ms);
            // The first commit of a trimmed run is in a segment that the branch has.
            branch.steps.extend(run.steps_after(branch.commits.filter(|_| !is_trimmed)));
            branch.commits = joined(branch.commits, run.commits);
            (branch.end, branch.until_ms) = (run.end(), advanced(branch.until_ms, run.until_ms));
            branch.system = branch.system.max(run.system);
            if branch.began_ms == 0 {
                branch.began_ms = run.until_ms;
            }
            return branch.pieces.push(piece);
        }
        let history = match parent {
            Some(at) => self.branches[at].history.clone(),
            None if run.history.is_empty() => self.archived_history(timeline),
            None => run.history.clone(),
        };
        let parent = parent.or_else(|| {
            self.predecessor(run, history.iter().find(|it| it.lsn >= piece.start)?.timeline)
        });
        // A server that was rolled back repeats the promotion of the branch that it has left.
        let promotion = run.promotion.filter(|own| {
            let mut namesakes = self.with_name(timeline, run.start.lsn);
            namesakes.all(|(_, it)| it.run().promotion.is_none() || it.run().first_ms < own.at_ms)
        });
        let first_ms = if is_trimmed || run.first_ms == 0 { run.until_ms } else { run.first_ms };
        let began_ms = match promotion {
            // A segment that a replica has archived may have only the time of an inherited commit.
            Some(promotion) if promotion.before_ms == first_ms => promotion.at_ms,
            Some(promotion) => promotion.at_ms.min(first_ms),
            None => first_ms,
        };
        self.branches.push(Branch {
            system: run.system,
            timeline,
            segment_bytes: run.segment_bytes,
            start: piece.start,
            end: run.end(),
            pieces: vec![piece],
            parent,
            has_readable_parent: parent.is_some_and(|at| self.branches[at].commits.is_some()),
            history,
            began_ms,
            until_ms: run.until_ms,
            inherited_ms: promotion.map_or(0, |it| it.before_ms.min(began_ms)),
            is_copy: false,
            is_beside: run.is_beside,
            commits: run.commits,
            pauses: run.pauses_since(began_ms).collect(),
            steps: run.steps.clone(),
            spans: Vec::new(),
        });
    }

    /// The branches that have a segment of this timeline with this LSN.
    fn with_name(&self, timeline: u32, lsn: u64) -> impl Iterator<Item = (usize, &Piece)> {
        let named = self.branches.iter().enumerate().filter(move |(_, it)| it.timeline == timeline);
        named.filter_map(move |(at, branch)| Some((at, branch.piece(lsn)?)))
    }

    /// Where the archive has this very segment of a run. `before` is the branch that has the run's
    /// segment before it.
    ///
    /// Equal content is not enough. A segment without a commit holds no time, so a server that
    /// repeats its work after a rollback can write the same bytes behind another predecessor.
    fn holder(&self, run: &SegmentRun, lsn: u64, before: Option<usize>) -> Option<(usize, &Piece)> {
        let (hash, _) = run.segment(lsn)?;
        let timeline = run.start.timeline;
        let before =
            before.or_else(|| self.predecessor(run, timeline).filter(|_| run.history.is_empty()));

        self.with_name(timeline, lsn).find(|(at, piece)| {
            let branch = &self.branches[*at];
            let own_before = if branch.start < lsn { Some(*at) } else { branch.parent };
            agree(own_before, before)
                && piece.run().segment_bytes == run.segment_bytes
                && piece.run().segment(lsn).is_some_and(|it| it.0 == hash)
        })
    }

    /// The branch of a timeline that has the segment before a run. If the links fit several, it is
    /// the one that began last before the run.
    fn predecessor(&self, run: &SegmentRun, timeline: u32) -> Option<usize> {
        let lsn = run.start.lsn.checked_sub(run.segment_bytes)?;
        let fits = |(_, (head, last))| agree(head, run.follows.0) && agree(last, run.follows.1);
        let found = self.with_name(timeline, lsn).map(|(at, _)| (at, &self.branches[at]));
        found
            .filter(|(_, it)| agree(it.system, run.system) && it.segment_bytes == run.segment_bytes)
            .filter(|(_, it)| it.segment(lsn).is_some_and(fits))
            .filter(|(_, branch)| run.is_opaque() || !branch.breaks_off_in(lsn))
            .max_by_key(|(_, it)| (it.began_ms <= run.first_ms, it.began_ms))
            .map(|(at, _)| at)
    }

    /// Of a history file without an entry only the last line is known, so its ancestors are added.
    fn archived_history(&self, mut timeline: u32) -> Vec<WalPosition> {
        let mut history = Vec::new();
        while let Some((.., switches)) = self.histories.iter().find(|it| it.1 == timeline)
            && let Some(first) = switches.first().filter(|first| first.timeline < timeline)
        {
            (history, timeline) = ([&switches[..], &history].concat(), first.timeline);
        }
        history
    }

    fn place(&self, base: &BaseBackup) -> Option<(usize, u64)> {
        let (lsn, hash) = base.anchor.unwrap_or((base.start.lsn, 0));
        let fitting = self.with_name(base.start.timeline, lsn).filter(|(_, piece)| {
            agree(piece.run().system, base.system)
                && piece.run().segment(lsn).is_some_and(|it| agree(it.0, hash))
        });
        let (at, piece) = fitting.min_by_key(|(_, piece)| {
            (piece.run().until_ms < base.consistent_ms, piece.run().until_ms)
        })?;
        Some((at, lsn - lsn % piece.run().segment_bytes))
    }

    /// Whether a branch leaves nothing of its parent behind, as after a switchover.
    fn is_successor(&self, at: usize) -> bool {
        let branch = &self.branches[at];
        !branch.is_beside
            && branch.parent.is_some_and(|parent| self.branches[parent].end == branch.start)
    }

    /// A branch and its ancestors, each with the LSN at which the way leaves it.
    fn path(&self, tip: usize) -> impl Iterator<Item = (usize, u64)> {
        std::iter::successors(Some((tip, self.branches[tip].end)), |(at, _)| {
            Some((self.branches[*at].parent?, self.branches[*at].start))
        })
    }

    fn leads_to(&self, base: &PlacedBase, tip: usize) -> bool {
        base.place.is_some_and(|(own, lsn)| self.path(tip).any(|(at, end)| at == own && lsn < end))
            && !self.branches[tip].abandons(&base.backup)
    }
}
