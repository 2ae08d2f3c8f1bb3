//! Hypervisor hosts.

use outrider_api::inventory::{
    DistrustRequest, DistrustResult, ForgetHostRequest, ForgottenHost, HostAnswer, HostList,
    HostRetirement, LimitHostRequest, OrphanList, OrphanQuery, RetireHostRequest,
};
use outrider_proto::rpc;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::rpc::revocations_server::Revocations;
use outrider_settings::role::UserRole::Viewer;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get("/hosts", "hypervisor hosts", list)
            .role(Viewer)
            .cached()
            .grpc(&["Operator.ListHosts"]),
        Route::get(
            "/orphans",
            "scan hosts for orphaned checkpoints, reference points and files",
            orphans,
        )
        .role(Viewer)
        .unscoped()
        .leader_only()
        .grpc(&["Operator.ListOrphans"]),
        Route::post("/hosts/{host}/limit", "set the bandwidth and job limits of a host", limit)
            .grpc(&["Operator.LimitHost"])
            .example(r#"{"backup_limit": 52428800}"#),
        Route::post(
            "/hosts/{host}/retire",
            "drain a host, or cancel that; repeat it until the host is clean",
            retire,
        )
        .grpc(&["Operator.RetireHost"])
        .example("{}"),
        Route::delete(
            "/hosts/{host}",
            "remove a retired host: frees its name and revokes its certificate",
            forget,
        )
        .grpc(&["Operator.ForgetHost"]),
        Route::post(
            "/hosts/{host}/distrust",
            "remove a compromised host, rotate the keys, and mark suspect recovery points",
            distrust,
        )
        .grpc(&["Revocations.DistrustHost"])
        .example(r#"{"since_unix_ms": 1790000000000, "plan": true}"#),
    ]
}

async fn list(call: Call) -> ApiResult<HostList> {
    let reply = call.operator().list_hosts(call.request(rpc::ListHostsRequest {})).await?;
    Ok(HostList { hosts: outrider_api::list(&reply.get_ref().hosts) })
}

async fn orphans(call: Call, OrphanQuery { host }: OrphanQuery) -> ApiResult<OrphanList> {
    Ok(call
        .operator()
        .list_orphans(call.request(rpc::ListOrphansRequest { host }))
        .await?
        .get_ref()
        .into())
}

async fn limit(
    call: Call,
    LimitHostRequest { backup_limit, restore_limit, job_limit, quota, vm }: LimitHostRequest,
) -> ApiResult<HostAnswer> {
    let request = rpc::LimitHostRequest {
        host: call.parameter("host"),
        backup_limit,
        restore_limit,
        job_limit,
        quota,
        vm,
    };
    Ok(HostAnswer {
        host: call.operator().limit_host(call.request(request)).await?.get_ref().into(),
    })
}

async fn retire(
    call: Call,
    RetireHostRequest { cancel }: RetireHostRequest,
) -> ApiResult<HostRetirement> {
    let request = rpc::RetireHostRequest { host: call.parameter("host"), cancel };
    Ok(call.operator().retire_host(call.request(request)).await?.get_ref().into())
}

async fn forget(
    call: Call,
    ForgetHostRequest { force }: ForgetHostRequest,
) -> ApiResult<ForgottenHost> {
    let host = call.parameter("host");
    let reply = call
        .operator()
        .forget_host(call.request(rpc::ForgetHostRequest { host: host.clone(), force }))
        .await?;
    Ok(ForgottenHost { host, left: reply.into_inner().left })
}

async fn distrust(
    call: Call,
    DistrustRequest { since_unix_ms, plan }: DistrustRequest,
) -> ApiResult<DistrustResult> {
    let host = call.parameter("host");
    let request = rpc::DistrustHostRequest { host: host.clone(), since_unix_ms, dry_run: plan };
    let consequences = call.operator().distrust_host(call.request(request)).await?.get_ref().into();
    Ok(DistrustResult { plan, host, since_unix_ms, consequences })
}
