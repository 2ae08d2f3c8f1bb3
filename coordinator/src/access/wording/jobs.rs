//! The words for new jobs, and for changes of standbys.

use outrider_state::State;
use outrider_state::jobs::{NewJob, RestoreKind, Work};
use outrider_state::retention::moment;
use outrider_state::standby::StandbyChange;

use super::{Wording, names};

pub(super) fn new_job(state: &State, new: &NewJob) -> Wording {
    let vm = || names::vm(state, &new.vm);
    match &new.work {
        Work::Backup { .. } | Work::WayBack(_) => ("back up", vm()),
        Work::Standby(_) => ("operate standby", vm()),
        Work::Cleanup { .. } => ("clean up", vm()),
        Work::Restore(restore) => {
            let point = state.points.get(&restore.point);
            let of = point
                .filter(|_| !restore.is_rollback())
                .map_or_else(vm, |point| point.vm_name.clone());
            let action = match &restore.kind {
                RestoreKind::Disk(disk) => {
                    return ("restore disk", format!("{of}: {}", restore.describe_disk(disk)));
                }
                RestoreKind::Files(files) => {
                    return ("restore files", format!("{of}: {}", restore.describe_files(files)));
                }
                RestoreKind::Test(_) => "test restore",
                RestoreKind::Rollback(_) => "roll back",
                RestoreKind::Vm | RestoreKind::Instant => {
                    if restore.options.overwrite {
                        "restore over"
                    } else {
                        "restore"
                    }
                }
            };
            let object = if of == restore.name { of } else { format!("{of} as {}", restore.name) };
            let taken = point.map(|it| moment(it.taken_ms));
            let source = taken.map(|it| format!(", as of {it}")).unwrap_or_default();
            (action, format!("{object} on {}{source}", restore.host))
        }
    }
}

pub(super) fn standby(state: &State, change: &StandbyChange) -> Wording {
    match change {
        StandbyChange::SetPolicy(id, Some(policy)) => {
            let (group, hosts) = (names::group(state, id), policy.hosts.join(", "));
            ("set standby policy", format!("{group} on {hosts}"))
        }
        StandbyChange::SetPolicy(id, None) => ("remove standby policy", names::group(state, id)),
        StandbyChange::Begin(all) => {
            let operations =
                all.iter().map(|(vm, it)| format!("{} of {}", it.kind, names::vm(state, vm)));
            ("start standby operation", Vec::from_iter(operations).join(", "))
        }
        StandbyChange::Add { vm, .. }
        | StandbyChange::Forget(vm)
        | StandbyChange::Report { vm, .. }
        | StandbyChange::Locate { vm, .. }
        | StandbyChange::Advance { vm, .. } => ("change standby", names::vm(state, vm)),
    }
}
