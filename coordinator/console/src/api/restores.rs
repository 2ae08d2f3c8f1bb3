//! Plans and starts restores.

use std::collections::BTreeMap;

use outrider_proto::rpc::operator_server::Operator;
use outrider_proto::rpc::plans_server::Plans;
use outrider_proto::rpc::restores_server::Restores;
use outrider_proto::{json, rpc};
use serde::Deserialize;
use serde_json::json;

use crate::http::call::Call;
use crate::http::error::{Answer, Failure, json_of};

/// The options of `outrider restore`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Wanted {
    point_id: String,
    vm: String,
    to_host: String,
    name: String,
    folder: String,
    overwrite: bool,
    keep_guid: bool,
    highly_available: bool,
    /// Maps switches of the VM to switches of the host.
    switches: BTreeMap<String, String>,
    disconnect: bool,
    discard_saved_state: bool,
    with_checkpoints: bool,
    checkpoint: String,
    keep_replaced: bool,
    /// Id of another VM of that name, which `overwrite` may replace.
    replace: String,
    power_on: bool,
    /// Start the VM at once, and write its disks while it runs.
    instant: bool,
    /// Start the VM and check that it boots within this many seconds.
    boot_check_seconds: u64,
}

async fn request(call: &Call) -> Result<rpc::RestoreRequest, Failure> {
    let wanted: Wanted = call.json()?;
    if wanted.point_id.is_empty() && wanted.vm.is_empty() {
        return Err(Failure::bad(
            "name a recovery point (`point_id`), or a VM for its newest one (`vm`)",
        ));
    }
    let sight = call.sight().await?;
    if !wanted.replace.is_empty() {
        sight.knows_id(&wanted.replace)?;
    }
    let switches = wanted.switches.into_iter().map(|(from, to)| rpc::SwitchChoice { from, to });
    let patience_ms = wanted.boot_check_seconds.saturating_mul(1000);
    let boot_check = rpc::BootCheck { patience_ms, ..rpc::BootCheck::default() };
    Ok(rpc::RestoreRequest {
        point_id: sight.point(&wanted.point_id, &wanted.vm)?.id.to_string(),
        vm: wanted.vm,
        to_host: wanted.to_host,
        new_name: wanted.name,
        target_folder: wanted.folder,
        overwrite: wanted.overwrite,
        power_on: wanted.power_on,
        keep_guid: wanted.keep_guid,
        highly_available: wanted.highly_available,
        switches: switches.collect(),
        disconnect: wanted.disconnect,
        discard_saved_state: wanted.discard_saved_state,
        with_checkpoints: wanted.with_checkpoints,
        keep_replaced: wanted.keep_replaced,
        replace: wanted.replace,
        boot_check: (patience_ms > 0).then_some(boot_check),
        checkpoint: wanted.checkpoint,
        instant: wanted.instant,
    })
}

pub(crate) async fn plan(call: Call) -> Answer {
    let request = call.ask(request(&call).await?);
    let plan = call.console.operator.plan_restore(request).await?.into_inner();
    Ok(json_of(json!({ "plan": json::restore_plan(&plan) })))
}

pub(crate) async fn start(call: Call) -> Answer {
    let request = call.ask(request(&call).await?);
    let job = call.console.operator.restore(request).await?.into_inner();
    Ok(json_of(json!({ "job": json::job(&job) })))
}

/// The options of `outrider files restore --into-vm`.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct WantedFiles {
    point: String,
    vm: String,
    paths: Vec<String>,
    disk: u32,
    volume: String,
    folder: String,
}

pub(crate) async fn files(call: Call) -> Answer {
    let WantedFiles { point, vm, paths, disk, volume, folder } = call.json()?;
    let request = rpc::RestoreFilesRequest {
        point_id: call.sight().await?.point(&point, &vm)?.id.to_string(),
        files: Some(rpc::WantedFiles { paths, disk, volume }),
        folder,
        ..Default::default()
    };
    let job = call.console.operator.restore_files(call.ask(request)).await?.into_inner();
    Ok(json_of(json!({ "job": json::job(&job) })))
}
