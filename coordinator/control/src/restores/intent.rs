//! Turns what an operator has asked for into what the restore is meant to achieve.

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_proto::source::GUEST_PREFIX;
use outrider_proto::standby::is_standby_name;
use outrider_proto::test_vms::TEST_RESTORE_PREFIX;
use outrider_proto::workload::WorkloadAction;
use outrider_state::State;
use outrider_state::jobs::{RestoreKind, RestoreOptions, RestorePurpose};
use outrider_state::points::Point;
use outrider_state::workloads::WorkloadId;

use crate::instances::{Presence, is_down};
use crate::schedule::LeaderFacts;

/// The restore of one workload. All names in it are resolved.
#[derive(Debug, Clone)]
pub struct RestoreIntent {
    pub workload: WorkloadId,
    /// The instance for which the job runs: the current one, unless the point is of a branch.
    pub instance: VmKey,
    pub point: Point,
    pub purpose: RestorePurpose,
    /// Whether it replaces another VM, such as the copy from a drill, to bring back an instance whose
    /// host does not answer.
    pub recovers_unreachable: bool,
    /// The name of the restored VM.
    pub name: String,
    pub spec: RestoreSpec,
}

/// What an operator has asked for one VM. The planner decides what is left open.
#[derive(Debug, Clone)]
pub struct RestoreSpec {
    pub selection: Selection,
    /// Whether the request names the point or a time. Otherwise each backup changes what it means.
    pub pins_point: bool,
    /// Whether the client waits for the jobs of its request, and then confirms their success.
    pub will_confirm: bool,
    /// Any kind but [`RestoreKind::Files`] and [`RestoreKind::Disk`].
    pub kind: RestoreKind,
    pub name: Option<String>,
    /// The hosts to choose from. Empty: the planner finds them.
    pub hosts: Vec<String>,
    /// The folder of the VM, or the one in which a test VM gets its own. Empty: the host makes one.
    pub folder: String,
    /// The VM that the operator has named by its id to be replaced.
    pub replace: Option<VmKey>,
    /// What the job is to store, as it was asked for. The job's own may be safer.
    pub options: RestoreOptions,
    /// For the options that only the planner reads, such as `again`. Its names are not resolved,
    /// and its job options may be overruled: read the other fields for those.
    pub request: api::RestoreRequest,
    /// Lower numbers are restored first, and VMs without a number last.
    pub order: Option<u32>,
    /// The pause after the restores with lower numbers, milliseconds.
    pub delay_ms: u64,
}

/// How the request has named a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Selection {
    /// The request names this VM alone.
    Only,
    /// The request lists it beside others, and asks for a particular point or time.
    ListedWithPoint,
    /// The request lists it beside others, to bring back those that are lost.
    Listed,
    /// The request names its group, to bring back the members that are lost.
    GroupMember,
}

impl RestoreSpec {
    /// A restore of one VM with the default options.
    pub fn plain() -> Self {
        Self {
            selection: Selection::Only,
            pins_point: false,
            will_confirm: false,
            kind: RestoreKind::Vm,
            name: None,
            hosts: Vec::new(),
            folder: String::new(),
            replace: None,
            options: RestoreOptions::default(),
            request: api::RestoreRequest::default(),
            order: None,
            delay_ms: 0,
        }
    }

    /// Whether the operator has left the hosts open, or has named this one.
    pub fn allows_host(&self, host: &str) -> bool {
        self.hosts.is_empty() || self.hosts.iter().any(|allowed| allowed == host)
    }

    /// Whether the request leaves the VM alone because `host` still has it. Hosts say where lost VMs
    /// go, and not which VMs are restored, unless the request is a drill without a network.
    pub fn leaves_vm_alone(&self, host: &str) -> bool {
        matches!(self.selection, Selection::Listed | Selection::GroupMember)
            && self.name.is_none()
            && !self.options.overwrite
            && (self.allows_host(host) || !self.options.disconnect)
    }

    pub fn is_rollback(&self) -> bool {
        matches!(self.kind, RestoreKind::Rollback(_))
    }

    fn asks_to_replace(&self) -> bool {
        self.options.overwrite || self.replace.is_some()
    }
}

impl RestoreIntent {
    pub fn new(state: &State, live: &LeaderFacts, point: &Point, spec: RestoreSpec) -> Self {
        let instance = instance_for(state, point, &spec);
        let name = match (&spec.kind, &spec.name) {
            // The rest of the name follows from the id of the job.
            (RestoreKind::Test(_), _) => format!("{TEST_RESTORE_PREFIX}*"),
            (_, Some(name)) => name.clone(),
            (_, None) if is_vm(point) => present_name(state, instance, point),
            // A machine comes back beside itself, so it needs another name.
            (_, None) => {
                let machine = point.vm_name.trim_start_matches(GUEST_PREFIX).replace(':', "-");
                format!("{machine}-restored")
            }
        };

        let replaces_reachable_vm = spec
            .replace
            .as_ref()
            .is_some_and(|other| matches!(Presence::of(state, live, other), Presence::On(_)));
        let is_unreachable = matches!(
            Presence::of(state, live, instance),
            Presence::Unreachable(host) if !is_drill(state, &spec, host)
        );
        let keeps_name = name == present_name(state, instance, point);

        Self {
            recovers_unreachable: replaces_reachable_vm && is_unreachable && keeps_name,
            workload: state.workload_id(instance),
            instance: instance.clone(),
            point: point.clone(),
            purpose: purpose_of(state, live, instance, point, &spec),
            name,
            spec,
        }
    }

    /// The VM that is replaced, or else the original.
    pub(super) fn existing_vm(&self) -> &VmKey {
        match &self.purpose {
            RestorePurpose::Replace(vm) => vm,
            RestorePurpose::Recover | RestorePurpose::Copy | RestorePurpose::Test => &self.instance,
        }
    }

    pub(super) fn order(&self) -> u32 {
        self.spec.order.unwrap_or(u32::MAX)
    }
}

/// The name that an instance has now, or had last. The point may hold an earlier one.
pub fn present_name(state: &State, instance: &VmKey, point: &Point) -> String {
    let listed_name = state.vms.get(instance).map(|vm| &vm.name);
    let last_name = listed_name.or_else(|| state.latest(instance).map(|latest| &latest.vm_name));

    // Under the name of a standby, the restored VM would never be backed up.
    last_name.filter(|name| !is_standby_name(name)).unwrap_or(&point.vm_name).clone()
}

/// A point of a branch replaces the current instance only if the operator gives that one's name.
fn instance_for<'a>(state: &'a State, point: &'a Point, spec: &RestoreSpec) -> &'a VmKey {
    if !spec.asks_to_replace() || state.vms.contains_key(&point.vm) {
        return &point.vm;
    }

    let current = state.workloads.current(point.origin());
    let has_its_name =
        state.vms.get(current).is_some_and(|vm| spec.name.as_ref() == Some(&vm.name));
    if has_its_name && state.workloads.lineage(current).is_some() { current } else { &point.vm }
}

fn purpose_of(
    state: &State,
    live: &LeaderFacts,
    instance: &VmKey,
    point: &Point,
    spec: &RestoreSpec,
) -> RestorePurpose {
    if matches!(spec.kind, RestoreKind::Test(_)) {
        return RestorePurpose::Test;
    }
    if spec.is_rollback() {
        return RestorePurpose::Replace(instance.clone());
    }
    if let Some(other) = &spec.replace {
        return RestorePurpose::Replace(other.clone());
    }

    let own_name = present_name(state, instance, point);
    let keeps_name = spec.name.as_ref().is_none_or(|name| *name == own_name);
    if !is_vm(point) || !(keeps_name || spec.options.keep_guid) {
        return RestorePurpose::Copy;
    }

    let overwrite = spec.options.overwrite;
    match Presence::of(state, live, instance) {
        Presence::On(host) if overwrite && spec.allows_host(host) => {
            RestorePurpose::Replace(instance.clone())
        }
        Presence::On(_) => RestorePurpose::Copy,
        Presence::Unreachable(host) if overwrite && waits_for_host(state, spec, host) => {
            RestorePurpose::Replace(instance.clone())
        }
        Presence::Unreachable(host) if is_drill(state, spec, host) => RestorePurpose::Copy,
        Presence::Lost if state.workloads.is_branch(instance) => RestorePurpose::Copy,
        Presence::Unreachable(_) | Presence::Lost => RestorePurpose::Recover,
    }
}

/// A VM is replaced on its own host while it may still run there, and if no other host is allowed.
fn waits_for_host(state: &State, spec: &RestoreSpec, host: &str) -> bool {
    spec.allows_host(host) && !is_down(state, host) || spec.hosts == [host]
}

/// Nothing says that the silent host is down, and nobody recovers a VM without its network.
fn is_drill(state: &State, spec: &RestoreSpec, host: &str) -> bool {
    spec.options.disconnect && !is_down(state, host)
}

pub(super) fn is_vm(point: &Point) -> bool {
    point.workload_kind().supports(WorkloadAction::RestoreInPlace)
}
