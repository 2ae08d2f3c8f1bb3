//! What operators are told of each job: its point, its host, whether it starts a VM, and whether it
//! has left something behind. Pure.

use std::collections::BTreeSet;

use outrider_state::State;
use outrider_state::jobs::log::SourcePoint;
use outrider_state::jobs::{Job, RestoreKind, Work};
use outrider_state::standby::Step;

use crate::restores;

/// The host that works on a job, has worked on it last, or is to work on it.
pub fn host<'s>(state: &'s State, job: &'s Job) -> Option<&'s str> {
    let has_holder = job.has_ended() || job.lease().is_some();
    if let Some(attempt) = job.attempts.last().filter(|_| has_holder) {
        return Some(&attempt.host);
    }

    match &job.work {
        Work::Restore(restore) => Some(&restore.host),
        Work::Standby(standby) => Some(&standby.host),
        Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => {
            state.vms.get(&job.vm).filter(|_| !job.has_ended())?.host.as_deref()
        }
    }
}

/// The recovery point whose data a job writes, or with which it starts a standby.
pub fn source_point(state: &State, job: &Job) -> Option<SourcePoint> {
    let listed = |id| Some(SourcePoint { id, taken_ms: state.points.get(&id)?.taken_ms });

    job.source.or_else(|| match &job.work {
        Work::Restore(restore) => listed(restore.point),
        Work::Standby(work) if matches!(work.step, Step::Activate | Step::Test) => {
            // Later, the standby has other data. One that has taken over has data of its own.
            let (_, standby) = state.standby_of_job(&job.vm).filter(|_| !job.has_ended())?;
            let report = standby.failover.is_none().then_some(&standby.report)?;
            Some(SourcePoint { id: report.point_id.parse().ok()?, taken_ms: report.taken_unix_ms })
        }
        Work::Standby(work) => listed(work.point()?),
        Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => None,
    })
}

/// Whether the job is to start its VM. `None` if it leaves the VM's power state alone.
pub fn starts_vm(job: &Job) -> Option<bool> {
    match &job.work {
        Work::Restore(restore) => match restore.kind {
            RestoreKind::Vm
            | RestoreKind::Instant
            | RestoreKind::Test(_)
            | RestoreKind::Rollback(_) => Some(restores::starts_vm(restore)),
            RestoreKind::Files(_) | RestoreKind::Disk(_) => None,
        },
        Work::Standby(work) => match work.step {
            Step::Activate | Step::StartOriginal | Step::Test => Some(true),
            Step::Update | Step::Verify | Step::Resync => Some(false),
            _ => None,
        },
        Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => None,
    }
}

/// Whether its host only removes what the job has written, or its test VM.
pub fn is_cleaning_up(job: &Job) -> bool {
    !job.has_ended() && matches!(&job.work, Work::Restore(restore) if restore.only_discards())
}

/// Whether nothing of a job is left on a host now. The state keeps how it was at the job's end.
pub fn is_host_clean(state: &State, job: &Job) -> bool {
    if job.host_clean || !job.has_ended() {
        return job.host_clean;
    }

    match &job.work {
        // A cancellation has counted the cleanup tasks of other jobs.
        Work::Standby(_) => job.is_cancelled(),
        Work::Restore(_) => job.attempts.is_empty(),
        Work::Backup { .. } | Work::WayBack(_) if job.attempts.is_empty() => true,
        Work::Backup { .. } | Work::Cleanup { .. } | Work::WayBack(_) => {
            was_cleaned_later(state, job)
        }
    }
}

/// A cleanup task also ends when its VM is forgotten, so only the result of a later job is proof.
fn was_cleaned_later(state: &State, job: &Job) -> bool {
    let jobs = state.jobs.newest_first(Some(&BTreeSet::from([job.vm.clone()])));
    let mut later_jobs = jobs.take_while(|other| other.id != job.id);

    later_jobs.any(|other| other.work.follows_vm() && other.host_clean && !other.is_cancelled())
}

#[cfg(test)]
mod tests {
    use outrider_state::Change;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_job_that_never_began_waits_for_the_host_of_its_vm_and_leaves_nothing() {
        let mut world = World::new();
        let vm = world.vm(1, "hv1");
        let id = world.backup(&vm).expect("created");
        let job = world.state.jobs.get(id).expect("created");
        assert_eq!(host(&world.state, job), Some("hv1"));
        assert!(!is_host_clean(&world.state, job), "it has not ended");

        world.apply(Change::Cancel { job: id, by: "ann".into() });
        let job = Job { host_clean: false, ..world.state.jobs.get(id).expect("kept").clone() };
        assert_eq!(host(&world.state, &job), None);
        assert!(is_host_clean(&world.state, &job));
    }
}
