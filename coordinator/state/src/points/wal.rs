//! Databases in the catalogue and on targets, and which WAL their base backups need.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrider_postgres::{
    BaseBackup, LogEntry, RecoveryWindow, SegmentRun, WalArchive, WalFile, WalPosition,
};
use outrider_proto::ids::{PointId, VmKey};

use crate::offsite::{CopyPolicy, Repository};
use crate::points::{Point, order};
use crate::retention::PendingRemoval;
use crate::{Outcome, State};

impl Point {
    /// For a base backup or a WAL file: its place in the log.
    pub fn wal_position(&self) -> Option<WalPosition> {
        WalPosition::from_checkpoint(&self.checkpoint)
    }

    /// What it holds of a database. For a point of version 0.3, that is derived.
    pub fn log_entry(&self) -> Option<Arc<LogEntry>> {
        if self.log.is_some() || self.vm.profile().has_disks {
            return self.log.clone();
        }
        let (file, position) = (self.disks.first()?, self.wal_position());
        if self.vm.is_log() {
            let file = (&*file.slot, file.size_bytes, &*file.id);
            return LogEntry::of_plain_file(file, position, self.taken_ms).map(Arc::new);
        }
        let (start, consistent_ms) = (position?, self.committed_ms);
        Some(LogEntry::Base(BaseBackup { start, consistent_ms, ..BaseBackup::default() }).into())
    }

    /// The system identifier of its PostgreSQL cluster.
    pub fn system(&self) -> Option<u64> {
        self.log.as_ref()?.system()
    }

    /// Whether a point with further WAL files may take its place.
    pub fn is_open_run(&self) -> bool {
        self.log.as_ref().and_then(|it| it.run()).is_some_and(SegmentRun::is_open)
    }
}

impl State {
    /// The key of a workload's log, if it has one.
    pub fn log_key(&self, vm: &VmKey) -> Option<VmKey> {
        let log = (!vm.profile().has_disks && !vm.is_log()).then(|| vm.wal_archive())?;
        (self.vms.contains_key(&log) || self.points.of(&log).next().is_some()).then_some(log)
    }

    /// These workloads, each followed by its log.
    pub fn with_logs(&self, vms: Vec<VmKey>) -> Vec<VmKey> {
        let both = |vm: VmKey| [self.log_key(&vm), Some(vm)].into_iter().rev().flatten();
        vms.into_iter().flat_map(both).collect()
    }

    /// What the fabric has of a database, given by either of its keys, intact and trusted.
    pub fn database(&self, vm: &VmKey) -> WalArchive {
        self.database_of(vm, |point| self.is_replayable(point))
    }

    fn is_replayable(&self, point: &Point) -> bool {
        self.missing(&point.id) == 0
            && self.intact_files(&point.id).is_none()
            && self.suspicion(point).is_none()
    }

    /// Those of a workload's `expiring` points that a recovery window in the fabric needs.
    pub(crate) fn window_openers(
        &self,
        vm: &VmKey,
        expiring: &BTreeSet<PointId>,
    ) -> BTreeSet<PointId> {
        if expiring.is_empty() || self.log_key(vm).is_none() {
            return BTreeSet::new();
        }
        WalArchive::window_openers(expiring, |removed| {
            self.database_of(vm, |point| self.is_replayable(point) && !removed.contains(&point.id))
        })
    }

    /// Those of the `expiring` copies that a recovery window in their repository needs.
    pub(crate) fn window_openers_in(
        &self,
        repository: &Repository,
        expiring: &BTreeSet<PointId>,
    ) -> BTreeSet<PointId> {
        let mut bases_by_database = BTreeMap::<&VmKey, BTreeSet<PointId>>::new();
        for (id, copy) in expiring.iter().filter_map(|id| Some((id, repository.copies.get(id)?))) {
            if !copy.vm.profile().has_disks && !copy.vm.is_log() {
                bases_by_database.entry(&copy.vm).or_default().insert(*id);
            }
        }

        let openers = bases_by_database.iter().flat_map(|(vm, bases)| {
            WalArchive::window_openers(bases, |removed| {
                let is_usable =
                    |id: &PointId| !self.verdict(id).is_suspect() && !removed.contains(id);
                self.database_in(repository, vm, is_usable)
            })
        });
        openers.collect()
    }

    pub fn database_of(&self, vm: &VmKey, is_usable: impl Fn(&Point) -> bool) -> WalArchive {
        let (bases, log) = (vm.base_backups().unwrap_or_else(|| vm.clone()), vm.wal_archive());
        let points = self.points.of(&bases).chain(self.points.of(&log));
        let mut entries = Vec::new();
        for (point, entry) in points.filter_map(|it| Some((it, it.log_entry()?))) {
            let is_usable = is_usable(point);
            let intact = self.intact_files(&point.id);
            let intact = intact.filter(|_| !is_usable && self.suspicion(point).is_none());
            entries.extend(parts(point.id, &entry, intact.unwrap_or_default()));
            entries.push((point.id, entry, is_usable));
        }
        WalArchive::new(entries)
    }

    /// What a repository has of a database, without the copies that are to be deleted.
    pub fn database_in(
        &self,
        repository: &Repository,
        vm: &VmKey,
        is_usable: impl Fn(&PointId) -> bool,
    ) -> WalArchive {
        let keys = [vm.base_backups().unwrap_or_else(|| vm.clone()), vm.wal_archive()];
        let own = repository.copies.only(&keys);
        let mut entries = Vec::new();
        for (id, copy) in own.iter().filter(|(_, copy)| !copy.deleted) {
            let entry = copy.log.clone().or_else(|| self.points.get(id)?.log_entry());
            let Some(entry) = entry else { continue };
            let is_damaged = repository.damaged.contains(id);
            let findings = repository.findings.as_ref().filter(|_| is_damaged && is_usable(id));
            if let Some(intact) = findings.and_then(|it| it.intact_files.get(id)) {
                entries.extend(parts(*id, &entry, intact));
            }
            entries.push((*id, entry, !is_damaged && is_usable(id)));
        }
        WalArchive::new(entries)
    }

    /// The copies of a log whose files a longer one in their repository has. A run leaves the
    /// fabric only when the leader has seen that.
    pub fn superseded_copies(&self, repository: &Repository, log: &VmKey) -> BTreeSet<PointId> {
        // Whole runs are compared, and only the longer one has to be intact.
        let all = Repository { copies: repository.copies.clone(), ..Repository::default() };
        let database = self.database_in(&all, log, |id| !self.verdict(id).is_suspect());
        let runs = database.superseded().iter().filter(|it| !repository.damaged.contains(it.1));
        runs.map(|it| *it.0).filter(|id| !self.points.contains_key(id)).collect()
    }

    /// The recovery windows of a database on all targets.
    pub fn offsite_windows(&self, vm: &VmKey) -> Vec<RecoveryWindow> {
        let mut windows = Vec::new();
        for target in self.offsite.targets.values().filter(|target| !target.settings.pulls()) {
            for (identity, repository) in &target.repositories {
                let name = format!("{} {}", target.settings.name, target.disk_label(identity));
                let database =
                    self.database_in(repository, vm, |id| !self.verdict(id).is_suspect());
                windows.extend(database.windows(name.trim_end()));
            }
        }
        windows
    }

    /// The points with the log of those of `points` that are base backups, also damaged ones.
    pub fn log_of(&self, points: &[PointId]) -> Vec<PointId> {
        let logs = points.iter().filter_map(|id| self.log_key(&self.points.get(id)?.vm));
        let of_log = |log| self.database_of(&log, |_| true).log_of(|id| points.contains(&id));
        BTreeSet::from_iter(logs).into_iter().flat_map(of_log).collect()
    }

    /// The runs of WAL files that can give way to a longer one, each with that one.
    pub fn superseded_runs(&self, now: u64) -> Vec<(PointId, PointId)> {
        let logs = self.points.vms().filter(|vm| vm.is_log());
        let all = logs.flat_map(|log| self.database(log).superseded().clone());
        all.filter(|(old, new)| self.may_supersede(old, new, now)).collect()
    }

    fn may_supersede(&self, id: &PointId, by: &PointId, now: u64) -> bool {
        let Some((old, new)) = self.points.get(id).zip(self.points.get(by)) else { return false };
        // If each file replaced the copy that is on its way, a slow one would never end.
        let is_next_copy = |policy: &CopyPolicy| {
            let due = policy.due().filter_map(|(id, _)| self.points.get(&id));
            let first = due.filter(|it| it.vm == old.vm).min_by_key(|it| it.number);
            let is_due = |id: &PointId| policy.queue.get(id).is_some_and(Option::is_some);
            is_due(id) && (!is_due(by) || first.is_some_and(|first| first.id == *id))
        };
        let locked_until = |id: &PointId| self.lock_of(id).map(|lock| lock.until_ms);
        old.vm == new.vm
            && !self.is_unconfirmed()
            && self.missing(by) == 0
            && !self.is_being_read(id, now)
            && locked_until(id) <= locked_until(by)
            && self.copy_hold(id).is_none()
            && self.jobs.restores().all(|job| job.vm.wal_archive() != old.vm)
            && !self.offsite.targets.values().flat_map(|it| it.policies.values()).any(is_next_copy)
    }

    /// No data goes with these points, so their removal waits only for their locks.
    pub(crate) fn supersede(&mut self, runs: &[(PointId, PointId)], now: u64) -> Outcome {
        for (id, by) in runs {
            if self.may_supersede(id, by, now)
                && let Some(Point { vm, vm_name, .. }) = self.points.remove(id)
            {
                self.unqueue_copies(id, false);
                if let Some(lock) = self.retention.locks.remove(id) {
                    self.retention.superseded.insert(*id, lock.until_ms);
                } else {
                    let removal = PendingRemoval { vm, vm_name, at_ms: now, expired: true };
                    self.retention.removing.insert(*id, removal);
                }
            }
        }
        Outcome::Done
    }

    /// The first intact point whose last file has this name.
    pub fn wal_file(&self, archive: &VmKey, name: &str) -> Option<&Point> {
        let has_it = |point: &&Point| {
            point.disks.iter().any(|file| file.slot == name) && self.missing(&point.id) == 0
        };
        order::sorted(self.points.of(archive).filter(has_it)).first().copied()
    }

    /// Whether the point is a WAL file that recovery from a listed base backup may read. It is not if both
    /// its position and its date are before each of them. Without any, the first one may be under way.
    pub(crate) fn is_needed_wal(&self, point: &Point) -> bool {
        let Some(stream) = point.vm.base_backups() else { return false };
        let needs = |base: &Point| {
            let Some((file, start)) = point.disks.first().zip(base.wal_position()) else {
                return true;
            };
            point.taken_ms >= base.taken_ms
                || matches!(file.slot.parse(), Ok(WalFile::History(_)))
                || point.system().zip(base.system()).is_none_or(|(own, other)| own == other)
                    && point
                        .wal_position()
                        .is_some_and(|own| own.lsn.saturating_add(file.size_bytes) > start.lsn)
        };
        self.points.of(&stream).next().is_none() || self.points.of(&stream).any(needs)
    }
}

/// The intact files of a damaged run, as [`WalArchive::new`] takes them.
fn parts(id: PointId, run: &LogEntry, intact: &[u8]) -> Vec<(PointId, Arc<LogEntry>, bool)> {
    let parts = intact.iter().filter_map(|at| run.run()?.part((*at).into()));
    parts.map(|part| (id, Arc::new(LogEntry::Run(part)), true)).collect()
}
