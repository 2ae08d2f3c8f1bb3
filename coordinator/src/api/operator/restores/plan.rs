//! Describes what a restore would do, as far as the coordinators know. `preview` adds what the host
//! knows.

use outrider_control::protection::flaws;
use outrider_control::schedule::LeaderFacts;
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_proto::rpc;
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::inventory::vms::Vm;
use outrider_state::jobs::{Job, JobEnd, JobStage, Restore, RestoreKind, Work};
use outrider_state::points::Point;
use tonic::Status;

use crate::access::actor;
use crate::api::operator::{OperatorService, view};

/// Number of earlier restores that are used to estimate the duration.
const RATE_SAMPLE_JOBS: usize = 20;

impl OperatorService {
    pub async fn plan_restore(
        &self,
        mut request: rpc::RestoreRequest,
    ) -> Result<rpc::RestorePlan, Status> {
        let live = self.leader.live();
        let deadline = self.preview_deadline();
        let mut plan = self.read(|state| plan(state, &live, request.clone()))?;
        if plan.obstacles.is_empty() && !request.skip_preview {
            request.point_id =
                plan.point.as_ref().map(|point| point.point_id.clone()).unwrap_or_default();
            let preview = self.host_preview(request, deadline, true).await;
            plan.obstacles.extend(preview.obstacles);
            plan.remarks.extend(preview.remarks);
            plan.effects = preview.effects;
        }
        Ok(plan)
    }
}

/// Validates the request like the restore itself, and describes the effect.
pub(crate) fn plan(
    state: &State,
    live: &LeaderFacts,
    r: rpc::RestoreRequest,
) -> Result<rpc::RestorePlan, Status> {
    let wants_guid = r.keep_guid;
    let job = super::job(state, r)?;
    let Work::Restore(restore) = job.work else {
        return Err(Status::internal("a restore is planned as another kind of job"));
    };
    let Some(point) = state.points.get(&restore.point) else {
        return Err(Status::unavailable("the recovery point was just removed"));
    };
    let in_the_way = in_the_way(state, point, &restore);
    let disk_bytes = size(point);
    let mut all = flaws::obstacles(state, point, &live.storage_outage);
    all.extend(obstacles(state, live, point, &restore, in_the_way));
    let takes_its_place = restore.options.overwrite || restore.options.keep_guid;
    let refusal = state.failover_refusal(&job.vm).filter(|_| takes_its_place);
    all.extend(refusal.map(|refusal| refusal.to_string()));
    let converted = conversion(state, point, &restore).unwrap_or_else(|obstacle| {
        all.push(obstacle);
        Vec::new()
    });
    if !point.workload_kind().profile().has_disks {
        // No other host or name would help.
        all = flaws::obstacles(state, point, &live.storage_outage);
    }
    let replaced = in_the_way.filter(|_| restore.options.overwrite);
    let continues =
        |old: &VmKey| *old == job.vm && !restore.options.keep_guid && state.tracks_workloads();
    let mut copy_warnings = replaced
        .filter(|(old, _)| !continues(old))
        .map(|old| copy_warnings(state, point, &restore, old))
        .unwrap_or_default();
    // Clients show these warnings before they start a restore.
    let starts_namesake = matches!(restore.kind, RestoreKind::Vm)
        && restore.options.power_on
        && restore.name == point.vm_name;
    let present = state.vms.get(&job.vm).filter(|vm| vm.gone_since_ms.is_none());
    if let Some(host) = present.and_then(|vm| vm.host.as_ref())
        && (restore.options.overwrite || starts_namesake)
        && replaced.is_none()
        && *host != restore.host
    {
        copy_warnings.push(format!(
            "This replaces nothing: the VM stays on host {host}, and a second one is created. Make \
             sure that only one of them runs."
        ));
    }
    let mut namesakes = state.listed().filter(|(key, vm)| {
        vm.name == restore.name && vm.gone_since_ms.is_none() && key.guid != job.vm.guid
    });
    if in_the_way.is_none()
        && !actor::scope().is_confined()
        && restore.name != point.vm_name
        && let Some(host) = namesakes.find_map(|(_, vm)| vm.host.as_ref())
    {
        copy_warnings.push(format!(
            "Host {host} has a VM named {:?}, too. Choose another name, or commands will need ids.",
            restore.name
        ));
    }
    // A role is deleted before its VM, so the inventory cannot tell whether a lost VM had one.
    let may_need_role = matches!(restore.kind, RestoreKind::Vm | RestoreKind::Instant)
        && state.hosts.get(&restore.host).is_some_and(|host| host.cluster_node.is_some());
    let gets_role = restore.options.keep_guid || restore.options.highly_available;
    if may_need_role && !gets_role && present.is_none() && restore.name == point.vm_name {
        copy_warnings.push(
            "Without --keep-guid or --highly-available, the restored VM gets no cluster role \
             and does not fail over; Add-ClusterVirtualMachineRole adds one later."
                .to_owned(),
        );
    }
    if wants_guid && !restore.options.keep_guid {
        copy_warnings.push(
            "The VM had another GUID when this point was taken, so it is replaced under a new one. \
             It keeps its history and its policy."
                .to_owned(),
        );
    }
    Ok(rpc::RestorePlan {
        point: Some(view::point(state, point)),
        remarks: [flaws::warnings(state, point), copy_warnings.clone(), remarks(point), converted]
            .concat(),
        copy_warnings,
        replaces: replaced.map(|(_, vm)| vm.name.clone()).unwrap_or_default(),
        expected_ms: rate(state)
            .filter(|_| all.is_empty())
            .map_or(0, |bytes_a_second| disk_bytes.saturating_mul(1000) / bytes_a_second.max(1)),
        obstacles: all,
        disk_bytes,
        host: restore.host,
        name: restore.name,
        folder: restore.folder,
        effects: None,
        outline: None,
    })
}

/// Groups choose VMs by id, name and folder, and a restore in place can change each of them.
fn copy_warnings(
    state: &State,
    point: &Point,
    restore: &Restore,
    (old_key, old): (&VmKey, &Vm),
) -> Vec<String> {
    let guid =
        if restore.options.keep_guid { point.origin().guid } else { VmGuid::from_bytes([0; 16]) };
    let key = VmKey { guid, ..old_key.clone() };
    let mut vm = Vm { name: restore.name.clone(), ..old.clone() };
    if !restore.folder.is_empty() {
        vm.traits.folders = vec![restore.folder.clone()];
    }
    let warning = |target| {
        format!(
            "This stops the off-site copies of {:?} to target {target:?}, because the restored VM leaves its group. Add it again with \
             `outrider group edit GROUP --vm {} --move`.",
            old.name,
            quote(&vm.name)
        )
    };
    state.targets_lost_by_replacing(old_key, &key, &vm).into_iter().map(warning).collect()
}

/// What is lost if the host has to convert the point from another hypervisor, or why it cannot.
fn conversion(state: &State, point: &Point, restore: &Restore) -> Result<Vec<String>, String> {
    super::check_target(state, restore).map_err(|refusal| refusal.message().to_owned())?;
    if !point.workload_kind().profile().has_definition {
        return Ok(Vec::new());
    }
    let host = &restore.host;
    let source = point.hosts.last().and_then(|source| state.hosts.get(source));
    let (Some(source), Some(target)) = (source, state.hosts.get(host)) else {
        return Ok(Vec::new());
    };
    let (from, to) = (&source.hypervisor, &target.hypervisor);
    match target.capabilities().restore_rank(from) {
        Some(0) => Ok(Vec::new()),
        Some(_) => Ok(vec![
            format!("The VM is converted from {from} to {to}. It keeps its firmware type, memory and processors, and gets emulated disks and adapters, for which its guest needs drivers."),
            "Lost, if it has them: its virtual TPM, Secure Boot, UEFI boot entries, checkpoints, saved state, dynamic memory, VLAN settings and DVD drives.".into(),
        ]),
        None => Err(format!(
            "host {host} runs {to} and cannot make a VM of a recovery point of {from}: choose another host, or use `outrider export`"
        )),
    }
}

fn size(point: &Point) -> u64 {
    point.disks.iter().map(|disk| disk.size_bytes).sum()
}

/// The VM on the target host that has the name or the place of the restored one, among those that
/// the caller may see.
fn in_the_way<'s>(
    state: &'s State,
    point: &Point,
    restore: &Restore,
) -> Option<(&'s VmKey, &'s Vm)> {
    let there = |host: &Option<String>| host.as_deref() == Some(&restore.host);
    let there = state.vms.iter().filter(|(_, vm)| there(&vm.host) && vm.gone_since_ms.is_none());
    let scope = actor::scope();
    let there = there.filter(|(key, _)| scope.shows(state.group_of(key).map(|(group, _)| group)));
    let mut taken = there.filter(|(key, vm)| {
        vm.name == restore.name || restore.options.keep_guid && key.guid == point.origin().guid
    });
    // The VM itself is what a restore replaces first.
    let first = taken.next()?;
    Some(taken.find(|(key, _)| key.guid == point.origin().guid).unwrap_or(first))
}

/// Why the restore would fail or wait.
fn obstacles(
    state: &State,
    live: &LeaderFacts,
    point: &Point,
    restore: &Restore,
    in_the_way: Option<(&VmKey, &Vm)>,
) -> Vec<String> {
    let mut obstacles = Vec::new();
    let host = &restore.host;
    if let Some((key, Vm { name, .. })) = in_the_way {
        let is_other =
            key.guid != point.origin().guid && key.guid.to_string() != restore.options.replace;
        if !restore.options.overwrite {
            obstacles.push(format!(
                "a VM named {name:?} is on host {host} already: choose another name, or restore in its place"
            ));
        } else if is_other {
            obstacles.push(format!(
                "VM {name:?} on host {host} is another VM than that of the recovery point: choose another name, or replace it with \
                 `--replace {}`", quote(key)
            ));
        }
    }
    if let Some(job) = state.jobs.active(&point.vm).filter(|_| restore.options.overwrite) {
        let kind = job.work.name();
        obstacles.push(format!("a {kind} of this VM is under way: wait for it, or cancel it"));
    }
    match state.hosts.get(host) {
        Some(known) if known.draining.is_some() => {
            obstacles.push(format!("host {host} is leaving the fabric: choose another one"));
        }
        Some(known) if !known.up => {
            obstacles.push(format!("host {host} is down: start it, or choose another one"));
        }
        _ if !live.attached.contains_key(host) => obstacles.push(format!(
            "the agent on host {host} is unreachable: start it, or choose another host"
        )),
        _ if live.failing_inventories.contains(host) => obstacles.push(format!(
            "host {host} cannot list its VMs: run `outrider node doctor` there, or choose another"
        )),
        _ => {}
    }
    obstacles
}

/// Remarks about the point for the operator.
fn remarks(point: &Point) -> Vec<String> {
    let mut remarks = Vec::new();
    if actor::scope().is_confined() {
        remarks.push(
            "The restore fails if a VM that is in none of your groups has this name on the host."
                .into(),
        );
    }
    match point.consistency {
        Consistency::Crash => {
            remarks
                .push("The VM starts as after a power cut: the point is crash-consistent.".into());
        }
        Consistency::SavedState => {
            remarks.push("The VM was saved while it ran, and resumes from there.".into());
        }
        Consistency::FileSystem | Consistency::Application | Consistency::Off => {}
    }
    if point.stats.excluded_bytes > 0 {
        remarks.push("Page and swap files come back empty: the group leaves them out.".into());
    }
    if point.tracking_unproven {
        remarks.push(
            "The point was made after a crash of the host and has not been compared with all data yet."
                .into(),
        );
    }
    remarks
}

/// Bytes per second that the latest restores wrote.
fn rate(state: &State) -> Option<u64> {
    let restores = state.jobs.iter().filter_map(|job| Some((ended(job)?, job)));
    let mut restores: Vec<_> = restores.collect();
    restores.sort_by_key(|(at, _)| std::cmp::Reverse(*at));
    let (mut bytes, mut millis) = (0_u64, 0_u64);
    for (at, job) in restores.into_iter().take(RATE_SAMPLE_JOBS) {
        let Work::Restore(restore) = &job.work else { continue };
        let Some(point) = state.points.get(&restore.point) else { continue };
        bytes += size(point);
        millis += at.saturating_sub(job.attempts.last().map_or(at, |attempt| attempt.started_ms));
    }
    (millis > 0).then(|| bytes.saturating_mul(1000) / millis)
}

/// When a restore completed, Unix milliseconds. `None` if it did not.
fn ended(job: &Job) -> Option<u64> {
    match job.stage {
        JobStage::Ended { at_ms, end: JobEnd::Completed } if job.work.kind().writes_disks() => {
            Some(at_ms)
        }
        _ => None,
    }
}
