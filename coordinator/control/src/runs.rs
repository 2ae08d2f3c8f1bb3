//! The runs of groups, derived from the backup jobs that the state keeps.
//!
//! One command creates all jobs of a scheduled run, so they have the same time. The jobs of a
//! requested run follow each other closely. Any other backup of a VM is a retry if the VM's backup
//! in its latest run has not completed, and otherwise belongs to no run.

use std::collections::{BTreeSet, HashMap, HashSet};

use outrider_proto::ids::{GroupId, VmKey};
use outrider_state::State;
use outrider_state::facts::BackupKind;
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

/// One run of a group. It has at least one backup.
#[derive(Debug)]
pub struct Run<'s> {
    pub group: GroupId,
    /// `None` if the schedule started it.
    pub requested_by: Option<&'s str>,
    /// In the order of their creation.
    pub backups: Vec<RunBackup<'s>>,
    /// Members that it has no job for, although an earlier run had one, such as paused and busy ones.
    pub left_out: Vec<&'s VmKey>,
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
}

impl<'s> Run<'s> {
    /// Its id and its time are those of the run.
    pub fn first_job(&self) -> &'s Job {
        self.backups[0].first
    }

    /// When its last backup ended, without retries. `None` while one has not ended.
    pub fn ended_ms(&self) -> Option<u64> {
        self.backups.iter().try_fold(0, |latest_ms, backup| match backup.first.stage {
            JobStage::Ended { at_ms, .. } => Some(at_ms.max(latest_ms)),
            JobStage::Pending { .. } | JobStage::Leased(_) => None,
        })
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
    let jobs = state.jobs.in_order().filter(|job| matches!(job.work, Work::Backup { .. }));

    let mut runs: Vec<Run<'_>> = Vec::new();
    let mut latest_run_of_group: HashMap<GroupId, usize> = HashMap::new();
    // The index of each VM's latest run, and of its backup in that run.
    let mut latest_place_of_vm: HashMap<&VmKey, (usize, usize)> = HashMap::new();

    for job in jobs {
        let place = latest_place_of_vm.get(&job.vm).copied();
        let Some((group, requested_by)) = origin(job) else {
            if let Some((run_index, backup_index)) = place {
                let backup = &mut runs[run_index].backups[backup_index];
                if !matches!(backup.latest().stage, JobStage::Ended { end: JobEnd::Completed, .. })
                {
                    backup.retries.push(job);
                }
            }
            continue;
        };

        let open_run = latest_run_of_group.get(&group).copied().filter(|index| {
            let has_vm = place.is_some_and(|(run_index, _)| run_index == *index);
            !has_vm && runs[*index].continues_with(job, requested_by)
        });
        let run_index = open_run.unwrap_or_else(|| {
            runs.push(Run { group, requested_by, backups: Vec::new(), left_out: Vec::new() });
            runs.len() - 1
        });

        let backups = &mut runs[run_index].backups;
        latest_run_of_group.insert(group, run_index);
        latest_place_of_vm.insert(&job.vm, (run_index, backups.len()));
        backups.push(RunBackup { first: job, retries: Vec::new() });
    }

    note_left_out(state, &mut runs);

    // An older run may have lost some of its jobs, and with them a failure.
    let pruned_until_ms = state.jobs.pruned().ended_until_ms;
    runs.retain(|run| run.first_job().created_ms > pruned_until_ms);
    runs.reverse();
    runs
}

/// Past membership is not recorded. A VM counts as a member from its first run to its last one, or until
/// now if it still is one. `runs` are oldest first.
fn note_left_out<'s>(state: &State, runs: &mut [Run<'s>]) {
    let members = state.members_by_group();
    let mut member_until: HashMap<(GroupId, &VmKey), usize> = HashMap::new();
    for (index, run) in runs.iter().enumerate() {
        member_until
            .extend(run.backups.iter().map(|backup| ((run.group, &backup.first.vm), index)));
    }
    for (group, vms) in &members {
        member_until.extend(vms.iter().map(|vm| ((*group, vm), usize::MAX)));
    }

    let mut expected_by_group: HashMap<GroupId, BTreeSet<&'s VmKey>> = HashMap::new();
    for (index, run) in runs.iter_mut().enumerate() {
        let included: HashSet<&'s VmKey> = run.backups.iter().map(|it| &it.first.vm).collect();
        let expected = expected_by_group.entry(run.group).or_default();
        expected.retain(|vm| member_until.get(&(run.group, *vm)).is_some_and(|end| *end >= index));

        run.left_out = expected.iter().copied().filter(|vm| !included.contains(vm)).collect();
        expected.extend(included);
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
    fn a_run_names_the_members_that_it_left_out_but_not_new_and_former_ones() {
        // The first VM is still a member, and the second one is not.
        let mut scene = Scene::new();
        for vms in [&[1][..], &[0], &[0, 1], &[0], &[1], &[0]] {
            scene.world.now += 2 * MAX_REQUEST_GAP_MS;
            for vm in vms {
                scene.cancelled(*vm, BackupKind::Full, &request_reason("ann", true));
            }
        }

        let [first, second] = &scene.vms;
        let runs = all(&scene.world.state);
        let left_out = Vec::from_iter(runs.into_iter().rev().map(|run| run.left_out));
        assert_eq!(left_out, [vec![], vec![second], vec![], vec![second], vec![first], vec![]]);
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
