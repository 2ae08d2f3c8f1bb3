//! States the facts of a plan, by which its confirmation is bound to it.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api::{self as api, PlannedState};
use outrider_control::restores::{PlannedVm, Step};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::jobs::{NewJob, Restore, RestoreKind, RestorePurpose, Work};
use serde::Serialize;
use tonic::Status;

use super::answers;
use crate::api::facts::{self, Facts};

/// The VMs that get a job.
const RESTORES: &str = "restores";
/// The VMs of a plan for many in whose way their hosts have found something.
const BLOCKED_BY_HOSTS: &str = "restores that hosts have blocked";
const DISK_RESTORE: &str = "disk restore";

#[derive(Serialize)]
struct PointFacts<'a> {
    id: &'a str,
    taken_unix_ms: u64,
    doubts: &'a [String],
}

#[derive(Serialize)]
struct VmFacts<'a> {
    point: Option<PointFacts<'a>>,
    intent: &'a str,
    host: &'a str,
    name: &'a str,
    folder: &'a str,
    volumes: Vec<&'a str>,
    guid: &'a str,
    replaces: &'a str,
    /// Of the VM that is overwritten: a colleague may have repaired it since the plan.
    restored_unix_ms: Option<u64>,
    continues: &'a str,
    cluster_role: &'a str,
    disconnect: bool,
    switches: &'a BTreeMap<String, String>,
    starts: bool,
    quick: bool,
    stores_way_back: bool,
    order: Option<u32>,
    delay_ms: u64,
    options: api::RestoreRequest,
    has_obstacle: bool,
    cancels_backup: bool,
}

#[derive(Serialize)]
struct DiskFacts<'a> {
    point: PointFacts<'a>,
    disk: usize,
    host: &'a str,
    folder: &'a str,
    attach_to: &'a str,
    attach_to_id: Option<String>,
    restored_unix_ms: Option<u64>,
}

/// When the newest of these VMs' restores that `counts` was requested; Unix milliseconds.
fn last_restore_ms(
    state: &State,
    vms: &[&VmKey],
    counts: impl Fn(&Restore) -> bool,
) -> Option<u64> {
    let vms = BTreeSet::from_iter(vms.iter().copied().cloned());
    let mut jobs = state.jobs.newest_first(Some(&vms));
    let last = jobs.find(|job| matches!(&job.work, Work::Restore(restore) if counts(restore)));

    last.map(|job| job.created_ms)
}

/// Whether a restore puts other data in the place of its VM.
fn repairs_vm(restore: &Restore) -> bool {
    restore.leaves_vm() && restore.options.purpose != Some(RestorePurpose::Copy)
}

impl<'a> PointFacts<'a> {
    fn of(point: &'a api::RecoveryPoint) -> Self {
        Self { id: &point.point_id, taken_unix_ms: point.taken_unix_ms, doubts: &point.doubts }
    }
}

impl<'a> VmFacts<'a> {
    /// `None` if no job can be made for the VM.
    fn of(state: &State, vm: &PlannedVm, row: &'a api::PlannedRestore) -> Option<Self> {
        let outline = row.outline.as_ref()?;
        let restored_unix_ms = match &vm.intent.purpose {
            RestorePurpose::Replace(replaced) => {
                last_restore_ms(state, &[replaced, &vm.intent.point.vm], repairs_vm)
            }
            RestorePurpose::Recover | RestorePurpose::Copy | RestorePurpose::Test => None,
        };

        // The plan has resolved the names, and the flags only accept risks.
        let options = api::RestoreRequest {
            point_id: String::new(),
            vm: String::new(),
            to_host: String::new(),
            name: String::new(),
            folder: String::new(),
            switches: Vec::new(),
            disconnect: false,
            power_on: false,
            again: false,
            connect: false,
            decrypt: false,
            force: false,
            ..vm.intent.spec.request.clone()
        };

        Some(Self {
            point: row.point.as_ref().map(PointFacts::of),
            intent: &outline.intent,
            host: &row.host,
            name: &row.name,
            folder: &row.folder,
            volumes: outline.disks.iter().map(|disk| disk.volume.as_str()).collect(),
            guid: &outline.guid,
            replaces: &outline.replaces,
            restored_unix_ms,
            continues: &outline.continues,
            cluster_role: &outline.cluster_role,
            disconnect: outline.disconnect,
            switches: &outline.switches,
            starts: outline.starts,
            quick: outline.quick,
            stores_way_back: outline.way_back.is_some(),
            order: row.order,
            delay_ms: row.delay_ms,
            options,
            has_obstacle: vm.findings.obstacles.len() > vm.findings.risks.len(),
            cancels_backup: vm.cancels_backup,
        })
    }
}

/// An obstacle does not keep a single VM from getting its job, so it is a fact.
pub(super) fn of_one_vm(
    state: &State,
    vm: &PlannedVm,
    row: &api::PlannedRestore,
) -> Result<(), Status> {
    facts::decide(|facts| {
        let restores = facts.topic(RESTORES);

        if let Some(vm_facts) = VmFacts::of(state, vm, row) {
            restores.add(&row.vm, &row.vm_name, &vm_facts);
        }
    })
}

/// Call it when the hosts have checked the plan.
pub(super) fn preview_many(
    state: &State,
    vms: &[PlannedVm],
    rows: &[api::PlannedRestore],
) -> Result<(), Status> {
    let blocked = with_ids(vms, rows)
        .filter(|(_, vm, row)| vm.step == Step::Restore && row.state == PlannedState::Blocked);
    let blocked_ids = BTreeSet::from_iter(blocked.map(|(id, _, _)| id));

    facts::decide(|facts| state_many(facts, state, vms, rows, &blocked_ids))
}

/// The hosts are not asked again, so the VMs that they have blocked in the preview stay blocked.
pub(super) fn confirm_many(
    state: &State,
    vms: &[PlannedVm],
    rows: &mut [api::PlannedRestore],
) -> Result<(), Status> {
    let blocked_ids = facts::shown_subjects(BLOCKED_BY_HOSTS);

    let ids = Vec::from_iter(with_ids(vms, rows).map(|(id, _, _)| id));
    for (id, row) in ids.iter().zip(rows.iter_mut()) {
        if row.state == PlannedState::Restore && blocked_ids.contains(id) {
            let obstacle = "its host has found an obstacle, which the confirmed plan names";
            answers::mark_blocked(row, [obstacle.to_owned()]);
        }
    }

    facts::decide(|facts| state_many(facts, state, vms, rows, &blocked_ids))
}

fn state_many(
    facts: &mut Facts,
    state: &State,
    vms: &[PlannedVm],
    rows: &[api::PlannedRestore],
    blocked_ids: &BTreeSet<String>,
) {
    let blocked = facts.topic(BLOCKED_BY_HOSTS);
    for id in blocked_ids {
        blocked.add(id, id, &());
    }

    let restores = facts.topic(RESTORES);
    for (id, vm, row) in with_ids(vms, rows) {
        let vm_facts = VmFacts::of(state, vm, row).filter(|_| row.state == PlannedState::Restore);
        let Some(mut vm_facts) = vm_facts else { continue };

        // During a run, some backup starts or ends all the time. No plan could be confirmed then.
        vm_facts.cancels_backup &= vms.len() == 1;
        restores.add(&id, &row.vm_name, &vm_facts);
    }
}

/// A request may restore one VM several times, under different names.
fn with_ids<'a>(
    vms: &'a [PlannedVm],
    rows: &'a [api::PlannedRestore],
) -> impl Iterator<Item = (String, &'a PlannedVm, &'a api::PlannedRestore)> {
    let mut counts = BTreeMap::new();

    vms.iter().zip(rows).map(move |(vm, row)| {
        let count = counts.entry(&row.vm).or_insert(0_usize);
        *count += 1;
        (format!("{} {count}", row.vm), vm, row)
    })
}

pub(super) fn of_disk(
    state: &State,
    job: &NewJob,
    plan: &api::DiskRestorePlan,
    restore: &Restore,
) -> Result<(), Status> {
    let target = match &restore.kind {
        RestoreKind::Disk(disk) => disk.attach_to.as_ref(),
        _ => None,
    };
    let is_of_same_point = |earlier: &Restore| {
        earlier.point == restore.point && matches!(earlier.kind, RestoreKind::Disk(_))
    };
    let disk_facts = DiskFacts {
        point: PointFacts::of(&plan.point),
        disk: plan.disk,
        host: &plan.host,
        folder: &plan.folder,
        attach_to: &plan.attach_to,
        attach_to_id: target.map(ToString::to_string),
        restored_unix_ms: last_restore_ms(state, &[&job.vm], is_of_same_point),
    };

    facts::decide(|facts| {
        facts.topic(DISK_RESTORE).add(&plan.point.vm, &plan.point.vm_name, &disk_facts);
    })
}
