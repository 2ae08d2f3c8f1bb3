//! VMs: lists, migrations, and actions on one VM.

use axum::http::StatusCode;
use outrider_api::general::Empty;
use outrider_api::groups::PauseRequest;
use outrider_api::inventory::{
    DiskChoice, ForgottenVm, InheritRequest, InheritedHistory, Migration, MigrationList, StartedVm,
    VmAnswer, VmDetails, VmOrder, VmPage, VmQuery,
};
use outrider_coordinator::api::operator::{JobFilter, host_features};
use outrider_proto::rpc;
use outrider_proto::rpc::groups_server::Groups;
use outrider_proto::rpc::operator_server::Operator;
use outrider_settings::role::UserRole::{self, RestoreOperator, Viewer};
use outrider_state::State;

use crate::api::jobs;
use crate::error::{ApiError, ApiResult};
use crate::http::call::{Call, MAX_PAGE_SIZE, page_size};
use crate::http::output::Image;
use crate::http::route::Route;

/// On a VM's page.
const MAX_JOBS: usize = 20;

pub(crate) fn routes() -> Vec<Route> {
    vec![
        Route::get("/vms", "VMs", list)
            .role(Viewer)
            .cached()
            .grpc(&["Operator.ListVms"])
            .example("condition=overdue&limit=20"),
        Route::get("/vms/{vm}", "one VM with its recovery points and its latest jobs", show)
            .role(Viewer)
            .cached(),
        Route::get("/map", "hosts with their VMs and running jobs", super::map::show)
            .role(Viewer)
            .cached(),
        Route::get(
            "/vms/{vm}/screenshot",
            "the boot screenshot of a VM's last test restore",
            screenshot,
        )
        .role(Viewer),
        Route::get("/moves", "the latest migrations of VMs between hosts", migrations).role(Viewer),
        Route::post("/vms/{vm}/start", "start a VM that is off", start)
            .role(RestoreOperator)
            .grpc(&["Operator.StartVm"]),
        Route::post("/vms/{vm}/pause", "pause or resume the scheduled backups of one VM", pause)
            .role(UserRole::Operator)
            .grpc(&["Operator.PauseVm"]),
        Route::post(
            "/vms/{vm}/release",
            "remove Outrider's change tracking from a VM until its next backup",
            release,
        )
        .grpc(&["Operator.ReleaseVm"]),
        Route::post(
            "/vms/{vm}/settle",
            "dismiss the cleanup alarm of a VM that was deleted during a backup",
            settle,
        )
        .grpc(&["Operator.SettleVm"]),
        Route::post(
            "/vms/{vm}/inherit",
            "let a VM continue the history of one that is gone",
            inherit,
        )
        .grpc(&["Groups.InheritVm"]),
        Route::post("/vms/{vm}/exclude-disk", "leave a disk out of a VM's backups", exclude_disk)
            .grpc(&["Operator.ExcludeDisk"])
            .example(r#"{"disk": "2"}"#),
        Route::post("/vms/{vm}/include-disk", "back up an excluded disk again", include_disk)
            .grpc(&["Operator.ExcludeDisk"]),
        Route::post(
            "/vms/{vm}/guardians/confirmation",
            "confirm that the guardian certificates of a VM's virtual TPM are stored elsewhere",
            confirm_guardians,
        )
        .grpc(&["Operator.ConfirmGuardians"]),
        Route::delete(
            "/vms/{vm}/guardians/confirmation",
            "withdraw that confirmation",
            withdraw_guardians,
        )
        .grpc(&["Operator.ConfirmGuardians"]),
        Route::delete(
            "/vms/{vm}",
            "take a VM that is gone off the list; its recovery points are kept",
            forget,
        )
        .grpc(&["Groups.ForgetVm"]),
    ]
}

async fn list(call: Call, query: VmQuery) -> ApiResult<VmPage> {
    let visible = call.visible().await?;
    let (search, group) = (query.search.to_lowercase(), visible.group(&query.group).ok());
    let is = |wanted: &str, found: Option<&str>| wanted.is_empty() || found == Some(wanted);
    let found = visible.vms().filter(|(_, vm, protection)| {
        is(&query.condition, protection.map(|found| found.condition.as_str()))
            && is(&query.host, vm.host.as_deref())
            && (query.group.is_empty()
                || group.is_some() && group == protection.and_then(|found| found.group))
    });
    let found = found.map(|(key, vm, protection)| {
        let group = || visible.state.groups.get(&protection?.group?);
        let (number, text) = match query.sort {
            VmOrder::Name => (None, None),
            VmOrder::Condition => (protection.map(|found| found.condition as u64), None),
            VmOrder::Newest => (protection.and_then(|found| found.newest_ms), None),
            VmOrder::Size => (Some(vm.disks.iter().map(|disk| disk.size_bytes).sum()), None),
            VmOrder::Host => (None, vm.host.as_deref()),
            VmOrder::Group => (None, group().map(|group| group.name.as_str())),
        };
        ((number, text), vm.name.to_lowercase(), key)
    });
    let mut found: Vec<_> = found.filter(|(_, name, _)| name.contains(&search)).collect();
    found.sort_unstable();
    if query.descending {
        found.reverse();
    }
    let page = found.iter().skip(query.offset).take(page_size(query.limit)).map(|(.., key)| *key);
    Ok(VmPage {
        vms: outrider_api::list(&visible.show_vms(page)),
        total: found.len(),
        filters: jobs::filters(&visible.state),
    })
}

async fn show(call: Call) -> ApiResult<VmDetails> {
    let visible = call.visible().await?;
    let key = visible.vm(&call.parameter("vm"))?;
    let latest = visible.state.latest(&key).map(|point| point.id);
    let points = visible.state.history(&key).into_iter().rev().enumerate();
    let points = points.filter(|(at, point)| *at < MAX_PAGE_SIZE || Some(point.id) == latest);
    let own_jobs = JobFilter { vms: Some([key.clone()].into()), ..JobFilter::default() };
    let host =
        visible.state.vms.get(&key).and_then(|vm| visible.state.hosts.get(vm.host.as_ref()?));
    Ok(VmDetails {
        vm: visible.show_vms([&key]).first().map(Into::into),
        points: points.map(|(_, point)| (&visible.show_point(point)).into()).collect(),
        latest_point_id: latest.map(|id| id.to_string()),
        host_features: host.map(host_features).unwrap_or_default(),
        jobs: own_jobs
            .select(&call.console.leader, &visible.state)?
            .take(MAX_JOBS)
            .map(|job| (&job).into())
            .collect(),
    })
}

async fn screenshot(call: Call) -> ApiResult<Image> {
    let visible = call.visible().await?;
    let missing = |why: &str| ApiError::with_status(StatusCode::NOT_FOUND, why).hint("");
    let test = visible.state.test_restores.get(&visible.vm(&call.parameter("vm"))?);
    let job = test.ok_or_else(|| missing("this VM has had no test restore"))?.job;
    call.console.leader.screenshot(job).await.map(Image).ok_or_else(|| {
        missing("the last test restore of this VM took no screenshot, or its host does not answer")
    })
}

async fn migrations(call: Call) -> ApiResult<MigrationList> {
    Ok(MigrationList { moves: latest_migrations(&call.visible().await?.state, usize::MAX) })
}

pub(crate) fn latest_migrations(state: &State, limit: usize) -> Vec<Migration> {
    let migrations = state.moves.latest().take(limit).map(|one| Migration {
        vm: one.vm.to_string(),
        name: one.name.clone(),
        from: one.from.clone(),
        to: one.to.clone(),
        unix_ms: one.at_ms,
    });
    migrations.collect()
}

async fn start(call: Call, _: Empty) -> ApiResult<StartedVm> {
    // Starting a VM does not change the state, so only this lookup applies the caller's scope.
    let vm = call.visible().await?.vm(&call.parameter("vm"))?.to_string();
    Ok(call.operator().start_vm(call.request(rpc::StartVmRequest { vm })).await?.get_ref().into())
}

async fn pause(call: Call, PauseRequest { paused }: PauseRequest) -> ApiResult<VmAnswer> {
    let vm = call.visible().await?.vm(&call.parameter("vm"))?.to_string();
    let request = rpc::PauseVmRequest { vm, paused };
    Ok(VmAnswer { vm: call.operator().pause_vm(call.request(request)).await?.get_ref().into() })
}

async fn release(call: Call, _: Empty) -> ApiResult<VmAnswer> {
    let request = rpc::ReleaseVmRequest { vm: call.parameter("vm") };
    Ok(VmAnswer { vm: call.operator().release_vm(call.request(request)).await?.get_ref().into() })
}

async fn settle(call: Call, _: Empty) -> ApiResult<VmAnswer> {
    let request = rpc::SettleVmRequest { vm: call.parameter("vm") };
    Ok(VmAnswer { vm: call.operator().settle_vm(call.request(request)).await?.get_ref().into() })
}

async fn exclude_disk(call: Call, choice: DiskChoice) -> ApiResult<VmAnswer> {
    set_exclusion(&call, choice, false).await
}

async fn include_disk(call: Call, choice: DiskChoice) -> ApiResult<VmAnswer> {
    set_exclusion(&call, choice, true).await
}

async fn set_exclusion(
    call: &Call,
    DiskChoice { disk }: DiskChoice,
    include: bool,
) -> ApiResult<VmAnswer> {
    let request = rpc::ExcludeDiskRequest { vm: call.parameter("vm"), disk, include };
    Ok(VmAnswer { vm: call.operator().exclude_disk(call.request(request)).await?.get_ref().into() })
}

async fn confirm_guardians(call: Call, _: Empty) -> ApiResult<VmAnswer> {
    set_confirmation(&call, false).await
}

async fn withdraw_guardians(call: Call) -> ApiResult<VmAnswer> {
    set_confirmation(&call, true).await
}

async fn set_confirmation(call: &Call, withdraw: bool) -> ApiResult<VmAnswer> {
    let request = rpc::ConfirmGuardiansRequest { vm: call.parameter("vm"), withdraw };
    Ok(VmAnswer {
        vm: call.operator().confirm_guardians(call.request(request)).await?.get_ref().into(),
    })
}

async fn inherit(
    call: Call,
    InheritRequest { from }: InheritRequest,
) -> ApiResult<InheritedHistory> {
    let request = rpc::InheritVmRequest { vm: call.parameter("vm"), from };
    Ok(call.operator().inherit_vm(call.request(request)).await?.get_ref().into())
}

async fn forget(call: Call) -> ApiResult<ForgottenVm> {
    let request = rpc::ForgetVmRequest { vm: call.parameter("vm") };
    Ok(call.operator().forget_vm(call.request(request)).await?.get_ref().into())
}
