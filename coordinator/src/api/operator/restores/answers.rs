//! Describes a plan in the shapes that clients know. Pure.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use outrider_api::{self as api, PlannedState};
use outrider_control::restores::{PlannedVm, Step, disk_bytes, outline};
use outrider_proto::ids::VmKey;
use outrider_state::State;
use outrider_state::jobs::{Job, JobEnd, JobStage, RestorePurpose, Work};

use super::planning::Planned;
use crate::api::operator::points::view::recovery_point;

/// Number of earlier restores that are used to estimate the duration.
const RATE_SAMPLE_JOBS: usize = 20;

/// One VM of a plan. `choice_remarks` say how its point was chosen.
pub(super) fn row(state: &State, vm: &PlannedVm, choice_remarks: &[String]) -> api::PlannedRestore {
    let PlannedVm { intent, findings, .. } = vm;
    let name_of = |key: &VmKey| state.vms.get(key).map(|vm| vm.name.clone());

    let step = match vm.step {
        Step::Restore => PlannedState::Restore,
        Step::UnderWay(_) => PlannedState::UnderWay,
        Step::There(_) => PlannedState::There,
        Step::Blocked => PlannedState::Blocked,
    };
    let replaces = match &intent.purpose {
        RestorePurpose::Replace(key) if vm.restore.is_some() && !intent.spec.is_rollback() => {
            name_of(key)
        }
        _ => None,
    };
    let first_place = vm.restore.as_ref().and_then(|restore| restore.options.disk_places.first());

    let warnings = [&findings.warnings[..], choice_remarks].concat();
    let flags = findings.risks.iter().map(|risk| api::option_key(risk.option));
    let risk_options = BTreeSet::from_iter(flags);

    let mut outline = vm.restore.as_ref().and_then(|restore| outline(state, restore));
    if let Some(way_back) = outline.as_mut().and_then(|outline| outline.way_back.as_mut()) {
        way_back.expected_bytes = vm.way_back_bytes;
    }

    api::PlannedRestore {
        vm_name: name_of(&intent.instance).unwrap_or_else(|| intent.point.vm_name.clone()),
        vm: intent.instance.to_string(),
        state: step,
        point: Some(recovery_point(state, &intent.point)),
        host: vm.host.clone(),
        name: intent.name.clone(),
        folder: intent.spec.folder.clone(),
        volume: first_place.map(|place| place.volume.clone()).unwrap_or_default(),
        replaces: replaces.unwrap_or_default(),
        disk_bytes: disk_bytes(&intent.point),
        needed_bytes: vm.needed_bytes,
        order: intent.spec.order,
        delay_ms: intent.spec.delay_ms,
        obstacles: findings.obstacles.clone(),
        risk_options: Vec::from_iter(risk_options),
        remedies: findings.remedies.clone(),
        // Released clients show only the remarks.
        remarks: [&warnings[..], &findings.remarks[..]].concat(),
        warnings,
        outline,
        job: None,
        effects: None,
        unchecked: String::new(),
    }
}

pub(super) fn left_out(row: api::PlannedRestore, reason: String) -> api::PlannedRestore {
    api::PlannedRestore { state: PlannedState::LeftOut, remarks: vec![reason], ..row }
}

pub(super) fn mark_started(row: &mut api::PlannedRestore, job: api::Job) {
    row.state = PlannedState::Started;
    row.job = Some(job);
}

pub(super) fn mark_blocked(
    row: &mut api::PlannedRestore,
    obstacles: impl IntoIterator<Item = String>,
) {
    row.state = PlannedState::Blocked;
    row.obstacles.extend(obstacles);
}

/// The rows come in the order of the restores.
pub(super) fn of_many_vms(
    planned: Planned,
    mut rows: Vec<api::PlannedRestore>,
) -> api::BulkRestorePlan {
    rows.extend(planned.request.unresolved);
    rows.extend(planned.request.left_out);
    rows.sort_by_cached_key(|row| (row.order.unwrap_or(u32::MAX), row.name.clone()));

    api::BulkRestorePlan { restores: rows, volumes: planned.plan.volumes }
}

pub(super) fn of_one_vm(state: &State, mut row: api::PlannedRestore) -> api::RestorePlan {
    // This shape has no state, so a job that restores the VM already counts as an obstacle.
    if row.state == PlannedState::UnderWay {
        row.obstacles.append(&mut row.remarks);
    }

    let rate = bytes_per_second(state).filter(|_| row.obstacles.is_empty());
    let expected_ms = match &row.outline {
        Some(outline) if outline.intent == "rollback" => {
            outline.estimate.map_or(0, |estimate| estimate.downtime_ms)
        }
        _ => rate.map_or(0, |rate| row.disk_bytes.saturating_mul(1000) / rate.max(1)),
    };

    api::RestorePlan {
        expected_ms,
        point: row.point,
        host: row.host,
        name: row.name,
        folder: row.folder,
        replaces: row.replaces,
        disk_bytes: row.disk_bytes,
        obstacles: row.obstacles,
        risk_options: row.risk_options,
        remedies: row.remedies,
        remarks: row.remarks,
        warnings: row.warnings,
        outline: row.outline,
        effects: row.effects,
        unchecked: row.unchecked,
    }
}

/// The rate at which the latest restores have written their disks.
fn bytes_per_second(state: &State) -> Option<u64> {
    let mut restores =
        Vec::from_iter(state.jobs.iter().filter_map(|job| Some((completed_ms(job)?, job))));
    restores.sort_by_key(|(ended_ms, _)| Reverse(*ended_ms));

    let mut bytes = 0_u64;
    let mut millis = 0_u64;
    for (ended_ms, job) in restores.into_iter().take(RATE_SAMPLE_JOBS) {
        let Work::Restore(restore) = &job.work else { continue };
        let Some(point) = state.points.get(&restore.point) else { continue };
        let started_ms = job.attempts.last().map_or(ended_ms, |attempt| attempt.started_ms);

        bytes = bytes.saturating_add(disk_bytes(point));
        millis += ended_ms.saturating_sub(started_ms);
    }
    bytes.saturating_mul(1000).checked_div(millis)
}

/// When a restore completed, Unix milliseconds.
fn completed_ms(job: &Job) -> Option<u64> {
    match job.stage {
        JobStage::Ended { at_ms, end: JobEnd::Completed } if job.work.kind().writes_disks() => {
            Some(at_ms)
        }
        _ => None,
    }
}
