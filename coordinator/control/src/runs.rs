//! The runs of groups, with the backup jobs that the state keeps.
//!
//! The record of a run names its jobs. A run of 0.6.0 or an earlier release has no record, and is
//! known only by its jobs: those of a scheduled run have the same time, and those of a requested run
//! follow each other closely. Any other backup of a VM is a retry if the VM's backup in the latest
//! run of its group has not completed, and otherwise belongs to no run.

pub mod members;
#[cfg(test)]
mod oracle;
pub mod results;

use std::collections::HashMap;

use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_state::State;
use outrider_state::facts::BackupKind;
use outrider_state::groups::runs::{Omission, RunKey, RunRecord};
use outrider_state::jobs::{Job, JobEnd, JobStage, Work};

/// Why the schedule creates a backup, unless a consistency check is due.
pub const SCHEDULED: &str = "scheduled";
const REQUESTED_BY: &str = "asked for by ";
const GROUP_REQUESTED_BY: &str = "a run of its group, asked for by ";
/// The longest time between two jobs of a requested run. A job may first wait for a cleanup.
const MAX_REQUEST_GAP_MS: u64 = 30_000;

/// Why an operator's request creates a backup. It tells a run of a whole group from other backups.
pub fn request_reason(operator: &str, is_whole_group: bool) -> String {
    let prefix = if is_whole_group { GROUP_REQUESTED_BY } else { REQUESTED_BY };
    format!("{prefix}{operator}")
}

/// One run of a group. It has at least one backup or one member that it left out.
#[derive(Debug)]
pub struct Run<'s> {
    pub id: JobId,
    pub group: GroupId,
    /// `None` if the schedule started it.
    pub requested_by: Option<&'s str>,
    pub started_ms: u64,
    /// In the order of their creation.
    pub backups: Vec<RunBackup<'s>>,
    /// `None` if its members were not recorded.
    pub record: Option<(RunKey, &'s RunRecord)>,
}

/// The part of one VM in a run.
#[derive(Debug)]
pub struct RunBackup<'s> {
    pub first: &'s Job,
    /// Oldest first.
    pub retries: Vec<&'s Job>,
}

impl<'s> RunBackup<'s> {
    /// The job that decides the result. A cancelled retry hides no failure.
    pub fn latest(&self) -> &'s Job {
        self.retries.iter().copied().rfind(|job| !job.is_cancelled()).unwrap_or(self.first)
    }

    pub fn jobs(&self) -> impl Iterator<Item = &'s Job> + '_ {
        std::iter::once(self.first).chain(self.retries.iter().copied())
    }

    fn retry_with(&mut self, job: &'s Job) {
        if !matches!(self.latest().stage, JobStage::Ended { end: JobEnd::Completed, .. }) {
            self.retries.push(job);
        }
    }
}

impl<'s> Run<'s> {
    fn recorded(key: RunKey, record: &'s RunRecord) -> Self {
        Self {
            id: record.id,
            group: key.0,
            requested_by: record.requested_by.as_deref(),
            started_ms: record.started_ms,
            backups: Vec::new(),
            record: Some((key, record)),
        }
    }

    fn unrecorded(first_job: &Job, group: GroupId, requested_by: Option<&'s str>) -> Self {
        Self {
            id: first_job.id,
            group,
            requested_by,
            started_ms: first_job.created_ms,
            backups: Vec::new(),
            record: None,
        }
    }

    /// When its last backup ended, without retries. `None` while one has not ended.
    pub fn ended_ms(&self) -> Option<u64> {
        self.backups.iter().try_fold(self.started_ms, |latest_ms, backup| {
            match backup.first.stage {
                JobStage::Ended { at_ms, .. } => Some(at_ms.max(latest_ms)),
                JobStage::Pending { .. } | JobStage::Leased(_) => None,
            }
        })
    }

    /// Number of members that it is known to have no job for.
    pub fn left_out(&self) -> u64 {
        self.record.map_or(0, |(_, record)| record.left_out)
    }

    pub fn omissions(&self, state: &'s State) -> Vec<(&'s VmKey, &'s Omission)> {
        self.record.iter().flat_map(|(key, _)| state.runs.left_out(*key)).collect()
    }

    /// The number of jobs that were created before it, and its place among runs that have the same.
    fn position(&self) -> (u64, u64) {
        if let Some(((_, number), record)) = self.record {
            return (record.jobs_before, number);
        }
        let first_number = self.backups.first().map_or(0, |backup| backup.first.number);
        (first_number.saturating_sub(1), if first_number == 0 { 0 } else { u64::MAX })
    }

    fn continues_with(&self, job: &Job, requested_by: Option<&str>) -> bool {
        let max_gap_ms = if requested_by.is_some() { MAX_REQUEST_GAP_MS } else { 0 };
        let is_close =
            |last: &RunBackup<'_>| last.first.created_ms.abs_diff(job.created_ms) <= max_gap_ms;
        self.requested_by == requested_by && self.backups.last().is_some_and(is_close)
    }
}

/// All runs whose jobs are still kept, newest first.
pub fn all(state: &State) -> Vec<Run<'_>> {
    let mut runs: Vec<Run<'_>> = Vec::new();
    let mut recorded_run_of_job: HashMap<JobId, usize> = HashMap::new();
    for (key, record) in state.runs.iter() {
        recorded_run_of_job.extend(record.jobs.iter().map(|id| (*id, runs.len())));
        runs.push(Run::recorded(key, record));
    }

    let mut unrecorded_run_of_group: HashMap<GroupId, usize> = HashMap::new();
    // The index of each VM's latest run, and of its backup in that run.
    let mut latest_place_of_vm: HashMap<&VmKey, (usize, usize)> = HashMap::new();

    for job in state.jobs.in_order().filter(|job| matches!(job.work, Work::Backup { .. })) {
        let place = latest_place_of_vm.get(&job.vm).copied();
        let run_index = if let Some(index) = recorded_run_of_job.get(&job.id) {
            *index
        } else if let Some((group, requested_by)) = origin(job) {
            let open_run = unrecorded_run_of_group.get(&group).copied().filter(|index| {
                let has_vm = place.is_some_and(|(run_index, _)| run_index == *index);
                !has_vm && runs[*index].continues_with(job, requested_by)
            });
            let index = open_run.unwrap_or_else(|| {
                runs.push(Run::unrecorded(job, group, requested_by));
                runs.len() - 1
            });
            unrecorded_run_of_group.insert(group, index);
            index
        } else {
            if let Some((run_index, backup_index)) = place
                && job.group == Some(runs[run_index].group)
            {
                runs[run_index].backups[backup_index].retry_with(job);
            }
            continue;
        };

        let backups = &mut runs[run_index].backups;
        latest_place_of_vm.insert(&job.vm, (run_index, backups.len()));
        backups.push(RunBackup { first: job, retries: Vec::new() });
    }

    runs.sort_by_key(Run::position);
    runs.reverse();
    drop_late_retries(&mut runs);

    // An older run may have lost some of its jobs, and with them a failure.
    let pruned_until_ms = state.runs_pruned_until_ms();
    runs.retain(|run| {
        let has_lost_job =
            run.record.is_some_and(|(_, record)| record.jobs.len() > run.backups.len());
        run.started_ms > pruned_until_ms && !has_lost_job
    });
    runs
}

/// The next run of a group closes the one before. Otherwise a backup of a VM that was paused for
/// weeks would make up for the night in which it failed. `runs` are newest first.
fn drop_late_retries(runs: &mut [Run<'_>]) {
    let mut jobs_before_next_run: HashMap<GroupId, u64> = HashMap::new();
    for run in runs {
        let (jobs_before, _) = run.position();
        if let Some(last_number) = jobs_before_next_run.insert(run.group, jobs_before) {
            for backup in &mut run.backups {
                backup.retries.retain(|job| job.number <= last_number);
            }
        }
    }
}

/// The group whose run has created the job, and who asked for that run.
fn origin(job: &Job) -> Option<(GroupId, Option<&str>)> {
    let Work::Backup { kind, why, .. } = &job.work else { return None };
    let group = job.group?;
    if let Some((_, operator)) = why.split_once(GROUP_REQUESTED_BY) {
        return Some((group, Some(operator)));
    }

    let is_due_check = *kind == BackupKind::ConsistencyCheck && !why.contains(REQUESTED_BY);
    (why == SCHEDULED || is_due_check).then_some((group, None))
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::JobId;
    use outrider_state::Change;
    use outrider_state::pruning::PruneBatch;
    use outrider_state::testing::World;

    use super::*;
    use crate::testing::backup;

    struct Scene {
        world: World,
        group: GroupId,
        vms: [VmKey; 2],
    }

    impl Scene {
        fn new() -> Self {
            let mut world = World::new();
            let vms = [world.vm(1, "hv1"), world.vm(2, "hv1")];
            let group = world.group_with("nightly", &vms[0]);
            Self { world, group, vms }
        }

        fn start(&mut self, vm: usize, kind: BackupKind, why: &str) -> JobId {
            let job = backup(self.vms[vm].clone(), Some(self.group), kind, why);
            let id = job.id;
            self.world.apply(Change::CreateJob(Box::new(job)));
            id
        }

        fn cancelled(&mut self, vm: usize, kind: BackupKind, why: &str) -> JobId {
            let job = self.start(vm, kind, why);
            self.world.apply(Change::Cancel { job, by: "ann".to_owned() });
            job
        }

        fn runs(&self) -> Vec<(Option<&str>, usize)> {
            all(&self.world.state).iter().map(|run| (run.requested_by, run.backups.len())).collect()
        }
    }

    #[test]
    fn a_request_for_the_group_is_a_run_and_one_for_a_vm_is_not() {
        let mut scene = Scene::new();
        scene.cancelled(0, BackupKind::Full, &request_reason("ann", false));
        assert_eq!(scene.runs(), []);

        for _ in 0..2 {
            for vm in 0..2 {
                scene.world.now += 20;
                scene.cancelled(vm, BackupKind::Full, &request_reason("ann", true));
            }
        }
        assert_eq!(scene.runs(), [(Some("ann"), 2), (Some("ann"), 2)]);
    }

    #[test]
    fn the_members_of_a_run_without_a_record_are_not_guessed() {
        // The first VM is still a member, and the second one is not.
        let mut scene = Scene::new();
        for vms in [&[1][..], &[0], &[0, 1], &[0], &[1], &[0]] {
            scene.world.now += 2 * MAX_REQUEST_GAP_MS;
            for vm in vms {
                scene.cancelled(*vm, BackupKind::Full, &request_reason("ann", true));
            }
        }

        let state = &scene.world.state;
        let runs = all(state);
        assert_eq!(Vec::from_iter(runs.iter().map(Run::left_out)), [0; 6]);
        assert!(!results::of_day(state, String::new(), &runs, false).members_recorded);
    }

    #[test]
    fn a_scheduled_run_has_the_jobs_of_one_moment_also_a_due_consistency_check() {
        let mut scene = Scene::new();
        scene.world.now += 1;
        let jobs = [(0, BackupKind::Incremental, SCHEDULED), (1, BackupKind::ConsistencyCheck, "")]
            .map(|(vm, kind, why)| backup(scene.vms[vm].clone(), Some(scene.group), kind, why));
        let first_id = jobs[0].id;
        scene.world.apply(Change::Many(jobs.map(|job| Change::CreateJob(Box::new(job))).into()));
        assert_eq!(scene.runs(), [(None, 2)]);
        assert_eq!(all(&scene.world.state)[0].ended_ms(), None);

        scene.world.apply(Change::Cancel { job: first_id, by: "ann".to_owned() });
        scene.world.apply(Change::Prune(Box::new(PruneBatch {
            jobs: vec![first_id],
            ..PruneBatch::default()
        })));
        assert_eq!(scene.runs(), [], "a run that has lost a job is not listed");
    }

    #[test]
    fn a_retry_replaces_the_result_unless_it_is_cancelled() {
        let mut scene = Scene::new();
        scene.world.now += 1;
        let first = scene.cancelled(0, BackupKind::Incremental, SCHEDULED);
        let latest = |scene: &Scene| all(&scene.world.state)[0].backups[0].latest().id;

        scene.cancelled(0, BackupKind::Incremental, &request_reason("ann", false));
        assert_eq!(latest(&scene), first);

        let retry = scene.start(0, BackupKind::Incremental, &request_reason("ann", false));
        assert_eq!(latest(&scene), retry);
        assert_eq!(scene.runs(), [(None, 1)]);
    }
}
