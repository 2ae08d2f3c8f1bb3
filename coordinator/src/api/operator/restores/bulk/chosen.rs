//! The VMs that a request names, each with its recovery point and what it is to become. Pure.

use std::collections::BTreeSet;

use outrider_proto::ids::VmKey;
use outrider_proto::rpc;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::facts::BackupKind;
use outrider_state::inventory::vms::Vm;
use outrider_state::points::{Point, order};
use tonic::Status;

use super::namesakes::drop_predecessors;
use crate::MAX_RESTORES;
use crate::api::operator::names;
use crate::api::operator::refusals::named;

/// Characters that file names on Windows must not contain.
const NOT_IN_NAMES: &str = "/\\:*?\"<>|";
/// Stands for the names of test VMs in a plan.
const TEST_VM: &str = "outrider-test-*";
/// In the name for several VMs, the own name of each.
const OWN_NAME: char = '*';

/// A VM of the request.
#[derive(Debug)]
pub(super) struct SelectedVm<'s> {
    pub(super) wanted: rpc::WantedVm,
    /// The VM's name, or what was typed if there is no such VM.
    pub(super) vm_name: String,
    pub(super) vm: Option<VmKey>,
    /// The recovery point, or why there is none.
    pub(super) point: Result<&'s Point, String>,
    /// Name of the restored VM.
    pub(super) name: String,
    /// Its folder. Empty: the host makes one.
    pub(super) folder: String,
    /// Space that the content of its disks takes at most.
    pub(super) bytes: u64,
    pub(super) remarks: Vec<String>,
}

/// The VMs of a request. One that cannot be found is among them, with the reason.
///
/// # Errors
/// What is wrong with the request as a whole.
pub(super) fn choose<'s>(
    state: &'s State,
    request: &rpc::RestoresRequest,
) -> Result<Vec<SelectedVm<'s>>, Status> {
    if request.vms.len() > MAX_RESTORES {
        return Err(Status::invalid_argument(format!(
            "a request names at most {MAX_RESTORES} VMs, not {}: split it",
            request.vms.len()
        )));
    }
    let mut wanted = request.vms.clone();
    if !request.group.is_empty() {
        wanted.extend(members(state, request)?);
    }
    if wanted.is_empty() {
        return Err(Status::invalid_argument("name the VMs to restore, or a group that has some"));
    }
    let options = request.options.clone().unwrap_or_default();
    if wanted.len() > 1 && !options.new_name.is_empty() && !options.new_name.contains(OWN_NAME) {
        return Err(Status::invalid_argument(format!(
            "{} VMs cannot all be named {:?}: write * for the own name of each, such as \"*-copy\", or name each in a map",
            wanted.len(),
            options.new_name
        )));
    }
    let before_ms = match request.before_unix_ms {
        0 => u64::MAX,
        before => before,
    };
    let mut chosen: Vec<SelectedVm<'s>> = wanted
        .into_iter()
        .map(|wanted| {
            let change_ms = request.before_change.then(|| change_time(state, &wanted.vm)).flatten();
            let mut vm = one(state, wanted, &options, before_ms.min(change_ms.unwrap_or(u64::MAX)));
            if request.before_change && vm.wanted.point_id.is_empty() {
                vm.point = vm.point.and_then(|point| assessed(state, point));
            }
            vm
        })
        .collect();
    if request.test {
        // Each test VM gets a name of its own, and a folder in the one that was named.
        for chosen in &mut chosen {
            TEST_VM.clone_into(&mut chosen.name);
            chosen.folder.clone_from(&options.target_folder);
        }
    }
    if !request.group.is_empty() {
        drop_successors(state, &mut chosen);
        if !request.test {
            drop_predecessors(state, &mut chosen, before_ms);
        }
    }
    Ok(chosen)
}

fn members(state: &State, request: &rpc::RestoresRequest) -> Result<Vec<rpc::WantedVm>, Status> {
    let group = &request.group;
    let id = names::group(state, group).map_err(named)?;
    let mut members = state.members(id);
    let action = match (request.disks_only, request.hosts.is_empty()) {
        (true, _) => WorkloadAction::TestRestore,
        (false, true) => WorkloadAction::BootTest,
        (false, false) => WorkloadAction::RestoreVm,
    };
    // Without options, the caller only looks for the recovery points.
    let takes_all = !request.test && request.options.is_none();
    members.retain(|key| {
        takes_all
            || !request.test && !key.is_log()
            || state.kind_of(key).supports(action)
            || request.test && request.hosts.is_empty() && state.log_key(key).is_some()
    });
    members.sort_by_key(|key| state.vms.get(key).map(|vm| &vm.name));
    let wanted = members
        .into_iter()
        .map(|key| rpc::WantedVm { vm: key.to_string(), ..rpc::WantedVm::default() });
    let wanted: Vec<_> = wanted.collect();
    if wanted.is_empty() {
        return Err(Status::failed_precondition(format!("protection group {group:?} has no VMs")));
    }
    Ok(wanted)
}

/// Removes members without recovery points that have the name of another one: they were restored
/// from it, and a pattern of the group takes them in.
fn drop_successors(state: &State, chosen: &mut Vec<SelectedVm<'_>>) {
    let restorable: BTreeSet<String> = chosen
        .iter()
        .filter(|chosen| chosen.point.is_ok())
        .map(|chosen| chosen.vm_name.clone())
        .collect();
    chosen.retain(|chosen| {
        let has_points = chosen.vm.as_ref().is_some_and(|vm| state.points.of(vm).next().is_some());
        has_points || !restorable.contains(&chosen.vm_name)
    });
}

/// The moment after the last point that precedes the VM's unusual change.
fn change_time(state: &State, vm: &str) -> Option<u64> {
    let (held, _) = state.unusual_change_of(&names::vm_with_points(state, vm).ok()?)?;
    Some(state.last_intact(held).taken_ms.saturating_add(1))
}

/// Refuses a point that may yet turn out to follow an unusual change.
fn assessed<'s>(state: &State, point: &'s Point) -> Result<&'s Point, String> {
    match state.point_before_unassessed(&point.vm) {
        Some(before) if order::is_later(point, before) => Err(format!(
            "a backup of it is still being checked for unusual change: try again in a few \
             minutes, or choose the earlier recovery point {}",
            before.id
        )),
        _ => Ok(point),
    }
}

fn one<'s>(
    state: &'s State,
    wanted: rpc::WantedVm,
    options: &rpc::RestoreRequest,
    before_ms: u64,
) -> SelectedVm<'s> {
    let (vm, point) = point(state, &wanted, before_ms);
    let known = vm.as_ref().and_then(|vm| state.vms.get(vm));
    let vm_name = match (known, &point) {
        (Some(vm), _) => vm.name.clone(),
        (None, Ok(point)) => point.vm_name.clone(),
        (None, Err(_)) => wanted.vm.clone(),
    };
    let of_point = point.as_ref().map_or(&vm_name, |point| &point.vm_name);
    let name = match (wanted.name.as_str(), options.new_name.as_str()) {
        ("", "") => of_point.clone(),
        ("", pattern) => pattern.replace(OWN_NAME, of_point),
        (name, _) => name.to_owned(),
    };
    let folder = match (wanted.folder.as_str(), options.target_folder.as_str()) {
        ("", "") => String::new(),
        ("", parent) => below(parent, &name),
        (folder, _) => folder.to_owned(),
    };
    let remarks = match &point {
        Ok(point) => remarks(state, point, known, wanted.point_id.is_empty().then_some(before_ms)),
        Err(_) => Vec::new(),
    };
    let bytes = point.as_ref().map_or(0, |point| content_bytes(state, point));
    SelectedVm { vm_name, vm, point, name, folder, bytes, remarks, wanted }
}

/// The VM, and its recovery point or the reason why there is none.
fn point<'s>(
    state: &'s State,
    wanted: &rpc::WantedVm,
    before_ms: u64,
) -> (Option<VmKey>, Result<&'s Point, String>) {
    if !wanted.point_id.is_empty() {
        let found = names::point(state, &wanted.point_id, "");
        return (found.as_ref().ok().map(|p| p.vm.clone()), found.map_err(|e| e.to_string()));
    }
    let vm = match names::vm_with_points(state, &wanted.vm) {
        Ok(vm) => vm,
        Err(error) => return (None, Err(error.to_string())),
    };
    let found =
        state.latest_before(&vm, before_ms).ok_or_else(|| match state.points.of(&vm).count() {
            0 => names::no_points(state, &wanted.vm).to_string(),
            1 => "its only recovery point was taken later than the time given".to_owned(),
            points => {
                format!("all of its {points} recovery points were taken later than the time given")
            }
        });
    (Some(vm), found)
}

/// `before_ms`: set if the newest point that was taken before that time was wanted. Those after the
/// selected one are damaged then.
fn remarks(state: &State, point: &Point, vm: Option<&Vm>, before_ms: Option<u64>) -> Vec<String> {
    let mut remarks = Vec::new();
    let damaged = before_ms.map_or(0, |before_ms| {
        let history = state.history(&point.vm);
        let times = order::taken_by(&history);
        let newer = history.iter().zip(times).skip_while(|(p, _)| p.id != point.id).skip(1);
        newer.filter(|(_, taken_ms)| *taken_ms < before_ms).count()
    });
    if damaged > 0 {
        remarks.push(format!(
            "{damaged} newer recovery points are damaged: the newest intact one is used"
        ));
    }
    if let Some(vm) = vm.filter(|vm| state.is_off(vm)) {
        remarks.push(format!(
            "it may only be turned off on host {}, which lists VMs while they run",
            vm.host.as_deref().unwrap_or_default()
        ));
    }
    remarks
}

/// A folder for a VM of this name.
fn below(parent: &str, name: &str) -> String {
    let safe = |c: char| if c.is_control() || NOT_IN_NAMES.contains(c) { '_' } else { c };
    let name: String = name.chars().map(safe).collect();
    let name = name.trim_matches(['.', ' ']);
    let separator = if parent.contains('\\') { '\\' } else { '/' };
    let name = if name.is_empty() { "restored" } else { name };
    format!("{}{separator}{name}", parent.trim_end_matches(['/', '\\']))
}

/// Space that the content of a point's disks takes at most. Restored disks are sparse, so this is
/// what the last full backup before the point found, and what has changed since.
fn content_bytes(state: &State, point: &Point) -> u64 {
    let size: u64 = point.disks.iter().map(|disk| disk.size_bytes).sum();
    let history = state.history(&point.vm);
    let until = history.iter().rev().skip_while(|p| p.id != point.id);
    let mut bytes = 0_u64;
    for point in until.filter(|p| p.incarnation == point.incarnation) {
        bytes = bytes.saturating_add(point.stats.changed_bytes);
        if point.kind != BackupKind::Incremental && point.stats.changed_bytes > 0 {
            return bytes.min(size);
        }
    }
    size
}

#[cfg(test)]
mod tests {
    use outrider_state::Outcome;
    use outrider_state::points::unusual_change::ChangeAssessment;
    use outrider_state::testing::{World, backed_up};

    use super::*;

    #[test]
    fn points_after_one_that_was_named_are_not_called_damaged() {
        let mut w = World::new();
        let (vm, first) = backed_up(&mut w, 1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        assert!(matches!(w.commit(job, epoch), Outcome::Committed(_)));
        let wanted = rpc::WantedVm { point_id: first.to_string(), ..rpc::WantedVm::default() };
        let chosen = one(&w.state, wanted, &rpc::RestoreRequest::default(), u64::MAX);
        assert_eq!(chosen.point.map(|point| point.id), Ok(first));
        assert_eq!(chosen.remarks, Vec::<String>::new());
    }

    #[test]
    fn a_point_without_a_verdict_is_not_taken_for_one_before_a_change() {
        let mut w = World::new();
        let (vm, first) = backed_up(&mut w, 1, "hv1");
        let (job, epoch) = w.leased(&vm, "hv1");
        let Outcome::Committed(second) = w.commit(job, epoch) else { panic!("it commits") };
        let (history, compare_with) = (Default::default(), Some(first));
        let pending = ChangeAssessment { history, passed_limit_bytes: None, compare_with };
        w.state.changes.pending.insert(vm.clone(), (second, pending));
        let [newest, clean] = [false, true].map(|before_change| {
            let vms = vec![rpc::WantedVm { vm: vm.to_string(), ..Default::default() }];
            let request = rpc::RestoresRequest { vms, before_change, ..Default::default() };
            choose(&w.state, &request).expect("valid").remove(0).point.map(|point| point.id)
        });
        assert_eq!(newest, Ok(second));
        assert!(clean.expect_err("refused").contains(&first.to_string()));
    }

    #[test]
    fn the_folder_of_a_vm_fits_its_host_whatever_the_vm_is_called() {
        assert_eq!(below(r"D:\vms\", "web: 1"), r"D:\vms\web_ 1");
        assert_eq!(below("/srv/vms", "위성/2."), "/srv/vms/위성_2");
        assert_eq!(below(r"\\files\vms", "..."), r"\\files\vms\restored");
    }
}
