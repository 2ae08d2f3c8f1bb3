//! Decides the parameters of a restore's job, and describes them for operators.

use outrider_api as api;
use outrider_proto::ids::{JobId, VmKey};
use outrider_state::State;
use outrider_state::inventory::vms::is_primary;
use outrider_state::jobs::{
    Continuation, NewJob, Restore, RestoreKind, RestoreOrder, RestorePurpose, RunConfirmation, Work,
};
use outrider_state::points::test_restores::test_vm_name;

use super::intent::{RestoreIntent, Selection, is_vm};
use super::{PlanRefusal, PlannedVm, identity, network, rollback, way_back};
use crate::ids::IdSource;
use crate::test_restores::{only_reads, recovery_plan};
use crate::wire;

/// All parameters but the places of the disks. `namesakes` counts the host's VMs that have the name.
pub(super) fn parameters(
    state: &State,
    intent: &RestoreIntent,
    host: &str,
    namesakes: usize,
) -> Result<Restore, PlanRefusal> {
    let point = &intent.point;
    let mut options = intent.spec.options.clone();

    let replaced_id = replaced_id(state, intent, host, namesakes)?;
    options.overwrite |= replaced_id.is_some();
    options.replace = replaced_id.map(|vm| vm.guid.to_string()).unwrap_or_default();

    // An agent that cannot run the VM from the point starts it at the end.
    options.power_on |= intent.spec.kind == RestoreKind::Instant;
    // The old disks may have what the point has lost.
    options.keep_replaced |= options.zero_lost;

    let makes_no_vm = intent.purpose == RestorePurpose::Test && only_reads(state, point, host);
    if makes_no_vm && recovery_plan(state, point).is_none() {
        options.boot_check = None;
    }

    options.continues = continuation(state, intent, host);
    options.purpose = Some(intent.purpose.clone());
    options.disconnect |= network::is_isolated(state, intent, host);
    identity::decide(state, intent, host, replaced_id, &mut options)?;

    Ok(Restore {
        kind: intent.spec.kind.clone(),
        folder: intent.spec.folder.clone(),
        options,
        ..Restore::copy(point.id, point.manifest, host.to_owned(), intent.name.clone())
    })
}

/// The VM that the host must be told to replace. By itself, it looks for a VM of the restored one's
/// name, which may be another VM or none by the time that the job runs.
fn replaced_id<'a>(
    state: &State,
    intent: &'a RestoreIntent,
    host: &str,
    namesakes: usize,
) -> Result<Option<&'a VmKey>, PlanRefusal> {
    let is_there = |key: &VmKey| {
        state.vms.get(key).is_some_and(|vm| {
            vm.name == intent.name && vm.host.as_deref().is_none_or(|own| own == host)
        })
    };

    let Some(named) = &intent.spec.replace else {
        let is_later_instance = intent.instance != *intent.point.origin();
        let is_ambiguous = namesakes > 1 && !intent.spec.options.keep_guid;
        let is_planned = matches!(intent.purpose, RestorePurpose::Replace(_));

        let is_replaced = intent.spec.options.overwrite
            && (is_planned || is_later_instance || is_ambiguous)
            && is_there(&intent.instance);
        return Ok(is_replaced.then_some(&intent.instance));
    };

    if is_there(named) {
        return Ok(Some(named));
    }
    let vm = state.vms.get(named);
    Err(PlanRefusal::ReplacesElsewhere {
        vm: Box::new(named.clone()),
        vm_name: vm.map(|vm| vm.name.clone()).unwrap_or_default(),
        vm_host: vm.and_then(|vm| vm.host.clone()).unwrap_or_else(|| "-".to_owned()),
        name: intent.name.clone(),
        host: host.to_owned(),
    })
}

fn continuation(state: &State, intent: &RestoreIntent, host: &str) -> Continuation {
    if intent.spec.options.is_failback() {
        return Continuation::Undecided;
    }

    let instance = &intent.instance;
    let is_lost = state.vms.get(instance).is_none_or(|vm| vm.gone_since_ms.is_some());
    if wants_its_place(state, intent, host) {
        return Continuation::Undecided;
    }

    let takes_over = match &intent.purpose {
        RestorePurpose::Replace(vm) => {
            vm == instance
                || intent.recovers_unreachable
                || is_lost && !state.workloads.is_branch(instance)
        }
        RestorePurpose::Recover => true,
        RestorePurpose::Copy | RestorePurpose::Test => false,
    };
    let can_take_over =
        is_vm(&intent.point) && is_primary(instance) && state.failover_refusal(instance).is_none();

    if takes_over && can_take_over {
        Continuation::Workload(intent.workload.clone())
    } else {
        Continuation::Nothing
    }
}

/// Such a job succeeds only if the VM was deleted a moment ago, which the state knows by its end.
pub(super) fn wants_its_place(state: &State, intent: &RestoreIntent, host: &str) -> bool {
    let existing_vm = state.vms.get(&intent.instance).filter(|vm| vm.gone_since_ms.is_none());

    intent.purpose == RestorePurpose::Copy
        && existing_vm.is_some_and(|vm| vm.name == intent.name && vm.host.as_deref() == Some(host))
}

impl PlannedVm {
    /// The job that carries this plan out. `None` if the VM is skipped or refused outright.
    ///
    /// `run` is the id that the jobs of one request share. The first of them gives it its own.
    pub fn job(&self, run: Option<JobId>, ids: &dyn IdSource) -> Option<NewJob> {
        let intent = &self.intent;
        let mut restore = self.restore.clone()?;
        let confirmation = if intent.spec.will_confirm {
            RunConfirmation::Expected
        } else {
            RunConfirmation::NotExpected
        };

        Some(ids.new_job(intent.instance.clone(), None, |id| {
            if intent.purpose == RestorePurpose::Test {
                restore.name = test_vm_name(id);
            } else if intent.spec.selection != Selection::Only {
                restore.turn = Some(RestoreOrder {
                    run: run.unwrap_or(id),
                    order: intent.order(),
                    delay_ms: intent.spec.delay_ms,
                    selection: self.selection_digest.clone(),
                    confirmation,
                });
            }
            Work::Restore(Box::new(restore))
        }))
    }
}

/// What a plan and its job show of a restore. `None` if no plan has made the job.
pub fn outline(state: &State, restore: &Restore) -> Option<api::RestoreOutline> {
    let options = &restore.options;
    let point = state.points.get(&restore.point);

    let (intent, replaced) = match options.purpose.as_ref()? {
        RestorePurpose::Replace(vm) if restore.is_rollback() => {
            return Some(rollback::outline(state, restore, vm));
        }
        RestorePurpose::Replace(vm) => ("replace", Some(vm)),
        RestorePurpose::Recover => ("recover", None),
        RestorePurpose::Copy => ("copy", None),
        RestorePurpose::Test => ("test", None),
    };

    let is_in_cluster =
        state.hosts.get(&restore.host).is_some_and(|host| host.cluster_node.is_some());
    let cluster_role = if !is_in_cluster {
        "none"
    } else if options.highly_available {
        "create"
    } else if replaces_other_without_role(state, restore) {
        "none"
    } else if replaced.is_some() || options.keep_guid || options.keep_addresses {
        "keep"
    } else {
        "none"
    };

    let continues = match &options.continues {
        Continuation::Workload(workload) => workload.to_string(),
        Continuation::Nothing | Continuation::Undecided => String::new(),
    };
    let kept_guid = point.filter(|_| options.keep_guid).map(|point| point.origin().guid);
    // Of two choices for one switch, the first one counts.
    let switches = options.switches.iter().rev().cloned();

    Some(api::RestoreOutline {
        intent: intent.to_owned(),
        guid: kept_guid.map(|guid| guid.to_string()).unwrap_or_default(),
        disks: api::list(&wire::disk_places(restore, point)),
        disconnect: options.disconnect,
        switches: switches.collect(),
        cluster_role: cluster_role.to_owned(),
        replaces: replaced.map(|vm| vm.guid.to_string()).unwrap_or_default(),
        keeps_replaced_disks: replaced.is_some() && options.keep_replaced,
        starts: starts_vm(restore),
        continues,
        way_back: way_back::outline(state, restore),
        ..api::RestoreOutline::default()
    })
}

/// A restored VM takes the role of the VM that it replaces, and the copy from a drill has none.
pub(super) fn replaces_other_without_role(state: &State, restore: &Restore) -> bool {
    let Some(RestorePurpose::Replace(replaced)) = &restore.options.purpose else { return false };
    let Some(point) = state.points.get(&restore.point) else { return false };

    state.workload_id(replaced) != state.workload_id(&point.vm)
        && state.vms.get(replaced).is_some_and(|vm| !vm.clustered)
}

pub(crate) fn starts_vm(restore: &Restore) -> bool {
    restore.options.power_on || restore.options.boot_check.is_some()
}
