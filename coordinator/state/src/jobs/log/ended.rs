//! The ended jobs of storage nodes: in the order of their ends, and in that of their starts.

use std::collections::BTreeSet;

use imbl::Vector;
use outrider_proto::ids::VmKey;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::StorageJob;
use crate::jobs::timeline::{Position, Timeline};

/// Only `by_end` is stored. The index is rebuilt from it.
#[derive(Debug, Clone, Default)]
pub(super) struct EndedJobs {
    /// An excerpt shares that of the whole log, and only the jobs in `by_start` count.
    by_end: Vector<StorageJob>,
    /// The serial number of the first job in `by_end`. Each further job has the next one.
    first_serial: u64,
    /// By the time of the start, and then by the serial number.
    by_start: Timeline,
}

impl EndedJobs {
    /// The one that has ended first comes first.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &StorageJob> {
        let mut excerpt: Vec<&Position> = Vec::new();
        if self.by_start.is_excerpt() {
            excerpt.extend(self.by_start.oldest_first());
            excerpt.sort_by_key(|(_, serial, _)| *serial);
        }

        let whole = (!self.by_start.is_excerpt()).then(|| self.by_end.iter());
        whole.into_iter().flatten().chain(excerpt.into_iter().filter_map(|at| self.job_at(at)))
    }

    /// The jobs of these VMs, or all. The one that has started last comes first.
    pub(super) fn newest_first<'j>(
        &'j self,
        vms: Option<&BTreeSet<VmKey>>,
    ) -> impl Iterator<Item = &'j StorageJob> + use<'j> {
        self.by_start.newest_first(vms).filter_map(|at| self.job_at(at))
    }

    fn job_at(&self, (_, serial, _): &Position) -> Option<&StorageJob> {
        self.by_end.get(usize::try_from(serial - self.first_serial).ok()?)
    }

    pub(super) fn push(&mut self, job: StorageJob) {
        let serial = self.first_serial + self.by_end.len() as u64;

        self.by_start.insert(job.vm.as_ref(), (job.started_ms, serial, job.id));
        self.by_end.push_back(job);
    }

    /// Removes the job that has ended first if there are more than `most`.
    pub(super) fn limit(&mut self, most: usize) {
        if self.by_end.len() > most {
            self.remove_first();
        }
    }

    pub(super) fn prune(&mut self, ended_until_ms: u64) {
        let is_old = |job: &StorageJob| job.end.is_some_and(|(_, at_ms)| at_ms <= ended_until_ms);

        while self.by_end.front().is_some_and(is_old) {
            self.remove_first();
        }
    }

    fn remove_first(&mut self) {
        let Some(job) = self.by_end.pop_front() else { return };

        self.by_start.remove(job.vm.as_ref(), &(job.started_ms, self.first_serial, job.id));
        self.first_serial += 1;
    }

    /// The jobs of some VMs, for reading.
    pub(super) fn only(&self, vms: &BTreeSet<&VmKey>) -> Self {
        Self { by_start: self.by_start.only(vms), ..self.clone() }
    }
}

impl PartialEq for EndedJobs {
    fn eq(&self, other: &Self) -> bool {
        if self.by_start.is_excerpt() || other.by_start.is_excerpt() {
            return self.iter().eq(other.iter());
        }
        self.by_end == other.by_end
    }
}

/// Serialized as a list in the order of the ends.
impl Serialize for EndedJobs {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if self.by_start.is_excerpt() {
            return serializer.collect_seq(self.iter());
        }
        self.by_end.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for EndedJobs {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut jobs = Self::default();
        for job in Vector::<StorageJob>::deserialize(deserializer)? {
            jobs.push(job);
        }

        Ok(jobs)
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::JobId;
    use proptest::prelude::*;

    use super::*;
    use crate::jobs::JobEnd;
    use crate::jobs::log::StorageJobKind;
    use crate::testing::key;

    fn assert_same(jobs: &EndedJobs, plain: &[StorageJob]) {
        assert!(jobs.iter().eq(plain));
        assert_eq!(serde_json::to_string(jobs).ok(), serde_json::to_string(plain).ok());

        let mut by_start = Vec::from_iter(plain);
        by_start.sort_by_key(|job| job.started_ms);
        assert!(jobs.newest_first(None).eq(by_start.into_iter().rev()));
    }

    proptest! {
        #[test]
        fn both_orders_and_an_excerpt_equal_a_sort_after_pruning_and_a_restart(
            outlines in prop::collection::vec((0..4_u8, 0..30_u64, prop::option::of(0..4_u8)), 0..150),
            most in 1..150_usize,
            ended_until_ms in 0..100_u64,
        ) {
            let mut jobs = EndedJobs::default();
            let mut plain = Vec::new();
            for (at_ms, (id, started_ms, vm)) in (1..).zip(outlines) {
                let job = StorageJob::new(JobId::from_bytes([id; 16]), StorageJobKind::Copy, started_ms);
                let job = StorageJob { vm: vm.map(key), ..job }.ended(JobEnd::Completed, "", at_ms);
                plain.push(job.clone());
                jobs.push(job);
                jobs.limit(most);
            }
            jobs.prune(ended_until_ms);
            plain.drain(..plain.len().saturating_sub(most));
            plain.retain(|job| job.end.is_some_and(|(_, at_ms)| at_ms > ended_until_ms));

            assert_same(&jobs, &plain);
            assert_same(&serde_json::from_str(&serde_json::to_string(&jobs)?)?, &plain);

            let scope = [key(1), key(2)];
            plain.retain(|job| job.vm.as_ref().is_some_and(|vm| scope.contains(vm)));
            assert_same(&jobs.only(&scope.iter().collect()), &plain);
        }
    }
}
