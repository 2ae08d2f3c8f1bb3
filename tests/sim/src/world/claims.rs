//! What the fabric has promised to operators, and whether each entry of the log keeps it.
//!
//! This reads the lists of the state as plain data, and calls none of its rules. It judges by true time
//! and by the true identity of each VM, neither of which the product knows.

mod expiry;

use std::collections::BTreeMap;
use std::sync::Arc;

use outrider_proto::ids::{JobId, PointId};
use outrider_state::coordinators::takeover::TakeoverStep;
use outrider_state::jobs::{Job, Work};
use outrider_state::retention::{DeletedPoint, RetentionChange};
use outrider_state::storage::disks::DiskState;
use outrider_state::{Change, State};
use parking_lot::Mutex;

use self::expiry::ExpiryLedger;
use super::clocks::Clocks;
use super::copy_policies::CopyLedger;
use super::recorder::Recorder;
use super::streams::Source;
use super::vms::Checkpoint;
use crate::oracle::Oracle;
use crate::story::Shape;

/// The product trusts a clock that is up to ten minutes off, and two readings may be involved.
const CLOCK_TOLERANCE_MS: u64 = 21 * 60_000;

/// A deletion is dated when it is proposed, and a paused leader commits it later.
const PROPOSAL_TOLERANCE_MS: u64 = 60_000;

/// A node that returns to the layout may bring the root record of a removed point.
const MAX_REPEATED_REMOVALS: usize = 3;

pub(super) struct Claims {
    clocks: Arc<Clocks>,
    recorder: Arc<Recorder>,
    oracle: Oracle,
    delete_delay_ms: u64,
    /// The oracle of a year judges which instances may share a history.
    is_year: bool,
    ledger: Mutex<Ledger>,
    pub(super) copies: Mutex<CopyLedger>,
}

#[derive(Default)]
struct Ledger {
    points: BTreeMap<PointId, PointHistory>,
    /// The committed points, oldest first. Stories call them `p0`, `p1` and so on.
    committed: Vec<PointId>,
    losses: Losses,
    /// The group of coordinators that applied the last entry.
    group: u64,
    /// Whether a clock of a host or a storage node was wrong, so that most clocks may have been.
    has_wrong_witness: bool,
    expiry: ExpiryLedger,
    /// Clones that an operator has declared to be their originals.
    heirs: BTreeMap<usize, usize>,
    is_cleanup_waived: bool,
    /// Whether a restore has ended with the report that its host needs an operator.
    has_unclean_restore: bool,
}

/// How often the coordinators' state, and anything on a storage node, may have been lost.
#[derive(Default, Clone, Copy, PartialEq)]
struct Losses {
    state: u32,
    storage: u32,
}

#[derive(Default)]
struct PointHistory {
    /// Those that its job has made.
    checkpoints: Vec<Checkpoint>,
    /// The job that has committed it.
    job: Option<JobId>,
    /// True time of the first deletion.
    deleted_ms: Option<u64>,
    is_deleted: bool,
    /// The longer run that has taken over its WAL files.
    superseded_by: Option<PointId>,
    /// The losses until its removal began.
    removal: Option<Losses>,
    /// The nodes that have been in the layout, with their disks, since then. Others may join after the leader has decided.
    removers: Vec<String>,
    /// How often it began again without a further loss.
    repeats: usize,
    hold: Option<Promise>,
    /// With the true time of its end.
    lock: Option<(Promise, u64)>,
}

#[derive(Clone, Copy)]
struct Promise {
    made: Losses,
    /// Whether the product said that the storage nodes have it.
    is_durable: bool,
}

impl Promise {
    fn is_in_state(self, now: Losses) -> bool {
        self.made.state == now.state
    }

    /// Whether the faults have left the fabric a way to know of it.
    fn binds(self, now: Losses) -> bool {
        self.is_in_state(now) || self.is_durable && self.made.storage == now.storage
    }
}

impl Ledger {
    fn label(&self, point: PointId) -> String {
        let number = self.committed.iter().position(|id| *id == point);
        number.map_or_else(|| point.to_string(), |number| format!("p{number}"))
    }

    /// The true identity of the VM that a point has read.
    fn vm_of(&self, point: PointId) -> Option<usize> {
        let instance = self.points.get(&point)?.checkpoints.last()?.instance;
        Some(self.heirs.get(&instance).copied().unwrap_or(instance))
    }

    fn history(&mut self, point: PointId) -> &mut PointHistory {
        self.points.entry(point).or_default()
    }
}

impl PointHistory {
    fn lock_at(&self, now_ms: u64) -> Option<Promise> {
        self.lock
            .filter(|(_, until_ms)| now_ms + CLOCK_TOLERANCE_MS < *until_ms)
            .map(|(lock, _)| lock)
    }
}

impl Claims {
    pub(super) fn new(
        shape: &Shape,
        clocks: &Arc<Clocks>,
        recorder: &Arc<Recorder>,
        oracle: Oracle,
    ) -> Self {
        Self {
            clocks: Arc::clone(clocks),
            recorder: Arc::clone(recorder),
            oracle,
            delete_delay_ms: u64::from(shape.delete_delay_minutes) * 60_000,
            is_year: shape.year.is_some(),
            ledger: Mutex::default(),
            copies: Mutex::default(),
        }
    }

    pub(super) fn state_lost(&self) {
        self.ledger.lock().losses.state += 1;
    }

    /// An operator has the fabric forget a VM or a host, and with it what is left there.
    pub(super) fn cleanup_waived(&self) {
        self.ledger.lock().is_cleanup_waived = true;
    }

    /// Whether jobs or cleanup tasks may have been waived, or lost. The first group counts as a loss.
    pub(super) fn may_have_forgotten_jobs(&self) -> bool {
        let ledger = self.ledger.lock();
        ledger.losses.state > 1 || ledger.is_cleanup_waived
    }

    pub(super) fn has_unclean_restore(&self) -> bool {
        self.ledger.lock().has_unclean_restore
    }

    pub(super) fn was_state_lost(&self) -> bool {
        // The first coordinators count as a change of the group.
        self.ledger.lock().losses.state > 1
    }

    pub(super) fn storage_lost(&self) {
        self.ledger.lock().losses.storage += 1;
    }

    pub(super) fn clock_set(&self, is_witness: bool) {
        let mut ledger = self.ledger.lock();
        ledger.has_wrong_witness |= is_witness;
        ledger.expiry.has_wrong_clock = true;
    }

    pub(super) fn heir_declared(&self, clone: usize, original: usize) {
        self.ledger.lock().heirs.insert(clone, original);
    }

    pub(super) fn backup_began(&self, point: PointId, checkpoint: Checkpoint) {
        self.copies.lock().backup_began(point, self.clocks.true_ms());
        let mut ledger = self.ledger.lock();
        ledger.history(point).checkpoints.push(checkpoint);
        ledger.expiry.backup_seen(point, self.clocks.true_ms());
    }

    /// The committed point that is `age` places before the newest one.
    pub(super) fn point(&self, age: u8) -> Option<PointId> {
        let committed = &self.ledger.lock().committed;
        committed.iter().rev().nth(usize::from(age) % committed.len().max(1)).copied()
    }

    /// The true identity of the workload that a point has read.
    pub(super) fn workload_of(&self, point: PointId) -> Option<usize> {
        self.ledger.lock().vm_of(point)
    }

    /// What the backup of a point has read.
    pub(super) fn disk_of(&self, point: PointId) -> Option<Vec<u64>> {
        Some(self.ledger.lock().points.get(&point)?.checkpoints.last()?.disk.clone())
    }

    /// The point that must have the WAL files of this one.
    pub(super) fn longest_run(&self, point: PointId) -> PointId {
        let next = self.ledger.lock().history(point).superseded_by;
        next.map_or(point, |next| self.longest_run(next))
    }

    pub(super) fn label(&self, point: PointId) -> String {
        self.ledger.lock().label(point)
    }

    /// Records a hold that the product has confirmed, or with `None` that one may have been released.
    pub(super) fn set_hold(&self, point: PointId, is_durable: Option<bool>) {
        let mut ledger = self.ledger.lock();
        let made = ledger.losses;
        ledger.history(point).hold = is_durable.map(|is_durable| Promise { made, is_durable });
    }

    /// Whether the state must know of a hold on the point.
    pub(super) fn is_held(&self, point: PointId) -> bool {
        let mut ledger = self.ledger.lock();
        let losses = ledger.losses;
        ledger.history(point).hold.is_some_and(|hold| hold.is_in_state(losses))
    }

    /// Records a lock that all storage nodes have confirmed. An outdated state lists a removed point for
    /// a moment, and a lock does not bring that back.
    pub(super) fn locked(&self, point: PointId, until_ms: u64) {
        if self.oracle.is_removed(point.to_bytes()) {
            return;
        }
        let mut ledger = self.ledger.lock();
        let made = ledger.losses;
        ledger.history(point).lock = Some((Promise { made, is_durable: true }, until_ms));
        self.oracle.locked(point.to_bytes(), until_ms - CLOCK_TOLERANCE_MS);
    }

    /// The points with a lock that binds the fabric now; with `in_state`, that its state must know of.
    pub(super) fn locked_points(&self, in_state: bool) -> Vec<PointId> {
        let (ledger, now_ms) = (self.ledger.lock(), self.clocks.true_ms());
        let counts = if in_state { Promise::is_in_state } else { Promise::binds };
        let is_locked = |point: &PointHistory| {
            point.lock_at(now_ms).is_some_and(|lock| counts(lock, ledger.losses))
        };
        ledger.points.iter().filter(|(_, point)| is_locked(point)).map(|(id, _)| *id).collect()
    }

    /// Compares what was read from a point with its checkpoint. Returns the VM that it is of.
    pub(super) fn check_disk(&self, point: PointId, disk: &[u64]) -> Option<usize> {
        let mut ledger = self.ledger.lock();
        let found =
            ledger.history(point).checkpoints.iter().find(|checkpoint| checkpoint.disk == disk);
        let instance = found.map(|checkpoint| checkpoint.instance);
        if instance.is_none() {
            let text = format!("{} reads as {disk:?}", ledger.label(point));
            self.recorder.fail("a point restores to the bytes of its checkpoint", text);
        }
        instance
    }

    /// Records that the fabric lists these points for good. A state that was set back forgets deletions.
    pub(super) fn settled(&self, state: &State) {
        for (id, point) in &mut self.ledger.lock().points {
            if state.points.contains_key(id) && std::mem::take(&mut point.is_deleted) {
                self.oracle.undeleted(id.to_bytes());
            }
        }
    }

    /// Judges an entry that a group of coordinators has applied.
    pub(super) fn applied(
        &self,
        group: u64,
        change: Option<&Change>,
        before: &State,
        after: &State,
    ) {
        let ledger = &mut *self.ledger.lock();
        let is_takeover = matches!(change, Some(Change::Takeover(_)));
        if std::mem::replace(&mut ledger.group, group) != group || is_takeover {
            ledger.losses.state += 1;
        }
        ledger.has_unclean_restore |= after
            .jobs
            .iter()
            .any(|job| matches!(job.work, Work::Restore(_)) && job.has_ended() && !job.host_clean);
        self.copies.lock().applied(change, (before, after), ledger.losses.state);
        // A point that returns from its root record may never have been committed.
        for point in after.points.values() {
            if !ledger.committed.contains(&point.id) {
                self.committed(ledger, point.id, after);
            }
        }
        if let Some(Change::Retention(change)) = change
            && let RetentionChange::RemoveLost { point, .. } = **change
            && after.retention.removing.contains_key(&point)
        {
            self.recorder.reach(if ledger.committed.contains(&point) {
                "a lost point was given up"
            } else {
                "an uncommitted backup was given up"
            });
            let history = ledger.history(point);
            (history.hold, history.deleted_ms) = (None, None);
            let storage = &after.storage;
            let unused = storage.nodes.keys().filter(|node| {
                let wish = storage.desired.nodes.get(*node);
                !storage.layout.nodes.contains(node)
                    && wish.is_none_or(|w| !(w.joined || w.leaving || w.away || w.removing))
            });
            let nodes = Vec::from_iter(storage.layout.nodes.iter().chain(unused).cloned());
            self.oracle.given_up(point.to_bytes(), &nodes);
        }
        self.note_superseded(ledger, change, after);
        for (id, deleted) in after.retention.deleted.iter() {
            if !is_takeover && !before.retention.deleted.contains_key(id) {
                self.check_deletion(ledger, deleted, before, after);
            }
            if !std::mem::replace(&mut ledger.history(*id).is_deleted, true) {
                self.oracle.deleted(id.to_bytes());
            }
        }
        self.excuse_uncounted_locks(ledger, before, after);
        for (id, removing) in after.retention.removing.iter() {
            if !is_takeover && !before.retention.removing.contains_key(id) {
                self.check_removal(ledger, *id);
                if before.points.get(id).is_some_and(|point| point.way_back.is_some()) {
                    ledger.history(*id).is_deleted = true;
                    self.oracle.deleted(id.to_bytes());
                }
                if let Some(deleted) = before.retention.deleted.get(id) {
                    self.check_removal_date(ledger, deleted, removing.at_ms);
                }
                ledger.history(*id).removers.clone_from(&after.storage.layout.nodes);
            }
        }
        if let Some(Change::Retention(change)) = change
            && let RetentionChange::Removed { points } = &**change
        {
            // A disk that is set back, or that catches up, may have the root record again.
            let losses = Some(ledger.losses);
            for id in points {
                let point = ledger.history(*id);
                if point.removal == losses {
                    self.oracle.removed(id.to_bytes(), &point.removers);
                }
            }
        }
        for (id, point) in &mut ledger.points {
            // Only a state that was set back into the job lets it end without its commit.
            if !is_takeover && point.job.is_some_and(|job| ends_uncommitted(job, before, after)) {
                self.oracle.commit_lost(id.to_bytes());
            }
            point.removers.retain(|node| {
                after.storage.layout.nodes.contains(node)
                    && after.storage.disks.get(node) != Some(&DiskState::Missing)
            });
            let is_back =
                before.retention.deleted.contains_key(id) && after.points.contains_key(id);
            if is_back
                && !is_takeover
                && point.removal.is_none()
                && std::mem::take(&mut point.is_deleted)
            {
                self.oracle.undeleted(id.to_bytes());
            }
        }
        change.into_iter().for_each(|change| self.note_rare_states(change, before, after));
    }

    fn note_superseded(&self, ledger: &mut Ledger, change: Option<&Change>, after: &State) {
        let Some(Change::Retention(change)) = change else { return };
        let RetentionChange::Supersede { runs } = &**change else { return };
        let is_replaced = |it: &&(PointId, PointId)| {
            after.retention.has_ended(&it.0) && !after.retention.deleted.contains_key(&it.0)
        };
        for (old, new) in runs.iter().filter(is_replaced) {
            self.recorder.reach("a run of WAL files gave way to a longer one");
            let point = ledger.history(*old);
            // The lock of the longer run takes over the group's promise.
            point.lock.take_if(|it| !it.0.is_durable && after.retention.locks.contains_key(new));
            (point.superseded_by, point.is_deleted, point.deleted_ms) = (Some(*new), true, None);
            self.oracle.deleted(old.to_bytes());
        }
    }

    fn committed(&self, ledger: &mut Ledger, id: PointId, state: &State) {
        let point = state.points.get(&id).expect("a listed point");
        ledger.committed.push(id);
        ledger.expiry.backup_seen(id, self.clocks.true_ms());
        ledger.history(id).job = Some(point.job);
        // The delete delay of a way back begins with its commit.
        if point.way_back.is_some_and(|mark| mark.is_halted) {
            ledger.history(id).deleted_ms = Some(self.clocks.true_ms());
        }
        self.recorder.backup(&ledger.label(id), &point.vm_name);
        self.oracle.completed(id.to_bytes(), point.manifest.0);
        if point.hosts.len() > 1 {
            self.recorder.reach("a backup continued on another host");
        }
        if let Some(lock) = state.retention.locks.get(&id) {
            let promise = Promise { made: ledger.losses, is_durable: false };
            // A clock that is behind dates the end too early, and no storage node can know.
            let until_ms = lock.until_ms.min(self.clocks.true_ms() + (lock.until_ms - lock.at_ms));
            ledger.history(id).lock = Some((promise, until_ms));
        }
        // A state that has never seen the original cannot tell it from its clone.
        let history = state.points.of(&point.vm).filter(|_| ledger.losses.state <= 1);
        let instances: Vec<usize> = history.filter_map(|other| ledger.vm_of(other.id)).collect();
        if !self.is_year && instances.iter().any(|instance| *instance != instances[0]) {
            let text = format!("the points of {} are of the VMs {instances:?}", point.vm_name);
            self.recorder.fail("one VM's history never holds another's disk", text);
        }
    }

    fn check_deletion(
        &self,
        ledger: &mut Ledger,
        deleted: &DeletedPoint,
        before: &State,
        after: &State,
    ) {
        let (id, by) = (deleted.point.id, &deleted.by);
        let (label, losses, now_ms) = (ledger.label(id), ledger.losses, self.clocks.true_ms());
        self.recorder.tell(format!("{label} is deleted by {by}"));
        if by == "retention" {
            self.recorder.reach("retention deleted a point");
            self.check_expiry(ledger, deleted, before);
            self.check_wal_expiry(ledger, id, after);
            let left = after.points.of(&deleted.point.vm).count();
            if left < 3 {
                let text = format!("{label} expired, and its VM has {left} points left");
                self.recorder.fail("a VM's last three points never expire", text);
            }
        }
        let point = ledger.history(id);
        point.deleted_ms.get_or_insert(now_ms);
        self.check_protection(
            point,
            |promise| promise.is_in_state(losses),
            &format!("{label} was deleted"),
        );
    }

    fn check_wal_expiry(&self, ledger: &Ledger, id: PointId, after: &State) {
        let segment = |id, source: Source| {
            let sent = ledger.points.get(&id)?.checkpoints.last()?;
            (sent.instance == source as usize).then_some(sent.writes)
        };
        let Some(expired) = segment(id, Source::Wal) else { return };
        self.recorder.reach("a WAL file expired");
        let first = after.points.values().filter_map(|point| segment(point.id, Source::Base)).min();
        if first.is_none_or(|first| first <= expired) {
            let text = format!("segment {expired} expires, and recovery begins at {first:?}");
            self.recorder.fail("a base backup keeps its WAL", text);
        }
    }

    fn check_removal(&self, ledger: &mut Ledger, id: PointId) {
        let (label, losses) = (ledger.label(id), ledger.losses);
        self.recorder.tell(format!("the removal of {label} begins"));
        let point = ledger.history(id);
        point.repeats =
            if point.removal.replace(losses) == Some(losses) { point.repeats + 1 } else { 0 };
        if point.repeats > MAX_REPEATED_REMOVALS {
            self.recorder.fail("a removal ends", format!("that of {label} begins again and again"));
        }
        self.check_protection(
            point,
            |promise| promise.binds(losses),
            &format!("the removal of {label} began"),
        );
        let waited_ms = self.clocks.true_ms() - point.deleted_ms.unwrap_or(0);
        if waited_ms + PROPOSAL_TOLERANCE_MS < self.delete_delay_ms {
            let text =
                format!("the removal of {label} began {} s after its deletion", waited_ms / 1000);
            self.recorder.fail("a deleted point can be undeleted for delete_delay", text);
        }
    }

    /// A lock that no storage node has counted from its start has only its date, which most clocks
    /// together can pass.
    fn excuse_uncounted_locks(&self, ledger: &mut Ledger, before: &State, after: &State) {
        let (losses, has_wrong_witness) = (ledger.losses, ledger.has_wrong_witness);
        for id in
            before.retention.locks.keys().filter(|id| !after.retention.locks.contains_key(*id))
        {
            if has_wrong_witness && !self.oracle.has_stored_lock(id.to_bytes()) {
                ledger
                    .history(*id)
                    .lock
                    .take_if(|(lock, _)| !lock.is_durable || lock.made.storage != losses.storage);
            }
        }
    }

    fn check_protection(&self, point: &PointHistory, counts: impl Fn(Promise) -> bool, what: &str) {
        if point.lock_at(self.clocks.true_ms()).is_some_and(&counts) {
            self.recorder
                .fail("a lock ends no sooner than its time", format!("{what} while it is locked"));
        }
        if point.hold.is_some_and(counts) {
            self.recorder
                .fail("a hold lasts until it is released", format!("{what} while it is held"));
        }
    }

    fn note_rare_states(&self, change: &Change, before: &State, after: &State) {
        let down = |state: &State| state.storage.desired.nodes.values().any(|node| node.away);
        self.recorder.reach(match change {
            Change::Takeover(step) => match **step {
                TakeoverStep::Replace { .. } => {
                    "a leader replaced its state with a newer state backup"
                }
                TakeoverStep::Merge { .. } => "a leader merged a diverged state backup",
                _ => return,
            },
            Change::Retention(change) => match **change {
                RetentionChange::AdoptLocks { .. } => "a lock was read back from storage",
                RetentionChange::MarkMisdated { .. } => "a point was marked as misdated",
                RetentionChange::EndLocks { .. } => "a lock ended",
                RetentionChange::Removed { .. } => "a point was removed",
                _ => return,
            },
            Change::Recovery(_) if after.points.len() > before.points.len() => {
                "a point came back from its root record"
            }
            Change::Commit(_) if after.changes.unusual.len() > before.changes.unusual.len() => {
                "an unusual change held a point"
            }
            Change::Damage { points, .. } if !points.is_empty() => "a point was damaged",
            Change::Layout(_)
                if down(after)
                    && after.storage.layout.moves.len() < before.storage.layout.moves.len() =>
            {
                "a node was marked down and repaired"
            }
            _ => return,
        });
    }
}

/// Whether an entry other than a recovery has ended a job without a commit.
fn ends_uncommitted(id: JobId, before: &State, after: &State) -> bool {
    before.jobs.get(id).is_some_and(|job| !job.has_ended())
        && after.jobs.get(id).is_some_and(Job::has_ended)
        && after.jobs.committed(id).is_none()
        && after.recovery == before.recovery
}
