//! Findings, results of scans and marks as operators see them.

use outrider_api as api;
use outrider_proto::ids::{PointId, VmKey};
use outrider_state::State;
use outrider_state::findings::{Finding, Mark, MarkKind, ScanResult};
use outrider_state::points::Point;

/// The names and hashes of a guest's files are only for the roles that may list them.
pub(in crate::api::operator) fn finding(
    state: &State,
    vm: &VmKey,
    finding: &Finding,
    shows_paths: bool,
) -> api::Finding {
    let file = finding.file.as_ref().filter(|_| shows_paths);
    let (first, last) = (finding.first(), finding.last());

    api::Finding {
        finding_id: finding.id.to_string(),
        vm: vm.to_string(),
        vm_name: vm_name(state, vm),
        rule: finding.rule.clone(),
        rule_sets: finding.rule_sets.iter().map(|rules| rules.name.clone()).collect(),
        rules_digests: finding.rule_sets.iter().map(|rules| rules.digest.clone()).collect(),
        path: file.map(|file| file.display.clone()).unwrap_or_default(),
        is_unlisted: finding.file.is_none(),
        size_bytes: finding.size_bytes,
        sha256: file.map(|_| finding.sha256.clone()).unwrap_or_default(),
        first_point: point_of_finding(state, first.id, first.taken_ms),
        last_point: point_of_finding(state, last.id, last.taken_ms),
        noticed_unix_ms: finding.noticed_ms,
        dismissal: finding.dismissal.as_ref().map(|dismissal| api::FindingDismissal {
            by: dismissal.by.clone(),
            reason: dismissal.reason.clone(),
            unix_ms: dismissal.at_ms,
        }),
    }
}

pub(super) fn point_of_finding(state: &State, id: PointId, taken_ms: u64) -> api::FindingPoint {
    api::FindingPoint {
        point_id: id.to_string(),
        taken_unix_ms: taken_ms,
        is_listed: state.points.contains_key(&id),
    }
}

pub(super) fn vm_name(state: &State, vm: &VmKey) -> String {
    let listed = state.vms.get(vm).map(|vm| vm.name.clone());
    let former = || state.points.of(vm).next().map(|point| point.vm_name.clone());

    listed.or_else(former).unwrap_or_else(|| vm.to_string())
}

pub(in crate::api::operator) fn scan_results(
    state: &State,
    point: &Point,
    shows_paths: bool,
) -> Vec<api::PointScanResult> {
    let view = |result: &ScanResult| {
        let parts = if shows_paths { state.unread_in(point, result) } else { &[] };
        let unread = parts.iter().map(|part| api::UnscannedPart {
            path: part.place.display.clone(),
            reason: part.reason.clone(),
        });

        api::PointScanResult {
            rules: result.rules.name.clone(),
            rules_digest: result.rules.digest.clone(),
            scanned_unix_ms: result.at_ms,
            matches: result.match_count,
            files: result.coverage.files,
            bytes: result.coverage.bytes,
            unread_volumes: result.coverage.unread_volumes,
            unread_files: result.coverage.unread_files,
            unread: unread.collect(),
        }
    };

    state.scan_results(&point.id).iter().map(view).collect()
}

pub(in crate::api::operator) fn mark(mark: &Mark) -> api::PointMark {
    let kind = match mark.kind {
        MarkKind::Suspect => api::MarkKind::Suspect,
        MarkKind::Clean => api::MarkKind::Clean,
    };

    api::PointMark {
        mark: kind,
        by: mark.by.clone(),
        reason: mark.reason.clone(),
        unix_ms: mark.at_ms,
    }
}
