//! Storage nodes: their space, garbage collection and verification.

pub(super) mod capacity;
pub(super) mod layout;

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_state::State;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

const MAX_LARGEST_VMS: usize = 10;

pub(super) fn routes() -> Vec<Route> {
    api::storage_calls!(Route)
}

async fn overview(call: Call) -> ApiResult<api::StorageOverview> {
    let status = call.operator().fabric_status().await?;
    let room = capacity::capacity(&call.console, &status.storage);
    let nodes = status.storage.into_iter().map(|node| api::StorageNodeForecast {
        days_until_full: capacity::days_until_full(&node, room.growth_of_each_bytes_per_day),
        status: node,
    });

    Ok(api::StorageOverview {
        storage: nodes.collect(),
        layout: status.layout,
        room,
        largest: largest_vms(&call.visible().state),
    })
}

async fn group_space(call: Call) -> ApiResult<api::GroupSpaceList> {
    Ok(call.operator().group_space().await)
}

async fn usage(call: Call) -> ApiResult<api::StorageUsage> {
    Ok(call.operator().storage_usage().await)
}

async fn gc_status(call: Call) -> ApiResult<api::GarbageCollection> {
    Ok(call.operator().gc_status())
}

async fn run_gc(call: Call, _: api::Empty) -> ApiResult<api::GarbageCollection> {
    Ok(call.operator().run_gc().await?)
}

async fn confirm_gc(call: Call, _: api::Empty) -> ApiResult<api::GarbageCollection> {
    Ok(call.operator().confirm_gc().await?)
}

async fn verify(
    call: Call,
    request: api::VerifyStorageRequest,
) -> ApiResult<api::StorageVerificationProgress> {
    Ok(call.operator().verify_storage(request).await?)
}

/// The VMs whose recovery points have added most to storage.
fn largest_vms(state: &State) -> Vec<api::VmUsage> {
    let mut added: BTreeMap<&VmKey, (u64, u64, &str)> = BTreeMap::new();
    for point in state.points.values() {
        let of_vm = added.entry(&point.vm).or_default();
        *of_vm = (of_vm.0 + point.stats.stored_bytes, of_vm.1 + 1, point.vm_name.as_str());
    }
    let mut added: Vec<_> = added.into_iter().collect();
    added.sort_by_key(|(_, (bytes, ..))| std::cmp::Reverse(*bytes));
    let largest = added.into_iter().take(MAX_LARGEST_VMS);
    largest
        .map(|(vm, (stored_bytes, points, name))| api::VmUsage {
            vm: vm.to_string(),
            name: name.to_owned(),
            stored_bytes,
            points,
        })
        .collect()
}
