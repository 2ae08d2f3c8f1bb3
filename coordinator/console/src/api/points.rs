//! Recovery points: lists, deletion, holds and locks.

mod verification;

use outrider_api::points::{PointPage, PointQuery, ReplicaCount};
use outrider_api::retention::{
    DeletePointsRequest, DeletedPointQuery, HoldRequest, LockRequest, LockedPoints, PointIds,
    RetainedPoints,
};
use outrider_proto::rpc;

use self::verification::advance as verify;
use crate::error::ApiResult;
use crate::http::call::{Call, page_size};
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::point_calls!(Route)
}

async fn list(call: Call, query: PointQuery) -> ApiResult<PointPage> {
    let PointQuery { vm, limit, with_ways_back } = query;
    let request = rpc::ListPointsRequest { vm, with_ways_back };
    let points = call.operator().list_points(request).await?.points;
    Ok(PointPage {
        points: outrider_api::list(points.iter().rev().take(page_size(limit))),
        total: points.len(),
    })
}

async fn count_replicas(call: Call) -> ApiResult<ReplicaCount> {
    let request = rpc::CountCopiesRequest { point_id: call.parameter("point") };
    Ok((&call.operator().count_copies(request).await?).into())
}

async fn list_deleted(
    call: Call,
    DeletedPointQuery { vm }: DeletedPointQuery,
) -> ApiResult<RetainedPoints> {
    let request = rpc::ListDeletedPointsRequest { vm };
    Ok((&call.operator().list_deleted_points(request).await?).into())
}

async fn delete(
    call: Call,
    DeletePointsRequest { point_ids, why, last }: DeletePointsRequest,
) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, why, last, ..Default::default() };
    Ok((&call.operator().delete_points(request).await?).into())
}

async fn undelete(call: Call, PointIds { point_ids }: PointIds) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, ..Default::default() };
    Ok((&call.operator().undelete_points(request).await?).into())
}

async fn hold(
    call: Call,
    HoldRequest { point_ids, why }: HoldRequest,
) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, why, ..Default::default() };
    Ok((&call.operator().hold_points(request).await?).into())
}

async fn release(call: Call, PointIds { point_ids }: PointIds) -> ApiResult<RetainedPoints> {
    let request = rpc::PointsRequest { point_ids, ..Default::default() };
    Ok((&call.operator().release_points(request).await?).into())
}

async fn lock(
    call: Call,
    LockRequest { point_ids, until_unix_ms, long_lock }: LockRequest,
) -> ApiResult<LockedPoints> {
    let request = rpc::PointsRequest { point_ids, until_unix_ms, long_lock, ..Default::default() };
    Ok((&call.operator().lock_points(request).await?).into())
}
