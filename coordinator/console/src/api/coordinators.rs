//! The coordinators, and changes of their membership.

use outrider_api::coordinators::{
    AddCoordinatorRequest, ClockConfirmation, CoordinatorAddition, CoordinatorList, KeyStatus,
    NewLeader, RaftMembership, RecoveryConfirmation, RotateKeyRequest, TransferLeaderRequest,
};
use outrider_api::general::Empty;
use outrider_proto::rpc;
use outrider_proto::rpc::keys_server::Keys;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::rpc::retention_server::Retention;
use outrider_settings::role::UserRole::Viewer;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/coordinators", "the coordinators, as they last reported themselves", list)
            .role(Viewer)
            .cached(),
        Route::get("/membership", "the members of Raft, as the leader sees them", membership)
            .role(Viewer)
            .leader_only()
            .grpc(&["Operator.ListCoordinators"]),
        Route::post(
            "/coordinators",
            "add a coordinator that runs and waits; repeat it until nothing is waited for",
            add,
        )
        .grpc(&["Operator.AddCoordinator"]),
        Route::delete(
            "/coordinators/{coordinator}",
            "remove a coordinator, running or not",
            remove,
        )
        .grpc(&["Operator.RemoveCoordinator"]),
        Route::post(
            "/leader/transfer",
            "transfer leadership to another coordinator",
            transfer_leader,
        )
        .grpc(&["Operator.TransferLeader"])
        .example(r#"{"id": 2}"#),
        Route::post(
            "/recovery/confirm",
            "confirm a recovery of the coordinators, so that deletions resume",
            confirm_recovery,
        )
        .grpc(&["Operator.ConfirmRecovery"]),
        Route::post(
            "/clock/confirm",
            "confirm a clock that is before the newest recovery point, so that retention resumes",
            confirm_clock,
        )
        .grpc(&["Retention.ConfirmClock"]),
        Route::get("/keys", "the key-encryption keys by id, and which coordinator has which", keys)
            .leader_only()
            .grpc(&["Keys.ShowKeys"]),
        Route::post("/keys/rotate", "activate a key that every coordinator has", rotate_key)
            .grpc(&["Keys.RotateKey"]),
    ]
}

async fn list(call: Call) -> ApiResult<CoordinatorList> {
    Ok(call.operator().status(call.request(rpc::StatusRequest {})).await?.get_ref().into())
}

async fn membership(call: Call) -> ApiResult<RaftMembership> {
    let reply =
        call.operator().list_coordinators(call.request(rpc::ListCoordinatorsRequest {})).await?;
    Ok(RaftMembership { coordinators: outrider_api::list(&reply.get_ref().coordinators) })
}

async fn add(
    call: Call,
    AddCoordinatorRequest { id, address }: AddCoordinatorRequest,
) -> ApiResult<CoordinatorAddition> {
    let reply = call
        .operator()
        .add_coordinator(call.request(rpc::AddCoordinatorRequest { id, address }))
        .await?;
    Ok(CoordinatorAddition { waits: reply.into_inner().waits })
}

async fn remove(call: Call) -> ApiResult<Empty> {
    let text = call.parameter("coordinator");
    let id = text.parse().map_err(|_| {
        ApiError::bad_request(format!("{text:?} is not the number of a coordinator"))
    })?;
    call.operator().remove_coordinator(call.request(rpc::RemoveCoordinatorRequest { id })).await?;
    Ok(Empty {})
}

async fn transfer_leader(
    call: Call,
    TransferLeaderRequest { id }: TransferLeaderRequest,
) -> ApiResult<NewLeader> {
    let reply =
        call.operator().transfer_leader(call.request(rpc::TransferLeaderRequest { id })).await?;
    Ok(NewLeader { leader: reply.get_ref().leader })
}

async fn confirm_recovery(call: Call, _: Empty) -> ApiResult<RecoveryConfirmation> {
    let reply =
        call.operator().confirm_recovery(call.request(rpc::ConfirmRecoveryRequest {})).await?;
    Ok(RecoveryConfirmation { confirmed: reply.get_ref().confirmed })
}

async fn confirm_clock(call: Call, _: Empty) -> ApiResult<ClockConfirmation> {
    let reply = call.operator().confirm_clock(call.request(rpc::ConfirmClockRequest {})).await?;
    Ok(reply.into_inner().into())
}

async fn keys(call: Call) -> ApiResult<KeyStatus> {
    Ok(call.operator().show_keys(call.request(rpc::ShowKeysRequest {})).await?.get_ref().into())
}

async fn rotate_key(call: Call, request: RotateKeyRequest) -> ApiResult<KeyStatus> {
    let request = rpc::RotateKeyRequest { kit_keys: request.kit_keys, dry_run: request.dry_run };
    Ok(call.operator().rotate_key(call.request(request)).await?.get_ref().into())
}
