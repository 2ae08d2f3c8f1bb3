//! Plans and starts restores of VMs.

pub(super) mod files;

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    api::restore_calls!(Route)
}

async fn plan(call: Call, request: api::RestoreRequest) -> ApiResult<api::RestorePlanAnswer> {
    Ok(call.operator().plan_restore(request, call.has_flag(api::SKIP_PREVIEW)).await?)
}

async fn start(call: Call, request: api::RestoreRequest) -> ApiResult<api::JobAnswer> {
    Ok(call.operator().restore(request).await?)
}

async fn plan_disk(
    call: Call,
    request: api::DiskRestoreRequest,
) -> ApiResult<api::DiskRestorePlanAnswer> {
    Ok(call.operator().plan_disk_restore(request).await?)
}

async fn start_disk(call: Call, request: api::DiskRestoreRequest) -> ApiResult<api::JobAnswer> {
    Ok(call.operator().restore_disk(request).await?)
}

async fn plan_bulk(
    call: Call,
    request: api::BulkRestoreRequest,
) -> ApiResult<api::BulkRestorePlanAnswer> {
    Ok(call.operator().plan_restores(request, call.has_flag(api::SKIP_PREVIEW)).await?)
}

async fn choose_points(
    call: Call,
    request: api::BulkRestoreRequest,
) -> ApiResult<api::BulkRestorePlanAnswer> {
    Ok(call.operator().choose_points(request).await?)
}

async fn start_bulk(
    call: Call,
    request: api::BulkRestoreRequest,
) -> ApiResult<api::StartedRestores> {
    Ok(call.operator().start_restores(request).await?)
}

async fn confirm_bulk(call: Call, request: api::ConfirmedRestores) -> ApiResult<api::Empty> {
    Ok(call.operator().confirm_restores(request).await?)
}
