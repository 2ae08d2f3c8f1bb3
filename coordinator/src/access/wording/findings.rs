//! The words for marks and dismissals. They name no file: an auditor may not list those.

use outrider_state::State;
use outrider_state::findings::{FindingChange, FindingSelection, MarkKind};

use super::{Wording, names};

pub(super) fn finding(state: &State, change: &FindingChange) -> Wording {
    match change {
        FindingChange::Record(record) => ("record scan", names::point(state, &record.point())),
        FindingChange::Mark { points, kind, reason, .. } => {
            let action = match kind {
                Some(MarkKind::Suspect) => "mark recovery point as suspect",
                Some(MarkKind::Clean) => "mark recovery point as clean",
                None => "remove mark of recovery point",
            };
            let listed = names::list(points.iter().map(|id| names::point(state, id)));
            (action, with_reason(listed, reason))
        }
        FindingChange::Dismiss { findings, reason, .. } => {
            ("dismiss finding", with_reason(selected(state, findings), reason))
        }
        FindingChange::Reopen { findings } => ("reopen finding", selected(state, findings)),
    }
}

fn selected(state: &State, selection: &FindingSelection) -> String {
    match selection {
        FindingSelection::Listed(_) => {
            let findings = state.selected_findings(selection).into_iter();
            names::list(findings.map(|(vm, finding)| {
                format!("{} of {}, rule {:?}", finding.id, names::vm(state, vm), finding.rule)
            }))
        }
        FindingSelection::OfRule { rule, vm: None, .. } => format!("all of rule {rule:?}"),
        FindingSelection::OfRule { rule, vm: Some(vm), .. } => {
            format!("all of rule {rule:?} in {}", names::vm(state, vm))
        }
    }
}

fn with_reason(object: String, reason: &str) -> String {
    if reason.is_empty() { object } else { format!("{object}: {reason}") }
}
