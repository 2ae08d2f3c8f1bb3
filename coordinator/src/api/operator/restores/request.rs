//! Resolves a request into the intents of its VMs. No name is looked up after this. Pure.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_control::instances::{Presence, was_last_seen_running};
use outrider_control::restores::{LEFT_ALONE, RestoreIntent, RestoreSpec, Selection, present_name};
use outrider_control::schedule::LeaderFacts;
use outrider_control::test_restores::test_options;
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::model::GuestPort;
use outrider_proto::standby::is_standby_name;
use outrider_proto::test_vms::is_ignored_in;
use outrider_settings::with_job_options;
use outrider_state::State;
use outrider_state::jobs::{BootCheck, RestoreKind, RestoreOptions, RollbackScope, WayBackChoice};
use outrider_state::points::Point;
use outrider_state::points::test_restores::TestRestore;
use tonic::Status;

use super::answers;
use super::selection::{self, PointUse, SelectedVm};
use super::unmeant;
use crate::api::operator::names::{self, NameError};
use crate::api::operator::points::view::recovery_point;
use crate::api::operator::refusals::named;

/// In a name for several VMs, this stands for the own name of each.
const OWN_NAME: char = '*';
/// Characters that file names on Windows must not contain.
const NOT_IN_FILE_NAMES: &str = "/\\:*?\"<>|";

/// A request in one of its shapes. With a scope, it is a rollback.
#[derive(Debug)]
pub(super) enum RestoreCall {
    One(api::RestoreRequest, Option<RollbackScope>),
    Many(api::BulkRestoreRequest, Option<RollbackScope>),
    /// Like `Many`, from a caller that wants only the recovery points. No host is asked.
    Lookup(api::BulkRestoreRequest),
}

/// What a request means in the present state.
#[derive(Debug, Default)]
pub(super) struct ResolvedRequest {
    pub(super) intents: Vec<RestoreIntent>,
    /// The VMs of a request for many that have no intent, each with the reason.
    pub(super) unresolved: Vec<api::PlannedRestore>,
    /// The VMs that the request covers, but does not mean.
    pub(super) left_out: Vec<api::PlannedRestore>,
    /// How each point was chosen, where that is not obvious.
    remarks: BTreeMap<PointId, Vec<String>>,
}

impl ResolvedRequest {
    pub(super) fn remarks_on(&self, intent: &RestoreIntent) -> &[String] {
        self.remarks.get(&intent.point.id).map(Vec::as_slice).unwrap_or_default()
    }
}

impl RestoreCall {
    /// # Errors
    /// What is wrong with the request as a whole, or with its only VM.
    pub(super) fn resolve(
        &self,
        state: &State,
        live: &LeaderFacts,
        now_ms: u64,
    ) -> Result<ResolvedRequest, Status> {
        match self {
            Self::One(request, rollback) => resolve_one(state, live, request, *rollback),
            Self::Many(request, _) if request.test => {
                resolve_many(state, live, request, None, PointUse::Inspection)
            }
            Self::Many(request, rollback) => {
                resolve_many(state, live, request, *rollback, PointUse::Restore { now_ms })
            }
            Self::Lookup(request) if request.before_unix_ms > 0 || request.before_change => {
                resolve_many(state, live, request, None, PointUse::Reading)
            }
            Self::Lookup(request) => resolve_many(state, live, request, None, PointUse::Inspection),
        }
    }
}

fn resolve_one(
    state: &State,
    live: &LeaderFacts,
    request: &api::RestoreRequest,
    rollback: Option<RollbackScope>,
) -> Result<ResolvedRequest, Status> {
    let mut spec = common_spec(request, rollback)?;
    let point = names::point(state, &request.point_id, &request.vm).map_err(named)?;
    if spec.options.overwrite && request.replace.is_empty() {
        check_one_instance_runs(state, point, &request.vm)?;
    }

    spec.name = checked_name(&point.vm.realm, request.name.clone())?;
    spec.folder = names::host_folder(request.folder.clone())?;
    if !request.to_host.is_empty() {
        spec.hosts = vec![names::host(state, &request.to_host).map_err(named)?];
    }
    spec.replace = vm_to_replace(state, &request.replace, point, &spec)?;

    let choice = state.choose_point(&point.vm, u64::MAX).filter(|it| it.point.id == point.id);
    let mut notes = Vec::from_iter(choice.and_then(|choice| choice.note()));
    if request.last_clean
        && let Ok(clean) = state.last_clean_point(&point.vm, u64::MAX)
    {
        notes = clean.notes(state, true);
    }

    let remarks = [(point.id, notes)].into();
    let intents = vec![RestoreIntent::new(state, live, point, spec)];
    Ok(ResolvedRequest { intents, remarks, ..ResolvedRequest::default() })
}

/// The name of a workload means its current instance. While a former one runs under that name, too,
/// nobody knows which of them the operator wants to lose.
fn check_one_instance_runs(state: &State, point: &Point, name: &str) -> Result<(), Status> {
    let current = state.workloads.current(&point.vm);
    let running = state.vms.iter().filter(|(key, vm)| {
        vm.name.eq_ignore_ascii_case(name)
            && was_last_seen_running(vm)
            && state.workloads.current(key) == current
    });

    let ids = Vec::from_iter(running.map(|(key, _)| key.to_string()));
    if ids.len() < 2 {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{} VMs named {name:?} run ({}): name the one that is to be replaced with --replace",
        ids.len(),
        ids.join(", ")
    )))
}

fn resolve_many(
    state: &State,
    live: &LeaderFacts,
    request: &api::BulkRestoreRequest,
    rollback: Option<RollbackScope>,
    point_use: PointUse,
) -> Result<ResolvedRequest, Status> {
    let selected_vms = selection::select(state, request, point_use)?;

    let common_name = &request.options.name;
    if selected_vms.len() > 1 && !common_name.is_empty() && !common_name.contains(OWN_NAME) {
        return Err(Status::invalid_argument(format!(
            "{} VMs cannot all be named {common_name:?}: write * for the own name of each, such \
             as \"*-copy\", or name each in a map",
            selected_vms.len()
        )));
    }

    let mut resolved = ResolvedRequest::default();
    for selected in selected_vms {
        if let PointUse::Restore { now_ms } = point_use
            && let Some(reason) = unmeant::reason(state, request, &selected, now_ms)
        {
            resolved.left_out.push(answers::left_out(row_of(state, &selected), reason));
            continue;
        }

        let intent = selected.point.clone().and_then(|point| {
            let intent = intent_of(state, live, request, rollback, &selected, point);
            intent.map_err(|error| error.message().to_owned())
        });

        match intent {
            Ok(intent) => {
                resolved.remarks.insert(intent.point.id, selected.remarks);
                resolved.intents.push(intent);
            }
            Err(reason) => {
                resolved.unresolved.push(unresolved(state, live, request, &selected, reason));
            }
        }
    }

    // A request that means no VM at all is a mistake, and must not look like a success.
    if resolved.intents.is_empty() && resolved.unresolved.is_empty() {
        for row in &mut resolved.left_out {
            let reasons = std::mem::take(&mut row.remarks);
            answers::mark_blocked(row, reasons);
        }
    }
    Ok(resolved)
}

/// What the request says about one VM takes precedence over what it says about all.
fn intent_of(
    state: &State,
    live: &LeaderFacts,
    request: &api::BulkRestoreRequest,
    rollback: Option<RollbackScope>,
    selected: &SelectedVm<'_>,
    point: &Point,
) -> Result<RestoreIntent, Status> {
    let common = &request.options;
    let own = &selected.wanted;
    let mut spec = common_spec(common, rollback)?;
    if spec.options.overwrite && common.replace.is_empty() {
        // The members of a group are listed by ids that the operator has not chosen.
        let is_member = selected.selection == Selection::GroupMember;
        check_one_instance_runs(state, point, if is_member { &selected.vm_name } else { &own.vm })?;
    }

    spec.selection = selected.selection;
    spec.pins_point = request.before_unix_ms > 0 || !own.point_id.is_empty();
    spec.will_confirm = request.will_confirm;
    spec.order = own.order;
    spec.delay_ms = own.delay_ms;
    spec.hosts = if own.host.is_empty() {
        known_hosts(state, &request.hosts)?
    } else {
        known_hosts(state, std::slice::from_ref(&own.host))?
    };

    let common_folder = names::host_folder(common.folder.clone())?;
    if request.test {
        spec.kind = RestoreKind::Test(TestRestore::default());
        spec.options = test_options(!request.disks_only);
        spec.folder = common_folder;
        return Ok(RestoreIntent::new(state, live, point, spec));
    }

    let own_switches = own.switches.iter().cloned();
    spec.options.switches = own_switches.chain(spec.options.switches).collect();
    spec.options.disconnect |= own.disconnect;

    let name = if own.name.is_empty() {
        common.name.replace(OWN_NAME, &present_name(state, &point.vm, point))
    } else {
        own.name.clone()
    };
    spec.name = checked_name(&point.vm.realm, name)?;
    spec.folder = names::host_folder(own.folder.clone())?;
    spec.replace = vm_to_replace(state, &common.replace, point, &spec)?;

    let mut intent = RestoreIntent::new(state, live, point, spec);
    if own.folder.is_empty() && !common_folder.is_empty() {
        intent.spec.folder = folder_below(&common_folder, &intent.name);
    }
    Ok(intent)
}

/// The row of a VM that cannot be restored. That does not matter if the VM is there.
fn unresolved(
    state: &State,
    live: &LeaderFacts,
    request: &api::BulkRestoreRequest,
    selected: &SelectedVm<'_>,
    reason: String,
) -> api::PlannedRestore {
    let wanted_name = &selected.wanted.name;
    let mut row = row_of(state, selected);

    let common = &request.options;
    let spec = RestoreSpec {
        selection: selected.selection,
        name: [wanted_name, &common.name].into_iter().find(|name| !name.is_empty()).cloned(),
        hosts: known_hosts(state, &request.hosts).unwrap_or_else(|_| request.hosts.clone()),
        options: RestoreOptions {
            overwrite: common.overwrite,
            disconnect: common.disconnect || selected.wanted.disconnect,
            ..RestoreOptions::default()
        },
        ..RestoreSpec::plain()
    };

    match selected.vm.as_ref().map(|vm| Presence::of(state, live, vm)) {
        Some(Presence::On(host)) if !request.test && spec.leaves_vm_alone(host) => {
            row.state = api::PlannedState::There;
            host.clone_into(&mut row.host);
            row.remarks.push(LEFT_ALONE.to_owned());
        }
        _ => {
            answers::mark_blocked(&mut row, [reason]);
            row.risk_options.extend(selected.option.map(str::to_owned));
        }
    }
    row
}

/// The row of a VM that gets no intent.
fn row_of(state: &State, selected: &SelectedVm<'_>) -> api::PlannedRestore {
    let wanted_name = &selected.wanted.name;
    let name = if wanted_name.is_empty() { &selected.vm_name } else { wanted_name };

    api::PlannedRestore {
        vm_name: selected.vm_name.clone(),
        vm: selected.vm.as_ref().map(ToString::to_string).unwrap_or_default(),
        point: selected.point.as_ref().ok().map(|point| recovery_point(state, point)),
        name: name.clone(),
        order: selected.wanted.order,
        delay_ms: selected.wanted.delay_ms,
        ..api::PlannedRestore::default()
    }
}

/// The options that do not depend on the VM.
fn common_spec(
    request: &api::RestoreRequest,
    rollback: Option<RollbackScope>,
) -> Result<RestoreSpec, Status> {
    if request.with_checkpoints && !request.checkpoint.is_empty() {
        return Err(Status::invalid_argument(
            "a VM is restored with its checkpoints, or as it was at one of them: choose one",
        ));
    }
    if request.instant && request.with_checkpoints {
        return Err(Status::invalid_argument(
            "a VM that runs from its recovery point comes back without its checkpoints: choose \
             one of the two",
        ));
    }
    if request.keep_guid && request.new_guid {
        return Err(Status::invalid_argument("a VM keeps its GUID or gets a new one: choose one"));
    }
    if !request.boot_port.is_empty() {
        request.boot_port.parse::<GuestPort>().map_err(Status::invalid_argument)?;
    }

    let way_back = match (request.discard, request.keep_replaced) {
        (true, true) => {
            return Err(Status::invalid_argument(
                "the present state of a VM is kept or discarded: choose one",
            ));
        }
        (true, false) => WayBackChoice::Skip,
        (false, true) => WayBackChoice::Hold,
        (false, false) => WayBackChoice::Store,
    };

    let boot_check = (request.boot_check_seconds > 0).then(|| BootCheck {
        timeout_ms: request.boot_check_seconds.saturating_mul(1000),
        text: request.boot_text.clone(),
        screen: request.boot_screen,
        port: request.boot_port.clone(),
    });
    let options = with_job_options!(request => RestoreOptions {
        switches: request.switches.clone(),
        way_back,
        boot_check,
        ..RestoreOptions::default()
    });

    let kind = match rollback {
        Some(scope) => RestoreKind::Rollback(scope),
        None if request.instant => RestoreKind::Instant,
        None => RestoreKind::Vm,
    };
    Ok(RestoreSpec { kind, options, request: request.clone(), ..RestoreSpec::plain() })
}

/// `None` for the empty text, which stands for the VM's own name.
fn checked_name(realm: &str, name: String) -> Result<Option<String>, Status> {
    if name.is_empty() {
        return Ok(None);
    }

    names::check_name("VM", &name).map_err(named)?;
    if is_standby_name(&name) || is_ignored_in(realm, &name) {
        return Err(Status::invalid_argument(format!(
            "a VM named {name:?} would pass for a standby or a test VM, and never be backed up: \
             choose another name"
        )));
    }
    Ok(Some(name))
}

fn known_hosts(state: &State, hosts: &[String]) -> Result<Vec<String>, Status> {
    hosts.iter().map(|host| names::host(state, host).map_err(named)).collect()
}

/// Only an id names the VM to replace, because a name may belong to another VM than the operator
/// thinks. Two clusters can have one GUID, and then the name and the host decide.
fn vm_to_replace(
    state: &State,
    id: &str,
    point: &Point,
    spec: &RestoreSpec,
) -> Result<Option<VmKey>, Status> {
    if id.is_empty() {
        return Ok(None);
    }
    let name = spec.name.clone().unwrap_or_else(|| present_name(state, &point.vm, point));

    let with_id = state
        .vms
        .iter()
        .filter(|(key, _)| key.to_string() == id || key.guid.to_string().eq_ignore_ascii_case(id));
    let best = with_id.max_by_key(|(key, vm)| {
        let is_on_host = vm.host.as_ref().is_none_or(|host| spec.allows_host(host));
        (vm.name == name, is_on_host, key.realm == point.vm.realm)
    });

    match best {
        Some((key, _)) => Ok(Some(key.clone())),
        None => Err(named(NameError::UnknownVm(id.to_owned()))),
    }
}

/// A folder for a VM of this name.
fn folder_below(parent: &str, name: &str) -> String {
    let is_forbidden = |letter: char| letter.is_control() || NOT_IN_FILE_NAMES.contains(letter);
    let name = name.replace(is_forbidden, "_");
    let name = name.trim_matches(['.', ' ']);
    let name = if name.is_empty() { "restored" } else { name };

    let separator = if parent.contains('\\') { '\\' } else { '/' };
    format!("{}{separator}{name}", parent.trim_end_matches(['/', '\\']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_folder_of_a_vm_fits_its_host_whatever_the_vm_is_called() {
        assert_eq!(folder_below(r"D:\vms\", "web: 1"), r"D:\vms\web_ 1");
        assert_eq!(folder_below("/srv/vms", "위성/2."), "/srv/vms/위성_2");
        assert_eq!(folder_below(r"\\files\vms", "..."), r"\\files\vms\restored");
    }
}
