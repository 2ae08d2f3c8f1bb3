//! Has the present state of a VM stored for the restore that discards it, and says how to go back
//! (docs/internals/way-back.md). Pure.

use outrider_api as api;
use outrider_proto::error_code::{BACKUP_WINDOW_CLOSED, LOW_SPACE};
use outrider_proto::ids::{JobId, LeaseEpoch, PointId, VmGuid, VmKey, VmRole};
use outrider_proto::model::HostFeature;
use outrider_proto::rpc;
use outrider_state::jobs::{
    Job, NewJob, Restore, RestoreKind, VM_HAS_MOVED, WayBackChoice, WayBackJob, Work,
};
use outrider_state::points::Point;
use outrider_state::{Change, State};

use crate::ids::IdSource;
use crate::job_messages;
use crate::restores::starts_vm;
use crate::schedule::LeaderFacts;

/// A new leader, or a storage node that restarts, makes an outage of this length.
const MAX_OUTAGE_MS: u64 = 10_000;
/// An instant recovery waits this long for each of its backups, and then keeps the old files instead.
const INSTANT_TIME_LIMIT_MS: u64 = 60_000;

/// What the holder of a restore's lease asks for.
#[derive(Debug, Clone, Copy)]
pub struct WayBackRequest {
    pub restore: JobId,
    pub epoch: LeaseEpoch,
    pub vm: VmGuid,
    pub is_halted: bool,
}

/// How far such a request has got.
#[derive(Debug, PartialEq)]
pub enum WayBackStep {
    /// This job has to be created.
    Begin(Box<NewJob>),
    UnderWay,
    Ended(rpc::StoreWayBackReply),
    /// The lease is not current, for this reason.
    Superseded(String),
}

pub fn next_step(
    state: &State,
    live: &LeaderFacts,
    request: WayBackRequest,
    ids: &dyn IdSource,
) -> WayBackStep {
    let WayBackRequest { epoch, is_halted, .. } = request;
    let Some(job) = state.jobs.get(request.restore) else {
        return WayBackStep::Superseded("the job is unknown".to_owned());
    };
    let Some(lease) = job.current(epoch) else {
        return WayBackStep::Superseded(job.superseded(epoch));
    };

    let backup = state.jobs.way_back_job(job);
    if let Some((backup, work)) = backup.and_then(|backup| Some((backup, backup.way_back()?))) {
        let is_open = state.jobs.open().any(|(open, _)| open.id == backup.id);
        if !backup.has_ended() || is_open {
            return WayBackStep::UnderWay;
        }
        if work.epoch == epoch && (work.is_halted || !is_halted) {
            return WayBackStep::Ended(result(state, backup));
        }
    }

    let Some((restore, vm)) = overwritten_vm(state, job, &lease.host, request.vm) else {
        return WayBackStep::Ended(failure(format!("the job may not overwrite VM {}", request.vm)));
    };
    let owner = state.vms.get(&vm).and_then(|vm| vm.host.as_ref());
    if owner.is_some_and(|owner| *owner != lease.host) {
        return WayBackStep::Ended(failure(VM_HAS_MOVED.to_owned()));
    }
    if let Some(reason) =
        version_obstacle(state, &lease.host).or_else(|| obstacle(state, live, &vm))
    {
        return WayBackStep::Ended(failure(reason));
    }

    let is_held = is_halted && restore.options.way_back == WayBackChoice::Hold;
    let work = WayBackJob { restore: job.id, epoch, is_halted, is_held, point: ids.point() };
    WayBackStep::Begin(Box::new(ids.new_job(vm, None, |_| Work::WayBack(work))))
}

pub fn failure(reason: String) -> rpc::StoreWayBackReply {
    let has_moved = reason == VM_HAS_MOVED;

    rpc::StoreWayBackReply { failure: reason, has_moved, ..rpc::StoreWayBackReply::default() }
}

/// A host gets no backup of a VM that its restore has nothing to do with.
fn overwritten_vm<'j>(
    state: &State,
    job: &'j Job,
    host: &str,
    guid: VmGuid,
) -> Option<(&'j Restore, VmKey)> {
    let Work::Restore(restore) = &job.work else { return None };
    if !restore.options.overwrite || !restore.leaves_vm() {
        return None;
    }

    let realm = state.hosts.get(host)?.realm.clone();
    if (&realm, guid) == (&job.vm.realm, job.vm.guid) {
        return Some((restore, job.vm.clone()));
    }

    let origin = state.points.get(&restore.point).map(|point| point.origin().guid);
    let named_guid = restore.options.replace.parse().ok();
    let is_meant = [Some(job.vm.guid), origin, named_guid].contains(&Some(guid));
    is_meant.then_some((restore, VmKey { realm, guid, role: VmRole::Primary }))
}

fn result(state: &State, backup: &Job) -> rpc::StoreWayBackReply {
    let Some(point) = backup.committed.and_then(|id| state.points.get(&id)) else {
        if backup.error_code == BACKUP_WINDOW_CLOSED.code {
            return failure("that would have delayed the instant recovery for too long".to_owned());
        }
        if backup.message.is_empty() {
            return failure(format!("job {} has left no recovery point", backup.id));
        }
        return rpc::StoreWayBackReply {
            lacks_space: backup.error_code == LOW_SPACE.code,
            ..failure(job_messages::readable(backup, &backup.message))
        };
    };

    rpc::StoreWayBackReply {
        manifest_id: point.manifest.to_string(),
        slots: point.disks.iter().map(|disk| disk.slot.clone()).collect(),
        ..rpc::StoreWayBackReply::default()
    }
}

/// Why no way back can be stored for a restore on this host until the upgrade is complete.
pub(crate) fn version_obstacle(state: &State, host: &str) -> Option<String> {
    if !is_known_to_members(state) {
        return Some("not all coordinators run this release yet".to_owned());
    }

    let is_supported = state.hosts.get(host).is_some_and(|it| it.supports(HostFeature::WayBack));
    (!is_supported).then(|| format!("the agent on host {host} is of an older release"))
}

/// Why the present state of a VM cannot be stored now. A restore must not wait for that to end.
pub(crate) fn obstacle(state: &State, live: &LeaderFacts, key: &VmKey) -> Option<String> {
    let Some(vm) = state.vms.get(key) else {
        return Some("its host has not reported the VM".to_owned());
    };

    if let Some(blocker) = vm.backup_blocker() {
        Some(format!("the VM cannot be backed up ({})", blocker.cause))
    } else if vm.duplicate {
        Some("another VM has its id".to_owned())
    } else if state.is_off(vm) {
        Some("the VM is off, and its host backs VMs up only while they run".to_owned())
    } else if !vm.is_workable() {
        Some("its host does not list the VM".to_owned())
    } else {
        storage_obstacle(live)
    }
}

pub(crate) fn storage_obstacle(live: &LeaderFacts) -> Option<String> {
    (live.write_outage_ms >= MAX_OUTAGE_MS && !live.write_outage.is_empty()).then(|| {
        format!("too few storage nodes take new data (check {})", live.write_outage.join(", "))
    })
}

/// Why a backup for a restore was created.
pub fn cause(work: &WayBackJob) -> String {
    let subject = if work.is_halted { "halted" } else { "running" };

    format!("stores the {subject} VM before restore {} overwrites it", work.restore)
}

/// For how long a backup for a restore may run, milliseconds. `None`: to its end.
pub(crate) fn time_limit_ms(state: &State, work: &WayBackJob) -> Option<u64> {
    let Work::Restore(restore) = &state.jobs.get(work.restore)?.work else { return None };

    (restore.kind == RestoreKind::Instant).then_some(INSTANT_TIME_LIMIT_MS)
}

/// Whether the restore that a backup serves puts another file in the place of this disk. A way back needs
/// such a disk even if it is excluded from backups by now.
pub(crate) fn replaces_disk(state: &State, backup: &Job, disk_id: &str) -> bool {
    let served_job = backup.way_back().and_then(|work| state.jobs.get(work.restore));
    let Some(Work::Restore(restore)) = served_job.map(|job| &job.work) else { return false };

    let point = state.points.get(&restore.point).filter(|_| !restore.is_rollback());
    point.is_some_and(|point| point.disks.iter().any(|disk| disk.id == disk_id))
}

/// Whether a restore is to store the state of a VM that it overwrites.
pub(crate) fn is_wanted(state: &State, restore: &Restore) -> bool {
    let options = &restore.options;

    // Until all members know ways back, the plan has refused the restore, has kept the files, or had
    // `--discard`.
    options.overwrite
        && options.way_back != WayBackChoice::Skip
        && !options.is_failback()
        && is_known_to_members(state)
}

/// Whether the backup for a restore can be proposed. The answer is the same for all such jobs.
fn is_known_to_members(state: &State) -> bool {
    let id = JobId::from_bytes([0; 16]);
    let work = Work::WayBack(WayBackJob {
        restore: id,
        epoch: LeaseEpoch(0),
        is_halted: false,
        is_held: false,
        point: PointId::from_bytes([0; 16]),
    });
    let vm =
        VmKey { realm: String::new(), guid: VmGuid::from_bytes([0; 16]), role: VmRole::Primary };
    let job = NewJob { id, work, vm, group: None, traceparent: String::new(), scheduled: false };

    state.members.knows(&Change::CreateJob(Box::new(job)))
}

/// How to undo a job. `None` if it has discarded no state, or if that point is gone.
pub fn describe(state: &State, job: &Job, delete_delay_ms: u64) -> Option<api::WayBack> {
    let Work::Restore(restore) = &job.work else { return None };
    job.way_back_job?;

    let mut points = state.ways_back_from(job.id);
    let point = points.pop()?;
    let replaces = other_vm_in_place(state, job, point);

    let id = point.id;
    let command = match replaces {
        _ if restore.is_rollback() => format!("outrider rollback --point {id}"),
        // A VM that keeps its GUID replaces only itself.
        Some(guid) => format!("outrider restore --point {id} --replace {guid} --new-guid"),
        None => format!("outrider restore --point {id} --overwrite"),
    };
    let start = if starts_vm(restore) { " --power-on" } else { "" };

    let since_ms = point.way_back.filter(|_| state.hold_of(&id).is_none()).map(|it| it.since_ms);
    Some(api::WayBack {
        point_id: id.to_string(),
        command: format!("{command}{start}"),
        power_on: starts_vm(restore),
        kept_until_unix_ms: since_ms.map_or(0, |ms| ms.saturating_add(delete_delay_ms)),
        replaces: replaces.map(|guid| guid.to_string()).unwrap_or_default(),
        earlier_point_ids: points.iter().map(|point| point.id.to_string()).collect(),
    })
}

/// The restored VM, unless it continues the history of the one that it has replaced.
fn other_vm_in_place(state: &State, job: &Job, point: &Point) -> Option<VmGuid> {
    let restored_vm = job.restored_vm.as_ref().or(job.registered_vm.as_ref())?;

    (state.workload_id(restored_vm) != state.workload_id(&point.vm)).then_some(restored_vm.guid)
}
