//! Plans and starts rollbacks.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    api::rollback_calls!(Route)
}

async fn plan(call: Call, request: api::RollbackRequest) -> ApiResult<api::RestorePlanAnswer> {
    Ok(call.operator().plan_rollback(request, call.has_flag(api::SKIP_PREVIEW)).await?)
}

async fn start(call: Call, request: api::RollbackRequest) -> ApiResult<api::JobAnswer> {
    Ok(call.operator().roll_back(request).await?)
}

async fn plan_bulk(
    call: Call,
    request: api::BulkRollbackRequest,
) -> ApiResult<api::BulkRestorePlanAnswer> {
    Ok(call.operator().plan_rollbacks(request, call.has_flag(api::SKIP_PREVIEW)).await?)
}

async fn start_bulk(
    call: Call,
    request: api::BulkRollbackRequest,
) -> ApiResult<api::StartedRestores> {
    Ok(call.operator().start_rollbacks(request).await?)
}
