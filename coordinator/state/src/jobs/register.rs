//! All jobs by id, and how the last backup of each VM ended.

use std::sync::Arc;

use imbl::ordmap::DiffItem;
use imbl::{OrdMap, OrdSet};
use outrider_proto::ids::{JobId, VmKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::queue::JobQueue;
use super::{Job, JobEnd, JobStage, Work};

/// The stored jobs. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct JobRegister {
    by_id: OrdMap<JobId, Arc<Job>>,
    /// Oldest first. Not stored, but rebuilt from the jobs.
    by_creation: OrdSet<CreationKey>,
    /// The last backup of each VM that completed or failed. Not stored, but rebuilt from the jobs.
    last: OrdMap<VmKey, JobId>,
    pub(super) queue: JobQueue,
}

/// The time orders only the jobs that were stored without a number.
type CreationKey = (u64, u64, JobId);

fn creation_key(job: &Job) -> CreationKey {
    (job.number, job.created_ms, job.id)
}

impl JobRegister {
    pub(super) fn get(&self, id: JobId) -> Option<&Job> {
        self.by_id.get(&id).map(Arc::as_ref)
    }

    /// The job's number and its time of creation change only by [`Self::insert`].
    pub(super) fn get_mut(&mut self, id: JobId) -> Option<&mut Job> {
        self.by_id.get_mut(&id).map(Arc::make_mut)
    }

    /// All jobs, ordered by id.
    pub(super) fn values(&self) -> impl Iterator<Item = &Job> {
        self.by_id.values().map(Arc::as_ref)
    }

    /// All jobs, oldest first.
    pub(super) fn in_order(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.by_creation.iter().filter_map(|(.., id)| self.get(*id))
    }

    pub(super) fn insert(&mut self, job: Job) {
        let key = creation_key(&job);
        self.queue.update(&job);

        if let Some(replaced) = self.by_id.insert(job.id, Arc::new(job)) {
            self.by_creation.remove(&creation_key(&replaced));
        }
        self.by_creation.insert(key);
    }

    pub(super) fn remove(&mut self, id: JobId) -> Option<Arc<Job>> {
        let job = self.by_id.remove(&id)?;
        self.by_creation.remove(&creation_key(&job));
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
        let jobs = Vec::from_iter(self.by_id.values().filter(|job| wanted(&job.vm)));
        let last = self.last.iter().filter(|(vm, _)| wanted(vm));
        Self {
            queue: JobQueue::of(self.values().filter(|job| !job.has_ended() && wanted(&job.vm))),
            by_creation: jobs.iter().map(|job| creation_key(job)).collect(),
            by_id: jobs.into_iter().map(|job| (job.id, Arc::clone(job))).collect(),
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
        let queue = JobQueue::of(by_id.values().map(Arc::as_ref));
        let by_creation = by_id.values().map(|job| creation_key(job)).collect();

        Ok(Self { by_id, by_creation, last, queue })
    }
}

#[cfg(test)]
mod tests {
    use crate::State;
    use crate::testing::World;

    #[test]
    fn the_order_of_creation_survives_a_snapshot_and_a_lost_number() {
        let mut world = World::new();
        let created = [1, 2, 3, 4, 5].map(|number| {
            let vm = world.vm(number, "hv1");
            world.leased(&vm, "hv1").0
        });
        let order = |state: &State| Vec::from_iter(state.jobs.in_order().map(|job| job.id));
        assert_eq!(order(&world.state), created);

        let snapshot = serde_json::to_string(&world.state).expect("JSON");
        assert_eq!(order(&serde_json::from_str(&snapshot).expect("a state")), created);

        let [first, second, third, fourth, fifth] = created;
        world.state.jobs.forget_number(fourth);
        assert_eq!(order(&world.state), [fourth, first, second, third, fifth]);
    }
}
