//! The fabric as a whole: the overview, its status and its alarms.

use outrider_api as api;
use outrider_control::alarm::AlarmCode;
use outrider_control::protection::{Condition, ProtectionSummary};

use super::inventory::vms::latest_migrations;
use super::jobs;
use super::storage::capacity::capacity;
use crate::error::ApiResult;
use crate::http::call::Call;
use crate::http::route::Route;

/// Lengths of the lists in the overview.
const MAX_AT_RISK: usize = 50;
const MAX_PROTECTED: usize = 20;
const MAX_JOBS: usize = 20;
const MAX_MIGRATIONS: usize = 5;

pub(super) fn routes() -> Vec<Route> {
    api::status_calls!(Route)
}

async fn overview(call: Call) -> ApiResult<api::Overview> {
    let mut status = call.operator().fabric_status().await?;
    status.vms_unprotected.truncate(MAX_AT_RISK);

    let visible = call.visible();
    let (state, counts) = (&visible.state, visible.counts());
    let count = |condition| counts.get(&condition).copied().unwrap_or_default();
    let protections = || visible.vms().filter_map(|(_, _, protection)| protection);
    let summary = ProtectionSummary::of(protections());
    let running = jobs::newest_first(&call.console, state.jobs.running().map(|(job, _)| job));
    let pending = state.jobs.unfinished().filter(|job| job.lease().is_none());
    Ok(api::Overview {
        now_unix_ms: call.console.now_ms(),
        total: state.listed().count(),
        counts: Condition::ALL
            .map(|condition| (condition.as_str().to_owned(), count(condition)))
            .into(),
        at_risk: status.vms_at_risk as usize,
        vms: status.vms_unprotected,
        protected: visible.worst(|condition| condition == Condition::Protected, MAX_PROTECTED),
        severity: summary.severity.as_str(),
        failed_over: status.vms_failed_over,
        without_point: summary.without_point,
        recovery: status.recovery,
        newest_point_unix_ms: protections()
            .filter_map(|protection| protection.newest_ms)
            .max()
            .unwrap_or_default(),
        points: status.points,
        jobs: running.take(MAX_JOBS).collect(),
        jobs_running: status.jobs_running,
        pending_jobs: jobs::newest_first(&call.console, pending).take(MAX_JOBS).collect(),
        jobs_pending: status.jobs_pending,
        hosts_up: status.hosts_up,
        hosts_down: status.hosts_down,
        room: capacity(&call.console, &status.storage),
        storage: status.storage,
        storage_unreadable: status
            .alarm_list
            .iter()
            .any(|alarm| alarm.code == AlarmCode::StorageUnreadable.as_str()),
        alarms: status.alarm_list,
        moves: latest_migrations(state, MAX_MIGRATIONS),
    })
}

async fn status(call: Call) -> ApiResult<api::StatusAnswer> {
    Ok(api::StatusAnswer { status: call.operator().fabric_status().await? })
}

async fn alarms(call: Call) -> ApiResult<api::AlarmList> {
    Ok(call.operator().list_alarms().await?)
}
