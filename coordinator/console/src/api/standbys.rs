//! Standby VMs and their policies.

use outrider_api::standbys::{StandbyList, StandbyPolicy, StandbyRequest};
use outrider_proto::rpc;
use outrider_proto::rpc::standbys_server::Standbys;
use outrider_settings::role::UserRole::{RestoreOperator, Viewer};

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    const SET_POLICY: &[&str] = &["Standbys.SetStandbyPolicy"];
    vec![
        Route::get("/standbys", "the standby VMs, and their policies", list)
            .role(Viewer)
            .unscoped()
            .grpc(&["Standbys.ListStandbys"]),
        Route::post(
            "/standbys/operations",
            "begin a test, a failover, a failback or another operation",
            operate,
        )
        .role(RestoreOperator)
        .unscoped()
        .grpc(&["Standbys.OperateStandbys"])
        .example(r#"{"operation": "test", "group": "nightly"}"#),
        Route::post("/groups/{group}/standby", "set the standby policy of a group", enable)
            .grpc(SET_POLICY)
            .example(r#"{"hosts": ["dr1"], "switches": {"*": "DR"}}"#),
        Route::delete("/groups/{group}/standby", "remove it; the standbys stay", disable)
            .grpc(SET_POLICY),
    ]
}

async fn list(call: Call) -> ApiResult<StandbyList> {
    Ok(call
        .operator()
        .list_standbys(call.request(rpc::ListStandbysRequest::default()))
        .await?
        .get_ref()
        .into())
}

async fn operate(call: Call, request: StandbyRequest) -> ApiResult<StandbyList> {
    Ok(call.operator().operate_standbys(call.request(request.into())).await?.get_ref().into())
}

async fn enable(call: Call, policy: StandbyPolicy) -> ApiResult<StandbyList> {
    set_policy(&call, Some(policy.into())).await
}

async fn disable(call: Call) -> ApiResult<StandbyList> {
    set_policy(&call, None).await
}

async fn set_policy(call: &Call, policy: Option<rpc::StandbyPolicy>) -> ApiResult<StandbyList> {
    let request = rpc::GroupStandbyPolicy { group: call.parameter("group"), policy };
    Ok(call.operator().set_standby_policy(call.request(request)).await?.get_ref().into())
}
