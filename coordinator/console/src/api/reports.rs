//! Reports: which VMs were protected and verified, and statistics of their backups.

mod protection;
mod statistics;
mod trends;

use outrider_api as api;
use outrider_proto::time::{DAY_MS, HOUR_MS};

use self::protection::show as protection;
use self::statistics::show as statistics;
use self::trends::show as trends;
use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    api::report_calls!(Route)
}

async fn verification(
    call: Call,
    query: api::VerificationReportQuery,
) -> ApiResult<api::SignedReport> {
    Ok(call.operator().verification_report(query).await?)
}
