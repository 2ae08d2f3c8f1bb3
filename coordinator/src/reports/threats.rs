//! Unusual changes, findings and marks as exceptions of the report.

use std::collections::BTreeMap;
use std::ops::Range;

use outrider_api as api;
use outrider_control::protection::{Condition, Severity};
use outrider_proto::ids::VmKey;
use outrider_state::threats::{Threat, ThreatOutcome, ThreatSubject};
use outrider_state::{Change, State};

use crate::leader::Leader;

/// Of one workload.
const MAX_THREATS: usize = 50;

/// Begins the history of threats, and adds to it what no command has recorded.
pub(super) async fn record(leader: &Leader) {
    let state = leader.member().replica().read(State::clone);
    let is_due = leader.member().leads().is_some()
        && !state.vms.is_empty()
        && state.members.knows(&Change::RecordThreats)
        && state.has_unrecorded_threats();

    if is_due && let Err(error) = leader.propose(Change::RecordThreats).await {
        tracing::debug!(%error, "threats were not recorded; will retry");
    }
}

/// A workload with a threat in the period has a row, and was not protected throughout.
pub(super) fn add_threats(
    state: &State,
    records: &mut Vec<api::VmProtection>,
    period: &Range<u64>,
    now_ms: u64,
) {
    let history = state.threats_until(now_ms);
    let is_in_period = |threat: &&Threat| {
        threat.began_ms.min(threat.noticed_ms) <= period.end
            && threat.end.as_ref().is_none_or(|(ended_ms, _)| *ended_ms >= period.start)
    };

    let mut by_workload: BTreeMap<&VmKey, Vec<&Threat>> = BTreeMap::new();
    for (vm, threats) in &history.vms {
        for threat in threats.iter().filter(is_in_period) {
            by_workload.entry(state.listed_instance(vm)).or_default().push(threat);
        }
    }

    for (vm, mut threats) in by_workload {
        let id = vm.to_string();
        let position = records.iter().position(|record| record.vm == id).unwrap_or_else(|| {
            records.push(row_of_omitted(state, vm, &threats[0].vm_name));
            records.len() - 1
        });

        // No flood of findings hides an encryption, or what is still open.
        threats.sort_by_key(|threat| {
            (matches!(threat.subject, ThreatSubject::Finding { .. }), threat.end.is_some())
        });
        threats.truncate(MAX_THREATS);
        threats.sort_by_key(|threat| threat.noticed_ms);

        let record = &mut records[position];
        record.threats = threats.into_iter().map(reported).collect();
        record.throughout = record.throughout.map(|_| false);
        record.protected_since_unix_ms = None;
    }
}

/// For a workload that needs no backups, or that was forgotten.
fn row_of_omitted(state: &State, vm: &VmKey, name: &str) -> api::VmProtection {
    let condition = if state.vms.contains_key(vm) { Condition::Copy } else { Condition::Gone };

    api::VmProtection {
        vm: vm.to_string(),
        name: name.to_owned(),
        kind: state.kind_of(vm).as_str().to_owned(),
        condition: condition.as_str().to_owned(),
        condition_severity: Severity::Info.as_str().to_owned(),
        points: state.points.of(vm).count(),
        ..api::VmProtection::default()
    }
}

fn reported(threat: &Threat) -> api::ReportedThreat {
    let (kind, detail) = match &threat.subject {
        ThreatSubject::UnusualChange { .. } => ("unusual-change", ""),
        ThreatSubject::Finding { rule } => ("finding", rule.as_str()),
        ThreatSubject::Mark { reason, .. } => ("marked", reason.as_str()),
    };
    let is_change = matches!(threat.subject, ThreatSubject::UnusualChange { .. });
    let (outcome, reason) = match &threat.end {
        None => ("open", ""),
        Some((_, ThreatOutcome::Cleared)) if is_change => ("cleared", ""),
        // The finding or the mark itself stays, for the old points.
        Some((_, ThreatOutcome::Cleared)) => ("repaired", ""),
        Some((_, ThreatOutcome::Expected)) => ("expected", ""),
        Some((_, ThreatOutcome::Dismissed { reason })) => ("dismissed", reason.as_str()),
    };

    api::ReportedThreat {
        kind: kind.to_owned(),
        detail: detail.to_owned(),
        began_unix_ms: threat.began_ms,
        noticed_unix_ms: threat.noticed_ms,
        outcome: outcome.to_owned(),
        ended_unix_ms: threat.end.as_ref().map(|(ended_ms, _)| *ended_ms),
        reason: reason.to_owned(),
    }
}
