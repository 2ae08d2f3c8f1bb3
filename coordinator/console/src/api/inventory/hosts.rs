//! Hypervisor hosts.

use outrider_api as api;

use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(crate) fn routes() -> Vec<Route> {
    api::host_calls!(Route)
}

async fn list(call: Call) -> ApiResult<api::HostList> {
    Ok(call.operator().list_hosts())
}

async fn show(call: Call) -> ApiResult<api::HostAnswer> {
    Ok(call.operator().show_host(&call.parameter("host"))?)
}

async fn orphans(call: Call, query: api::OrphanQuery) -> ApiResult<api::OrphanList> {
    Ok(call.operator().list_orphans(query).await?)
}

async fn discard_disks(call: Call) -> ApiResult<api::DiscardedDisks> {
    Ok(call.operator().discard_kept_disks(&call.parameter("job")).await?)
}

async fn limit(call: Call, request: api::LimitHostRequest) -> ApiResult<api::HostAnswer> {
    Ok(call.operator().limit_host(&call.parameter("host"), request).await?)
}

async fn retire(call: Call, request: api::RetireHostRequest) -> ApiResult<api::HostRetirement> {
    Ok(call.operator().retire_host(&call.parameter("host"), request).await?)
}

async fn forget(call: Call, request: api::ForgetHostRequest) -> ApiResult<api::ForgottenHost> {
    Ok(call.operator().forget_host(&call.parameter("host"), request).await?)
}

async fn distrust(call: Call, request: api::DistrustRequest) -> ApiResult<api::DistrustResult> {
    Ok(call.operator().distrust_host(&call.parameter("host"), request).await?)
}
