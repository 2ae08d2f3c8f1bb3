//! Verifies the content of one recovery point, for callers that cannot read storage themselves.

use outrider_api::points::{PointVerificationProgress, VerifyPointRequest};
use outrider_proto::error_code::STORAGE_UNREACHABLE;
use outrider_proto::rpc;
use outrider_state::points::verification::VerificationLevel;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;

/// Starts or continues the verification. The call that finds it complete records its result.
pub(super) async fn advance(
    call: Call,
    VerifyPointRequest { started_unix_ms }: VerifyPointRequest,
) -> ApiResult<PointVerificationProgress> {
    let now_ms = call.console.now_ms();
    let started_unix_ms = if started_unix_ms == 0 { now_ms } else { started_unix_ms };
    let point_id = call.visible().point(&call.parameter("point"), "")?.id.to_string();
    // With the point in its id, no other verification can pass for this one.
    let id = format!("{point_id}-{started_unix_ms}");
    let request = rpc::VerifyStorageRequest { id, point_id: point_id.clone(), node: String::new() };
    let reply = call.operator().verify_storage(request).await?;
    let absent =
        reply.nodes.iter().find(|node| ["offline", "too old", "cut off"].contains(&&*node.state));
    if let Some(rpc::NodeVerify { node, state, .. }) = absent {
        let message = format!("the recovery point is not verified: storage node {node} is {state}");
        let error = ApiError::new(&STORAGE_UNREACHABLE, message);
        return Err(error.hint("Start it, or check its network, and verify again."));
    }
    let ended = reply.nodes.iter().all(|node| node.state == "done");
    let mut failure = String::new();
    if ended {
        failure = match reply.damaged.first() {
            Some(point) if point.damage_unconfirmed => {
                let error = ApiError::new(&STORAGE_UNREACHABLE, point.damage.clone());
                return Err(error.hint("Start all storage nodes, and verify again."));
            }
            Some(point) => format!("{}; {}", point.damage, point.remedy),
            None => missing_replicas(&call, &point_id).await?,
        };
        let result = rpc::RecordVerificationRequest {
            point_id,
            level: VerificationLevel::Content.name().to_owned(),
            failure: failure.clone(),
            took_ms: now_ms.saturating_sub(started_unix_ms),
        };
        call.operator().record_verification(result).await?;
    }
    let reads = || reply.nodes.iter().filter_map(|node| node.progress.as_ref());
    Ok(PointVerificationProgress {
        started_unix_ms,
        read_bytes: reads().map(|read| read.bytes).sum(),
        total_bytes: reads().map(|read| read.total_bytes).sum(),
        ended,
        failure,
    })
}

/// Describes what the storage nodes lack of a point. Empty if it is durable.
async fn missing_replicas(call: &Call, point_id: &str) -> ApiResult<String> {
    let request = rpc::CountCopiesRequest { point_id: point_id.to_owned() };
    let count = call.operator().count_copies(request).await?;
    if let Some(node) = count.unreachable.first() {
        let message =
            format!("the recovery point is not verified: storage node {node} is unreachable");
        return Err(ApiError::new(&STORAGE_UNREACHABLE, message));
    }
    let durable = call.console.read(|state| u32::from(state.storage.layout.min_durable));
    Ok(match count.reachable {
        found if found >= durable => String::new(),
        found => format!(
            "a part of it has {found} of {} replicas; `outrider storage verify` repairs what one node still has",
            count.wanted
        ),
    })
}
