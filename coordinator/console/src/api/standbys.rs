//! Standby VMs and their policies.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::standby_calls!(Route)
}

async fn list(call: Call) -> ApiResult<api::StandbyList> {
    call.operator().decide_standby_policies(None)?;
    Ok(call.operator().list_standbys())
}

async fn show(call: Call) -> ApiResult<api::Standby> {
    Ok(call.operator().show_standby(&call.parameter("vm"))?)
}

async fn operate(call: Call, request: api::StandbyRequest) -> ApiResult<api::StandbyList> {
    Ok(call.operator().operate_standbys(request).await?)
}

async fn plan(call: Call, request: api::StandbyRequest) -> ApiResult<api::StandbyPlans> {
    Ok(call.operator().plan_standbys(request).await?)
}

async fn enable(call: Call, policy: api::StandbyPolicy) -> ApiResult<api::StandbyList> {
    set_policy(&call, Some(policy)).await
}

async fn disable(call: Call) -> ApiResult<api::StandbyList> {
    set_policy(&call, None).await
}

async fn set_policy(
    call: &Call,
    policy: Option<api::StandbyPolicy>,
) -> ApiResult<api::StandbyList> {
    let group = call.parameter("group");

    call.operator().decide_standby_policies(Some(&group))?;
    Ok(call.operator().set_standby_policy(&group, policy).await?)
}
