//! The fabric as a whole: the overview, its status and its alarms.

use outrider_api::list;
use outrider_api::status::{AlarmList, Overview, StatusAnswer};
use outrider_control::alarm::AlarmCode;
use outrider_control::protection::{Condition, ProtectionSummary, recovery};
use outrider_coordinator::access::actor::scope;
use outrider_coordinator::api::operator::VisibleState;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc;

use super::inventory::vms::latest_migrations;
use super::jobs;
use super::storage::capacity::capacity;
use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

/// Lengths of the lists in the overview.
const MAX_AT_RISK: usize = 50;
const MAX_PROTECTED: usize = 20;
const MAX_RUNNING: usize = 20;
const MAX_MIGRATIONS: usize = 5;

pub(super) fn routes() -> Vec<Route> {
    outrider_api::status_calls!(Route)
}

async fn overview(call: Call) -> ApiResult<Overview> {
    let (visible, status) = (call.visible(), visible_status(&call).await?);
    let (state, counts) = (&visible.state, visible.counts());
    let count = |condition| counts.get(&condition).copied().unwrap_or_default();
    let protections = || visible.vms().filter_map(|(_, _, protection)| protection);
    let summary = ProtectionSummary::of(protections());
    let running = jobs::newest_first(&call.console, state.jobs.running().map(|(job, _)| job));
    Ok(Overview {
        now_unix_ms: call.console.now_ms(),
        total: state.listed().count(),
        counts: Condition::ALL
            .map(|condition| (condition.as_str().to_owned(), count(condition)))
            .into(),
        at_risk: Condition::ALL
            .into_iter()
            .filter(|condition| condition.is_at_risk())
            .map(count)
            .sum(),
        vms: list(&visible.worst(Condition::is_at_risk, MAX_AT_RISK)),
        protected: list(
            &visible.worst(|condition| condition == Condition::Protected, MAX_PROTECTED),
        ),
        severity: summary.severity.as_str(),
        failed_over: status.vms_failed_over,
        without_point: summary.without_point,
        recovery: status.recovery.as_ref().map(Into::into),
        newest_point_unix_ms: protections()
            .filter_map(|protection| protection.newest_ms)
            .max()
            .unwrap_or_default(),
        points: status.points,
        jobs: running.take(MAX_RUNNING).map(|job| (&job).into()).collect(),
        jobs_running: status.jobs_running,
        alarms: list(&status.alarm_list),
        hosts_up: status.hosts_up,
        hosts_down: status.hosts_down,
        room: capacity(&call.console, &status.storage),
        storage: list(&status.storage),
        storage_unreadable: status
            .alarm_list
            .iter()
            .any(|alarm| alarm.code == AlarmCode::StorageUnreadable.as_str()),
        moves: latest_migrations(state, MAX_MIGRATIONS),
    })
}

async fn status(call: Call) -> ApiResult<StatusAnswer> {
    Ok(StatusAnswer { status: (&visible_status(&call).await?).into() })
}

async fn alarms(call: Call) -> ApiResult<AlarmList> {
    Ok((&visible_status(&call).await?).into())
}

/// The status as the caller may see it.
async fn visible_status(call: &Call) -> ApiResult<rpc::StatusReply> {
    let whole = call.operator().member_status(rpc::StatusRequest {}).await?;
    Ok(if scope().is_confined() { scoped_status(whole, &call.visible()) } else { whole })
}

/// Replaces what a status says about VMs. The machines of the fabric concern everyone.
fn scoped_status(mut whole: rpc::StatusReply, visible: &VisibleState) -> rpc::StatusReply {
    let (state, counts) = (&visible.state, visible.counts());
    whole.alarm_list.retain(|alarm| match alarm.object.split_once('/') {
        Some(("vm", key)) => key.parse::<VmKey>().is_ok_and(|key| state.vms.contains_key(&key)),
        Some(("group", name)) => state.groups.values().any(|group| group.name == name),
        Some(("host" | "storage" | "coordinator", _)) | None => true,
        Some(_) => false,
    });
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let conditions = counts.iter().map(|(condition, vms)| rpc::ConditionCount {
        condition: condition.as_str().to_owned(),
        vms: count(*vms),
    });
    rpc::StatusReply {
        alarms: whole.alarm_list.iter().map(|a| format!("{}; {}", a.what, a.next)).collect(),
        vms: count(state.listed().count()),
        vms_protected: count(counts.get(&Condition::Protected).copied().unwrap_or_default()),
        vms_failed_over: count(state.standbys.count_active()),
        vms_lacking_disks: count(counts.get(&Condition::Incomplete).copied().unwrap_or_default()),
        conditions: conditions.collect(),
        recovery: Some(recovery::summary(visible.vms().filter_map(|(.., protection)| protection))),
        unprotected: visible.worst(Condition::is_at_risk, MAX_AT_RISK),
        jobs_running: count(state.jobs.running().count()),
        points: state.points.len() as u64,
        open_duties: count(state.cleanup_tasks.values().filter(|duty| duty.is_open()).count()),
        ..whole
    }
}
