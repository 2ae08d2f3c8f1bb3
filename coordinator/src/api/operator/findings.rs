//! Lists what scans have found, and tells which recovery point of a VM is the last clean one.

pub(super) mod decisions;
pub(super) mod view;

use std::collections::BTreeSet;

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::findings::Finding;
use tonic::Status;

use super::points::view::recovery_point;
use super::refusals::named;
use super::{OperatorService, names};
use crate::access::actor::{may_list_files, scope};

impl OperatorService {
    pub fn list_findings(&self, query: &api::FindingQuery) -> Result<api::FindingPage, Status> {
        let state = scope().visible(self.read(State::clone));

        let mut findings = queried_findings(&state, query)?;
        let with_dismissed = findings.len();
        findings.retain(|(_, finding)| query.with_dismissed || finding.is_open());
        let total = findings.len();

        let mut rows = Vec::from_iter(findings.into_iter().map(|own| (position(&state, own), own)));
        rows.retain(|(position, _)| *position > query.after);
        rows.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));

        let limit = api::page_size(query.limit);
        let next = rows.get(limit).map(|_| rows[limit - 1].0.clone());
        let shows_paths = may_list_files();
        let page = rows.iter().take(limit);
        Ok(api::FindingPage {
            findings: page
                .map(|(_, (vm, own))| view::finding(&state, vm, own, shows_paths))
                .collect(),
            total,
            omitted_dismissed: with_dismissed - total,
            next,
        })
    }

    pub fn show_last_clean(&self, vm: &str) -> Result<api::LastCleanAnswer, Status> {
        last_clean_answer(&scope().visible(self.read(State::clone)), vm)
    }
}

pub(super) fn last_clean_answer(state: &State, vm: &str) -> Result<api::LastCleanAnswer, Status> {
    let vm = names::vm_to_restore(state, vm).map_err(named)?;
    let mut answer =
        api::LastCleanAnswer { is_affected: state.needs_clean_point(&vm), ..Default::default() };

    match state.last_clean_point(&vm, u64::MAX) {
        Ok(clean) => {
            answer.point = Some(recovery_point(state, clean.point));
            answer.notes = clean.notes(state, may_list_files());
        }
        Err(unknown) => answer.unknown = unknown.to_string(),
    }
    Ok(answer)
}

/// The open and the dismissed findings that a query means.
fn queried_findings<'s>(
    state: &'s State,
    query: &api::FindingQuery,
) -> Result<Vec<(&'s VmKey, &'s Finding)>, Status> {
    let mut findings = Vec::from_iter(state.all_findings());
    let mut keep_only = |wanted: Vec<&Finding>| {
        let ids = BTreeSet::from_iter(wanted.into_iter().map(|finding| &finding.id));
        findings.retain(|(_, finding)| ids.contains(&finding.id));
    };

    if !query.point.is_empty() {
        keep_only(state.findings_in(names::point(state, &query.point, &query.vm).map_err(named)?));
    } else if !query.vm.is_empty() {
        let vm = names::vm_with_points(state, &query.vm).map_err(named)?;
        keep_only(state.findings_of(&vm).collect());
    }
    if !query.group.is_empty() {
        let members = state.members(names::group(state, &query.group).map_err(named)?);
        keep_only(members.iter().flat_map(|vm| state.findings_of(vm)).collect());
    }

    findings.retain(|(_, finding)| {
        (query.rule.is_empty() || finding.rule == query.rule)
            && (query.rules_digest.is_empty() || finding.is_of_rules(&query.rules_digest))
    });
    Ok(findings)
}

/// Orders the list, and serves as its cursor.
fn position(state: &State, (vm, finding): (&VmKey, &Finding)) -> String {
    let name = hex::encode(view::vm_name(state, vm));

    format!("{name}-{:020}-{}", finding.first().taken_ms, finding.id)
}
