//! The layout: adding, draining, replacing and removing storage nodes.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    api::layout_calls!(Route)
}

async fn show(call: Call) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().show_layout()?)
}

async fn plan(call: Call, request: api::ApplyLayoutRequest) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().plan_layout(request).await?)
}

async fn apply(call: Call, request: api::ApplyLayoutRequest) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().apply_layout(request).await?)
}

async fn drain(call: Call, request: api::DrainRequest) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().drain_node(&call.parameter("node"), request).await?)
}

async fn replace(call: Call, request: api::ReplaceNodeRequest) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().replace_node(&call.parameter("node"), request).await?)
}

async fn set_capacity(
    call: Call,
    request: api::NodeCapacityRequest,
) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().set_node_capacity(&call.parameter("node"), request).await?)
}

async fn set_zone(call: Call, request: api::NodeZoneRequest) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().set_node_zone(&call.parameter("node"), request).await?)
}

async fn remove(call: Call, request: api::RemoveNodeRequest) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().remove_node(&call.parameter("node"), request).await?)
}

async fn accept_empty(call: Call, _: api::Empty) -> ApiResult<api::StorageLayout> {
    Ok(call.operator().accept_empty_node(&call.parameter("node")).await?)
}
