//! The retention policies of groups, and their verdicts on recovery points.

use outrider_api::retention::{
    AcceptRetentionRequest, ClearChangeRequest, GroupRetentionList, RetainedPoints,
    RetentionChange, RetentionPreview, RetentionPreviewRequest,
};
use outrider_proto::ids::GroupId;
use outrider_proto::rpc;
use outrider_settings::retention::{RetentionChanges, RetentionRule};
use outrider_state::State;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::retention_calls!(Route)
}

/// Without a rule, a group keeps everything.
pub(super) fn rule_of(state: &State, group: Option<GroupId>) -> RetentionRule {
    group.and_then(|id| state.retention.rules.get(&id).copied()).unwrap_or_default()
}

async fn list(call: Call) -> ApiResult<GroupRetentionList> {
    let reply = call.operator().list_retention(rpc::ListRetentionRequest {}).await?;
    Ok(GroupRetentionList { groups: outrider_api::list(&reply.groups) })
}

async fn preview(call: Call, request: RetentionPreviewRequest) -> ApiResult<RetentionPreview> {
    let RetentionPreviewRequest { point_id, vm, group, keep } = request;
    let rule = match keep {
        Some(_) if group.is_empty() => {
            return Err(ApiError::bad_request(
                "`keep` changes the policy of a group: name the `group`",
            ));
        }
        Some(changes) => Some(changed_rule(&call, &group, changes)?),
        None => None,
    };
    let request = rpc::ExplainRetentionRequest { point_id, vm, group, rule };
    Ok(RetentionPreview::new(&call.operator().explain_retention(request).await?.points))
}

async fn change(call: Call, changes: RetentionChanges) -> ApiResult<RetentionChange> {
    let group = call.parameter("group");
    let rule = Some(changed_rule(&call, &group, changes)?);
    Ok((&call.operator().set_retention(rpc::SetRetentionRequest { group, rule }).await?).into())
}

async fn accept(
    call: Call,
    AcceptRetentionRequest { vm }: AcceptRetentionRequest,
) -> ApiResult<RetentionChange> {
    let request = rpc::AcceptRetentionRequest { group: call.parameter("group"), vm };
    Ok((&call.operator().accept_retention(request).await?).into())
}

async fn clear_change(call: Call, request: ClearChangeRequest) -> ApiResult<RetainedPoints> {
    let ClearChangeRequest { expected, dry_run } = request;
    let request = rpc::ClearUnusualChangeRequest { vm: call.parameter("vm"), expected, dry_run };
    Ok((&call.operator().clear_unusual_change(request).await?).into())
}

fn changed_rule(
    call: &Call,
    group: &str,
    changes: RetentionChanges,
) -> ApiResult<rpc::RetentionRule> {
    let visible = call.visible();
    Ok(changes.applied_to(rule_of(&visible.state, Some(visible.group(group)?))).into())
}
