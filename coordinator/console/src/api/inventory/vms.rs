//! VMs: lists, migrations, and actions on one VM.

use axum::http::StatusCode;
use outrider_api::general::Empty;
use outrider_api::groups::PauseRequest;
use outrider_api::inventory::{
    DiskChoice, ForgottenVm, InheritRequest, InheritancePreview, InheritedHistory, Migration,
    MigrationList, StartedVm, VmAnswer, VmDetails, VmOrder, VmPage, VmQuery,
};
use outrider_coordinator::api::operator::{JobFilter, host_features};
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::points::order;

use super::map::show as map;
use crate::api::jobs;
use crate::error::{ApiError, ApiResult};
use crate::http::call::{Call, MAX_PAGE_SIZE, page_size};
use crate::http::output::Image;
use crate::http::route::Route;

/// On a VM's page.
const MAX_JOBS: usize = 20;

pub(crate) fn routes() -> Vec<Route> {
    outrider_api::vm_calls!(Route)
}

async fn list(call: Call, query: VmQuery) -> ApiResult<VmPage> {
    let visible = call.visible();
    let (search, group) = (query.search.to_lowercase(), visible.group(&query.group).ok());
    let host = visible.host(&query.host)?;
    let is = |wanted: &str, found: Option<&str>| wanted.is_empty() || found == Some(wanted);
    let found = visible.vms().filter(|(_, vm, protection)| {
        is(&query.condition, protection.map(|found| found.condition.as_str()))
            && is(&query.kind, protection.map(|found| found.kind.as_str()))
            && is(&host, vm.host.as_deref())
            && (query.group.is_empty()
                || group.is_some() && group == protection.and_then(|found| found.group))
    });
    let found = found.map(|(key, vm, protection)| {
        let group = || visible.state.groups.get(&protection?.group?);
        let (number, text) = match query.sort {
            VmOrder::Name => (None, None),
            VmOrder::Condition => (protection.map(|found| found.condition as u64), None),
            VmOrder::Newest => (protection.and_then(|found| found.newest_ms), None),
            VmOrder::Size => (Some(visible.state.size_of(key, vm)), None),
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
    let visible = call.visible();
    let key = visible.vm(&call.parameter("vm"))?;
    let choice = visible.state.choose_point(&key, u64::MAX);
    let latest = choice.as_ref().map(|choice| choice.point.id);
    let doubt = choice.and_then(|choice| choice.doubt);
    let safer = doubt.as_ref().and_then(|doubt| Some(doubt.earlier?.id));

    let points = visible.state.history(&key).into_iter().rev().enumerate();
    let points = points
        .filter(|(at, point)| *at < MAX_PAGE_SIZE || [latest, safer].contains(&Some(point.id)));
    let ways_back = order::sorted(visible.state.points.ways_back().filter(|point| point.vm == key));
    let own_jobs = JobFilter { vms: Some([key.clone()].into()), ..JobFilter::default() };
    let host =
        visible.state.vms.get(&key).and_then(|vm| visible.state.hosts.get(vm.host.as_ref()?));
    Ok(VmDetails {
        vm: visible.show_vms([&key]).first().map(Into::into),
        points: points.map(|(_, point)| (&visible.show_point(point)).into()).collect(),
        ways_back: ways_back
            .into_iter()
            .rev()
            .map(|point| (&visible.show_point(point)).into())
            .collect(),
        latest_point_id: latest.map(|id| id.to_string()),
        latest_point_doubt: doubt.map(|doubt| doubt.to_string()),
        safer_point_id: safer.map(|id| id.to_string()),
        host_features: host.map(host_features).unwrap_or_default(),
        restoring_guest: visible.state.restoring_guest(&key).map(str::to_owned),
        jobs: own_jobs
            .select(&call.console.leader, &visible.state)?
            .take(MAX_JOBS)
            .map(|job| (&job).into())
            .collect(),
    })
}

async fn screenshot(call: Call) -> ApiResult<Image> {
    let visible = call.visible();
    let missing = |why: &str| ApiError::with_status(StatusCode::NOT_FOUND, why).hint("");
    let test = visible.state.test_restores.get(&visible.vm(&call.parameter("vm"))?);
    let job = test.ok_or_else(|| missing("this VM has had no test restore"))?.job;
    call.console.leader.screenshot(job).await.map(Image).ok_or_else(|| {
        missing("the last test restore of this VM took no screenshot, or its host does not answer")
    })
}

async fn migrations(call: Call) -> ApiResult<MigrationList> {
    Ok(MigrationList { moves: latest_migrations(&call.visible().state, usize::MAX) })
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
    let vm = call.visible().vm(&call.parameter("vm"))?.to_string();
    Ok((&call.operator().start_vm(rpc::StartVmRequest { vm }).await?).into())
}

async fn pause(call: Call, PauseRequest { paused }: PauseRequest) -> ApiResult<VmAnswer> {
    let vm = call.visible().vm(&call.parameter("vm"))?.to_string();
    let request = rpc::PauseVmRequest { vm, paused };
    Ok(VmAnswer { vm: (&call.operator().pause_vm(request).await?).into() })
}

async fn release(call: Call, _: Empty) -> ApiResult<VmAnswer> {
    let request = rpc::ReleaseVmRequest { vm: call.parameter("vm") };
    Ok(VmAnswer { vm: (&call.operator().release_vm(request).await?).into() })
}

async fn settle(call: Call, _: Empty) -> ApiResult<VmAnswer> {
    let request = rpc::SettleVmRequest { vm: call.parameter("vm") };
    Ok(VmAnswer { vm: (&call.operator().settle_vm(request).await?).into() })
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
    Ok(VmAnswer { vm: (&call.operator().exclude_disk(request).await?).into() })
}

async fn confirm_guardians(call: Call, _: Empty) -> ApiResult<VmAnswer> {
    set_confirmation(&call, false).await
}

async fn withdraw_guardians(call: Call) -> ApiResult<VmAnswer> {
    set_confirmation(&call, true).await
}

async fn set_confirmation(call: &Call, withdraw: bool) -> ApiResult<VmAnswer> {
    let request = rpc::ConfirmGuardiansRequest { vm: call.parameter("vm"), withdraw };
    Ok(VmAnswer { vm: (&call.operator().confirm_guardians(request).await?).into() })
}

async fn inherit(
    call: Call,
    InheritRequest { from, reduce_protection }: InheritRequest,
) -> ApiResult<InheritedHistory> {
    let request = rpc::InheritVmRequest { vm: call.parameter("vm"), from, reduce_protection };
    Ok((&call.operator().inherit_vm(request).await?).into())
}

async fn preview_inheritance(
    call: Call,
    InheritRequest { from, reduce_protection }: InheritRequest,
) -> ApiResult<InheritancePreview> {
    let request = rpc::InheritVmRequest { vm: call.parameter("vm"), from, reduce_protection };
    Ok(call.operator().preview_inheritance(&request)?)
}

async fn forget(call: Call) -> ApiResult<ForgottenVm> {
    let request = rpc::ForgetVmRequest { vm: call.parameter("vm") };
    Ok((&call.operator().forget_vm(request).await?).into())
}
