//! The retention policies of groups, and their verdicts on recovery points.

use outrider_api as api;
use outrider_settings::retention::RetentionChanges;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::retention_calls!(Route)
}

async fn list(call: Call) -> ApiResult<api::GroupRetentionList> {
    Ok(call.operator().list_retention())
}

async fn preview(
    call: Call,
    request: api::RetentionPreviewRequest,
) -> ApiResult<api::RetentionPreview> {
    Ok(call.operator().preview_retention(request).await?)
}

async fn change(call: Call, changes: RetentionChanges) -> ApiResult<api::RetentionChange> {
    Ok(call.operator().change_retention(&call.parameter("group"), changes).await?)
}

async fn accept(
    call: Call,
    request: api::AcceptRetentionRequest,
) -> ApiResult<api::RetentionChange> {
    Ok(call.operator().accept_retention(&call.parameter("group"), request).await?)
}

async fn clear_change(
    call: Call,
    request: api::ClearChangeRequest,
) -> ApiResult<api::RetainedPoints> {
    Ok(call.operator().clear_unusual_change(&call.parameter("vm"), request).await?)
}
