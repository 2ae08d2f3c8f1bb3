//! Tracks who asked for a change. The actor is set when a call arrives, and written into the audit
//! log together with the change.
//!
//! The actor is stored with the task that handles the call, so that no function in between has to
//! pass it on. Changes that the coordinator makes by itself have no actor and no entry.

use std::cell::Cell;

use outrider_state::State;
use outrider_state::access::audit::AuditedChange;
use outrider_state::access::users::{UserChange, UserRefusal};
use outrider_state::change::Change;
use outrider_state::coordinators::recovery::RecoveryChange;
use outrider_state::groups::change::GroupChange;
use outrider_state::jobs::{NewJob, RestoreKind, Work};
use outrider_state::standby::StandbyChange;

use crate::access::scope::Scope;

tokio::task_local! {
    static ACTOR: Actor;
    static HAS_ENTRY: Cell<bool>;
}

/// The person or program that makes a call, and its address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Actor {
    /// Name as in [`outrider_state::access::audit::AuditEntry::by`].
    pub name: String,
    /// Address of the client. Empty if unknown.
    pub from: String,
    pub scope: Scope,
}

/// Who asks for a change that is outside of their scope.
pub fn out_of_scope(state: &State, change: &Change) -> Option<UserRefusal> {
    let outside = |actor: &Actor| {
        (!actor.scope.covers(state, change)).then(|| UserRefusal::OutOfScope(actor.name.clone()))
    };
    ACTOR.try_with(outside).ok().flatten()
}

/// The name of the current task's actor.
pub(crate) fn name() -> String {
    ACTOR.try_with(|actor| actor.name.clone()).unwrap_or_default()
}

/// The scope of the current task's actor.
pub fn scope() -> Scope {
    ACTOR.try_with(|actor| actor.scope.clone()).unwrap_or_default()
}

/// Whether the current task has an actor that comes from no directory or identity provider.
pub(crate) fn is_local(state: &State) -> bool {
    ACTOR.try_with(|actor| state.access.is_local(&actor.name)).unwrap_or(false)
}

/// Runs `work` on behalf of `actor`.
pub async fn acting<T>(actor: Actor, work: impl Future<Output = T>) -> T {
    ACTOR.scope(actor, work).await
}

/// Runs `work`, and tells whether it has proposed an audit entry.
pub async fn noticing_entries<T>(work: impl Future<Output = T>) -> (T, bool) {
    HAS_ENTRY.scope(Cell::new(false), async { (work.await, HAS_ENTRY.with(Cell::get)) }).await
}

/// The audit entry for a change, if the current task has an actor.
pub(crate) fn entry_for(state: &State, change: &Change) -> Option<AuditedChange> {
    if matches!(change, Change::Audited(_)) || only_looks(change) {
        return None;
    }
    entry(|| describe(state, change))
}

fn entry(describe: impl FnOnce() -> (String, String)) -> Option<AuditedChange> {
    let Actor { name: by, from, .. } = ACTOR.try_with(Clone::clone).ok()?;
    let _ = HAS_ENTRY.try_with(|has_entry| has_entry.set(true));
    let (action, object) = describe();
    Some(AuditedChange { by, from, action, object, values: String::new(), change: None })
}

/// Whether the change only records what a user has seen, or a part of a login.
fn only_looks(change: &Change) -> bool {
    let Change::Users(change) = change else { return false };
    matches!(**change, UserChange::SeeFailures { .. } | UserChange::UseCode { .. })
}

/// An audit entry for an action that does not change the state. `None` without an actor.
pub fn noted(action: &str, object: &str) -> Option<Change> {
    entry(|| (action.to_owned(), object.to_owned())).map(|entry| Change::Audited(Box::new(entry)))
}

/// Action and object of a change, for the audit log.
pub fn describe(state: &State, change: &Change) -> (String, String) {
    let group = |id| state.groups.get(id).map_or_else(String::new, |group| group.name.clone());
    let job = |id| state.jobs.get(id).map_or_else(String::new, |job| job.vm_name.clone());
    let vm = |key| state.vms.get(key).map_or_else(|| format!("{key}"), |vm| vm.name.clone());
    let (action, object) = match change {
        Change::Group(change) => match &**change {
            GroupChange::Create { group, .. } => ("create group", group.name.clone()),
            GroupChange::Edit { id, .. } => ("change group", group(id)),
            GroupChange::Delete { id } => ("delete group", group(id)),
        },
        Change::PauseVm { vm: key, by } => {
            (if by.is_some() { "pause VM" } else { "resume VM" }, vm(key))
        }
        Change::LimitHost { host, jobs: None, .. } => ("limit bandwidth", host.clone()),
        Change::LimitHost { host, .. } => ("limit host", host.clone()),
        Change::Standby(change) => match &**change {
            StandbyChange::SetPolicy(id, Some(policy)) => {
                ("set standby policy", format!("{} on {}", group(id), policy.hosts.join(", ")))
            }
            StandbyChange::SetPolicy(id, None) => ("remove standby policy", group(id)),
            StandbyChange::Begin(all) => (
                "start standby operation",
                Vec::from_iter(all.iter().map(|(key, it)| format!("{} of {}", it.kind, vm(key))))
                    .join(", "),
            ),
            _ => ("change standby", String::new()),
        },
        Change::Guest { name, .. } => ("change guest", name.clone()),
        Change::Alerts(change) => change.describe(),
        Change::ConfirmRecoveryKit { .. } => ("confirm stored recovery kit", String::new()),
        Change::ForgetVm { vm: key } => ("forget VM", vm(key)),
        Change::AdoptLineage(lineage) => {
            ("import workload", lineage.instances.last().map(vm).unwrap_or_default())
        }
        Change::InheritVm { vm: key, from } | Change::SupersedeVm { vm: key, from, .. } => {
            ("continue history", format!("{} from {from}", vm(key)))
        }
        Change::CreateJob(new) => return new_job(state, new),
        Change::Cancel { job: id, .. } => ("cancel job", job(*id)),
        Change::SettleVm { vm: key } => ("settle deleted VM", vm(key)),
        Change::ReleaseTracking { vm: key, .. } => ("release change tracking", vm(key)),
        Change::ExcludeDisk { vm: key, disk, excluded } => (
            if *excluded { "exclude disk" } else { "include disk" },
            format!("{} of {}", disk.id, vm(key)),
        ),
        Change::ConfirmGuardians { subject, confirmed: true } => {
            ("confirm stored guardians", subject.clone())
        }
        Change::ConfirmGuardians { subject, .. } => ("withdraw stored guardians", subject.clone()),
        Change::RetireHost { host, .. } => ("retire host", host.clone()),
        Change::KeepHost { host } => ("keep host", host.clone()),
        Change::ForgetHost { host, .. } => ("forget host", host.clone()),
        Change::CreateToken(new) => {
            ("create join token", new.name.clone().unwrap_or_else(|| new.role.to_string()))
        }
        Change::RevokeToken { .. } => ("revoke join token", String::new()),
        Change::Recovery(change) if matches!(**change, RecoveryChange::Confirm { .. }) => {
            ("confirm recovery", String::new())
        }
        Change::Users(change) => return person(change),
        Change::Many(all)
            if let [Change::Users(first), _] = &all[..]
                && let UserChange::RemoveToken { name } = &**first =>
        {
            ("take over API token", name.clone())
        }
        Change::Distrust(new) => ("distrust host", new.host.clone()),
        Change::RotateKey { key_id, .. } => ("rotate key-encryption key", key_id.clone()),
        Change::ClearUnusualChange { vm: key, expected } => {
            (if *expected { "accept unusual change" } else { "clear unusual change" }, vm(key))
        }
        Change::AcceptUnassessed { vm: key, .. } => {
            ("accept unfinished check for unusual change", vm(key))
        }
        Change::Offsite(change) => change.describe(state),
        Change::Import(change) => change.describe(),
        Change::Verified { point, level, .. } => {
            ("verify recovery point", format!("{point} ({})", level.name()))
        }
        Change::Retention(change) => return change.describe(state),
        Change::Layout(change) => return change.describe(),
        Change::StorageDisk { node, .. } => ("accept empty storage node", node.clone()),
        Change::Revocation(change) => return change.describe(),
        other => return (words(other), String::new()),
    };
    (action.to_owned(), object)
}

fn new_job(state: &State, new: &NewJob) -> (String, String) {
    let vm = || state.vms.get(&new.vm).map_or_else(|| new.vm.to_string(), |vm| vm.name.clone());
    match &new.work {
        Work::Backup { .. } | Work::WayBack(_) => ("back up".to_owned(), vm()),
        Work::Standby(_) => ("operate standby".to_owned(), vm()),
        Work::Cleanup { .. } => ("clean up".to_owned(), vm()),
        Work::Restore(restore) => {
            let point = state.points.get(&restore.point);
            let of = point
                .filter(|_| !restore.is_rollback())
                .map_or_else(vm, |point| point.vm_name.clone());
            let action = match &restore.kind {
                RestoreKind::Disk(disk) => {
                    return (
                        "restore disk".to_owned(),
                        format!("{of}: {}", restore.describe_disk(disk)),
                    );
                }
                RestoreKind::Files(files) => {
                    return (
                        "restore files".to_owned(),
                        format!("{of}: {}", restore.describe_files(files)),
                    );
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
            let taken = point.map(|it| outrider_state::retention::moment(it.taken_ms));
            let source = taken.map(|it| format!(", as of {it}")).unwrap_or_default();
            (action.to_owned(), format!("{object} on {}{source}", restore.host))
        }
    }
}

fn person(change: &UserChange) -> (String, String) {
    let (action, object) = match change {
        UserChange::AddUser { name, role, .. } => ("add user", format!("{name} ({role})")),
        UserChange::CreateSetupLink { .. } => ("create setup link", String::new()),
        UserChange::AddFirstUser { name, .. } => ("add first user", name.clone()),
        UserChange::ChangeUser { name, role: Some(role), .. } => {
            ("change role", format!("{name} ({role})"))
        }
        UserChange::ChangeUser { name, role: None, .. } => ("change password", name.clone()),
        UserChange::RemoveUser { name } => ("remove user", name.clone()),
        UserChange::BeginSession { .. } => ("log in", String::new()),
        UserChange::EndSession { .. } => ("log out", String::new()),
        UserChange::AddToken { name, role, .. } => ("create API token", format!("{name} ({role})")),
        UserChange::RemoveToken { name } => ("remove API token", name.clone()),
        UserChange::SeeFailures { .. } => ("see failed runs", String::new()),
        UserChange::SetSecondFactor { user, sealed: Some(_), .. } => {
            ("set second factor", user.clone())
        }
        UserChange::SetSecondFactor { user, sealed: None, .. } => {
            ("remove second factor", user.clone())
        }
        UserChange::SetScope { user, groups } if groups.is_empty() => {
            ("allow all groups", user.clone())
        }
        UserChange::SetScope { user, .. } => ("confine to groups", user.clone()),
        UserChange::UseCode { user, .. } => ("use code", user.clone()),
        UserChange::SetDirectoryUser { name, role, .. } => {
            ("update directory user", format!("{name} ({role})"))
        }
        UserChange::ProviderLogin { name, role, .. } => {
            ("log in by identity provider", format!("{name} ({role})"))
        }
    };
    (action.to_owned(), object)
}

/// Converts `DeletePoint` to `delete point`. This gives new commands an audit entry before they
/// have a description of their own.
fn words(change: &Change) -> String {
    let debug = format!("{change:?}");
    let variant = debug.split(|c: char| !c.is_alphanumeric()).next().unwrap_or_default();
    let mut words = String::new();
    for letter in variant.chars() {
        if letter.is_uppercase() && !words.is_empty() {
            words.push(' ');
        }
        words.extend(letter.to_lowercase());
    }
    words
}

#[cfg(test)]
mod tests {
    use outrider_state::testing::key;

    use super::*;

    #[tokio::test]
    async fn only_what_is_asked_for_gets_an_audit_entry() {
        let change = || Change::KeepHost { host: "hv1".into() };
        let entry = || entry_for(&State::default(), &change());
        assert_eq!(entry(), None, "the coordinator's own work");
        assert_eq!(noted("read keys", "web"), None);
        let ann = Actor { name: "ann".into(), from: "10.0.0.1".into(), ..Actor::default() };
        let asked = noticing_entries(acting(ann, async { entry() })).await;
        let (Some(act), true) = asked else { panic!("{asked:?}") };
        assert_eq!((act.by.as_str(), act.action.as_str()), ("ann", "keep host"));
        assert_eq!(act.object, "hv1");
    }

    #[test]
    fn a_command_without_a_name_of_its_own_is_called_by_its_variant() {
        let reported = describe(&State::default(), &Change::VmGone { vm: key(1) });
        assert_eq!(reported, ("vm gone".to_owned(), String::new()));
    }
}
