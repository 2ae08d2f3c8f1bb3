//! Off-site targets, copy policies, and the recovery points on targets.

use outrider_api as api;
use outrider_settings::target::{CopyPolicyChanges, TargetChanges};

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::target_calls!(Route)
}

async fn list(call: Call) -> ApiResult<api::TargetList> {
    Ok(call.operator().list_targets())
}

async fn show(call: Call) -> ApiResult<api::Target> {
    Ok(call.operator().show_target(&call.parameter("target"))?)
}

async fn add(call: Call, request: api::NewTarget) -> ApiResult<api::TargetChange> {
    Ok(call.operator().add_target(request).await?)
}

async fn edit(call: Call, changes: TargetChanges) -> ApiResult<api::TargetChange> {
    Ok(call.operator().edit_target(&call.parameter("target"), changes, false).await?)
}

async fn preview_edit(call: Call, changes: TargetChanges) -> ApiResult<api::TargetChange> {
    Ok(call.operator().edit_target(&call.parameter("target"), changes, true).await?)
}

async fn remove(call: Call) -> ApiResult<api::TargetChange> {
    Ok(call.operator().remove_target(&call.parameter("target"), false).await?)
}

async fn preview_removal(call: Call) -> ApiResult<api::TargetChange> {
    Ok(call.operator().remove_target(&call.parameter("target"), true).await?)
}

async fn test(call: Call, _: api::Empty) -> ApiResult<api::TargetProbe> {
    Ok(call.operator().test_target(&call.parameter("target")).await?)
}

async fn run(call: Call, request: api::RunTargetRequest) -> ApiResult<api::Target> {
    Ok(call.operator().run_target(&call.parameter("target"), request).await?)
}

async fn points(call: Call, query: api::OffsitePointQuery) -> ApiResult<api::OffsitePointList> {
    Ok(call.operator().list_copies(&call.parameter("target"), &query)?)
}

async fn delete_points(
    call: Call,
    request: api::DeleteCopiesRequest,
) -> ApiResult<api::OffsitePointList> {
    Ok(call.operator().delete_copies(&call.parameter("target"), request).await?)
}

async fn retrieve(call: Call, request: api::RetrieveRequest) -> ApiResult<api::RetrievalPlan> {
    Ok(call.operator().retrieve_point(&call.parameter("target"), request).await?)
}

async fn add_policy(call: Call, request: api::NewCopyPolicy) -> ApiResult<api::CopyPolicyChange> {
    Ok(call.operator().add_copy_policy(request).await?)
}

async fn edit_policy(call: Call, changes: CopyPolicyChanges) -> ApiResult<api::CopyPolicyChange> {
    Ok(call.operator().edit_copy_policy(&call.parameter("policy"), changes, false).await?)
}

async fn preview_policy_edit(
    call: Call,
    changes: CopyPolicyChanges,
) -> ApiResult<api::CopyPolicyChange> {
    Ok(call.operator().edit_copy_policy(&call.parameter("policy"), changes, true).await?)
}

async fn remove_policy(call: Call) -> ApiResult<api::CopyPolicyChange> {
    Ok(call.operator().remove_copy_policy(&call.parameter("policy"), false).await?)
}

async fn preview_policy_removal(call: Call) -> ApiResult<api::CopyPolicyChange> {
    Ok(call.operator().remove_copy_policy(&call.parameter("policy"), true).await?)
}

async fn preview_loss(call: Call, request: api::CopyLossRequest) -> ApiResult<api::CopyLoss> {
    Ok(call.operator().preview_copy_loss(&request)?)
}

async fn confirm_stop(
    call: Call,
    request: api::ConfirmCopyStopRequest,
) -> ApiResult<api::CopyLoss> {
    Ok(call.operator().confirm_copy_stop(&call.parameter("target"), request).await?)
}
