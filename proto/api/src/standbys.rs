//! Standby VMs, their policies, and operations on them.

use std::collections::BTreeMap;

use outrider_proto::rpc::{self, StandbyOperation};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::call::calls;
use crate::view::view;

calls! {
    standby_calls;

    /// the standby VMs, and their policies
    list: GET "/standbys" () -> StandbyList, Viewer, unscoped, previews;
    /// the standby of a VM
    show: GET "/vms/{vm}/standby" () -> Standby, Viewer, unscoped;
    /// begin a test, a failover, a failback or another operation
    operate: POST "/standbys/operations" (StandbyRequest) -> StandbyList, RestoreOperator, unscoped,
        confirms, example(r#"{"operation": "test", "group": "nightly"}"#);
    /// what an operation would do; changes nothing
    plan: POST "/standbys/plan" (StandbyRequest) -> StandbyPlans, RestoreOperator, unscoped,
        unaudited, idempotent, coded_objections, previews,
        example(r#"{"operation": "planned_failover", "group": "nightly"}"#);
    /// set the standby policy of a group
    enable: POST "/groups/{group}/standby" (StandbyPolicy) -> StandbyList, Admin, idempotent,
        edits, example(r#"{"hosts": ["dr1"], "switches": {"*": "DR"}}"#);
    /// remove it; the standbys stay
    disable: DELETE "/groups/{group}/standby" () -> StandbyList, Admin, idempotent, edits;
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StandbyList {
    pub standbys: Vec<Standby>,
    pub policies: Vec<GroupStandbyPolicy>,
    /// The VMs that a partial operation has left out.
    pub skipped: Vec<SkippedStandby>,
    /// The workloads to which the policy of their group gives no standby.
    pub uncovered: Vec<SkippedStandby>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct SkippedStandby {
    pub name: String,
    pub reason: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StandbyPlans {
    /// In the order in which the VMs start.
    pub plans: Vec<StandbyPlan>,
    /// No VM would switch, because one cannot and the request is not `partial`.
    pub is_blocked: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StandbyPlan {
    pub name: String,
    /// Whether no item is an obstacle.
    pub is_possible: bool,
    pub items: Vec<StandbyPlanItem>,
    /// The key of the request that settles its obstacle, such as `accept_loss` or `point_id`.
    /// Obstacles that hosts report have none.
    #[serde(default)]
    pub option: Option<String>,
    /// False if the VM is left out. An obstacle that a host has reported is checked again during the
    /// operation. The following keys are empty for a VM that is left out.
    #[serde(default)]
    pub is_attempted: bool,
    /// That has the VM afterwards, or its standby.
    #[serde(default)]
    pub host: String,
    /// Empty if the data stays as it is, or comes from a backup that is yet to be taken.
    #[serde(default)]
    pub point_id: String,
    #[serde(default)]
    pub point_taken_unix_ms: u64,
    /// A test starts it on an isolated network, and turns it off again.
    #[serde(default)]
    pub starts_vm: bool,
    /// No host can confirm that the original is off, so the caller vouches for that.
    #[serde(default)]
    pub original_may_run: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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
        Self { name, is_possible, items: items.collect(), ..Self::default() }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Standby {
    /// Key of the original.
    pub vm: String,
    pub name: String,
    pub group: String,
    pub host: String,
    /// `empty`, `ready`, `verifying`, `unreachable`, `failed-over` or `permanent`; with a problem also `lagging`,
    /// `held`, `same-host`, `misplaced`, `orphaned`, `changed`, `broken`,
    /// `detached`, `test-failed`, `start-failed`, `interrupted` or `split-brain`.
    pub state: String,
    pub problem: String,
    pub remedy: String,
    /// The actions that `remedy` proposes.
    #[serde(default)]
    pub remedies: Vec<crate::Remedy>,
    /// The recovery point that it holds, or has started from.
    pub point_id: String,
    pub taken_unix_ms: u64,
    /// How long it has lacked a newer point.
    pub lag_ms: u64,
    /// Disks of the original that the point does not hold.
    pub missing_disks: u32,
    /// Key of the VM that has taken over.
    pub active_vm: Option<String>,
    pub failed_over_unix_ms: u64,
    pub progress: Option<StandbyProgress>,
    pub last_update: Option<StandbyResult>,
    pub last_test: Option<StandbyResult>,
    /// The last failover, failback, undo, commit or removal.
    pub last_operation: Option<StandbyResult>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StandbyProgress {
    pub id: String,
    #[serde(with = "operation_name")]
    #[schema(value_type = String)]
    pub operation: StandbyOperation,
    pub step: String,
    pub job_id: String,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct StandbyResult {
    pub id: String,
    #[serde(with = "operation_name")]
    #[schema(value_type = String)]
    pub operation: StandbyOperation,
    pub began_unix_ms: u64,
    pub ended_unix_ms: u64,
    /// When the shutdown of the running side began; 0: there was none.
    pub stopped_unix_ms: u64,
    /// When a side had started; 0: none has.
    pub started_unix_ms: u64,
    /// Empty after a success.
    pub failure: String,
    pub summary: String,
    pub warnings: Vec<String>,
    pub job_id: String,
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

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct GroupStandbyPolicy {
    pub group: String,
    pub policy: StandbyPolicy,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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
            switches,
            volumes,
            max_lag_ms,
            test_every_ms,
            start_order,
            test_network,
        } = policy;
        Self {
            hosts,
            switches: choices(switches),
            volumes: choices(volumes),
            max_lag_ms,
            test_every_ms,
            start_order,
            test_network,
        }
    }
}

/// Names a group, or VMs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StandbyRequest {
    /// `update`, `verify`, `resync`, `test`, `planned_failover`, `unplanned_failover`, `failback`, `undo`, `commit` or `remove`.
    #[serde(with = "operation_name")]
    #[schema(value_type = String, default = "")]
    pub operation: StandbyOperation,
    /// A UUID that progress and result carry. Repeating a call with it begins nothing twice.
    pub id: String,
    pub group: String,
    pub vms: Vec<WantedStandby>,
    /// An unplanned failover to the newest recovery points before this time.
    pub before_unix_ms: u64,
    /// An unplanned failover to the last clean recovery points. Of several VMs, those without an
    /// open finding, a point marked suspect or an unusual change start as they would without it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub last_clean: bool,
    /// Fail over although the data is infected or marked suspect.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_infected: bool,
    /// Wait so long for each VM to boot; 0: only a test does.
    pub boot_check_ms: u64,
    /// Only this text on the serial console counts as a boot (libvirt). With it, every operation
    /// that starts a VM waits, for five minutes if `boot_check_ms` is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub boot_text: Option<String>,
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

impl StandbyRequest {
    /// What the hosts are told.
    #[must_use]
    pub fn options(&self) -> rpc::StandbyOptions {
        let waits_for_boot = self.boot_check_ms > 0 || self.boot_text.is_some();
        let boot_check = waits_for_boot.then(|| rpc::BootCheck {
            patience_ms: self.boot_check_ms,
            text: self.boot_text.clone().unwrap_or_default(),
            ..rpc::BootCheck::default()
        });

        rpc::StandbyOptions {
            boot_check,
            turn_off: self.turn_off,
            force: self.force,
            accept_loss: self.accept_loss,
            to_host: self.to_host.clone(),
            switches: choices(self.switches.clone()),
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, ToSchema)]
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

fn choices(mappings: BTreeMap<String, String>) -> Vec<rpc::SwitchChoice> {
    mappings.into_iter().map(|(from, to)| rpc::SwitchChoice { from, to }).collect()
}

/// An operation as its name in JSON. An unknown name is `Unspecified`, which no standby accepts.
mod operation_name {
    use serde::{Deserialize, Deserializer, Serializer};

    use super::StandbyOperation;

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    pub(super) fn serialize<S: Serializer>(
        operation: &StandbyOperation,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&operation.name())
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<StandbyOperation, D::Error> {
        Ok(StandbyOperation::named(&String::deserialize(deserializer)?).unwrap_or_default())
    }
}
