//! Reports: which VMs were protected and verified, and statistics of their backups.

mod history;
mod statistics;
mod trends;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use history::{ProtectionHistory, VmHistory};
use outrider_api::general::ListFormat;
use outrider_api::reports::{ProtectionReport, ReportDay, ReportQuery, VmProtection};
use outrider_api::verification::{SignedReport, VerificationReportQuery};
use outrider_proto::error_code::INTERNAL;
use outrider_proto::rpc;
use outrider_proto::rpc::verifications_server::Verifications;
use outrider_settings::role::UserRole::Viewer;

use crate::error::{ApiError, ApiResult};
use crate::http::call::{Call, MAX_PAGE_SIZE};
use crate::http::output::JsonOrCsv;
use crate::http::route::Route;
use crate::http::spreadsheet::{self, Spreadsheet};

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
const DEFAULT_DAYS: u64 = 30;
const MAX_DAYS: u64 = 366;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            "/report",
            "which VMs were protected throughout the last days, and which passed a test restore",
            protection,
        )
        .role(Viewer)
        .cached()
        .example("days=90&format=csv"),
        Route::get(
            "/trends",
            "how many VMs were protected over time, and the ages of their newest recovery points",
            trends::show,
        )
        .role(Viewer)
        .cached(),
        Route::get(
            "/statistics",
            "backups of a VM, a group or all VMs: by day, by month, and in total",
            statistics::show,
        )
        .role(Viewer)
        .cached(),
        Route::get(
            "/verification-report",
            "the signed report on verifications and measured restore times",
            verification,
        )
        .role(Viewer)
        .unscoped()
        .leader_only()
        .grpc(&["Verifications.VerificationReport"]),
    ]
}

async fn protection(call: Call, query: ReportQuery) -> ApiResult<JsonOrCsv<ProtectionReport>> {
    let days = query.days.unwrap_or(DEFAULT_DAYS);
    if !(1..=MAX_DAYS).contains(&days) {
        return Err(ApiError::bad_request(format!(
            "a report is on 1 to {MAX_DAYS} days, not {days}"
        )));
    }
    let to = call.console.now_ms();
    let from = to.saturating_sub(days * DAY_MS);
    let visible = call.visible().await?;
    let judged = visible.vms().filter_map(|(key, vm, found)| Some((key, vm, found?)));
    let history = ProtectionHistory::of(&visible.state, judged, from, to);
    if query.format == ListFormat::Csv {
        return Ok(JsonOrCsv::Csv(to_spreadsheet(history.records, to)));
    }
    let count = |fits: fn(&VmHistory) -> bool| history.records.iter().filter(|vm| fits(vm)).count();
    let days = history.days.iter().map(|day| ReportDay {
        unix_ms: day.from_ms,
        succeeded: day.succeeded,
        failed: day.failed,
    });
    Ok(JsonOrCsv::Json(ProtectionReport {
        from_unix_ms: history.from_ms,
        to_unix_ms: to,
        asked_from_unix_ms: from,
        total: history.records.len(),
        scheduled: count(|vm| vm.throughout.is_some()),
        throughout: count(|vm| vm.throughout == Some(true)),
        since_first_backup: count(|vm| vm.since_ms.is_some()),
        proven: count(|vm| vm.throughout.is_some() && vm.proven_ms.is_some()),
        days: days.collect(),
        vms: history.records.into_iter().take(MAX_PAGE_SIZE).map(to_answer).collect(),
    }))
}

async fn verification(
    call: Call,
    VerificationReportQuery { group }: VerificationReportQuery,
) -> ApiResult<SignedReport> {
    let signed = call
        .operator()
        .verification_report(call.request(rpc::VerificationReportRequest { group }))
        .await?
        .into_inner();
    let report = serde_json::from_str(&signed.report)
        .map_err(|error| ApiError::new(&INTERNAL, error.to_string()))?;
    Ok(SignedReport {
        report,
        signed_text: signed.report,
        signature: BASE64_STANDARD.encode(signed.signature),
        key: BASE64_STANDARD.encode(signed.public_key),
    })
}

fn to_answer(vm: VmHistory) -> VmProtection {
    VmProtection {
        vm: vm.vm.to_string(),
        name: vm.name,
        group: vm.group,
        host: vm.host,
        condition: vm.condition.as_str().to_owned(),
        condition_severity: vm.severity.as_str().to_owned(),
        points: vm.points,
        newest_unix_ms: vm.newest_ms,
        succeeded: vm.succeeded,
        failed: vm.failed,
        longest_gap_ms: vm.longest_gap_ms,
        had_gap: Some(vm.had_gap),
        throughout: vm.throughout,
        protected_since_unix_ms: vm.since_ms,
        proven_unix_ms: vm.proven_ms,
        proof_failed: vm.proof_failed,
    }
}

fn to_spreadsheet(vms: Vec<VmHistory>, now_ms: u64) -> Spreadsheet {
    let headers = [
        "VM",
        "Id",
        "Group",
        "Host",
        "Condition now",
        "Protected throughout",
        "Longest gap (hours)",
        "Backups completed",
        "Backups failed",
        "Recovery points",
        "Newest recovery point (UTC)",
        "Proven restorable (UTC)",
        "Last test restore failed because",
    ];
    let row = |vm: VmHistory| {
        let throughout = match (vm.throughout, vm.since_ms) {
            (_, Some(_)) => "no, only since its first backup",
            (Some(true), _) => "yes",
            (Some(false), _) => "no",
            (None, _) => "not scheduled",
        };
        [
            vm.name,
            vm.vm.to_string(),
            vm.group,
            vm.host,
            vm.condition.as_str().to_owned(),
            throughout.to_owned(),
            vm.longest_gap_ms.div_ceil(HOUR_MS).to_string(),
            vm.succeeded.to_string(),
            vm.failed.to_string(),
            vm.points.to_string(),
            spreadsheet::time(vm.newest_ms),
            spreadsheet::time(vm.proven_ms),
            vm.proof_failed,
        ]
    };
    Spreadsheet::new("report", now_ms, headers, vms.into_iter().map(row))
}
