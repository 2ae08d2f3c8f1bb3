//! What scans have found, and the marks on recovery points.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::finding_calls!(Route)
}

async fn list(call: Call, query: api::FindingQuery) -> ApiResult<api::FindingPage> {
    Ok(call.operator().list_findings(&query)?)
}

async fn dismiss(call: Call, request: api::DismissRequest) -> ApiResult<api::FindingEffects> {
    Ok(call.operator().dismiss_findings(request).await?)
}

async fn mark(call: Call, request: api::MarkRequest) -> ApiResult<api::FindingEffects> {
    Ok(call.operator().mark_points(request).await?)
}

async fn last_clean(call: Call) -> ApiResult<api::LastCleanAnswer> {
    Ok(call.operator().show_last_clean(&call.parameter("vm"))?)
}
