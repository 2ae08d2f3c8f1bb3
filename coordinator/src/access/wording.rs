//! The words for a change, in the audit log and in a request for approval.
//!
//! No match has a wildcard, so a new change does not compile without its words.

#![deny(clippy::wildcard_enum_match_arm)]

mod access;
mod findings;
mod jobs;
pub(crate) mod names;
mod points;
mod scans;
mod storage;

use outrider_state::access::users::UserChange;
use outrider_state::coordinators::notifications::AlertChange;
use outrider_state::groups::change::GroupChange;
use outrider_state::retention::RetentionChange;
use outrider_state::{Change, State};

/// An action, and the object that it concerns. The object may be empty.
type Wording = (&'static str, String);

pub(crate) fn describe(state: &State, change: &Change) -> Wording {
    let vm = |key| names::vm(state, key);
    let group = |id| names::group(state, id);
    let job = |id: &_| names::job(state, *id);
    let point = |id| names::point(state, id);
    let none = String::new;

    match change {
        Change::Many(all) => many(state, all),
        Change::Audited(entry) => match &entry.change {
            Some(change) => describe(state, change),
            None => ("record action", entry.object.clone()),
        },

        Change::Group(change) => match &**change {
            GroupChange::Create { group, .. } => ("create group", group.name.clone()),
            GroupChange::Edit { id, .. } => ("change group", group(id)),
            GroupChange::Delete { id } => ("delete group", group(id)),
        },
        Change::CreateGroup(new) => ("create group", new.name.clone()),
        Change::EditGroup { group: id, .. } => ("change group", group(id)),
        Change::RunGroup { group: id, .. } | Change::RecordRun { group: id, .. } => {
            ("run group", group(id))
        }

        Change::PauseVm { vm: key, by: Some(_) } => ("pause VM", vm(key)),
        Change::PauseVm { vm: key, by: None } => ("resume VM", vm(key)),
        Change::ForgetVm { vm: key } => ("forget VM", vm(key)),
        Change::SettleVm { vm: key } => ("settle deleted VM", vm(key)),
        Change::ReleaseTracking { vm: key, .. } | Change::ReleaseBase { vm: key, .. } => {
            ("release change tracking", vm(key))
        }
        Change::ExcludeDisk { vm: key, disk, excluded } => (
            if *excluded { "exclude disk" } else { "include disk" },
            format!("{} of {}", disk.id, vm(key)),
        ),
        Change::ConfirmGuardians { subject, confirmed } => (
            if *confirmed { "confirm stored guardians" } else { "withdraw stored guardians" },
            names::guarded_vms(state, subject),
        ),
        Change::AdoptLineage(lineage) => {
            ("import workload", lineage.instances.last().map(vm).unwrap_or_default())
        }
        Change::InheritVm { vm: key, from }
        | Change::SupersedeVm { vm: key, from, .. }
        | Change::VmRelocated { vm: key, from } => {
            // The two often have the same name.
            ("continue history", format!("{} from {} ({from})", vm(key), vm(from)))
        }
        Change::VmSeen(report) => ("record state of VM", report.name.clone()),
        Change::VmPlaced { vm: key, .. }
        | Change::VmDuplicate { vm: key, .. }
        | Change::VmCopied { vm: key, .. }
        | Change::VmGone { vm: key }
        | Change::VmAbsent { vm: key }
        | Change::RoleLeft { vm: key }
        | Change::TrackingUnproven { vm: key }
        | Change::RaiseIncarnation { vm: key, .. } => ("record state of VM", vm(key)),

        Change::Guest { name, .. } => ("change guest", name.clone()),
        Change::LimitHost { host, jobs: None, .. } => ("limit bandwidth", host.clone()),
        Change::LimitHost { host, .. } => ("limit host", host.clone()),
        Change::RetireHost { host, .. } => ("retire host", host.clone()),
        Change::KeepHost { host } => ("keep host", host.clone()),
        Change::ForgetHost { host, .. } => ("forget host", host.clone()),
        Change::Distrust(new) => ("distrust host", new.host.clone()),
        Change::HostAttached(attachment) => ("record state of host", attachment.host.clone()),
        Change::HostIsNode { host, .. }
        | Change::HostUp { host }
        | Change::HostDown { host }
        | Change::Stuck { host, .. } => ("record state of host", host.clone()),

        Change::CreateJob(new) => jobs::new_job(state, new),
        Change::Standby(change) => jobs::standby(state, change),
        Change::Cancel { job: id, .. } | Change::CancelWithCode { job: id, .. } => {
            ("cancel job", job(id))
        }
        Change::Scans(change) => scans::scan(state, change),
        Change::Findings(change) => findings::finding(state, change),
        Change::ConfirmRestores { jobs } => ("confirm restores", names::list(jobs.iter().map(job))),
        Change::Lease { job: id, .. }
        | Change::LeaseLost { job: id, .. }
        | Change::SourcesClosed { job: id, .. }
        | Change::Finish { job: id, .. }
        | Change::UpdateCleanupTask { job: id, .. }
        | Change::Bind { job: id, .. }
        | Change::OfferRestore { job: id, .. }
        | Change::TakeOverRestore { job: id, .. }
        | Change::HandOverRestore { job: id, .. }
        | Change::InstantVmRegistered { job: id, .. } => ("record progress of job", job(id)),
        Change::RecordCleanupTask(_) => ("record cleanup task", none()),

        Change::Commit(commit) => ("add recovery point", job(&commit.job)),
        Change::Retention(change) => points::retention(state, change),
        Change::Import(change) => points::import(state, change),
        Change::Recovery(change) => points::recovery(change),
        Change::Verified { point: id, level, .. } => {
            ("verify recovery point", format!("{} ({})", point(id), level.name()))
        }
        Change::ClearUnusualChange { vm: key, expected } => {
            (if *expected { "accept unusual change" } else { "clear unusual change" }, vm(key))
        }
        Change::AcceptUnassessed { vm: key, expected, .. } => (
            "accept unfinished check for unusual change",
            vm(key) + if *expected { ", as expected" } else { "" },
        ),
        Change::EndAssessment { vm: key, .. } | Change::AssessmentFailed { vm: key, .. } => {
            ("check for unusual change", vm(key))
        }
        Change::EndRoutineComparison(result) => ("check for unusual change", point(&result.point)),

        Change::Offsite(change) => storage::offsite(state, change),
        Change::Layout(change) => storage::layout(change),
        Change::SetLayout(_) => ("change layout", none()),
        Change::StorageDisk { node, .. } => ("accept empty storage node", node.clone()),
        Change::StorageSeen(node) => ("record state of storage node", node.name.clone()),
        Change::Damage { node, .. } | Change::UnconfirmedDamage { node, .. } => {
            ("record missing data", node.clone())
        }

        Change::Users(change) => access::user(change),
        Change::Revocation(change) => access::revocation(change),
        Change::CreateToken(new) => {
            ("create join token", new.name.clone().unwrap_or_else(|| new.role.to_string()))
        }
        Change::RevokeToken { public_key, .. } => {
            ("revoke join token", names::join_token(state, public_key))
        }
        Change::Enrol(request) => ("enrol machine", request.name.clone()),
        Change::SetEnrolmentAuthority(_) => ("set certificate authority", none()),
        Change::CreateKeys(_) => ("create encryption keys", none()),
        Change::RotateKey { key_id, .. } => ("rotate key-encryption key", key_id.clone()),
        Change::ConfirmRecoveryKit { .. } => ("confirm stored recovery kit", none()),

        Change::Alerts(change) => alerts(state, change),
        Change::AlertSent(sent) => ("send notification", sent.receiver.clone()),

        Change::Advertise { .. } | Change::KnowMembers { .. } => ("record coordinators", none()),
        Change::RecordSettings(_) => ("record settings of coordinators", none()),
        Change::RaiseLevel { .. } => ("enable features of new release", none()),
        Change::BeginStateBackup { .. } => ("begin state backup", none()),
        Change::Takeover(_) => ("take over from storage nodes", none()),
        Change::Prune(_) => ("remove old history", none()),
        Change::LogJobs(_) | Change::RecordConditions(_) | Change::RecordThreats => {
            ("record history", none())
        }
        Change::SaveReport { .. } => ("save monthly report", none()),
    }
}

/// Of several changes, one says what they are for.
fn many(state: &State, all: &[Change]) -> Wording {
    if let [Change::Users(first), _] = all
        && let UserChange::RemoveToken { name } = &**first
    {
        return ("take over API token", name.clone());
    }
    if let [_, last @ Change::Retention(change)] = all
        && matches!(**change, RetentionChange::Ask { .. })
    {
        return describe(state, last);
    }

    all.first().map_or(("change nothing", String::new()), |first| describe(state, first))
}

fn alerts(state: &State, change: &AlertChange) -> Wording {
    let alarm = |key: &String| names::alarm(state, key);

    match change {
        AlertChange::SetReceiver { name, .. } => ("set alert receiver", name.clone()),
        AlertChange::RemoveReceiver { name } => ("remove alert receiver", name.clone()),
        AlertChange::Acknowledge { alarm: key, .. } => ("acknowledge alarm", alarm(key)),
        AlertChange::Unacknowledge { alarms } => {
            ("withdraw acknowledgement", names::list(alarms.iter().map(alarm)))
        }
    }
}

#[cfg(test)]
mod tests {
    use outrider_state::Command;
    use serde_json::Value;

    use super::*;

    /// Together, the golden logs have each variant of each change.
    fn golden_changes() -> Vec<Change> {
        let releases = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/golden"));
        let logs = releases.expect("the folder").flatten().map(|it| it.path().join("log.jsonl"));

        let mut changes = Vec::new();
        for log in logs.filter(|log| log.exists()) {
            for line in std::fs::read_to_string(log).expect("a log").lines() {
                let record: Value = serde_json::from_str(line).expect("JSON");
                let Some(command) = record.pointer("/Entry/payload/Normal") else { continue };
                let command: Command = serde_json::from_str(&command.to_string()).expect(line);
                changes.push(command.change);
            }
        }
        changes
    }

    #[test]
    fn each_change_has_plain_words_and_no_debug_text() {
        let changes = golden_changes();
        assert!(changes.len() > 100, "{}", changes.len());

        let is_word = |word: &str| {
            ["VM", "API", "WAL"].contains(&word)
                || !word.is_empty() && word.chars().all(|c| c.is_ascii_lowercase() || c == '-')
        };
        for change in changes {
            let (action, object) = describe(&State::default(), &change);

            assert!(action.split(' ').all(is_word), "{action}");
            let signs = ["{", "[", "Some(", "None", "Id("];
            assert!(!signs.iter().any(|sign| object.contains(sign)), "{action}: {object}");
        }
    }
}
