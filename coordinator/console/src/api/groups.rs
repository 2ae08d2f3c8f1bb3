//! Protection groups: list, preview, create, change, pause and delete.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_control::protection::Condition;
use outrider_settings::group::GroupSettings;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::group_calls!(Route)
}

async fn list(call: Call) -> ApiResult<api::GroupList> {
    let visible = call.visible();

    let mut at_risk = BTreeMap::new();
    for protection in visible.vms().filter_map(|(_, _, protection)| protection) {
        // A group that runs only on request is meant to have no schedule.
        let condition = protection.condition;
        if let Some(group) = protection.group
            && condition.is_at_risk()
            && condition != Condition::OnDemand
        {
            *at_risk.entry(group).or_default() += 1;
        }
    }

    let at_risk = at_risk.into_iter().map(|(id, unprotected_members)| api::GroupRisk {
        group_id: id.to_string(),
        unprotected_members,
    });
    Ok(api::GroupList {
        groups: call.operator().list_groups(),
        last_runs: super::runs::latest_of_groups(&call),
        at_risk: at_risk.collect(),
    })
}

async fn show(call: Call) -> ApiResult<api::GroupDetails> {
    Ok(call.operator().show_group(&call.parameter("group"))?)
}

async fn preview(call: Call, settings: GroupSettings) -> ApiResult<api::GroupPreview> {
    Ok(call.operator().preview_group(settings)?)
}

async fn create(call: Call, settings: GroupSettings) -> ApiResult<api::SavedGroup> {
    Ok(call.operator().create_group(settings).await?)
}

async fn edit(call: Call, settings: GroupSettings) -> ApiResult<api::SavedGroup> {
    Ok(call.operator().edit_group(&call.parameter("group"), settings).await?)
}

async fn pause(call: Call, request: api::PauseRequest) -> ApiResult<api::SavedGroup> {
    Ok(call.operator().pause_group(&call.parameter("group"), request).await?)
}

async fn delete(call: Call, request: api::DeleteGroupRequest) -> ApiResult<api::DeletedGroup> {
    Ok(call.operator().delete_group(&call.parameter("group"), request).await?)
}
