//! Plans and starts rollbacks.

use outrider_api::jobs::JobAnswer;
use outrider_api::restores::{
    BulkRestorePlanAnswer, RestorePlanAnswer, RestoreRequest, StartedRestores,
};
use outrider_api::rollbacks::{BulkRollbackRequest, RollbackRequest};
use outrider_proto::rpc;

use super::restores::{check_boot_options, resolve};
use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::rollback_calls!(Route)
}

async fn plan(call: Call, request: RollbackRequest) -> ApiResult<RestorePlanAnswer> {
    let request = of_one_vm(&call, request)?;
    Ok(RestorePlanAnswer { plan: (&call.operator().plan_restore(request).await?).into() })
}

async fn start(call: Call, request: RollbackRequest) -> ApiResult<JobAnswer> {
    let request = of_one_vm(&call, request)?;
    Ok((&call.operator().restore(request).await?).into())
}

async fn plan_bulk(call: Call, request: BulkRollbackRequest) -> ApiResult<BulkRestorePlanAnswer> {
    Ok((&call.operator().plan_restores(of_many_vms(request)?).await?).into())
}

async fn start_bulk(call: Call, request: BulkRollbackRequest) -> ApiResult<StartedRestores> {
    Ok((&call.operator().start_restores(of_many_vms(request)?).await?).into())
}

fn of_one_vm(call: &Call, request: RollbackRequest) -> ApiResult<rpc::RestoreRequest> {
    let quick = request.quick;

    Ok(rpc::RestoreRequest { rollback: true, quick, ..resolve(call, shared_options(request))? })
}

fn of_many_vms(request: BulkRollbackRequest) -> ApiResult<rpc::RestoresRequest> {
    let BulkRollbackRequest { group, vms, before_unix_ms, before_change, options } = request;
    let quick = options.quick;
    let options = shared_options(options);
    check_boot_options(&options)?;

    Ok(rpc::RestoresRequest {
        group,
        vms: vms.into_iter().map(|vm| rpc::WantedVm { vm, ..rpc::WantedVm::default() }).collect(),
        before_unix_ms,
        before_change,
        options: Some(rpc::RestoreRequest { rollback: true, quick, ..options.into() }),
        ..rpc::RestoresRequest::default()
    })
}

/// The options that a restore has, too.
fn shared_options(request: RollbackRequest) -> RestoreRequest {
    RestoreRequest {
        point_id: request.point_id,
        vm: request.vm,
        keep_replaced: request.keep_replaced,
        discard: request.discard,
        again: request.again,
        force: request.force,
        power_on: request.power_on,
        boot_check_seconds: request.boot_check_seconds,
        boot_text: request.boot_text,
        boot_screen: request.boot_screen,
        ..RestoreRequest::default()
    }
}
