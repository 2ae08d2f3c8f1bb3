//! Shares the scans among the coordinators, VM by VM.
//!
//! While a scan is open, each coordinator reports what it does, and gets its task in the answer. So
//! one that is down, or whose release cannot scan, gets none. A new leader learns the running tasks
//! from these reports. If two coordinators scan one point nonetheless, the first result counts.

pub mod automatic;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_proto::ids::{JobId, PointId};
use outrider_proto::scan::{PointScan, ScanError, ScanProgress};
use outrider_state::findings::ScanRecord;
use outrider_state::scans::{PointOutcome, Scan, ScanChange, ScanStep, VmScan};
use outrider_state::{Change, State};

use self::automatic::AutomaticSearch;
use crate::action::Action;
use crate::context::Context;

/// The task of a coordinator goes to another one when it has not reported for this long.
pub const WORKER_TIMEOUT: Duration = Duration::from_secs(10);
/// A new leader waits this long for reports of running tasks, before it hands out older work.
const ADOPTION_TIME: Duration = Duration::from_secs(3);
/// The pauses between the attempts at one point. After the last attempt, it counts as unread.
const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(3), Duration::from_secs(20)];
/// Bounds the points that one entry of the log ends without reading them.
const MAX_STEPS: usize = 500;
/// The reason of a failure may quote a guest's data.
const MAX_REASON_CHARS: usize = 500;

#[derive(Debug, Default)]
pub struct ScanController {
    /// By the coordinator's name.
    workers: BTreeMap<String, Worker>,
    retries: BTreeMap<ScanTask, Retry>,
    automatic: AutomaticSearch,
}

/// One recovery point of one scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ScanTask {
    pub scan: JobId,
    pub point: PointId,
}

/// What a coordinator reports.
#[derive(Debug, Clone, PartialEq)]
pub enum WorkerStatus {
    Idle,
    Running(ScanTask, ScanProgress),
    Ended(ScanTask, Result<Box<ScanRecord>, ScanError>),
}

/// What a coordinator is to do.
#[derive(Debug, Clone, PartialEq)]
pub enum WorkerOrder {
    Stop,
    Continue(ScanTask),
    /// With the result from which the point is scanned.
    Start(ScanTask, Option<PointScan>),
}

/// What only the leader knows of an open scan.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ScanActivity {
    /// Those that work on it, each with its progress in its current point.
    pub coordinators: BTreeMap<String, ScanProgress>,
    /// Of an attempt that is to be repeated.
    pub failure: Option<String>,
}

#[derive(Debug)]
struct Worker {
    heard: Duration,
    /// With the position of its VM in the scan. It stays from the end of a point until the next
    /// order, so that the coordinator keeps its VM.
    task: Option<(ScanTask, usize)>,
    progress: ScanProgress,
}

#[derive(Debug, Default)]
struct Retry {
    /// The coordinator of each attempt.
    failed_on: Vec<String>,
    not_before: Duration,
    reason: String,
}

impl ScanController {
    /// Ends the points that need no coordinator, and starts the scans of groups.
    pub(crate) fn tick(&mut self, cx: &Context<'_>) -> Vec<Action> {
        self.workers.retain(|_, worker| cx.now.since(worker.heard) < WORKER_TIMEOUT);
        self.retries.retain(|task, _| part_of(cx.state, *task).is_some());

        let steps = cx.state.scans.open().flat_map(|scan| steps_without_reading(cx.state, scan));
        let steps = Vec::from_iter(steps.take(MAX_STEPS));

        let mut actions = self.automatic.start_due(cx);
        if !steps.is_empty() {
            actions.push(propose(ScanChange::Advance(steps)));
        }
        actions
    }

    /// Takes a report. [`Self::order`] answers it, once these actions are carried out.
    pub fn report(
        &mut self,
        coordinator: &str,
        status: WorkerStatus,
        cx: &Context<'_>,
    ) -> Vec<Action> {
        let (reported_task, progress) = match &status {
            WorkerStatus::Idle => (None, ScanProgress::default()),
            WorkerStatus::Running(task, progress) => (Some(*task), *progress),
            WorkerStatus::Ended(task, _) => (Some(*task), ScanProgress::default()),
        };
        let task = reported_task.and_then(|task| Some((task, part_of(cx.state, task)?)));

        let is_taken = |(task, _): &(ScanTask, usize)| {
            self.others(coordinator, cx).any(|(_, other)| other.has(*task))
        };
        let own_task = task.filter(|task| !is_taken(task));
        let worker = Worker { heard: cx.now.monotonic, task: own_task, progress };
        self.workers.insert(coordinator.to_owned(), worker);

        match (status, task) {
            (WorkerStatus::Ended(_, result), Some((task, part))) => {
                Vec::from_iter(self.conclude(coordinator, task, part, result, cx).map(propose))
            }
            (WorkerStatus::Running(..), Some(_)) => vec![Action::ProgressChanged],
            _ => Vec::new(),
        }
    }

    fn conclude(
        &mut self,
        coordinator: &str,
        task: ScanTask,
        part: usize,
        result: Result<Box<ScanRecord>, ScanError>,
        cx: &Context<'_>,
    ) -> Option<ScanChange> {
        let ScanTask { scan, point } = task;
        let advance = |outcome| ScanChange::Advance(vec![ScanStep { scan, part, point, outcome }]);

        let error = match result {
            Ok(record) => {
                let coordinator = coordinator.to_owned();
                return Some(advance(PointOutcome::Scanned { coordinator, record }));
            }
            Err(error) => error,
        };
        let reason = String::from_iter(error.to_string().chars().take(MAX_REASON_CHARS));
        if let ScanError::Rules(_) = error {
            return Some(ScanChange::Fail { scan, reason });
        }

        let retry = self.retries.entry(task).or_default();
        let Some(pause) = RETRY_PAUSES.get(retry.failed_on.len()) else {
            return Some(advance(PointOutcome::Unread { reason }));
        };
        retry.failed_on.push(coordinator.to_owned());
        retry.not_before = cx.now.monotonic + *pause;
        retry.reason = reason;
        None
    }

    /// Answers the last report of a coordinator. `is_running`: that was [`WorkerStatus::Running`].
    pub fn order(
        &mut self,
        coordinator: &str,
        is_running: bool,
        term_age: Duration,
        cx: &Context<'_>,
    ) -> WorkerOrder {
        let Some(worker) = self.workers.get(coordinator) else { return WorkerOrder::Stop };
        let last_task = worker.task;

        let running_task = last_task.map(|(task, _)| task).filter(|_| is_running);
        if let Some(task) = running_task.filter(|task| part_of(cx.state, *task).is_some())
            && !self.has_to_give_way(coordinator, task, term_age, cx)
        {
            return WorkerOrder::Continue(task);
        }

        let next = self.choose(coordinator, last_task, term_age, cx);
        let task = next.map(|(scan, part, point)| (ScanTask { scan: scan.id, point }, part));
        let worker = Worker { heard: cx.now.monotonic, task, progress: ScanProgress::default() };
        self.workers.insert(coordinator.to_owned(), worker);

        next.map_or(WorkerOrder::Stop, |(scan, part, point)| {
            let baseline = baseline(cx.state, scan, &scan.vms[part], point);
            WorkerOrder::Start(ScanTask { scan: scan.id, point }, baseline)
        })
    }

    /// The first scan of a large VM takes hours, and an operator who answers an attack cannot wait
    /// for that.
    fn has_to_give_way(
        &self,
        coordinator: &str,
        task: ScanTask,
        term_age: Duration,
        cx: &Context<'_>,
    ) -> bool {
        cx.state.scans.get_open(task.scan).is_some_and(Scan::is_automatic)
            && cx.state.scans.open().any(|scan| !scan.is_automatic())
            && self.others(coordinator, cx).all(|(_, other)| other.task.is_some())
            && self
                .choose(coordinator, None, term_age, cx)
                .is_some_and(|(scan, ..)| !scan.is_automatic())
    }

    /// Scans of operators come first, the shortest of them first. Among equals, a coordinator stays
    /// with its VM.
    fn choose<'s>(
        &self,
        coordinator: &str,
        last_task: Option<(ScanTask, usize)>,
        term_age: Duration,
        cx: &Context<'s>,
    ) -> Option<(&'s Scan, usize, PointId)> {
        let state = cx.state;
        let taken_vms = self.others(coordinator, cx).filter_map(|(_, other)| {
            let (task, part) = other.task?;
            Some(&state.scans.get_open(task.scan)?.vms.get(part)?.vm)
        });
        let taken_vms = BTreeSet::from_iter(taken_vms);
        let term_began_ms = cx.now.unix_ms.saturating_sub(crate::time::millis(term_age));

        let mut scans = Vec::from_iter(state.scans.open());
        scans.sort_by_cached_key(|scan| {
            let length = if scan.is_automatic() { usize::MAX } else { scan.remaining_points() };
            (length, scan.created_ms)
        });

        scans.into_iter().find_map(|scan| {
            let own_part = last_task.filter(|(task, _)| task.scan == scan.id).map(|(_, part)| part);
            let may_run_elsewhere = term_age < ADOPTION_TIME && scan.created_ms < term_began_ms;
            let other_parts = 0..if may_run_elsewhere { 0 } else { scan.vms.len() };

            own_part.into_iter().chain(other_parts).find_map(|position| {
                let part = scan.vms.get(position).filter(|part| !taken_vms.contains(&part.vm))?;
                let point = part.next_point()?;
                let is_ready = outcome_without_reading(state, scan, point).is_none()
                    && self.may_attempt(coordinator, ScanTask { scan: scan.id, point }, cx);
                is_ready.then_some((scan, position, point))
            })
        })
    }

    /// The cause of a failure may be the coordinator, so the others have their turn first.
    fn may_attempt(&self, coordinator: &str, task: ScanTask, cx: &Context<'_>) -> bool {
        self.retries.get(&task).is_none_or(|retry| {
            let has_failed = |name: &str| retry.failed_on.iter().any(|failed| failed == name);
            let is_its_turn = !has_failed(coordinator)
                || self.others(coordinator, cx).all(|(other, _)| has_failed(other));

            is_its_turn && cx.now.monotonic >= retry.not_before
        })
    }

    fn others(
        &self,
        coordinator: &str,
        cx: &Context<'_>,
    ) -> impl Iterator<Item = (&String, &Worker)> {
        self.workers.iter().filter(move |(name, worker)| {
            *name != coordinator && cx.now.since(worker.heard) < WORKER_TIMEOUT
        })
    }

    pub fn activities(&self) -> BTreeMap<JobId, ScanActivity> {
        let mut activities = BTreeMap::<JobId, ScanActivity>::new();

        for (name, worker) in &self.workers {
            if let Some((task, _)) = worker.task {
                let activity = activities.entry(task.scan).or_default();
                activity.coordinators.insert(name.clone(), worker.progress);
            }
        }
        for (task, retry) in &self.retries {
            activities.entry(task.scan).or_default().failure = Some(retry.reason.clone());
        }
        activities
    }
}

impl Worker {
    fn has(&self, task: ScanTask) -> bool {
        self.task.is_some_and(|(own, _)| own == task)
    }
}

/// The position of the VM whose next point this is. `None`: the task is done or cancelled.
fn part_of(state: &State, task: ScanTask) -> Option<usize> {
    let scan = state.scans.get_open(task.scan)?;

    scan.vms.iter().position(|part| part.next_point() == Some(task.point))
}

fn steps_without_reading<'s>(state: &'s State, scan: &'s Scan) -> impl Iterator<Item = ScanStep> {
    scan.vms.iter().enumerate().flat_map(move |(part, vm)| {
        vm.remaining_points().iter().map_while(move |&point| {
            let outcome = outcome_without_reading(state, scan, point)?;
            Some(ScanStep { scan: scan.id, part, point, outcome })
        })
    })
}

/// A scan holds no point back: an operator may have to free space at once.
fn outcome_without_reading(state: &State, scan: &Scan, point: PointId) -> Option<PointOutcome> {
    if state.points.get(&point).is_none() {
        let reason = "it has expired or was deleted before it was read".to_owned();
        return Some(PointOutcome::Unread { reason });
    }

    let is_known = !scan.again && state.scan_result(&point, &scan.rules.digest).is_some();
    is_known.then_some(PointOutcome::Reused)
}

fn baseline(state: &State, scan: &Scan, part: &VmScan, point: PointId) -> Option<PointScan> {
    let digest = &scan.rules.digest;

    if scan.again {
        let previous = state.points.get(&part.read_points().next_back()?)?;
        state.recorded_scan(previous, digest)
    } else {
        state.scan_baseline(state.points.get(&point)?, digest)
    }
}

fn propose(change: ScanChange) -> Action {
    Action::propose(Change::Scans(Box::new(change)))
}
