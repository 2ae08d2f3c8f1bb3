//! Hypervisor hosts.

use outrider_api::inventory::{
    DiscardedDisks, DistrustRequest, DistrustResult, ForgetHostRequest, ForgottenHost, HostAnswer,
    HostList, HostRetirement, LimitHostRequest, OrphanList, OrphanQuery, RetireHostRequest,
};
use outrider_proto::rpc;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    outrider_api::host_calls!(Route)
}

async fn list(call: Call) -> ApiResult<HostList> {
    let reply = call.operator().list_hosts(rpc::ListHostsRequest {}).await?;
    Ok(HostList { hosts: outrider_api::list(&reply.hosts) })
}

async fn orphans(call: Call, OrphanQuery { host }: OrphanQuery) -> ApiResult<OrphanList> {
    Ok((&call.operator().list_orphans(rpc::ListOrphansRequest { host }).await?).into())
}

async fn discard_disks(call: Call) -> ApiResult<DiscardedDisks> {
    Ok(call.operator().discard_kept_disks(&call.parameter("job")).await?)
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
    Ok(HostAnswer { host: (&call.operator().limit_host(request).await?).into() })
}

async fn retire(
    call: Call,
    RetireHostRequest { cancel }: RetireHostRequest,
) -> ApiResult<HostRetirement> {
    let request = rpc::RetireHostRequest { host: call.parameter("host"), cancel };
    Ok((&call.operator().retire_host(request).await?).into())
}

async fn forget(
    call: Call,
    ForgetHostRequest { force }: ForgetHostRequest,
) -> ApiResult<ForgottenHost> {
    let host = call.parameter("host");
    let reply =
        call.operator().forget_host(rpc::ForgetHostRequest { host: host.clone(), force }).await?;
    Ok(ForgottenHost { host, left: reply.left })
}

async fn distrust(
    call: Call,
    DistrustRequest { since_unix_ms, plan }: DistrustRequest,
) -> ApiResult<DistrustResult> {
    let host = call.parameter("host");
    let request = rpc::DistrustHostRequest { host: host.clone(), since_unix_ms, dry_run: plan };
    let consequences = (&call.operator().distrust_host(request).await?).into();
    Ok(DistrustResult { plan, host, since_unix_ms, consequences })
}
