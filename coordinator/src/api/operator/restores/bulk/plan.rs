//! Plans the restore of many VMs. Pure.
//!
//! The plan says for each VM which recovery point comes back, where, and what is in the way. The
//! command line shows it, and [`start`](super) carries out the same plan.

use std::collections::{BTreeMap, BTreeSet};

use outrider_control::protection::flaws::way_back;
use outrider_control::schedule::LeaderFacts;
use outrider_control::test_restores::{can_read, only_reads, recovery_plan};
use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::rpc;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::inventory::hosts::Host;
use outrider_state::inventory::vms::is_primary;
use outrider_state::jobs::{Job, JobEnd, JobStage, Restore, Work};
use outrider_state::points::Point;
use tonic::Status;

use super::chosen::{self, SelectedVm};
use super::namesakes::name_conflicts;
use super::places::{RestoreTarget, Rooms, SpaceNeed, SpaceVerdict, TargetInventory};
use crate::api::operator::restores::plan;
use crate::api::operator::view;

/// A VM that was restored in place from the same point less than this ago is not restored again: the
/// command was repeated.
const REPEAT_WINDOW_MS: u64 = 12 * 3_600_000;

/// What happens to a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// It is restored.
    Restore,
    /// A job restores it already.
    UnderWay(JobId),
    /// It is there; perhaps a job has restored it.
    There(Option<JobId>),
    /// An operator has to decide something first.
    Blocked,
}

/// One VM of the plan.
#[derive(Debug)]
pub(super) struct PlannedVm {
    pub(super) step: Step,
    /// The request for its restore. Its volume is in `shown`.
    pub(super) request: rpc::RestoreRequest,
    pub(super) shown: rpc::PlannedRestore,
}

/// The plan for all VMs.
#[derive(Debug)]
pub(super) struct Plan {
    /// In the order in which they are restored.
    pub(super) vms: Vec<PlannedVm>,
    pub(super) volumes: Vec<rpc::PlannedVolume>,
}

/// The hosts whose free space matters, with the folders to look at on each.
///
/// # Errors
/// What is wrong with the request as a whole.
pub(super) fn questions(
    state: &State,
    live: &LeaderFacts,
    request: &rpc::RestoresRequest,
) -> Result<BTreeMap<String, Vec<String>>, Status> {
    let mut questions: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for chosen in chosen::choose(state, request)? {
        for host in hosts(state, live, request, &chosen) {
            let folders = questions.entry(host).or_default();
            folders.extend(Some(chosen.folder.clone()).filter(|folder| !folder.is_empty()));
        }
    }
    Ok(questions.into_iter().map(|(host, folders)| (host, folders.into_iter().collect())).collect())
}

/// Plans the restore of all VMs of a request.
///
/// # Errors
/// What is wrong with the request as a whole.
pub(super) fn plan(
    state: &State,
    live: &LeaderFacts,
    rooms: &Rooms,
    request: &rpc::RestoresRequest,
    now_ms: u64,
) -> Result<Plan, Status> {
    let mut all = chosen::choose(state, request)?;
    // Large VMs first: small ones fit into what is left.
    all.sort_by_key(|chosen| (turn(&chosen.wanted), std::cmp::Reverse(chosen.bytes)));
    let mut places = TargetInventory::new(state, rooms);
    let conflicts = name_conflicts(state, &all);
    let mut folders = BTreeSet::new();
    let mut vms: Vec<PlannedVm> = Vec::new();
    for (chosen, conflict) in all.into_iter().zip(conflicts) {
        let bytes = chosen.bytes;
        let (mut planned, place) = one(state, live, rooms, request, &places, chosen, now_ms);
        let shown = &mut planned.shown;
        if !request.test {
            let folder = (shown.host.clone(), shown.folder.clone());
            let restores = planned.step == Step::Restore;
            let has_name = conflict.is_none();
            shown.obstacles.extend(conflict.filter(|_| restores));
            if restores && has_name && !shown.folder.is_empty() && !folders.insert(folder) {
                shown.obstacles.push(format!(
                    "another VM of this request goes to the folder {}, too: choose another one",
                    shown.folder
                ));
            }
        }
        if planned.step == Step::Restore && !shown.obstacles.is_empty() {
            planned.step = Step::Blocked;
        }
        if let Some(place) = place.filter(|_| planned.step == Step::Restore) {
            places.take(&place, bytes);
        }
        planned.shown.state = planned.step.word().to_owned();
        vms.push(planned);
    }
    vms.sort_by_key(|planned| {
        (planned.shown.order.unwrap_or(u32::MAX), planned.shown.name.clone())
    });
    Ok(Plan { vms, volumes: places.planned() })
}

/// Restores with a lower number come first, those without one last.
fn turn(wanted: &rpc::WantedVm) -> u32 {
    wanted.order.unwrap_or(u32::MAX)
}

impl Step {
    fn word(self) -> &'static str {
        match self {
            Self::Restore => "restore",
            Self::UnderWay(_) => "under way",
            Self::There(_) => "there",
            Self::Blocked => "blocked",
        }
    }
}

fn one(
    state: &State,
    live: &LeaderFacts,
    rooms: &Rooms,
    request: &rpc::RestoresRequest,
    places: &TargetInventory<'_>,
    chosen: SelectedVm<'_>,
    now_ms: u64,
) -> (PlannedVm, Option<RestoreTarget>) {
    let options = request.options.clone().unwrap_or_default();
    let hosts = hosts(state, live, request, &chosen);
    let mut shown = rpc::PlannedRestore {
        vm_name: chosen.vm_name.clone(),
        vm: chosen.vm.as_ref().map(Into::into),
        name: chosen.name.clone(),
        folder: chosen.folder.clone(),
        needed_bytes: chosen.bytes,
        order: chosen.wanted.order,
        delay_ms: chosen.wanted.delay_ms,
        remarks: chosen.remarks.clone(),
        ..rpc::PlannedRestore::default()
    };
    let blocked =
        |shown| (PlannedVm { step: Step::Blocked, request: options.clone(), shown }, None);
    let only_here = !request.hosts.is_empty() || !chosen.wanted.host.is_empty();
    let done = match request.test {
        true => being_tested(state, &chosen),
        false => done(state, live, &chosen, options.overwrite, only_here.then_some(&hosts), now_ms),
    };
    // What is no VM has its line, too, or the group would seem to be restored without it.
    if let Ok(point) = chosen.point
        && !request.test
        && request.options.is_some()
        && !point.workload_kind().profile().has_definition
    {
        let why = format!("it is not a VM, and is not restored: {}", way_back(point));
        shown.point = Some(view::point(state, point));
        if let Some((Step::There(None), host, _)) = done {
            (shown.host, shown.remarks) = (host, vec![why]);
            return (PlannedVm { step: Step::There(None), request: options, shown }, None);
        }
        // Its copy would have the identity of its agent, so it has to be named on its own.
        let host = state.vms.get(&point.vm).and_then(|vm| vm.host.as_deref());
        let runs = !request.group.is_empty() && host.is_some_and(|it| answers(state, live, it));
        if runs || options.overwrite && !only_here || point.vm_obstacle().is_some() {
            shown.obstacles.push(why);
            return blocked(shown);
        }
    }
    if let Some((step, host, why)) = done {
        let point = chosen.point.as_ref().ok();
        shown.point = point.map(|point| view::point(state, point));
        shown.host = host;
        shown.remarks = vec![why];
        return (PlannedVm { step, request: options, shown }, None);
    }
    let point = match &chosen.point {
        Ok(point) => *point,
        Err(why) => {
            shown.obstacles.push(why.clone());
            return blocked(shown);
        }
    };
    shown.point = Some(view::point(state, point));
    let reads = request.test && hosts.iter().all(|host| only_reads(state, point, host));
    if let Some(host) = hosts.first().filter(|_| reads) {
        shown.obstacles.extend(read_obstacle(state, live, point, host));
        if !request.disks_only
            && !point.vm.profile().has_disks
            && recovery_plan(state, point).is_none()
        {
            let why = "a stream does not boot: `outrider verify restore` reads every byte of it";
            shown.obstacles.push(why.to_owned());
        }
        (shown.host, shown.needed_bytes) = (host.clone(), 0);
        let request = rpc::RestoreRequest {
            point_id: point.id.to_string(),
            to_host: host.clone(),
            ..options
        };
        return (PlannedVm { step: Step::Restore, request, shown }, None);
    }
    let need = SpaceNeed { hosts: &hosts, folder: &chosen.folder, bytes: chosen.bytes };
    let Some(place) = places.choose(state, &need) else {
        shown.obstacles.push(
            "no host that could run it is there: start one with its agent, or name another one"
                .into(),
        );
        return blocked(shown);
    };
    let host = place.host.clone();
    let free = |bytes: u64| format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30));
    match place.room {
        SpaceVerdict::Fits => {}
        SpaceVerdict::Unknown => {
            shown.remarks.push(format!("the free space of host {host} is not known"));
        }
        SpaceVerdict::NoVolume => shown.obstacles.push(format!(
            "host {host} has no shared volume: name a folder with --to, or in a map"
        )),
        SpaceVerdict::Lacks { free: left } => {
            let text = format!(
                "its disks hold up to {}, and {} are free on host {host} beside the other VMs",
                free(chosen.bytes),
                free(left)
            );
            // An operator who names the host knows better what the disks take.
            if chosen.wanted.host.is_empty() {
                shown
                    .obstacles
                    .push(format!("{text}: free space, or name a host in a map to try it"));
            } else {
                shown.remarks.push(text);
            }
        }
    }
    if let Some(room) = rooms.get(&host).and_then(|answer| {
        answer.folders.iter().find(|room| !room.path.is_empty() && room.path == chosen.folder)
    }) {
        if room.occupied && !request.test {
            shown.obstacles.push(format!(
                "the folder {} on host {host} is not empty: name an empty or a new one",
                room.path
            ));
        } else if !room.error.is_empty() {
            shown.obstacles.push(format!(
                "the folder {} on host {host} cannot be used: {}",
                room.path, room.error
            ));
        }
    }
    let mut switches = chosen.wanted.switches.clone();
    switches.extend(options.switches.iter().cloned());
    let single = rpc::RestoreRequest {
        point_id: point.id.to_string(),
        vm: String::new(),
        to_host: host.clone(),
        new_name: chosen.name,
        target_folder: chosen.folder,
        switches,
        disconnect: options.disconnect || chosen.wanted.disconnect,
        ..options
    };
    match plan::plan(state, live, single.clone()) {
        Ok(plan) => {
            shown.replaces = plan.replaces;
            shown.disk_bytes = plan.disk_bytes;
            shown.obstacles.extend(plan.obstacles);
            shown.remarks.extend(plan.remarks);
        }
        Err(error) => shown.obstacles.push(error.message().to_owned()),
    }
    if !request.test {
        shown.remarks.extend(may_run(state, live, chosen.vm.as_ref(), &host));
    }
    shown.host = host;
    shown.volume = places.volume(&place);
    (PlannedVm { step: Step::Restore, request: single, shown }, Some(place))
}

/// Why a host cannot test a point by reading it.
fn read_obstacle(state: &State, live: &LeaderFacts, point: &Point, host: &str) -> Option<String> {
    let kind = point.workload_kind();
    if !kind.supports(WorkloadAction::TestRestore) {
        let noun = kind.profile().noun;
        Some(format!("a {noun} has no test restore: use `outrider verify content`"))
    } else if !answers(state, live, host) {
        Some(format!("the agent on host {host} is unreachable: start it, or name another host"))
    } else {
        (!can_read(state, host)).then(|| format!("upgrade host {host} and all coordinators first"))
    }
}

/// A warning if the VM may still run on a host that does not answer.
fn may_run(state: &State, live: &LeaderFacts, vm: Option<&VmKey>, target: &str) -> Option<String> {
    let vm = state.vms.get(vm?).filter(|vm| vm.gone_since_ms.is_none())?;
    let host = vm.host.as_deref().filter(|host| *host != target)?;
    let silent = state.hosts.get(host).is_some_and(|known| known.up) && !answers(state, live, host);
    silent.then(|| {
        format!(
            "the agent on host {host} is unreachable: make sure that the VM does not run there any more"
        )
    })
}

/// Whether a test restore of the VM runs: the step, the host, and the reason.
fn being_tested(state: &State, chosen: &SelectedVm<'_>) -> Option<(Step, String, String)> {
    let of_vm = |job: &&Job| Some(state.workload_of(&job.vm)) == chosen.vm.as_ref();
    let tests = state.jobs.restores().filter(of_vm);
    let mut tests = tests.filter_map(|job| Some((job.id, job.test_restore()?)));
    let (job, restore) = tests.find(|(_, restore)| !restore.only_discards())?;
    Some((Step::UnderWay(job), restore.host.clone(), "a test restore of it runs already".into()))
}

/// Whether nothing has to be restored: the step, the host, and the reason. `only`: hosts that the
/// operator named.
fn done(
    state: &State,
    live: &LeaderFacts,
    chosen: &SelectedVm<'_>,
    overwrite: bool,
    only: Option<&Vec<String>>,
    now_ms: u64,
) -> Option<(Step, String, String)> {
    let restores = |job: &&Job| restore_of(job).is_some_and(|r| r.name == chosen.name);
    let of_vm = |job: &&Job| Some(state.workload_of(&job.vm)) == chosen.vm.as_ref();
    if let Some(job) = state.jobs.restores().filter(of_vm).find(restores) {
        let host = restore_of(job).map(|restore| restore.host.clone()).unwrap_or_default();
        let why = match answers(state, live, &host) {
            true => "a job restores it already".to_owned(),
            false => format!(
                "its restore waits for host {host}, which does not answer: to restore it elsewhere, cancel job {} and repeat \
                 the command",
                job.id
            ),
        };
        return Some((Step::UnderWay(job.id), host, why));
    }
    // In place, the same point may be wanted again some days later.
    let counts = |job: &&Job| match job.stage {
        JobStage::Ended { at_ms, end: JobEnd::Completed } => {
            !overwrite || now_ms.saturating_sub(at_ms) < REPEAT_WINDOW_MS
        }
        _ => false,
    };
    let still_there = |job: &&Job| {
        let (Some(made), Some(restore)) = (&job.restored_vm, restore_of(job)) else { return false };
        let seen = state.vms.get(state.workload_of(made));
        let host = seen.and_then(|vm| vm.host.as_ref()).unwrap_or(&restore.host);
        let exists = seen.is_none_or(|vm| vm.gone_since_ms.is_none() || state.is_off(vm));
        exists && answers(state, live, host)
    };
    let same_point = |job: &&Job| {
        let point = chosen.point.as_ref().map(|point| point.id);
        restore_of(job).is_some_and(|restore| Ok(restore.point) == point)
    };
    let on_hosts = |host: &str| only.is_none_or(|only| only.iter().any(|name| name == host));
    let made = state.jobs.iter().filter(of_vm).filter(restores).filter(counts).filter(still_there);
    let made = made.filter(|job| restore_of(job).is_some_and(|r| on_hosts(&r.host)));
    let made = made
        .max_by_key(|job| (job.number, job.created_ms))
        .filter(|job| !overwrite || same_point(job));
    if let Some(job) = made {
        let host = restore_of(job).map(|restore| restore.host.clone()).unwrap_or_default();
        let why = "it was restored already; to do it again, restore it alone with --point";
        return Some((Step::There(Some(job.id)), host, why.into()));
    }
    if overwrite {
        return None;
    }
    let (_, vm) = state.vms.iter().find(|(key, vm)| {
        let host = vm.host.as_deref().unwrap_or_default();
        vm.name == chosen.name
            && is_primary(key)
            && vm.is_workable()
            && answers(state, live, host)
            && on_hosts(host)
    })?;
    let host = vm.host.clone().unwrap_or_default();
    let why = "it is there; --overwrite takes its place, --name restores a copy";
    Some((Step::There(None), host, why.into()))
}

/// The parameters of a job that restores a VM for good.
fn restore_of(job: &Job) -> Option<&Restore> {
    match &job.work {
        // A failback is not a restore that an operator could be repeating.
        Work::Restore(restore)
            if restore.leaves_vm() && restore.options.original_manifest.is_none() =>
        {
            Some(restore)
        }
        _ => None,
    }
}

fn answers(state: &State, live: &LeaderFacts, host: &str) -> bool {
    state.hosts.get(host).is_some_and(|host| host.up) && live.attached.contains_key(host)
}

/// The hosts that a VM can be restored to: those that the operator names; in place, the one that has
/// it; otherwise those of its cluster, or all with the same hypervisor if none of them answers.
fn hosts(
    state: &State,
    live: &LeaderFacts,
    request: &rpc::RestoresRequest,
    chosen: &SelectedVm<'_>,
) -> Vec<String> {
    if !chosen.wanted.host.is_empty() {
        return vec![chosen.wanted.host.clone()];
    }
    let usable = |name: &str| {
        answers(state, live, name) && state.hosts.get(name).is_some_and(|h| h.draining.is_none())
    };
    if !request.hosts.is_empty() {
        let answering: Vec<String> =
            request.hosts.iter().filter(|name| usable(name)).cloned().collect();
        // The plan then says what is wrong with them.
        return if answering.is_empty() { request.hosts.clone() } else { answering };
    }
    let vm = chosen.vm.as_ref().and_then(|vm| state.vms.get(vm));
    let own = vm.filter(|vm| vm.gone_since_ms.is_none()).and_then(|vm| vm.host.clone());
    let overwrite = request.options.as_ref().is_some_and(|options| options.overwrite);
    if let Some(own) = own.filter(|own| (overwrite || request.test) && usable(own)) {
        return vec![own];
    }
    let usable = state.hosts.iter().filter(|(name, _)| usable(name));
    let realm = chosen.vm.as_ref().map(|vm| vm.realm.as_str()).unwrap_or_default();
    let (near, far): (Vec<_>, Vec<_>) = usable.partition(|(_, host)| host.realm == realm);
    let known = chosen.point.as_ref().ok().and_then(|point| point.hosts.last());
    let hypervisor = known.and_then(|host| Some(&state.hosts.get(host)?.hypervisor));
    // Hosts that would convert the point are chosen only if none has its hypervisor.
    let rank = |host: &Host| hypervisor.map_or(Some(0), |h| host.capabilities().restore_rank(h));
    let best = far.iter().filter_map(|(_, host)| rank(host)).min();
    let far = far.into_iter().filter(|(_, host)| best.is_some() && rank(host) == best);
    let chosen: Vec<_> = if near.is_empty() { far.collect() } else { near };
    chosen.into_iter().map(|(name, _)| name.clone()).collect()
}

#[cfg(test)]
mod tests;
