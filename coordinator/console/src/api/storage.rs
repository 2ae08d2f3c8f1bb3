//! Storage nodes: their space, garbage collection and verification.

pub(super) mod capacity;
pub(super) mod layout;

use std::collections::BTreeMap;

use axum::http::StatusCode;
use outrider_api::general::Empty;
use outrider_api::storage::{
    GarbageCollection, GroupSpaceList, StorageNodeForecast, StorageOverview,
    StorageVerificationProgress, VerifyStorageRequest, VmUsage,
};
use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::rpc;
use outrider_state::State;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

const MAX_LARGEST_VMS: usize = 10;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::storage_calls!(Route)
}

async fn overview(call: Call) -> ApiResult<StorageOverview> {
    let status = call.operator().member_status(rpc::StatusRequest {}).await?;
    let room = capacity::capacity(&call.console, &status.storage);
    let nodes = status.storage.iter().map(|node| StorageNodeForecast {
        status: node.into(),
        days_until_full: capacity::days_until_full(node, room.growth_of_each_bytes_per_day),
    });
    let (storage, layout) = (nodes.collect(), status.layout.as_ref().map(Into::into));
    Ok(StorageOverview { storage, layout, room, largest: largest_vms(&call.visible().state) })
}

async fn group_space(call: Call) -> ApiResult<GroupSpaceList> {
    let reply = gc(&call, rpc::CollectionRequest { groups: true, ..Default::default() }).await?;
    Ok(GroupSpaceList { groups: outrider_api::list(&reply.groups) })
}

async fn gc_status(call: Call) -> ApiResult<GarbageCollection> {
    Ok((&gc(&call, rpc::CollectionRequest::default()).await?).into())
}

async fn run_gc(call: Call, _: Empty) -> ApiResult<GarbageCollection> {
    Ok((&gc(&call, rpc::CollectionRequest { run: true, ..Default::default() }).await?).into())
}

async fn confirm_gc(call: Call, _: Empty) -> ApiResult<GarbageCollection> {
    // A confirmation in advance would cover a run that no operator has reviewed.
    if gc(&call, rpc::CollectionRequest::default()).await?.state != "needs confirmation" {
        let error = ApiError::with_status(
            StatusCode::CONFLICT,
            "no garbage collection waits for a confirmation",
        );
        return Err(error.hint("GET /api/v1/storage/gc shows its state."));
    }
    Ok((&gc(&call, rpc::CollectionRequest { confirm: true, ..Default::default() }).await?).into())
}

async fn gc(call: &Call, request: rpc::CollectionRequest) -> ApiResult<rpc::CollectionReply> {
    Ok(call.operator().collection(request).await?)
}

async fn verify(
    call: Call,
    request: VerifyStorageRequest,
) -> ApiResult<StorageVerificationProgress> {
    let VerifyStorageRequest { id, point_id, node } = request;
    let id = if id.is_empty() { JobId::random().to_string() } else { id };
    let request = rpc::VerifyStorageRequest { id: id.clone(), point_id, node };
    let verification = (&call.operator().verify_storage(request).await?).into();
    Ok(StorageVerificationProgress { id, verification })
}

/// The VMs whose recovery points have added most to storage.
fn largest_vms(state: &State) -> Vec<VmUsage> {
    let mut added: BTreeMap<&VmKey, (u64, u64, &str)> = BTreeMap::new();
    for point in state.points.values() {
        let of_vm = added.entry(&point.vm).or_default();
        *of_vm = (of_vm.0 + point.stats.stored_bytes, of_vm.1 + 1, point.vm_name.as_str());
    }
    let mut added: Vec<_> = added.into_iter().collect();
    added.sort_by_key(|(_, (bytes, ..))| std::cmp::Reverse(*bytes));
    let largest = added.into_iter().take(MAX_LARGEST_VMS);
    largest
        .map(|(vm, (stored_bytes, points, name))| VmUsage {
            vm: vm.to_string(),
            name: name.to_owned(),
            stored_bytes,
            points,
        })
        .collect()
}
