//! Recovery points: lists, verification, deletion, holds, locks, read access and imports.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::point_calls!(Route)
}

async fn list(call: Call, query: api::PointQuery) -> ApiResult<api::PointPage> {
    Ok(call.operator().list_points(&query)?)
}

async fn list_last(call: Call, query: api::LastPointQuery) -> ApiResult<api::PointPage> {
    Ok(call.operator().list_last_points(&query)?)
}

async fn show(call: Call) -> ApiResult<api::PointAnswer> {
    Ok(call.operator().show_point(&call.parameter("point"))?)
}

async fn show_previous(call: Call) -> ApiResult<api::PreviousPoint> {
    let visible = call.visible();
    let previous = visible.state.previous_point(visible.point(&call.parameter("point"), "")?);

    Ok(api::PreviousPoint { point: previous.map(|point| visible.show_point(point)) })
}

async fn count_replicas(call: Call) -> ApiResult<api::ReplicaCount> {
    Ok(call.operator().count_replicas(&call.parameter("point")).await?)
}

async fn verify(
    call: Call,
    request: api::VerifyPointRequest,
) -> ApiResult<api::PointVerificationProgress> {
    Ok(call.operator().verify_point(&call.parameter("point"), request).await?)
}

async fn record_verification(call: Call, result: api::NewVerification) -> ApiResult<api::Empty> {
    Ok(call.operator().record_verification(&call.parameter("point"), result).await?)
}

async fn list_deleted(
    call: Call,
    query: api::DeletedPointQuery,
) -> ApiResult<api::DeletedPointPage> {
    Ok(call.operator().list_deleted_points(&query)?)
}

async fn preview(
    call: Call,
    request: api::PointActionRequest,
) -> ApiResult<api::PointActionPreview> {
    Ok(call.operator().preview_point_action(&request).await?)
}

async fn delete(call: Call, request: api::DeletePointsRequest) -> ApiResult<api::RetainedPoints> {
    Ok(call.operator().delete_points(request).await?)
}

async fn undelete(call: Call, request: api::PointIds) -> ApiResult<api::RetainedPoints> {
    Ok(call.operator().undelete_points(request).await?)
}

async fn hold(call: Call, request: api::HoldRequest) -> ApiResult<api::RetainedPoints> {
    Ok(call.operator().hold_points(request).await?)
}

async fn release(call: Call, request: api::PointIds) -> ApiResult<api::RetainedPoints> {
    Ok(call.operator().release_points(request).await?)
}

async fn lock(call: Call, request: api::LockRequest) -> ApiResult<api::LockedPoints> {
    Ok(call.operator().lock_points(request).await?)
}

async fn read_access(call: Call, request: api::ReadAccessRequest) -> ApiResult<api::ReadAccess> {
    Ok(call.operator().grant_access(request).await?)
}

async fn begin_import(
    call: Call,
    request: api::BeginImportRequest,
) -> ApiResult<api::ImportAccess> {
    Ok(call.operator().begin_import(request).await?)
}

async fn commit_import(
    call: Call,
    request: api::CommitImportRequest,
) -> ApiResult<api::ImportResult> {
    Ok(call.operator().commit_import(request).await?)
}
