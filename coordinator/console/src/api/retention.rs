//! The retention policies of groups, and their verdicts on recovery points.

use outrider_api::retention::{
    AcceptRetentionRequest, ClearChangeRequest, GroupRetentionList, RetainedPoints,
    RetentionChange, RetentionPreview, RetentionPreviewRequest,
};
use outrider_proto::ids::GroupId;
use outrider_proto::rpc;
use outrider_proto::rpc::retention_server::Retention;
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use outrider_settings::role::UserRole::Viewer;
use outrider_state::State;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::get("/retention", "the retention policy of each group", list)
            .role(Viewer)
            .unscoped()
            .grpc(&["Retention.ListRetention"]),
        Route::post(
            "/retention/preview",
            "which recovery points are kept, which expire, and why; changes nothing",
            preview,
        )
        .role(Viewer)
        .unscoped()
        .grpc(&["Retention.ExplainRetention"])
        .example(r#"{"group": "nightly", "keep": {"daily": 7}}"#),
        Route::patch(
            "/groups/{group}/retention",
            "change a group's retention policy; `{}` keeps everything",
            change,
        )
        .grpc(&["Retention.SetRetention"])
        .example(r#"{"daily": 14, "weekly": 8, "monthly": 12}"#),
        Route::post(
            "/groups/{group}/retention/accept",
            "apply it to the recovery points that VMs brought along from other groups",
            accept,
        )
        .grpc(&["Retention.AcceptRetention"]),
        Route::post(
            "/vms/{vm}/unusual-change/clear",
            "end the alarm about a VM's unusual change, and the hold on the recovery point before it",
            clear_change,
        )
        .grpc(&["Retention.ClearUnusualChange"])
        .example(r#"{"expected": true}"#),
    ]
}

/// Without a rule, a group keeps everything.
pub(super) fn rule_of(state: &State, group: Option<GroupId>) -> RetentionRule {
    group.and_then(|id| state.retention.rules.get(&id).copied()).unwrap_or_default()
}

async fn list(call: Call) -> ApiResult<GroupRetentionList> {
    let reply = call.operator().list_retention(call.request(rpc::ListRetentionRequest {})).await?;
    Ok(GroupRetentionList { groups: outrider_api::list(&reply.get_ref().groups) })
}

async fn preview(call: Call, request: RetentionPreviewRequest) -> ApiResult<RetentionPreview> {
    let RetentionPreviewRequest { point_id, vm, group, keep } = request;
    let rule = match keep {
        Some(_) if group.is_empty() => {
            return Err(ApiError::bad_request(
                "`keep` changes the policy of a group: name the `group`",
            ));
        }
        Some(changes) => Some(changed_rule(&call, &group, changes).await?),
        None => None,
    };
    let request = rpc::ExplainRetentionRequest { point_id, vm, group, rule };
    Ok(RetentionPreview::new(
        &call.operator().explain_retention(call.request(request)).await?.get_ref().points,
    ))
}

async fn change(call: Call, changes: RetentionChanges) -> ApiResult<RetentionChange> {
    let group = call.parameter("group");
    let rule = Some(changed_rule(&call, &group, changes).await?);
    Ok(call
        .operator()
        .set_retention(call.request(rpc::SetRetentionRequest { group, rule }))
        .await?
        .get_ref()
        .into())
}

async fn accept(
    call: Call,
    AcceptRetentionRequest { vm }: AcceptRetentionRequest,
) -> ApiResult<RetentionChange> {
    let request = rpc::AcceptRetentionRequest { group: call.parameter("group"), vm };
    Ok(call.operator().accept_retention(call.request(request)).await?.get_ref().into())
}

async fn clear_change(call: Call, request: ClearChangeRequest) -> ApiResult<RetainedPoints> {
    let ClearChangeRequest { expected, dry_run } = request;
    let request = rpc::ClearUnusualChangeRequest { vm: call.parameter("vm"), expected, dry_run };
    Ok(call.operator().clear_unusual_change(call.request(request)).await?.get_ref().into())
}

async fn changed_rule(
    call: &Call,
    group: &str,
    changes: RetentionChanges,
) -> ApiResult<rpc::RetentionRule> {
    let visible = call.visible().await?;
    Ok(changes.applied_to(rule_of(&visible.state, Some(visible.group(group)?))).into())
}
