//! Off-site targets, copy policies, and the recovery points on targets.

use outrider_api::copy_loss::{ConfirmCopyStopRequest, CopyLoss, CopyLossRequest};
use outrider_api::general::Empty;
use outrider_api::targets::{
    CopyPolicyChange, DeleteCopiesRequest, NewCopyPolicy, NewTarget, OffsitePointList,
    OffsitePointQuery, RetrievalPlan, RetrieveRequest, RunTargetRequest, Target, TargetChange,
    TargetList, TargetProbe,
};
use outrider_proto::rpc;
use outrider_settings::retention::RetentionRule;
use outrider_settings::target::{CopyPolicyChanges, TargetChanges};

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::target_calls!(Route)
}

async fn list(call: Call) -> ApiResult<TargetList> {
    let request = rpc::ListTargetsRequest { target: call.parameter("target") };
    Ok((&call.operator().list_targets(request).await?).into())
}

async fn show(call: Call) -> ApiResult<Target> {
    list(call).await?.targets.pop().ok_or_else(|| ApiError::bad_request("name a target"))
}

async fn add(call: Call, new: NewTarget) -> ApiResult<TargetChange> {
    let NewTarget { name: target, url, settings, dry_run } = new;
    if url.is_empty() {
        return Err(ApiError::bad_request("a new target needs its `url`"));
    }
    let changes = Some(settings.into());
    change(&call, rpc::ChangeTargetRequest { target, url, changes, dry_run, remove: false }).await
}

async fn edit(call: Call, settings: TargetChanges) -> ApiResult<TargetChange> {
    let (target, changes) = (call.parameter("target"), Some(settings.into()));
    change(&call, rpc::ChangeTargetRequest { target, changes, ..Default::default() }).await
}

async fn remove(call: Call) -> ApiResult<TargetChange> {
    let target = call.parameter("target");
    change(&call, rpc::ChangeTargetRequest { target, remove: true, ..Default::default() }).await
}

async fn change(call: &Call, request: rpc::ChangeTargetRequest) -> ApiResult<TargetChange> {
    Ok((&call.operator().change_target(request).await?).into())
}

async fn test(call: Call, _: Empty) -> ApiResult<TargetProbe> {
    let request = rpc::TestTargetRequest { target: call.parameter("target") };
    Ok((&call.operator().test_target(request).await?).into())
}

async fn run(call: Call, request: RunTargetRequest) -> ApiResult<Target> {
    let RunTargetRequest { copy, maintain, verify_percent } = request;
    let request =
        rpc::RunTargetRequest { target: call.parameter("target"), copy, maintain, verify_percent };
    Ok((&call.operator().run_target(request).await?).into())
}

async fn points(
    call: Call,
    OffsitePointQuery { vm }: OffsitePointQuery,
) -> ApiResult<OffsitePointList> {
    let request = rpc::ListCopiesRequest { target: call.parameter("target"), vm };
    Ok((&call.operator().list_copies(request).await?).into())
}

async fn delete_points(
    call: Call,
    DeleteCopiesRequest { point_ids, force }: DeleteCopiesRequest,
) -> ApiResult<OffsitePointList> {
    let request = rpc::DeleteCopiesRequest { target: call.parameter("target"), point_ids, force };
    Ok((&call.operator().delete_copies(request).await?).into())
}

async fn retrieve(call: Call, request: RetrieveRequest) -> ApiResult<RetrievalPlan> {
    let RetrieveRequest { point_id, vm, dry_run } = request;
    let request =
        rpc::RetrievePointRequest { target: call.parameter("target"), point_id, vm, dry_run };
    Ok((&call.operator().retrieve_point(request).await?).into())
}

async fn add_policy(call: Call, new: NewCopyPolicy) -> ApiResult<CopyPolicyChange> {
    let NewCopyPolicy { name: policy, target, group, settings, dry_run } = new;
    if target.is_empty() {
        return Err(ApiError::bad_request("a new copy policy needs its `target`"));
    }
    let changes = Some(settings.into_request(RetentionRule::default()));
    let request =
        rpc::ChangeCopyPolicyRequest { policy, target, group, changes, dry_run, remove: false };
    change_policy(&call, request).await
}

async fn edit_policy(call: Call, settings: CopyPolicyChanges) -> ApiResult<CopyPolicyChange> {
    let visible = call.visible();
    let policy = visible.copy_policy(&call.parameter("policy"))?;
    let keep = visible.state.offsite.find_policy(&policy).map(|(.., policy)| policy.settings.keep);
    let changes = Some(settings.into_request(keep.unwrap_or_default()));
    change_policy(&call, rpc::ChangeCopyPolicyRequest { policy, changes, ..Default::default() })
        .await
}

async fn remove_policy(call: Call) -> ApiResult<CopyPolicyChange> {
    let policy = call.parameter("policy");
    change_policy(
        &call,
        rpc::ChangeCopyPolicyRequest { policy, remove: true, ..Default::default() },
    )
    .await
}

async fn change_policy(
    call: &Call,
    request: rpc::ChangeCopyPolicyRequest,
) -> ApiResult<CopyPolicyChange> {
    Ok((&call.operator().change_copy_policy(request).await?).into())
}

async fn preview_loss(call: Call, change: CopyLossRequest) -> ApiResult<CopyLoss> {
    Ok((&call.operator().preview_copy_loss(change.into()).await?).into())
}

async fn confirm_stop(
    call: Call,
    ConfirmCopyStopRequest { vms }: ConfirmCopyStopRequest,
) -> ApiResult<CopyLoss> {
    let request = rpc::ConfirmCopyStopRequest { target: call.parameter("target"), vms };
    Ok((&call.operator().confirm_copy_stop(request).await?).into())
}
