//! What the plan of an operation on standbys, and the form of a policy, bind their confirmation to.

use std::collections::BTreeMap;

use outrider_api as api;
use outrider_control::schedule::LeaderFacts;
use outrider_control::standby::destination::{DataSource, Destination};
use outrider_control::standby::warnings::unconfirmed_host;
use outrider_proto::ids::VmKey;
use outrider_proto::rpc;
use outrider_state::State;
use outrider_state::standby::Operation;
use serde::Serialize;
use serde_json::json;
use tonic::Status;

use super::OperatorService;
use super::names;
use super::refusals::named;
use crate::api::facts;

/// What becomes of one VM. The findings of hosts are no facts: the operation checks them again.
#[derive(Debug, Serialize)]
pub(super) struct PlannedSwitch {
    #[serde(skip)]
    vm: VmKey,
    #[serde(skip)]
    name: String,
    host: String,
    #[serde(rename = "point.id")]
    point: String,
    #[serde(rename = "point.taken_unix_ms")]
    point_taken_unix_ms: u64,
    data: String,
    starts: bool,
    original_may_run: bool,
    warnings: Vec<String>,
    start_order: u32,
    delay_ms: u64,
}

/// The options that hold for all VMs, without those that only accept a risk.
#[derive(Serialize)]
struct SwitchOptions<'a> {
    operation: String,
    turn_off: bool,
    partial: bool,
    boot_check_ms: u64,
    boot_text: Option<&'a str>,
    switches: &'a BTreeMap<String, String>,
}

impl PlannedSwitch {
    /// `vm` has a standby.
    pub(super) fn new(
        state: &State,
        live: &LeaderFacts,
        vm: &VmKey,
        operation: &Operation,
    ) -> Self {
        let Destination { host, point, data, starts_vm } = Destination::of(state, vm, operation);
        let (point, point_taken_unix_ms) = match point {
            DataSource::Point { id, taken_ms } => (id, taken_ms),
            DataSource::Unchanged | DataSource::LastBackup => (String::new(), 0),
        };

        Self {
            vm: vm.clone(),
            name: state.standbys.vms[vm].name.clone(),
            host,
            point,
            point_taken_unix_ms,
            data,
            starts: starts_vm,
            original_may_run: unconfirmed_host(state, live, vm, operation.kind).is_some(),
            warnings: operation.log.warnings.clone(),
            start_order: operation.order,
            delay_ms: operation.delay_ms,
        }
    }

    pub(super) fn into_plan(self, items: Vec<rpc::PlanItem>) -> api::StandbyPlan {
        api::StandbyPlan {
            is_attempted: true,
            host: self.host,
            point_id: self.point,
            point_taken_unix_ms: self.point_taken_unix_ms,
            starts_vm: self.starts,
            original_may_run: self.original_may_run,
            ..api::StandbyPlan::new(self.name, items)
        }
    }
}

pub(super) fn decide_switches(
    request: &api::StandbyRequest,
    switches: &[PlannedSwitch],
) -> Result<(), Status> {
    let options = SwitchOptions {
        operation: request.operation.name(),
        turn_off: request.turn_off,
        partial: request.partial,
        boot_check_ms: request.boot_check_ms,
        boot_text: request.boot_text.as_deref(),
        switches: &request.switches,
    };

    facts::decide(|facts| {
        let topic = facts.topic("standby operation");
        topic.add("options", "options", &options);
        for switch in switches {
            topic.add(&switch.vm.to_string(), &switch.name, switch);
        }
    })
}

impl OperatorService {
    /// States the standby policy of one group, or those of all. That a group has none is a fact, too.
    pub fn decide_standby_policies(&self, group: Option<&str>) -> Result<(), Status> {
        self.read(|state| {
            let wanted =
                group.map(|group| names::group(state, group)).transpose().map_err(named)?;
            let groups = state.groups.iter().filter(|(id, _)| wanted.is_none_or(|one| one == **id));

            facts::decide(|facts| {
                for (id, group) in groups {
                    let stored = state.standbys.policies.get(id).cloned();
                    let policy = stored.map(rpc::StandbyPolicy::from).map(api::StandbyPolicy::from);
                    let values = policy.map_or_else(|| json!({}), |policy| json!(policy));
                    facts.topic(&format!("standby policy {id}")).add("", &group.name, &values);
                }
            })
        })
    }
}
