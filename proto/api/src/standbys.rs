//! Standby VMs, their policies, and operations on them.

use std::collections::BTreeMap;

use outrider_proto::rpc;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::restores::switches;
use crate::view::view;

calls! {
    standbys::standby_calls;

    /// the standby VMs, and their policies
    list: GET "/standbys" () -> StandbyList, Viewer, unscoped, grpc(&["Standbys.ListStandbys"]);
    /// begin a test, a failover, a failback or another operation
    operate: POST "/standbys/operations" (StandbyRequest) -> StandbyList, RestoreOperator, unscoped,
        grpc(&["Standbys.OperateStandbys"]),
        example(r#"{"operation": "test", "group": "nightly"}"#);
    /// what an operation would do; changes nothing
    plan: POST "/standbys/plan" (StandbyRequest) -> StandbyPlans, RestoreOperator, unscoped,
        unaudited, example(r#"{"operation": "planned_failover", "group": "nightly"}"#);
    /// set the standby policy of a group
    enable: POST "/groups/{group}/standby" (StandbyPolicy) -> StandbyList, Admin,
        grpc(&["Standbys.SetStandbyPolicy"]),
        example(r#"{"hosts": ["dr1"], "switches": {"*": "DR"}}"#);
    /// remove it; the standbys stay
    disable: DELETE "/groups/{group}/standby" () -> StandbyList, Admin,
        grpc(&["Standbys.SetStandbyPolicy"]);
}

view! {
    StandbyList from |list: rpc::StandbyList| {
        standbys: Vec<Standby>,
        policies: Vec<GroupStandbyPolicy>,
        /// The VMs that a partial operation has left out.
        skipped: Vec<SkippedStandby>,
        /// The workloads to which the policy of their group gives no standby.
        uncovered: Vec<SkippedStandby>,
    }
}

view! {
    SkippedStandby from |skipped: rpc::SkippedStandby| {
        name: String,
        reason: String,
    }
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StandbyPlans {
    /// In the order in which the VMs start.
    pub plans: Vec<StandbyPlan>,
    /// No VM would switch, because one cannot and the request is not `partial`.
    pub is_blocked: bool,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StandbyPlan {
    pub name: String,
    /// Whether no item is an obstacle.
    pub is_possible: bool,
    pub items: Vec<StandbyPlanItem>,
}

#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct StandbyPlanItem {
    /// `host`, `point`, `data`, `downtime`, `steps`, `disk`, `network`, `replace`, `keep`,
    /// `warning` or `obstacle`.
    pub kind: String,
    pub text: String,
}

impl StandbyPlan {
    #[must_use]
    pub fn new(name: String, mut items: Vec<rpc::PlanItem>) -> Self {
        let last = [rpc::PlanItem::WARNING, rpc::PlanItem::OBSTACLE];
        items.sort_by_key(|it| last.iter().position(|kind| *kind == it.kind));
        let is_possible = items.iter().all(|it| it.kind != rpc::PlanItem::OBSTACLE);
        let items = items.into_iter().map(|it| StandbyPlanItem { kind: it.kind, text: it.text });
        Self { name, is_possible, items: items.collect() }
    }
}

view! {
    Standby from |standby: rpc::Standby| {
        /// Key of the original.
        vm: String,
        name: String,
        group: String,
        host: String,
        /// `empty`, `ready`, `verifying`, `unreachable`, `failed-over` or `permanent`; with a problem also `lagging`,
        /// `held`, `same-host`, `misplaced`, `orphaned`, `changed`, `broken`,
        /// `detached`, `test-failed`, `start-failed`, `interrupted` or `split-brain`.
        state: String,
        problem: String,
        remedy: String,
        /// The recovery point that it holds, or has started from.
        point_id: String,
        taken_unix_ms: u64,
        /// How long it has lacked a newer point.
        lag_ms: u64,
        /// Disks of the original that the point does not hold.
        missing_disks: u32,
        /// Key of the VM that has taken over.
        active_vm: Option<String> = standby.active_vm.as_ref().map(|vm| crate::text::vm_key(Some(vm))),
        failed_over_unix_ms: u64,
        progress: Option<StandbyProgress>,
        last_update: Option<StandbyResult>,
        last_test: Option<StandbyResult>,
        /// The last failover, failback, undo, commit or removal.
        last_operation: Option<StandbyResult>,
    }
}

view! {
    StandbyProgress from |progress: rpc::StandbyProgress| {
        id: String,
        operation: String = progress.operation().name(),
        step: String,
        job_id: String,
    }
}

view! {
    StandbyResult from |result: rpc::StandbyResult| {
        id: String,
        operation: String = result.operation().name(),
        began_unix_ms: u64,
        ended_unix_ms: u64,
        /// When the shutdown of the running side began; 0: there was none.
        stopped_unix_ms: u64,
        /// When a side had started; 0: none has.
        started_unix_ms: u64,
        /// Empty after a success.
        failure: String,
        summary: String,
        warnings: Vec<String>,
        job_id: String,
    }
}

view! {
    /// A standby, as its own host knows it.
    LocalStandby from |report: rpc::StandbyReport| {
        vm: String,
        name: String,
        state: String = match report.has_discarded_data() {
            true => "lagging".into(),
            false => report.phase().name().into(),
        },
        problem: String = match report.has_discarded_data() {
            true => "a restore of the VM has discarded this data".into(),
            false => report.detail.clone(),
        },
        /// Its original is gone or was off, so it starts only when it is named.
        is_dormant: bool,
        point_id: String,
        taken_unix_ms: u64,
    }
}

view! {
    GroupStandbyPolicy from |of_group: rpc::GroupStandbyPolicy| {
        group: String,
        policy: StandbyPolicy = of_group.policy.clone().unwrap_or_default().into(),
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StandbyPolicy {
    /// The standbys are spread over these.
    pub hosts: Vec<String>,
    /// Switches of the originals, or `*`, and those that the standbys get instead.
    pub switches: BTreeMap<String, String>,
    /// Volumes of the originals, or `*`, and the folders for their standbys.
    pub volumes: BTreeMap<String, String>,
    /// 0: an hour.
    pub max_lag_ms: u64,
    /// 0: never.
    pub test_every_ms: u64,
    /// Names of the VMs that start first, one after the other.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub start_order: Vec<String>,
    /// An isolated network for tests. Without it, libvirt hosts make one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub test_network: String,
}

impl From<rpc::StandbyPolicy> for StandbyPolicy {
    fn from(policy: rpc::StandbyPolicy) -> Self {
        let rpc::StandbyPolicy {
            hosts,
            switches,
            volumes,
            max_lag_ms,
            test_every_ms,
            start_order,
            test_network,
        } = policy;
        let [switches, volumes] =
            [switches, volumes].map(|pairs| pairs.into_iter().map(|it| (it.from, it.to)).collect());
        Self { hosts, switches, volumes, max_lag_ms, test_every_ms, start_order, test_network }
    }
}

impl From<StandbyPolicy> for rpc::StandbyPolicy {
    fn from(policy: StandbyPolicy) -> Self {
        let StandbyPolicy {
            hosts,
            switches: networks,
            volumes,
            max_lag_ms,
            test_every_ms,
            start_order,
            test_network,
        } = policy;
        Self {
            hosts,
            switches: switches(networks),
            volumes: switches(volumes),
            max_lag_ms,
            test_every_ms,
            start_order,
            test_network,
        }
    }
}

/// Names a group, or VMs.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StandbyRequest {
    /// `update`, `verify`, `resync`, `test`, `planned_failover`, `unplanned_failover`, `failback`, `undo`, `commit` or `remove`.
    pub operation: String,
    /// A UUID that progress and result carry. Repeating a call with it begins nothing twice.
    pub id: String,
    pub group: String,
    pub vms: Vec<WantedStandby>,
    /// An unplanned failover to the newest recovery points before this time.
    pub before_unix_ms: u64,
    /// Wait so long for each VM to boot; 0: only a test does.
    pub boot_check_ms: u64,
    /// Turn VMs off instead of asking their guests to shut down.
    pub turn_off: bool,
    /// Start or remove a standby although it was changed outside Outrider, and start a VM although
    /// another instance of it may run. An original that its own host reports as running still stops
    /// a failover.
    pub force: bool,
    /// Switch although the VM then lacks a disk or newer data, or has doubtful data.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_loss: bool,
    /// Skip the standbys that are not ready, instead of refusing the operation for all.
    pub partial: bool,
    /// A failback rebuilds the lost originals on this host.
    pub to_host: String,
    /// Switches of the lost originals, or `*`, and those that they get there.
    pub switches: BTreeMap<String, String>,
}

#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct WantedStandby {
    pub vm: String,
    /// Of an unplanned failover; empty: the latest one that the standby can get.
    pub point_id: String,
    /// Lower numbers start first, VMs without one last.
    pub order: Option<u32>,
    /// Pause after those with lower numbers.
    pub delay_ms: u64,
}

impl From<StandbyRequest> for rpc::OperateStandbysRequest {
    fn from(request: StandbyRequest) -> Self {
        let StandbyRequest {
            operation,
            id,
            group,
            vms,
            before_unix_ms,
            boot_check_ms,
            turn_off,
            force,
            accept_loss,
            partial,
            to_host,
            switches: networks,
        } = request;
        let wanted = |WantedStandby { vm, point_id, order, delay_ms }| rpc::WantedStandby {
            vm,
            point_id,
            order,
            delay_ms,
        };
        let boot_check = (boot_check_ms > 0)
            .then(|| rpc::BootCheck { patience_ms: boot_check_ms, ..rpc::BootCheck::default() });
        Self {
            operation: rpc::StandbyOperation::named(&operation).unwrap_or_default().into(),
            vms: vms.into_iter().map(wanted).collect(),
            options: Some(rpc::StandbyOptions {
                boot_check,
                turn_off,
                force,
                accept_loss,
                to_host,
                switches: switches(networks),
            }),
            partial,
            id,
            group,
            before_unix_ms,
        }
    }
}
