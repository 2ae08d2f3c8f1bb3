//! A scan, as the list of jobs shows it.

use outrider_api as api;
use outrider_control::scans::ScanActivity;
use outrider_proto::error_code::{RULES_REFUSED, SCAN_INCOMPLETE};
use outrider_state::State;
use outrider_state::jobs::JobEnd;
use outrider_state::scans::{Scan, VmScan};

use crate::leader::JobOutlook;

pub(in crate::api::operator) fn view(state: &State, outlook: &JobOutlook, scan: &Scan) -> api::Job {
    let idle = ScanActivity::default();
    let activity = outlook.scans.get(&scan.id).filter(|_| scan.end.is_none()).unwrap_or(&idle);
    let mut counts = counts(&scan.vms);
    for progress in activity.coordinators.values() {
        counts.scanned_files = counts.scanned_files.saturating_add(progress.files);
        counts.scanned_bytes = counts.scanned_bytes.saturating_add(progress.bytes);
    }

    let warnings = warnings(scan, &counts);
    let is_running = !activity.coordinators.is_empty();
    let (stage, reason) = match &scan.end {
        None if is_running => ("running", String::new()),
        None => ("pending", waiting_reason(outlook, activity)),
        Some(end) => (end_name(end.end, &warnings), end.reason.clone()),
    };
    let has_failed = scan.end.as_ref().is_some_and(|end| end.end == JobEnd::Failed);
    let code = if counts.done_points == counts.points { &SCAN_INCOMPLETE } else { &RULES_REFUSED };
    let code = has_failed.then_some(code);

    let host = Vec::from_iter(activity.coordinators.keys().map(String::as_str)).join(", ");
    let vm = scan.single_vm();
    let point = vm.and_then(|part| part.points.first().filter(|_| part.points.len() == 1));
    let listed_point = point.and_then(|id| state.points.get(id));

    api::Job {
        job_id: scan.id.to_string(),
        job_type: api::JobType::Scan,
        kind: api::JobType::Scan.as_str().to_owned(),
        vm: vm.map(|part| part.vm.to_string()).unwrap_or_default(),
        vm_name: vm.map(|part| part.vm_name.clone()).unwrap_or_default(),
        target_name: if vm.is_some() { String::new() } else { scan.group.clone() },
        state: stage.to_owned(),
        phase: if is_running { "scanning".to_owned() } else { String::new() },
        reason,
        assigned_host: if is_running { host.clone() } else { former_coordinators(scan) },
        host,
        stats: Some(api::BackupStats { read_bytes: counts.scanned_bytes, ..Default::default() }),
        read_bytes: counts.scanned_bytes,
        created_unix_ms: scan.created_ms,
        ended_unix_ms: scan.end.as_ref().map_or(0, |end| end.at_ms),
        host_clean: true,
        point_id: point.map(ToString::to_string).unwrap_or_default(),
        point_taken_unix_ms: listed_point.map_or(0, |point| point.taken_ms),
        point_exists: listed_point.is_some(),
        warnings,
        error_code: code.map(|code| code.code.to_owned()).unwrap_or_default(),
        error_remedy: code.map(|code| code.remedy.to_owned()).unwrap_or_default(),
        why: scan.by.as_ref().map_or_else(
            || format!("protection group {:?} scans each new recovery point", scan.group),
            |operator| format!("requested by {operator}"),
        ),
        scan: Some(api::ScanSummary {
            rules: scan.rules.name.clone(),
            rules_digest: scan.rules.digest.clone(),
            is_automatic: scan.is_automatic(),
            vms: scan.vms.len(),
            counts,
        }),
        ..api::Job::default()
    }
}

pub(super) fn counts<'s>(parts: impl IntoIterator<Item = &'s VmScan>) -> api::ScanCounts {
    let mut counts = api::ScanCounts::default();

    for VmScan { points, progress, .. } in parts {
        counts.points += points.len() as u64;
        counts.done_points += progress.done as u64;
        counts.reused_points += progress.reused;
        counts.unread_points += progress.unread.len() as u64;
        counts.partly_read_points += progress.partly_read;
        counts.infected_points += progress.infected;
        counts.scanned_files = counts.scanned_files.saturating_add(progress.scanned_files);
        counts.scanned_bytes = counts.scanned_bytes.saturating_add(progress.scanned_bytes);
    }
    counts
}

fn end_name(end: JobEnd, warnings: &[String]) -> &'static str {
    match end {
        JobEnd::Completed if warnings.is_empty() => "completed",
        JobEnd::Completed => "completed with warnings",
        JobEnd::Failed => "failed",
        JobEnd::Cancelled => "cancelled",
    }
}

fn waiting_reason(outlook: &JobOutlook, activity: &ScanActivity) -> String {
    if let Some(failure) = &activity.failure {
        return format!("will retry: {failure}");
    }

    let is_busy = outlook.scans.values().any(|other| !other.coordinators.is_empty());
    if is_busy { "waits for other scans".to_owned() } else { String::new() }
}

fn warnings(scan: &Scan, counts: &api::ScanCounts) -> Vec<String> {
    let api::ScanCounts { points, infected_points, partly_read_points, .. } = counts;
    let details = format!("`outrider scan show {}` has the details", scan.id);
    let mut warnings = Vec::new();

    if *infected_points > 0 {
        warnings
            .push(format!("findings in {infected_points} of {points} recovery points; {details}"));
    }
    if *partly_read_points > 0 {
        warnings.push(format!(
            "{partly_read_points} of {points} recovery points were read only in part; {details}"
        ));
    }
    if !scan.skipped.is_empty() {
        let count = scan.skipped.len();
        warnings.push(format!("{count} of the group's members had nothing to scan; {details}"));
    }
    warnings
}

fn former_coordinators(scan: &Scan) -> String {
    let names = scan.vms.iter().flat_map(|part| &part.progress.coordinators).map(String::as_str);

    Vec::from_iter(std::collections::BTreeSet::from_iter(names)).join(", ")
}
