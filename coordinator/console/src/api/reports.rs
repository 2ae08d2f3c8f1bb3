//! Reports: which VMs were protected and verified, and statistics of their backups.

mod protection;
mod statistics;
mod trends;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_api::verification::{SignedReport, VerificationReportQuery};
use outrider_proto::error_code::INTERNAL;
use outrider_proto::rpc;
use outrider_proto::rpc::verifications_server::Verifications;
use outrider_settings::role::UserRole::Viewer;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get(
            "/report",
            "policies, gaps, copies, restores and changes in a period or a past month",
            protection::show,
        )
        .role(Viewer)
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
