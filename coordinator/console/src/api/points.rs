//! Recovery points: lists, deletion, holds and locks.

mod verification;

use outrider_api::points::{PointPage, PointQuery, ReplicaCount};
use outrider_api::retention::{
    DeletePointsRequest, DeletedPointQuery, HoldRequest, LockRequest, LockedPoints, PointIds,
    RetainedPoints,
};
use outrider_proto::rpc;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::rpc::retention_server::Retention;
use outrider_proto::rpc::storage_layout_server::StorageLayout;
use outrider_settings::role::UserRole::{self, Viewer};

use crate::error::ApiResult;
use crate::http::call::{Call, page_size};
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/points", "recovery points, newest first", list)
            .role(Viewer)
            .grpc(&["Operator.ListPoints"])
            .example("vm=web&limit=10"),
        Route::get(
            "/points/{point}/replicas",
            "ask the storage nodes how many replicas of a recovery point they hold",
            count_replicas,
        )
        .role(Viewer)
        .leader_only()
        .grpc(&["StorageLayout.CountCopies"]),
        Route::post(
            "/points/{point}/verify",
            "read back all replicas of a recovery point and record the result; repeat it until it has ended",
            verification::advance,
        )
        .role(UserRole::Operator)
        .unscoped()
        .grpc(&["Verifications.RecordVerification"])
        .example("{}"),
        Route::get(
            "/points/deleted",
            "recovery points that are deleted and not removed yet",
            list_deleted,
        )
        .role(Viewer)
        .unscoped()
        .grpc(&["Retention.ListDeletedPoints"]),
        Route::post(
            "/points/delete",
            "delete recovery points; they can be undeleted until the delete delay is over",
            delete,
        )
        .grpc(&["Retention.DeletePoints"]),
        Route::post(
            "/points/undelete",
            "bring deleted recovery points back, and hold them",
            undelete,
        )
        .grpc(&["Retention.UndeletePoints"]),
        Route::post(
            "/points/hold",
            "keep recovery points until they are released, whatever the retention policy says",
            hold,
        )
        .grpc(&["Retention.HoldPoints"])
        .example(r#"{"point_ids": ["3f2a9c1e"], "why": "legal hold"}"#),
        Route::post("/points/release", "end holds", release).grpc(&["Retention.ReleasePoints"]),
        Route::post(
            "/points/lock",
            "make recovery points immutable until a time; the storage nodes enforce it",
            lock,
        )
        .grpc(&["Retention.LockPoints"])
        .example(r#"{"point_ids": ["3f2a9c1e"], "until_unix_ms": 1830000000000}"#),
    ]
}

async fn list(call: Call, PointQuery { vm, limit }: PointQuery) -> ApiResult<PointPage> {
    let points = call
        .operator()
        .list_points(call.request(rpc::ListPointsRequest { vm }))
        .await?
        .into_inner()
        .points;
    Ok(PointPage {
        points: outrider_api::list(points.iter().rev().take(page_size(limit))),
        total: points.len(),
    })
}

async fn count_replicas(call: Call) -> ApiResult<ReplicaCount> {
    let request = rpc::CountCopiesRequest { point_id: call.parameter("point") };
    Ok(call.operator().count_copies(call.request(request)).await?.get_ref().into())
}

async fn list_deleted(
    call: Call,
    DeletedPointQuery { vm }: DeletedPointQuery,
) -> ApiResult<RetainedPoints> {
    let request = rpc::ListDeletedPointsRequest { vm };
    Ok(call.operator().list_deleted_points(call.request(request)).await?.get_ref().into())
}

async fn delete(
    call: Call,
    DeletePointsRequest { point_ids, why, last }: DeletePointsRequest,
) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, why, last, ..Default::default() };
    Ok(call.operator().delete_points(call.request(request)).await?.get_ref().into())
}

async fn undelete(call: Call, PointIds { point_ids }: PointIds) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, ..Default::default() };
    Ok(call.operator().undelete_points(call.request(request)).await?.get_ref().into())
}

async fn hold(
    call: Call,
    HoldRequest { point_ids, why }: HoldRequest,
) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, why, ..Default::default() };
    Ok(call.operator().hold_points(call.request(request)).await?.get_ref().into())
}

async fn release(call: Call, PointIds { point_ids }: PointIds) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, ..Default::default() };
    Ok(call.operator().release_points(call.request(request)).await?.get_ref().into())
}

async fn lock(
    call: Call,
    LockRequest { point_ids, until_unix_ms }: LockRequest,
) -> ApiResult<LockedPoints> {
    let request = rpc::PointsRequest { point_ids, until_unix_ms, ..Default::default() };
    Ok(call.operator().lock_points(call.request(request)).await?.get_ref().into())
}
