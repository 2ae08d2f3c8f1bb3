//! What a scan has found, and what it could not read.

use std::collections::{BTreeMap, BTreeSet};

use outrider_api as api;
use outrider_proto::error_code::UNKNOWN_JOB;
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::status::status;
use outrider_state::State;
use outrider_state::findings::Finding;
use outrider_state::jobs::JobEnd;
use outrider_state::scans::{Scan, VmScan};
use tonic::Status;

use super::job;
use crate::api::operator::refusals::named;
use crate::api::operator::{OperatorService, findings, names};

/// Of each list of a report.
const MAX_LISTED: usize = 1000;
const UNLISTED_REASON: &str = "further volumes, directories or files, which are not listed";

impl OperatorService {
    /// `shows_paths`: the caller may list the files of guests.
    pub fn show_scan(&self, id: &str, shows_paths: bool) -> Result<api::ScanReport, Status> {
        let outlook = self.leader.outlook();

        self.read_copy(|state| {
            let scan = names::job(state, id).map_err(named)?.and_then(|id| state.scans.get(id));
            let scan = scan.ok_or_else(|| {
                let message =
                    format!("no scan {id:?} is known; list them with `outrider scan list`");
                status(&UNKNOWN_JOB, message)
            })?;

            Ok(report(state, scan, job::view(state, &outlook, scan), shows_paths))
        })
    }
}

fn report(state: &State, scan: &Scan, job: api::Job, shows_paths: bool) -> api::ScanReport {
    let mut report = api::ScanReport { job, ..api::ScanReport::default() };
    let mut parts = Vec::new();
    let mut has_lost_findings = false;

    for part in &scan.vms {
        let vm = present_vm(state, part);
        let found = findings_of(state, vm, part, &scan.rules.digest);
        has_lost_findings |= part.progress.infected > 0 && found.is_empty();

        let (open, dismissed): (Vec<_>, Vec<_>) = found.into_iter().partition(|own| own.is_open());
        let listed = open.iter().take(MAX_LISTED - report.findings.len());
        report
            .findings
            .extend(listed.map(|own| findings::view::finding(state, vm, own, shows_paths)));
        report.finding_count += open.len();
        report.dismissed_count += dismissed.len();

        report.unread.extend(gaps(state, part, &scan.rules.digest, shows_paths));
        parts.push((part, vm, open.len()));
    }

    report.unread_count = report.unread.len();
    report.unread.sort_by_key(|gap| !gap.is_whole_point);
    report.unread.truncate(MAX_LISTED);

    parts.sort_by_key(|(part, _, finding_count)| (*finding_count == 0, &part.vm_name));
    for (part, vm, finding_count) in parts.into_iter().take(MAX_LISTED) {
        report.vms.push(scanned_vm(state, vm, part, finding_count, shows_paths));
    }

    report.skipped.extend(scan.skipped.iter().map(|skipped| api::SkippedVm {
        vm: skipped.vm.to_string(),
        name: skipped.vm_name.clone(),
        reason: skipped.reason.clone(),
    }));
    report.is_clean = scan.end.as_ref().is_some_and(|end| end.end == JobEnd::Completed)
        && job::counts(&scan.vms).partly_read_points == 0
        && report.skipped.is_empty()
        && report.finding_count == 0
        && !has_lost_findings;
    report
}

/// The points may have passed to another instance since the scan began.
fn present_vm<'s>(state: &'s State, part: &'s VmScan) -> &'s VmKey {
    let point = part.points.iter().rev().find_map(|id| state.points.get(id));

    point.map_or(&part.vm, |point| &point.vm)
}

/// Those of these rules in the points that are read, the earliest first.
fn findings_of<'s>(state: &'s State, vm: &VmKey, part: &VmScan, digest: &str) -> Vec<&'s Finding> {
    let read_points = BTreeSet::from_iter(part.read_points());
    let has_matches =
        |id: &&PointId| state.scan_result(id, digest).is_none_or(|result| result.match_count > 0);
    let listed_points =
        read_points.iter().filter(has_matches).filter_map(|id| state.points.get(id));
    let present = listed_points.flat_map(|point| state.findings_in(point));
    let present_ids = BTreeSet::from_iter(present.map(|finding| &finding.id));

    let is_found = |finding: &&Finding| {
        finding.is_of_rules(digest)
            && (present_ids.contains(&finding.id)
                || read_points.contains(&finding.first().id)
                || read_points.contains(&finding.last().id))
    };
    let mut found = Vec::from_iter(state.findings_of(vm).filter(is_found));
    found.sort_by_key(|finding| (finding.first().taken_ms, &finding.file, &finding.rule));
    found
}

/// A gap that several points share is listed once.
fn gaps(state: &State, part: &VmScan, digest: &str, shows_paths: bool) -> Vec<api::ScanGap> {
    let mut gaps = BTreeMap::new();
    let mut add = |point: PointId, path: Option<&str>, reason: &str| {
        let key = (path.map(str::to_owned), reason.to_owned());
        let gap = gaps.entry(key).or_insert_with(|| api::ScanGap {
            vm: part.vm.to_string(),
            vm_name: part.vm_name.clone(),
            is_whole_point: path.is_none(),
            path: path.filter(|_| shows_paths).unwrap_or_default().to_owned(),
            reason: reason.to_owned(),
            point_id: point.to_string(),
            point_count: 0,
        });
        gap.point_count += 1;
    };

    for (point, reason) in &part.progress.unread {
        add(*point, None, reason);
    }
    for point in part.read_points().filter_map(|id| state.points.get(&id)) {
        let Some(result) = state.scan_result(&point.id, digest) else { continue };
        let listed = state.unread_in(point, result);

        for unread in listed {
            add(point.id, Some(&unread.place.display), &unread.reason);
        }
        if result.unread_count() > listed.len() as u64 {
            add(point.id, Some(""), UNLISTED_REASON);
        }
    }
    gaps.into_values().collect()
}

fn scanned_vm(
    state: &State,
    vm: &VmKey,
    part: &VmScan,
    open_findings: usize,
    shows_paths: bool,
) -> api::ScannedVm {
    let mut scanned = api::ScannedVm {
        vm: vm.to_string(),
        vm_name: part.vm_name.clone(),
        counts: job::counts([part]),
        coordinators: part.progress.coordinators.iter().cloned().collect(),
        open_findings,
        ..api::ScannedVm::default()
    };

    match state.last_clean_point(vm, u64::MAX) {
        Ok(clean) => {
            scanned.last_clean = Some(api::FindingPoint {
                point_id: clean.point.id.to_string(),
                taken_unix_ms: clean.point.taken_ms,
                is_listed: true,
            });
            // The first note only names the point.
            scanned.last_clean_notes = clean.notes(state, shows_paths);
        }
        Err(unknown) => scanned.last_clean_unknown = unknown.to_string(),
    }
    scanned
}
