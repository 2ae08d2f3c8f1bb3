//! The coordinators, and changes of their membership.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    api::coordinator_calls!(Route)
}

async fn list(call: Call) -> ApiResult<api::CoordinatorList> {
    let status = call.operator().fabric_status().await?;

    Ok(api::CoordinatorList { coordinators: status.members, leader_id: status.leader_id })
}

async fn membership(call: Call) -> ApiResult<api::RaftMembership> {
    Ok(call.operator().membership())
}

async fn add(
    call: Call,
    request: api::AddCoordinatorRequest,
) -> ApiResult<api::CoordinatorAddition> {
    Ok(call.operator().add_coordinator(request).await?)
}

async fn remove(call: Call) -> ApiResult<api::Empty> {
    Ok(call.operator().remove_coordinator(&call.parameter("coordinator")).await?)
}

async fn transfer_leader(
    call: Call,
    request: api::TransferLeaderRequest,
) -> ApiResult<api::NewLeader> {
    Ok(call.operator().transfer_leader(request).await?)
}

async fn confirm_recovery(call: Call, _: api::Empty) -> ApiResult<api::RecoveryConfirmation> {
    Ok(call.operator().confirm_recovery().await?)
}

async fn confirm_clock(call: Call, _: api::Empty) -> ApiResult<api::ClockConfirmation> {
    Ok(call.operator().confirm_clock().await?)
}

async fn keys(call: Call) -> ApiResult<api::KeyStatus> {
    Ok(call.operator().key_status().await?)
}

async fn rotate_key(call: Call, request: api::RotateKeyRequest) -> ApiResult<api::KeyStatus> {
    Ok(call.operator().rotate_key(request).await?)
}
