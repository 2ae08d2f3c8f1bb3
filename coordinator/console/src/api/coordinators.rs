//! The coordinators, and changes of their membership.

use outrider_api::coordinators::{
    AddCoordinatorRequest, ClockConfirmation, CoordinatorAddition, CoordinatorList, KeyStatus,
    NewLeader, RaftMembership, RecoveryConfirmation, RotateKeyRequest, TransferLeaderRequest,
};
use outrider_api::general::Empty;
use outrider_proto::rpc;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::coordinator_calls!(Route)
}

async fn list(call: Call) -> ApiResult<CoordinatorList> {
    Ok((&call.operator().member_status(rpc::StatusRequest {}).await?).into())
}

async fn membership(call: Call) -> ApiResult<RaftMembership> {
    let reply = call.operator().list_coordinators(rpc::ListCoordinatorsRequest {}).await?;
    Ok(RaftMembership { coordinators: outrider_api::list(&reply.coordinators) })
}

async fn add(
    call: Call,
    AddCoordinatorRequest { id, address }: AddCoordinatorRequest,
) -> ApiResult<CoordinatorAddition> {
    let reply = call.operator().add_coordinator(rpc::AddCoordinatorRequest { id, address }).await?;
    Ok(CoordinatorAddition { waits: reply.waits })
}

async fn remove(call: Call) -> ApiResult<Empty> {
    let text = call.parameter("coordinator");
    let id = text.parse().map_err(|_| {
        ApiError::bad_request(format!("{text:?} is not the number of a coordinator"))
    })?;
    call.operator().remove_coordinator(rpc::RemoveCoordinatorRequest { id }).await?;
    Ok(Empty {})
}

async fn transfer_leader(
    call: Call,
    TransferLeaderRequest { id }: TransferLeaderRequest,
) -> ApiResult<NewLeader> {
    let reply = call.operator().transfer_leader(rpc::TransferLeaderRequest { id }).await?;
    Ok(NewLeader { leader: reply.leader })
}

async fn confirm_recovery(call: Call, _: Empty) -> ApiResult<RecoveryConfirmation> {
    let reply = call.operator().confirm_recovery(rpc::ConfirmRecoveryRequest {}).await?;
    Ok(RecoveryConfirmation { confirmed: reply.confirmed })
}

async fn confirm_clock(call: Call, _: Empty) -> ApiResult<ClockConfirmation> {
    let reply = call.operator().confirm_clock(rpc::ConfirmClockRequest {}).await?;
    Ok(reply.into())
}

async fn keys(call: Call) -> ApiResult<KeyStatus> {
    Ok((&call.operator().show_keys(rpc::ShowKeysRequest {}).await?).into())
}

async fn rotate_key(call: Call, request: RotateKeyRequest) -> ApiResult<KeyStatus> {
    let request = rpc::RotateKeyRequest { kit_keys: request.kit_keys, dry_run: request.dry_run };
    Ok((&call.operator().rotate_key(request).await?).into())
}
