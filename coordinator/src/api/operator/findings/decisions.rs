//! Lets an operator mark recovery points, and dismiss findings.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_proto::error_code::{BAD_REQUEST, FINDING_REFUSED};
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::risk::Risk;
use outrider_proto::status::status;
use outrider_state::findings::{FindingChange, FindingId, FindingSelection, MarkKind};
use outrider_state::points::last_clean::CleanReason;
use outrider_state::{Change, Command, State};
use serde_json::json;
use tonic::Status;

use super::view;
use crate::api::facts::{decide, fingerprint};
use crate::api::operator::OperatorService;
use crate::api::operator::names::{self, NameError};
use crate::api::operator::refusals::named;
use crate::api::operator::retention::effects::durability_warning;

/// Points or findings that one request names.
const MAX_NAMED: usize = 1000;
const MAX_REASON_CHARS: usize = 500;
const MAX_LISTED_VMS: usize = 100;
/// Characters of a finding's id that suffice.
const MIN_ID_PREFIX: usize = 8;

/// A mark or a dismissal whose names are resolved.
struct Decision {
    change: FindingChange,
    /// Equal for the requests of two operators who want the same, whatever their reasons are.
    identity: String,
    /// The points or findings that it changes.
    changed: usize,
    dry_run: bool,
    /// Whether it may end the doubt about data from which a VM was restored away.
    may_clear_old_data: bool,
}

impl OperatorService {
    pub async fn mark_points(
        &self,
        request: api::MarkRequest,
    ) -> Result<api::FindingEffects, Status> {
        let kind = match request.mark {
            api::MarkKind::Suspect => Some(MarkKind::Suspect),
            api::MarkKind::Clean => Some(MarkKind::Clean),
            api::MarkKind::Clear => None,
        };
        let reason = checked_reason(&request.reason, kind.is_some() && !request.dry_run)?;
        check_count(&request.point_ids, "recovery points")?;

        let state = self.read(State::clone);
        let points = request.point_ids.iter().map(|text| point_to_mark(&state, text, kind));
        let points = points.collect::<Result<BTreeSet<_>, _>>()?;
        let marked = state.all_marks().filter(|(_, mark)| points.contains(&mark.place.id));

        let decision = Decision {
            identity: format!("mark {} as {kind:?}", fingerprint(&format!("{points:?}"))),
            changed: if kind.is_some() { points.len() } else { marked.count() },
            change: FindingChange::Mark {
                points: points.into_iter().collect(),
                kind,
                by: self.caller.name.clone(),
                reason,
            },
            dry_run: request.dry_run,
            // A mark names the very points that it judges.
            may_clear_old_data: true,
        };
        Box::pin(self.carry_out_decision(&state, decision)).await
    }

    pub async fn dismiss_findings(
        &self,
        request: api::DismissRequest,
    ) -> Result<api::FindingEffects, Status> {
        let reason = checked_reason(&request.reason, !request.undo && !request.dry_run)?;

        let state = self.read(State::clone);
        let findings = selection(&state, &request)?;
        let selected = state.selected_findings(&findings).into_iter();
        let changing = selected.filter(|(_, finding)| finding.is_open() != request.undo);
        let ids = BTreeSet::from_iter(changing.map(|(_, finding)| &finding.id));

        let (action, change) = if request.undo {
            ("reopen", FindingChange::Reopen { findings })
        } else {
            ("dismiss", FindingChange::Dismiss { findings, by: self.caller.name.clone(), reason })
        };
        let identity = format!("{action} findings {}", fingerprint(&format!("{ids:?}")));

        let decision = Decision {
            change,
            identity,
            changed: ids.len(),
            dry_run: request.dry_run,
            may_clear_old_data: request.accept_infected,
        };
        Box::pin(self.carry_out_decision(&state, decision)).await
    }

    /// Points that a decision releases may expire at once, so it then counts as a deletion.
    async fn carry_out_decision(
        &self,
        before: &State,
        decision: Decision,
    ) -> Result<api::FindingEffects, Status> {
        let vms = concerned_vms(before, &decision.change);
        let replaced_marks = replaced_marks(before, &decision.change);
        let change = Change::Findings(Box::new(decision.change));
        let mut after = before.clone();
        after.apply(Command { at_ms: self.now(), change: change.clone() });

        let released_points = count_released(before, &after, &vms);
        let needs_approval = released_points > 0 && self.second_operator().is_some();
        let listed_vms = vms.iter().take(MAX_LISTED_VMS);
        let mut effects = api::FindingEffects {
            changed: decision.changed,
            vms: listed_vms.map(|vm| effect_on(&after, vm)).collect(),
            released_points,
            needs_approval,
            not_durable: None,
        };

        decide(|facts| {
            let shown =
                json!({ "decision": decision.identity, "releases_points": released_points > 0 });
            facts.topic("findings and marks").add("decision", "the request", &shown);

            let outcomes = facts.topic("last clean points");
            for vm in &effects.vms {
                let last_clean = vm.last_clean.as_ref().map(|point| &point.point_id);
                let shown = json!({ "open_findings": vm.open_findings, "last_clean": last_clean });
                outcomes.add(&vm.vm, &vm.vm_name, &shown);
            }

            let marks = facts.topic("replaced marks");
            for (point, mark) in &replaced_marks {
                marks.add(point, &format!("recovery point {point:.8}"), &json!({ "mark": mark }));
            }
        })?;
        if decision.dry_run || decision.changed == 0 {
            return Ok(effects);
        }

        if let Some(risk) = vms.iter().find_map(|vm| risk_of_old_data(before, &after, vm)) {
            risk.unless(decision.may_clear_old_data)?;
        }

        if released_points > 0 {
            self.propose_approved(change, &decision.identity).await?;
        } else {
            self.propose(change).await?;
        }
        effects.needs_approval = false;
        effects.not_durable = durability_warning(&self.leader.await_durability().await);
        Ok(effects)
    }
}

fn checked_reason(reason: &str, is_required: bool) -> Result<String, Status> {
    let reason = reason.trim();
    let problem = if reason.is_empty() && is_required {
        "give a reason, which stays with the decision and in the audit log".to_owned()
    } else if reason.chars().count() > MAX_REASON_CHARS || reason.contains(char::is_control) {
        format!("a reason is one line of at most {MAX_REASON_CHARS} characters")
    } else {
        return Ok(reason.to_owned());
    };

    Err(status(&BAD_REQUEST, problem))
}

fn check_count(ids: &[String], what: &str) -> Result<(), Status> {
    if (1..=MAX_NAMED).contains(&ids.len()) {
        return Ok(());
    }

    Err(status(&BAD_REQUEST, format!("name 1 to {MAX_NAMED} {what}, not {}", ids.len())))
}

/// A mark can be removed after its point has expired.
fn point_to_mark(state: &State, text: &str, kind: Option<MarkKind>) -> Result<PointId, Status> {
    if kind.is_none() {
        let marked = || state.all_marks().map(|(_, mark)| mark.place.id);
        let id = names::begun("recovery point", text, marked()).map_err(named)?;
        if let Some(id) = id.filter(|id| marked().any(|other| other == *id)) {
            return Ok(id);
        }
    }

    let point = names::point(state, text, "").map_err(named)?;
    let open_finding = state.findings_in(point).into_iter().find(|finding| finding.is_open());
    if let Some(finding) = open_finding.filter(|_| kind == Some(MarkKind::Clean)) {
        let message = format!(
            "recovery point {} is not clean: it has {}. If that is harmless, dismiss it with \
             `outrider scan dismiss {} --reason TEXT`",
            point.id,
            finding.title(),
            finding.id
        );
        return Err(status(&FINDING_REFUSED, message));
    }
    Ok(point.id)
}

fn selection(state: &State, request: &api::DismissRequest) -> Result<FindingSelection, Status> {
    if request.rule.is_empty() && request.vm.is_empty() {
        check_count(&request.finding_ids, "findings, or a rule")?;

        let ids = request.finding_ids.iter().map(|text| finding_id(state, text));
        return Ok(FindingSelection::Listed(ids.collect::<Result<_, _>>()?));
    }
    if request.rule.is_empty() || !request.finding_ids.is_empty() {
        return Err(status(&BAD_REQUEST, "name findings, or a rule with or without a VM"));
    }

    let vm = match request.vm.as_str() {
        "" => None,
        name => Some(names::vm_with_points(state, name).map_err(named)?),
    };
    let rule = request.rule.clone();
    let selection = FindingSelection::OfRule { rule, vm, revision: state.findings.revision() };

    if state.selected_findings(&selection).is_empty() {
        return Err(unknown(&format!("of rule {:?}", request.rule)));
    }
    Ok(selection)
}

fn finding_id(state: &State, text: &str) -> Result<FindingId, Status> {
    let prefix = text.to_lowercase();
    let ids = state.all_findings().map(|(_, finding)| &finding.id);
    let fitting =
        ids.filter(|id| prefix.len() >= MIN_ID_PREFIX && id.as_str().starts_with(&prefix));

    match Vec::from_iter(fitting.take(2)).as_slice() {
        [] => Err(unknown(&format!("{text:?}"))),
        [id] => Ok((*id).clone()),
        several => {
            let ids = several.iter().map(ToString::to_string).collect();
            Err(named(NameError::Ambiguous { what: "finding", name: prefix, ids }))
        }
    }
}

fn unknown(finding: &str) -> Status {
    let message =
        format!("no finding {finding} is known; list them with `outrider scan findings --all`");

    status(&FINDING_REFUSED, message)
}

/// The VMs whose findings or marks a change concerns.
pub(in crate::api::operator) fn concerned_vms(
    state: &State,
    change: &FindingChange,
) -> BTreeSet<VmKey> {
    match change {
        FindingChange::Record(_) => BTreeSet::new(),
        FindingChange::Mark { points, .. } => {
            let listed = points.iter().filter_map(|id| state.points.get(id));
            let marks = state.all_marks().filter(|(_, mark)| points.contains(&mark.place.id));

            listed.map(|point| &point.vm).chain(marks.map(|(vm, _)| vm)).cloned().collect()
        }
        FindingChange::Dismiss { findings, .. } | FindingChange::Reopen { findings } => {
            state.selected_findings(findings).into_iter().map(|(vm, _)| vm.clone()).collect()
        }
    }
}

/// The id of each point that a change marks, and its present mark in words.
fn replaced_marks(state: &State, change: &FindingChange) -> Vec<(String, Option<String>)> {
    let FindingChange::Mark { points, .. } = change else { return Vec::new() };
    let marks = BTreeMap::from_iter(state.all_marks().map(|(_, mark)| (mark.place.id, mark)));

    let present_mark = |point: &PointId| {
        let words = marks.get(point).map(|mark| {
            let kind = if mark.kind == MarkKind::Clean { "clean" } else { "suspect" };
            format!("{kind}, by {}: {}", mark.by, mark.reason)
        });
        (point.to_string(), words)
    };
    points.iter().map(present_mark).collect()
}

fn effect_on(state: &State, vm: &VmKey) -> api::VmFindingEffect {
    let clean = state.last_clean_point(vm, u64::MAX).ok().map(|clean| clean.point);

    api::VmFindingEffect {
        vm: vm.to_string(),
        vm_name: view::vm_name(state, vm),
        open_findings: state.findings_of(vm).filter(|finding| finding.is_open()).count(),
        last_clean: clean.map(|point| view::point_of_finding(state, point.id, point.taken_ms)),
    }
}

/// An operator who has repaired a VM has taken its finding for real. Without the finding, the points
/// and copies that still have it would be restored like any other.
fn risk_of_old_data(before: &State, after: &State, vm: &VmKey) -> Option<Risk> {
    if before.infection_of_disks(vm).is_some() {
        return None;
    }

    let ways_back = before.points.ways_back().filter(|point| point.vm == *vm);
    let points = before.points.of(vm).chain(ways_back);
    let freed_points =
        points.filter(|point| before.is_tainted(point) && !after.is_tainted(point)).count();

    let copies = before.repositories().flat_map(|repository| repository.copies.of(vm));
    let freed_copies = copies
        .filter(|(_, copy)| !copy.deleted)
        .filter(|(id, copy)| {
            before.is_copy_tainted(**id, copy) && !after.is_copy_tainted(**id, copy)
        })
        .count();

    let harm = format!(
        "VM {:?} no longer has the finding, but {freed_points} of its recovery points and ways \
         back and {freed_copies} of its off-site copies have or follow it, and could then be \
         restored without a warning. Wait until they are gone, or mark the first of them as \
         suspect",
        view::vm_name(before, vm)
    );
    (freed_points + freed_copies > 0).then(|| Risk::new(harm, "--accept-infected"))
}

/// The points that were kept, here or on a target, and that retention may take afterwards.
fn count_released(before: &State, after: &State, vms: &BTreeSet<VmKey>) -> usize {
    let mut released = BTreeSet::new();
    let mut compare = |kept: BTreeMap<PointId, CleanReason>, still_kept: BTreeMap<_, _>| {
        released.extend(kept.into_keys().filter(|id| !still_kept.contains_key(id)));
    };

    for vm in vms {
        compare(before.points_kept_for_findings(vm), after.points_kept_for_findings(vm));
    }
    for repository in before.repositories() {
        compare(before.last_clean_copies(repository), after.last_clean_copies(repository));
    }
    released.len()
}
