//! All jobs by id, and how the last backup of each VM ended.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use outrider_proto::ids::{JobId, VmKey};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::queue::JobQueue;
use super::timeline::{Position, Timeline};
use super::{Job, JobEnd, JobStage, Work};

/// The stored jobs. Clones share them.
#[derive(Debug, Clone, Default)]
pub(super) struct JobRegister {
    /// An excerpt shares that of the whole register, and only the jobs in `by_creation` count.
    by_id: OrdMap<JobId, Arc<Job>>,
    /// Not stored, but rebuilt from the jobs.
    by_creation: Timeline,
    /// The last backup of each VM that completed or failed. Not stored, but rebuilt from the jobs.
    last: OrdMap<VmKey, JobId>,
    pub(super) queue: JobQueue,
}

/// The time orders only the jobs that were stored without a number.
fn creation_key(job: &Job) -> Position {
    (job.number, job.created_ms, job.id)
}

impl JobRegister {
    pub(super) fn get(&self, id: JobId) -> Option<&Job> {
        self.by_id.get(&id).map(Arc::as_ref).filter(|job| !self.by_creation.hides(&job.vm))
    }

    /// The job's VM, its number and its time of creation change only by [`Self::insert`].
    pub(super) fn get_mut(&mut self, id: JobId) -> Option<&mut Job> {
        self.by_id.get_mut(&id).map(Arc::make_mut)
    }

    /// All jobs, ordered by id.
    pub(super) fn values(&self) -> impl Iterator<Item = &Job> {
        let mut excerpt = Vec::new();
        if self.by_creation.is_excerpt() {
            excerpt.extend(self.in_order());
            excerpt.sort_unstable_by_key(|job| job.id);
        }

        let whole = (!self.by_creation.is_excerpt()).then(|| self.by_id.values());
        whole.into_iter().flatten().map(Arc::as_ref).chain(excerpt)
    }

    /// All jobs, oldest first.
    pub(super) fn in_order(&self) -> impl DoubleEndedIterator<Item = &Job> {
        self.by_creation.oldest_first().filter_map(|(.., id)| self.by_id.get(id)).map(Arc::as_ref)
    }

    pub(super) fn newest_first<'r>(
        &'r self,
        vms: Option<&BTreeSet<VmKey>>,
    ) -> impl Iterator<Item = &'r Job> + use<'r> {
        self.by_creation
            .newest_first(vms)
            .filter_map(|(.., id)| self.by_id.get(id))
            .map(Arc::as_ref)
    }

    pub(super) fn insert(&mut self, job: Job) {
        self.queue.update(&job);

        if let Some(replaced) = self.by_id.get(&job.id) {
            self.by_creation.remove(Some(&replaced.vm), &creation_key(replaced));
        }
        self.by_creation.insert(Some(&job.vm), creation_key(&job));
        self.by_id.insert(job.id, Arc::new(job));
    }

    pub(super) fn remove(&mut self, id: JobId) -> Option<Arc<Job>> {
        let job = self.by_id.remove(&id)?;
        self.by_creation.remove(Some(&job.vm), &creation_key(&job));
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

    /// The jobs of some VMs, shared with this register. Its ended jobs cost nothing.
    pub(super) fn only<'r>(
        &self,
        vms: &BTreeSet<&VmKey>,
        unfinished: impl Iterator<Item = &'r Job>,
    ) -> Self {
        let last = vms.iter().filter_map(|vm| self.last.get_key_value(*vm));
        Self {
            by_id: self.by_id.clone(),
            by_creation: self.by_creation.only(vms),
            last: last.map(|(vm, id)| (vm.clone(), *id)).collect(),
            queue: JobQueue::of(unfinished.filter(|job| vms.contains(&job.vm))),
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
        if self.by_creation.is_excerpt() || other.by_creation.is_excerpt() {
            return self.values().eq(other.values());
        }
        self.by_id == other.by_id
    }
}

/// Serialized as a map from ids to jobs.
impl Serialize for JobRegister {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.by_creation.is_excerpt() {
            return serializer.collect_map(self.values().map(|job| (job.id, job)));
        }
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
        let mut by_creation = Timeline::default();
        for job in by_id.values() {
            by_creation.insert(Some(&job.vm), creation_key(job));
        }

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

    #[test]
    fn an_excerpt_does_not_find_the_job_of_another_vm_by_its_id() {
        let mut world = World::new();
        let [own_vm, other_vm] = [1, 2].map(|number| world.vm(number, "hv1"));
        let [own, other] = [&own_vm, &other_vm].map(|vm| world.leased(vm, "hv1").0);

        let excerpt = world.state.jobs.only(&[&own_vm].into());
        assert_eq!([own, other].map(|id| excerpt.get(id).is_some()), [true, false]);
        assert!(excerpt.iter().map(|job| job.id).eq([own]));
        assert_eq!(excerpt.newest_first(Some(&[other_vm].into())).count(), 0);
    }
}
