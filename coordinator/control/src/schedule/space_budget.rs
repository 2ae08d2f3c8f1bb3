//! Decides which backups have first claim to the free space of a volume. Only agents know how much is
//! free, so each compares that with the reservations of the backups before its own. Pure.

use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::jobs::cleanup::CleanupState;
use outrider_state::jobs::{Job, Lease};

use super::churn;
use super::load::volumes;

/// The reservations of the running backups that share a volume with `job` and come before it: those with
/// a checkpoint first, then in the order of their leases. The order is total, so no two wait for each
/// other.
pub fn reservations(state: &State, job: &Job) -> Vec<rpc::SpaceReservation> {
    let Some(lease) = job.lease() else { return Vec::new() };
    let position = |job: &Job, lease: &Lease| {
        let mut tasks = state.open_cleanup_tasks(&job.vm);
        let has_checkpoint =
            tasks.any(|task| task.job == job.id && task.state < CleanupState::Converted);
        (!has_checkpoint, lease.since_ms, job.id)
    };
    let (own_volumes, own_position): (Vec<_>, _) =
        (volumes(state, job).collect(), position(job, lease));
    let reservation = |(other, lease): (&Job, &Lease)| {
        let shared = volumes(state, other).filter(|volume| own_volumes.contains(volume));
        let shared: Vec<String> = shared.map(|(_, volume)| volume.to_owned()).collect();
        if shared.is_empty() || position(other, lease) >= own_position {
            return None;
        }
        let sizes = state.vms.get(&other.vm)?.disks.iter().map(|disk| disk.size_bytes);
        Some(rpc::SpaceReservation {
            volumes: shared,
            checkpoint_space: state
                .policy_of(&other.vm)
                .map_or(0, |policy| policy.options.checkpoint_space),
            expected_change: churn::expected(state, &other.vm),
            disk_bytes: sizes.fold(0, u64::saturating_add),
        })
    };
    state.jobs.running().filter_map(reservation).collect()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::JobId;
    use outrider_state::testing::World;

    use super::*;

    #[test]
    fn a_backup_counts_those_on_its_volumes_that_have_a_checkpoint_or_an_earlier_lease() {
        let mut w = World::new();
        let places =
            [(1, "hv1", "csv1"), (2, "hv2", "csv1"), (3, "hv1", "csv2"), (4, "hv2", "csv1")];
        let jobs = places.map(|(n, host, volume)| {
            let vm = w.vm(n, host);
            w.state.vms.get_mut(&vm).expect("seen").traits.volumes = vec![volume.to_owned()];
            w.now += 1000;
            w.leased(&vm, host)
        });
        let counts = |w: &World| {
            let count =
                |id: JobId| reservations(&w.state, w.state.jobs.get(id).expect("a job")).len();
            jobs.map(|(id, _)| count(id))
        };
        assert_eq!(counts(&w), [0, 1, 0, 2]);
        w.cleanup_task(jobs[3].0, jobs[3].1, "checkpoint");
        assert_eq!(counts(&w), [1, 2, 0, 0], "as after a migration, which renews the lease");
        w.finish(jobs[0].0, jobs[0].1, true, None);
        assert_eq!(counts(&w), [0, 1, 0, 0]);
    }
}
