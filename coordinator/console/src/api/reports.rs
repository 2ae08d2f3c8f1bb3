//! Reports: which VMs were protected and verified, and statistics of their backups.

mod protection;
mod statistics;
mod trends;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use outrider_api::verification::{SignedReport, VerificationReportQuery};
use outrider_proto::error_code::INTERNAL;
use outrider_proto::rpc;
use outrider_proto::time::{DAY_MS, HOUR_MS};

use self::protection::show as protection;
use self::statistics::show as statistics;
use self::trends::show as trends;
use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::report_calls!(Route)
}

async fn verification(
    call: Call,
    VerificationReportQuery { group }: VerificationReportQuery,
) -> ApiResult<SignedReport> {
    let signed =
        call.operator().verification_report(rpc::VerificationReportRequest { group }).await?;
    let report = serde_json::from_str(&signed.report)
        .map_err(|error| ApiError::new(&INTERNAL, error.to_string()))?;
    Ok(SignedReport {
        report,
        signed_text: signed.report,
        signature: BASE64_STANDARD.encode(signed.signature),
        key: BASE64_STANDARD.encode(signed.public_key),
    })
}
