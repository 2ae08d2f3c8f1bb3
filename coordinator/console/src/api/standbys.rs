//! Standby VMs and their policies.

use outrider_api::standbys::{StandbyList, StandbyPlans, StandbyPolicy, StandbyRequest};
use outrider_proto::rpc;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::standby_calls!(Route)
}

async fn list(call: Call) -> ApiResult<StandbyList> {
    Ok((&call.operator().list_standbys(rpc::ListStandbysRequest::default()).await?).into())
}

async fn operate(call: Call, request: StandbyRequest) -> ApiResult<StandbyList> {
    Ok((&call.operator().operate_standbys(request.into()).await?).into())
}

async fn plan(call: Call, request: StandbyRequest) -> ApiResult<StandbyPlans> {
    Ok(call.operator().plan_standbys(request.into()).await?)
}

async fn enable(call: Call, policy: StandbyPolicy) -> ApiResult<StandbyList> {
    set_policy(&call, Some(policy.into())).await
}

async fn disable(call: Call) -> ApiResult<StandbyList> {
    set_policy(&call, None).await
}

async fn set_policy(call: &Call, policy: Option<rpc::StandbyPolicy>) -> ApiResult<StandbyList> {
    let request = rpc::GroupStandbyPolicy { group: call.parameter("group"), policy };
    Ok((&call.operator().set_standby_policy(request).await?).into())
}
