//! Plans and starts restores of VMs.

pub(super) mod files;

use outrider_api::jobs::JobAnswer;
use outrider_api::restores::{
    BulkRestorePlanAnswer, BulkRestoreRequest, DiskRestoreRequest, RestorePlanAnswer,
    RestoreRequest, StartedRestores,
};
use outrider_proto::rpc;
use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::rpc::plans_server::Plans;
use outrider_proto::rpc::restores_server::Restores;
use outrider_settings::role::UserRole::RestoreOperator;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::post("/restores/plan", "what a restore would do; changes nothing", plan)
            .role(RestoreOperator)
            .grpc(&["Plans.PlanRestore"]),
        Route::post("/restores", "start a restore or an instant recovery", start)
            .role(RestoreOperator)
            .grpc(&["Operator.Restore"])
            .example(r#"{"vm": "web", "name": "web-copy", "disconnect": true}"#),
        Route::post(
            "/restores/disk",
            "restore one disk onto a host, and attach it to a VM",
            start_disk,
        )
        .role(RestoreOperator)
        .grpc(&["Restores.RestoreDisk"])
        .example(r#"{"vm": "web", "disk": "2", "attach_to": "web"}"#),
        Route::post(
            "/restores/bulk/plan",
            "what restores of many VMs would do; changes nothing",
            plan_bulk,
        )
        .role(RestoreOperator)
        .unscoped()
        .grpc(&["Restores.PlanRestores"]),
        Route::post(
            "/restores/bulk",
            "start restores or test restores of many VMs; repeating it restores nothing twice",
            start_bulk,
        )
        .role(RestoreOperator)
        .unscoped()
        .grpc(&["Restores.StartRestores"])
        .example(r#"{"group": "nightly", "test": true}"#),
    ]
}

async fn plan(call: Call, request: RestoreRequest) -> ApiResult<RestorePlanAnswer> {
    let request = call.request(resolve(&call, request).await?);
    Ok(RestorePlanAnswer { plan: call.operator().plan_restore(request).await?.get_ref().into() })
}

async fn start(call: Call, request: RestoreRequest) -> ApiResult<JobAnswer> {
    let request = call.request(resolve(&call, request).await?);
    Ok(call.operator().restore(request).await?.get_ref().into())
}

async fn start_disk(call: Call, request: DiskRestoreRequest) -> ApiResult<JobAnswer> {
    let DiskRestoreRequest { point, vm, disk, mut attach_to, to_host: host, folder } = request;
    let visible = call.visible().await?;
    let point_id = visible.point(&point, &vm)?.id.to_string();
    if !attach_to.is_empty() {
        attach_to = visible.vm(&attach_to)?.to_string();
    }
    let request =
        rpc::RestoreDiskRequest { point_id, vm: String::new(), disk, attach_to, host, folder };
    Ok(call.operator().restore_disk(call.request(request)).await?.get_ref().into())
}

async fn plan_bulk(call: Call, request: BulkRestoreRequest) -> ApiResult<BulkRestorePlanAnswer> {
    check_boot_options(&request.options)?;
    Ok(call.operator().plan_restores(call.request(request.into())).await?.get_ref().into())
}

async fn start_bulk(call: Call, request: BulkRestoreRequest) -> ApiResult<StartedRestores> {
    check_boot_options(&request.options)?;
    Ok(call.operator().start_restores(call.request(request.into())).await?.get_ref().into())
}

/// Looks the names up in what the caller may see.
async fn resolve(call: &Call, request: RestoreRequest) -> ApiResult<rpc::RestoreRequest> {
    if request.point_id.is_empty() && request.vm.is_empty() {
        return Err(ApiError::bad_request(
            "name a recovery point (`point_id`), or a VM for its newest one (`vm`)",
        ));
    }
    check_boot_options(&request)?;
    let visible = call.visible().await?;
    if !request.replace.is_empty() {
        visible.knows_id(&request.replace)?;
    }
    let point_id = visible.point(&request.point_id, &request.vm)?.id.to_string();
    Ok(rpc::RestoreRequest { point_id, ..request.into() })
}

/// A check that was asked for must not be skipped silently.
fn check_boot_options(request: &RestoreRequest) -> ApiResult<()> {
    let has_options =
        request.boot_screen || !request.boot_text.is_empty() || !request.boot_port.is_empty();
    if has_options && request.boot_check_seconds == 0 {
        return Err(ApiError::bad_request(
            "`boot_text`, `boot_port` and `boot_screen` need `boot_check_seconds`",
        ));
    }
    Ok(())
}
