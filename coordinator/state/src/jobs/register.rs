//! All jobs by id, and how the last backup of each VM ended.

use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use outrider_proto::ids::{JobId, VmKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::queue::JobQueue;
use super::{Job, JobEnd, JobStage, Work};

/// The stored jobs. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct JobRegister {
    by_id: OrdMap<JobId, Arc<Job>>,
    /// The last backup of each VM that completed or failed. Not stored, but rebuilt from the jobs.
    last: OrdMap<VmKey, JobId>,
    pub(super) queue: JobQueue,
}

impl JobRegister {
    pub(super) fn get(&self, id: JobId) -> Option<&Job> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    pub(super) fn get_mut(&mut self, id: JobId) -> Option<&mut Job> {
        self.by_id.get_mut(&id).map(Arc::make_mut)
    }

    /// All jobs, ordered by id.
    pub(super) fn values(&self) -> impl Iterator<Item = &Job> {
        self.by_id.values().map(Arc::as_ref)
    }

    pub(super) fn insert(&mut self, job: Job) {
        self.queue.update(&job);
        self.by_id.insert(job.id, Arc::new(job));
    }

    pub(super) fn remove(&mut self, id: JobId) -> Option<Arc<Job>> {
        let job = self.by_id.remove(&id)?;
        if self.last.get(&job.vm) == Some(&id) {
            self.last.remove(&job.vm);
        }
        Some(job)
    }

    /// The last backup of a VM that completed or failed.
    pub(super) fn last_backup(&self, vm: &VmKey) -> Option<&Job> {
        self.last.get(vm).and_then(|id| self.get(*id))
    }

    /// The last backup of each VM that completed or failed.
    pub(super) fn last_backups(&self) -> impl Iterator<Item = &Job> {
        self.last.values().filter_map(|id| self.get(*id))
    }

    /// The jobs that have ended since `earlier` was cloned. Skips what both share.
    pub(super) fn ended_since(&self, earlier: &Self) -> Vec<&Job> {
        let ids = earlier.by_id.diff(&self.by_id).filter_map(|difference| match difference {
            DiffItem::Add(id, _) => Some(*id),
            DiffItem::Update { old: (id, old), .. } => (!old.has_ended()).then_some(*id),
            DiffItem::Remove(..) => None,
        });
        ids.filter_map(|id| self.get(id)).filter(|job| job.has_ended()).collect()
    }

    /// The jobs of some VMs, shared with this register.
    pub(super) fn only(&self, wanted: impl Fn(&VmKey) -> bool) -> Self {
        let by_id = self.by_id.values().filter(|job| wanted(&job.vm));
        let last = self.last.iter().filter(|(vm, _)| wanted(vm));
        Self {
            queue: JobQueue::of(self.values().filter(|job| !job.has_ended() && wanted(&job.vm))),
            by_id: by_id.map(|job| (job.id, Arc::clone(job))).collect(),
            last: last.map(|(vm, id)| (vm.clone(), *id)).collect(),
        }
    }

    /// Records that a job was leased or has ended.
    pub(super) fn advanced(&mut self, id: JobId) {
        let Some(job) = self.by_id.get(&id) else { return };
        self.queue.update(job);
        if backup_end(job).is_some() {
            self.last.insert(job.vm.clone(), id);
        }
    }
}

/// When a backup completed or failed, Unix milliseconds. Cancelled backups do not count.
fn backup_end(job: &Job) -> Option<u64> {
    match (&job.work, &job.stage) {
        (
            Work::Backup { .. },
            JobStage::Ended { at_ms, end: JobEnd::Completed | JobEnd::Failed },
        ) => Some(*at_ms),
        _ => None,
    }
}

impl PartialEq for JobRegister {
    fn eq(&self, other: &Self) -> bool {
        self.by_id == other.by_id
    }
}

/// Serialized as a map from ids to jobs.
impl Serialize for JobRegister {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_id.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for JobRegister {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let by_id = OrdMap::<JobId, Arc<Job>>::deserialize(deserializer)?;
        // A VM has one backup at a time, so they ended in the order in which they were created.
        let mut ended: Vec<_> = by_id
            .values()
            .filter_map(|job| Some((job.number, backup_end(job)?, job.id, &job.vm)))
            .collect();
        ended.sort_unstable();
        let last = ended.into_iter().map(|(_, _, id, vm)| (vm.clone(), id)).collect();
        Ok(Self { queue: JobQueue::of(by_id.values().map(Arc::as_ref)), by_id, last })
    }
}
