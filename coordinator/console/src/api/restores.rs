//! Plans and starts restores of VMs.

pub(super) mod files;

use outrider_api::general::Empty;
use outrider_api::jobs::JobAnswer;
use outrider_api::restores::{
    BulkRestorePlanAnswer, BulkRestoreRequest, ConfirmedRestores, DiskRestoreRequest,
    RestorePlanAnswer, RestoreRequest, StartedRestores,
};
use outrider_proto::rpc;

use crate::error::{ApiError, ApiResult};
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::restore_calls!(Route)
}

async fn plan(call: Call, request: RestoreRequest) -> ApiResult<RestorePlanAnswer> {
    let request = resolve(&call, request)?;
    Ok(RestorePlanAnswer { plan: (&call.operator().plan_restore(request).await?).into() })
}

async fn start(call: Call, request: RestoreRequest) -> ApiResult<JobAnswer> {
    let request = resolve(&call, request)?;
    Ok((&call.operator().restore(request).await?).into())
}

async fn start_disk(call: Call, request: DiskRestoreRequest) -> ApiResult<JobAnswer> {
    let DiskRestoreRequest { point, vm, disk, mut attach_to, to_host: host, folder, decrypt } =
        request;
    let visible = call.visible();
    let point_id = visible.point(&point, &vm)?.id.to_string();
    if !attach_to.is_empty() {
        attach_to = visible.vm(&attach_to)?.to_string();
    }
    let request = rpc::RestoreDiskRequest {
        point_id,
        vm: String::new(),
        disk,
        attach_to,
        host,
        folder,
        decrypt,
    };
    Ok((&call.operator().restore_disk(request).await?).into())
}

async fn plan_bulk(call: Call, request: BulkRestoreRequest) -> ApiResult<BulkRestorePlanAnswer> {
    check_boot_options(&request.options)?;
    Ok((&call.operator().plan_restores(request.into()).await?).into())
}

async fn start_bulk(call: Call, request: BulkRestoreRequest) -> ApiResult<StartedRestores> {
    check_boot_options(&request.options)?;
    Ok((&call.operator().start_restores(request.into()).await?).into())
}

async fn confirm_bulk(call: Call, request: ConfirmedRestores) -> ApiResult<Empty> {
    call.operator().confirm_restores(&request.job_ids).await?;
    Ok(Empty {})
}

/// Looks the names up in what the caller may see.
pub(super) fn resolve(call: &Call, request: RestoreRequest) -> ApiResult<rpc::RestoreRequest> {
    if request.point_id.is_empty() && request.vm.is_empty() {
        return Err(ApiError::bad_request(
            "name a recovery point (`point_id`), or a VM for its newest one (`vm`)",
        ));
    }
    check_boot_options(&request)?;
    let visible = call.visible();
    if !request.replace.is_empty() {
        visible.knows_id(&request.replace)?;
    }
    let point_id = visible.point(&request.point_id, &request.vm)?.id.to_string();
    Ok(rpc::RestoreRequest { point_id, ..request.into() })
}

/// A check that was asked for must not be skipped silently.
pub(super) fn check_boot_options(request: &RestoreRequest) -> ApiResult<()> {
    let has_options =
        request.boot_screen || !request.boot_text.is_empty() || !request.boot_port.is_empty();
    if has_options && request.boot_check_seconds == 0 {
        return Err(ApiError::bad_request(
            "`boot_text`, `boot_port` and `boot_screen` need `boot_check_seconds`",
        ));
    }
    Ok(())
}
