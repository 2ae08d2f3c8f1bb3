//! The names of objects in audit entries. An object whose name is unknown keeps its id.

use outrider_proto::ids::{GroupId, JobId, PointId, VmKey};
use outrider_state::State;
use outrider_state::retention::moment;

/// Bounds an entry, of which the state keeps thousands.
const MAX_LISTED: usize = 20;

/// The name of the object that has this id. Any other text stays as it is.
pub(crate) fn of_id(state: &State, text: &str) -> String {
    let job_name = || state.jobs.get(text.parse().ok()?).map(|job| job.vm_name.clone());
    let group_name = || state.groups.get(&text.parse::<GroupId>().ok()?).map(|it| it.name.clone());
    let point_name = || text.parse().ok().map(|id| point(state, &id));

    let vm_name = text.parse().ok().map(|key| vm(state, &key));
    vm_name.or_else(job_name).or_else(group_name).or_else(point_name).unwrap_or(text.to_owned())
}

pub(crate) fn vm(state: &State, key: &VmKey) -> String {
    let listed = state.vms.get(key).map(|vm| vm.name.clone());
    let in_point = || state.points.of(key).next().map(|point| point.vm_name.clone());

    listed.or_else(in_point).unwrap_or_else(|| key.to_string())
}

pub(super) fn group(state: &State, id: &GroupId) -> String {
    state.groups.get(id).map_or_else(|| id.to_string(), |group| group.name.clone())
}

pub(super) fn job(state: &State, id: JobId) -> String {
    let of_host = state.jobs.get(id).map(|job| job.vm_name.clone());
    let scan = || {
        let scan = state.scans.get(id)?;
        Some(format!("scan of {}", scan.single_vm().map_or(&scan.group, |part| &part.vm_name)))
    };

    of_host.or_else(scan).unwrap_or_else(|| id.to_string())
}

/// With its id, which commands take.
pub(super) fn point(state: &State, id: &PointId) -> String {
    let deleted = || state.retention.deleted.get(id).map(|deleted| &deleted.point);
    let listed = state.points.get(id).or_else(deleted).map(|it| (it.vm_name.clone(), it.taken_ms));
    let copied = || {
        let mut copies = state.offsite.targets.values().flat_map(|target| target.copies_of(*id));
        let (_, _, copy) = copies.next()?;
        let name = if copy.vm_name.is_empty() { vm(state, &copy.vm) } else { copy.vm_name.clone() };
        Some((name, copy.taken_ms))
    };

    match listed.or_else(copied) {
        Some((name, taken_ms)) => format!("{id} of {name}, taken {}", moment(taken_ms)),
        None => id.to_string(),
    }
}

/// The VMs that a confirmation of guardians covers.
pub(super) fn guarded_vms(state: &State, subject: &str) -> String {
    let covered = state.guardians.vms.iter().filter(|(key, report)| report.subject(key) == subject);

    list(Vec::from_iter(covered.map(|(key, _)| vm(state, key))).into_iter())
}

/// Who may join with the token.
pub(super) fn join_token(state: &State, public_key: &[u8; 32]) -> String {
    let token = state.enrolment.tokens.get(&hex::encode(public_key));

    token.map(|it| it.name.clone().unwrap_or_else(|| it.role.to_string())).unwrap_or_default()
}

/// Only the alarms of VMs have an id in their key.
pub(super) fn alarm(state: &State, key: &str) -> String {
    match key.split_once(" vm/") {
        Some((code, id)) => format!("{code} vm/{}", of_id(state, id)),
        None => key.to_owned(),
    }
}

/// The first items, and the number of the others.
pub(crate) fn list(mut items: impl ExactSizeIterator<Item = String>) -> String {
    let listed = Vec::from_iter(items.by_ref().take(MAX_LISTED)).join(", ");

    match items.len() {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}
