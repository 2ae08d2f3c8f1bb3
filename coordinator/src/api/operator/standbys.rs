//! Standby policies, and operations on standbys.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use outrider_api as api;
use outrider_control::schedule::LeaderFacts;
use outrider_control::standby::warnings::warnings;
use outrider_control::standby::{
    downtime, plan, risks, status, stranded_switch, uncovered, without_standby,
};
use outrider_proto::ids::{JobId, VmKey};
use outrider_proto::letter_case;
use outrider_proto::model::{HostFeature, parse};
use outrider_proto::rpc::{self, PlanItem, StandbyOperation as Kind};
use outrider_proto::standby::DEFAULT_MAX_LAG_MS;
use outrider_state::standby::{Operation, Standby, StandbyChange, StandbyPolicy};
use outrider_state::{Change, Refusal, State};
use tonic::Status;

use super::OperatorService;
use super::names;
use super::refusals::named;
use super::standby_facts::{PlannedSwitch, decide_switches};
use super::standby_points::chosen_point;
use crate::api::refused;

const MIN_TEST_INTERVAL_MS: u64 = 3_600_000;
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(4);
const PLAN_TIMEOUT: Duration = Duration::from_secs(10);
const PLANS_AT_ONCE: usize = 4;

/// Why an operation on a group leaves a member out.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Omission {
    Dormant,
    NoStandby,
}

impl Omission {
    fn refusal(self, name: String) -> Status {
        let why = match self {
            Self::Dormant => {
                "is skipped, because its original was deleted or was off: to fail it over, \
                 name the VM instead of its group"
            }
            Self::NoStandby => "does not exist yet",
        };
        refused(&Refusal::Standby { name, why: why.into() })
    }
}

/// What a request comes to. VMs that are left out have their names and the reasons.
struct Selection {
    operations: Vec<(VmKey, Operation)>,
    refusals: Vec<(String, Status)>,
    /// These do not run, so no other VM needs them.
    dormant: Vec<(String, Status)>,
}

type Answer = Result<api::StandbyList, Status>;

impl OperatorService {
    /// Without `wanted`, all of them.
    fn standby_list(&self, wanted: &[VmKey]) -> api::StandbyList {
        let (live, now_ms) = (self.leader.live(), self.leader.now().unix_ms);
        let wanted = Vec::from_iter(wanted.iter().map(ToString::to_string));
        self.read(|state| {
            let mut standbys = status::list(state, &live, now_ms);
            standbys.retain(|it| wanted.is_empty() || wanted.contains(&it.vm));
            let policies = state.standbys.policies.iter().filter_map(|(id, policy)| {
                Some(api::GroupStandbyPolicy {
                    group: state.groups.get(id)?.name.clone(),
                    policy: rpc::StandbyPolicy::from(policy.clone()).into(),
                })
            });
            let groups = state.standbys.policies.keys().filter(|_| wanted.is_empty());
            let others = groups.flat_map(|group| uncovered(state, *group));
            api::StandbyList {
                standbys,
                policies: policies.collect(),
                skipped: Vec::new(),
                uncovered: others
                    .map(|(name, reason)| api::SkippedStandby { name, reason })
                    .collect(),
            }
        })
    }

    pub fn list_standbys(&self) -> api::StandbyList {
        self.standby_list(&[])
    }

    /// `vm` is the name or the key of either side.
    pub fn show_standby(&self, vm: &str) -> Result<api::Standby, Status> {
        let key = self.read(|state| original(state, vm))?;

        self.standby_list(&[key]).standbys.pop().ok_or_else(|| no_standby(vm))
    }

    /// Without a policy, removes that of the group. Its standbys stay.
    pub async fn set_standby_policy(
        &self,
        group: &str,
        policy: Option<api::StandbyPolicy>,
    ) -> Answer {
        let group = self.read(|state| names::group(state, group)).map_err(named)?;
        let policy = policy.map(|policy| self.read(|state| checked(state, policy))).transpose()?;
        self.propose(Change::Standby(Box::new(StandbyChange::SetPolicy(group, policy)))).await?;
        // So that the next command finds the standbys. Their hosts may be unreachable.
        let mut changes = self.leader.member().replica().changes();
        let is_placed = || {
            self.standby_list(&[])
                .standbys
                .iter()
                .all(|it| !it.host.is_empty() || !it.problem.is_empty())
        };
        let _ = tokio::time::timeout(PLACEMENT_TIMEOUT, async {
            while !is_placed() && changes.changed().await.is_ok() {}
        })
        .await;
        Ok(self.standby_list(&[]))
    }

    pub async fn operate_standbys(&self, request: api::StandbyRequest) -> Answer {
        let Selection { operations, mut refusals, dormant } = self.select(&request).await?;
        self.decide_operations(&request, &operations)?;

        if needs_all(&request) && !operations.is_empty() && !refusals.is_empty() {
            let reasons = Vec::from_iter(refusals.iter().map(|(_, it)| it.message())).join("; ");
            return Err(Status::failed_precondition(format!(
                "no VM was moved: {reasons}; add --partial to move the other VMs"
            )));
        }
        refusals.extend(dormant);
        if operations.is_empty() && refusals.len() == 1 {
            return Err(refusals.remove(0).1);
        }
        if operations.is_empty() {
            let reasons = Vec::from_iter(refusals.iter().map(|(_, it)| it.message()));
            return Err(Status::failed_precondition(reasons.join("; ")));
        }
        let keys: Vec<VmKey> = operations.iter().map(|(vm, _)| vm.clone()).collect();
        let begin = self.read(|state| StandbyChange::begin(operations, state));
        self.propose(Change::Standby(Box::new(begin))).await?;
        let skipped = refusals
            .into_iter()
            .map(|(name, it)| api::SkippedStandby { name, reason: it.message().to_owned() });
        Ok(api::StandbyList { skipped: skipped.collect(), ..self.standby_list(&keys) })
    }

    pub async fn plan_standbys(
        &self,
        request: api::StandbyRequest,
    ) -> Result<api::StandbyPlans, Status> {
        let needs_all = needs_all(&request);
        let of_each = api::StandbyRequest { partial: true, ..request.clone() };
        let deadline = tokio::time::Instant::now() + PLAN_TIMEOUT;
        let Selection { mut operations, refusals, dormant } = self.select(&of_each).await?;
        operations.sort_by_key(|(_, it)| it.order);
        let switches = self.decide_operations(&request, &operations)?;

        let planned = futures::stream::iter(operations.into_iter().zip(switches));
        let plans = planned.map(|((vm, operation), switch)| async move {
            let items = self.leader.plan_switch(&vm, &operation, deadline).await;
            let downtime_ms =
                self.read(|state| downtime::estimate_ms(state, &vm, &operation, &items));
            (switch, items, downtime_ms)
        });
        let outlines: Vec<_> = plans.buffered(PLANS_AT_ONCE).collect().await;

        // VMs that move together wait for the slowest one.
        let longest_ms = outlines.iter().filter_map(|(_, _, downtime_ms)| *downtime_ms).max();
        let mut plans = Vec::new();
        for (switch, mut items, own_ms) in outlines {
            let downtime_ms = if needs_all { own_ms.and(longest_ms) } else { own_ms };
            items.extend(downtime_ms.map(downtime::plan_item));
            plans.push(switch.into_plan(items));
        }

        let left_out = |(name, why): (String, Status)| {
            let items = vec![PlanItem::new(PlanItem::OBSTACLE, why.message())];
            api::StandbyPlan {
                option: api::settling_key(&why),
                ..api::StandbyPlan::new(name, items)
            }
        };
        plans.extend(refusals.into_iter().map(left_out));
        let is_blocked = needs_all && plans.iter().any(|it| !it.is_possible);
        plans.extend(dormant.into_iter().map(left_out));
        Ok(api::StandbyPlans { plans, is_blocked })
    }

    /// States the facts of these operations, and returns them in the same order.
    fn decide_operations(
        &self,
        request: &api::StandbyRequest,
        operations: &[(VmKey, Operation)],
    ) -> Result<Vec<PlannedSwitch>, Status> {
        let live = self.leader.live();
        let switches: Option<Vec<_>> = self.read(|state| {
            let switch = |(vm, operation): &(VmKey, Operation)| {
                let exists = state.standbys.vms.contains_key(vm);
                exists.then(|| PlannedSwitch::new(state, &live, vm, operation))
            };
            operations.iter().map(switch).collect()
        });
        let switches = switches.ok_or_else(|| {
            Status::failed_precondition("a standby has just been removed: try again")
        })?;

        decide_switches(request, &switches)?;
        Ok(switches)
    }

    /// An unplanned failover also needs the word of the originals' clusters.
    async fn select(&self, request: &api::StandbyRequest) -> Result<Selection, Status> {
        let live = self.leader.live();
        let mut selection = self.read(|state| operations(state, &live, request))?;
        if request.operation != Kind::UnplannedFailover {
            return Ok(selection);
        }

        let answers = selection.operations.iter().map(async |(vm, operation)| {
            let name = self.read(|state| {
                let standby = state.standbys.vms.get(vm)?;
                (!has_begun(standby, operation.id)).then(|| standby.name.clone())
            })?;
            let risk = self.leader.ask_cluster(vm).await?;
            Some((name, risk.unless(operation.options.force).err()?))
        });
        let answers = futures::future::join_all(Vec::from_iter(answers)).await;

        let candidates = std::mem::take(&mut selection.operations);
        for (candidate, answer) in candidates.into_iter().zip(answers) {
            match answer {
                None => selection.operations.push(candidate),
                Some((_, refusal)) if !request.partial => return Err(refusal.into()),
                Some((name, refusal)) => selection.refusals.push((name, refusal.into())),
            }
        }
        Ok(selection)
    }
}

fn needs_all(request: &api::StandbyRequest) -> bool {
    request.operation.is_planned() && !request.partial
}

pub(super) fn checked(
    state: &State,
    mut policy: api::StandbyPolicy,
) -> Result<StandbyPolicy, Status> {
    if policy.hosts.is_empty() || (1..MIN_TEST_INTERVAL_MS).contains(&policy.test_every_ms) {
        return Err(Status::invalid_argument(
            "a standby policy needs a host, and at least an hour between two tests",
        ));
    }
    for name in &mut policy.hosts {
        *name = names::host(state, name).map_err(named)?;
        if !state.hosts.get(name.as_str()).is_some_and(|it| it.supports(HostFeature::Standbys)) {
            return Err(Status::failed_precondition(format!(
                "host {name} cannot keep standbys: choose a Hyper-V or libvirt host"
            )));
        }
    }
    policy.volumes.values().try_for_each(|folder| names::host_folder(folder.clone()).map(drop))?;
    if policy.switches.values().any(|switch| switch.eq_ignore_ascii_case(&policy.test_network)) {
        return Err(Status::invalid_argument(
            "the test network is also a switch of failovers: choose an isolated one",
        ));
    }
    if policy.max_lag_ms == 0 {
        policy.max_lag_ms = DEFAULT_MAX_LAG_MS;
    }
    Ok(rpc::StandbyPolicy::from(policy).into())
}

/// The key of a standby. Its original may be forgotten, or share its name with another VM.
fn original(state: &State, text: &str) -> Result<VmKey, Status> {
    let standby_names = state.standbys.vms.values().map(|standby| &standby.name);
    let known_names = standby_names.chain(state.vms.values().map(|vm| &vm.name));
    let text: &str =
        &letter_case::resolve(text, known_names).map_err(|error| named(error.into()))?;

    let mut matching =
        state.standbys.vms.iter().filter(|(key, it)| it.name == text || key.to_string() == text);
    if let (Some((key, _)), None) = (matching.next(), matching.next()) {
        return Ok(key.clone());
    }
    let vm = names::vm(state, text).map_err(named)?;
    let failed_over = state.standbys.vms.iter().find(|(_, it)| it.active() == Some(&vm));
    let found = failed_over.or(state.standbys.of(&vm)).map(|(key, _)| key.clone());
    found.ok_or_else(|| no_standby(text))
}

fn no_standby(vm: &str) -> Status {
    refused(&Refusal::Standby {
        name: vm.to_owned(),
        why: "does not exist: `outrider standby enable` gives one to each VM of a group".into(),
    })
}

fn operations(
    state: &State,
    live: &LeaderFacts,
    request: &api::StandbyRequest,
) -> Result<Selection, Status> {
    let id = if request.id.is_empty() {
        JobId::random()
    } else {
        parse("StandbyRequest", "id", &request.id)?
    };
    let (kind, mut options) = (request.operation, request.options());
    match (options.to_host.as_str(), kind) {
        ("", _) => {}
        (host, Kind::Failback) => options.to_host = names::host(state, host).map_err(named)?,
        _ => return Err(Status::invalid_argument("only a failback takes a host")),
    }
    let (mut wanted, mut refusals, mut dormant) = (Vec::new(), Vec::new(), Vec::new());
    let mut named_texts = BTreeMap::new();
    let mut named_keys = BTreeMap::new();
    for one in &request.vms {
        if is_repetition(named_texts.insert(&one.vm, one), one)? {
            continue;
        }
        match original(state, &one.vm) {
            Ok(key) => {
                if !is_repetition(named_keys.insert(key.clone(), one), one)? {
                    wanted.push((key, one.clone()));
                }
            }
            Err(refusal) if !request.partial => return Err(refusal),
            Err(refusal) => refusals.push((one.vm.clone(), refusal)),
        }
    }
    if !request.group.is_empty() {
        for (key, name, why) in members(state, live, request)? {
            match why {
                _ if named_keys.contains_key(&key) => {}
                None => wanted.push((key, api::WantedStandby::default())),
                Some(why) => {
                    let list = if why == Omission::Dormant { &mut dormant } else { &mut refusals };
                    list.push((name.clone(), why.refusal(name)));
                }
            }
        }
    }
    if wanted.is_empty() && refusals.is_empty() && dormant.is_empty() {
        let next = if kind == Kind::UnplannedFailover && request.before_unix_ms > 0 {
            "to bring a VM that is already failed over to an earlier recovery point, name the VM \
             instead of its group"
        } else if kind == Kind::UnplannedFailover && is_switching(state, &request.group) {
            "another switch is in progress; if a site was lost during it, repeat this command \
             until the agents there count as disconnected"
        } else {
            "`outrider standby list` shows the state of each"
        };
        return Err(Status::failed_precondition(format!(
            "the {kind} applies to no standby of this group: {next}"
        )));
    }
    let has_order = wanted.iter().any(|(_, it)| it.order.is_some());
    let mut operations = Vec::new();
    for (key, wanted) in wanted {
        let order = if has_order { u32::MAX } else { plan::start_order(state, &key) };
        let new = |point| Operation {
            options: options.clone().into(),
            order: wanted.order.unwrap_or(order),
            delay_ms: wanted.delay_ms,
            needs_all: needs_all(request),
            ..Operation::new(id, kind, point)
        };
        let point = chosen_point(state, live, &key, &wanted.point_id, request);
        match point.and_then(|point| admitted(state, live, &key, new(point), request)) {
            Ok(operation) => operations.push((key, operation)),
            Err(refusal) if !request.partial && !kind.is_planned() => return Err(refusal),
            Err(refusal) => refusals.push((state.standbys.vms[&key].name.clone(), refusal)),
        }
    }
    if matches!(kind, Kind::PlannedFailover | Kind::UnplannedFailover)
        && let Ok(group) = names::group(state, &request.group)
        && let Some((_, first)) = operations.first_mut()
    {
        let others = uncovered(state, group).into_iter();
        first
            .log
            .warnings
            .extend(others.map(|(name, why)| format!("{name:?} stays behind, because {why}")));
    }
    Ok(Selection { operations, refusals, dormant })
}

fn is_switching(state: &State, group: &str) -> bool {
    let Ok(group) = names::group(state, group) else { return false };

    state.standbys.vms.iter().any(|(original, standby)| {
        let vm = standby.active().unwrap_or(original);
        state.group_of(vm).is_some_and(|(own_group, _)| own_group == group)
            && standby.operation.as_ref().is_some_and(|operation| !operation.kind.is_routine())
    })
}

/// Whether a request has named this VM before. It must not ask for two different things.
fn is_repetition(
    earlier: Option<&api::WantedStandby>,
    wanted: &api::WantedStandby,
) -> Result<bool, Status> {
    let Some(earlier) = earlier else { return Ok(false) };
    let is_same = earlier.point_id == wanted.point_id
        && earlier.order == wanted.order
        && earlier.delay_ms == wanted.delay_ms;
    if is_same {
        return Ok(true);
    }

    Err(Status::invalid_argument(format!(
        "VM {:?} is named twice, with different recovery points, orders or delays: name it once",
        wanted.vm
    )))
}

/// A VM of a group with its name, and why it is left out.
type Member = (VmKey, String, Option<Omission>);

/// The VMs of a group that an operation concerns. After a partial failure, these are the rest.
fn members(
    state: &State,
    live: &LeaderFacts,
    request: &api::StandbyRequest,
) -> Result<Vec<Member>, Status> {
    let (group, kind) = (names::group(state, &request.group).map_err(named)?, request.operation);
    let is_member = |vm: &VmKey| state.group_of(vm).is_some_and(|(it, _)| it == group);
    let is_failover = matches!(kind, Kind::PlannedFailover | Kind::UnplannedFailover);
    let mut members = Vec::new();
    for (key, standby) in &state.standbys.vms {
        let has_failed = standby.last_operation.as_ref().is_some_and(|it| {
            let stopped_nothing = it.operation() == Kind::PlannedFailover
                && it.stopped_unix_ms == 0
                && standby.failover.is_none();
            !it.failure.is_empty() && !stopped_nothing
        });
        let is_off = |vm| state.vms.get(vm).is_some_and(|it| it.state.is_off());
        let applies = match (kind, standby.active()) {
            (Kind::Failback | Kind::Commit, active) => active.is_some(),
            (Kind::Undo, active) => active.is_some() || has_failed,
            (Kind::UnplannedFailover, Some(active)) => {
                (has_failed || stranded_switch(state, live, key).is_some()) && is_off(active)
            }
            _ => standby.failover.is_none(),
        };
        if applies && is_member(standby.active().unwrap_or(key)) {
            let is_dormant = plan::is_dormant(state, live, key, standby)
                || kind == Kind::PlannedFailover && is_off(key) && !has_failed;
            // A switch in progress has turned the original off, and not the operator.
            let is_switching = standby.operation.as_ref().is_some_and(|own| !own.kind.is_routine());
            let is_idle = standby.failover.is_none() && !is_switching;
            let why = (is_failover && is_dormant && is_idle).then_some(Omission::Dormant);
            members.push((key.clone(), standby.name.clone(), why));
        }
    }
    for (key, vm, _) in without_standby(state) {
        if (is_failover || kind == Kind::Test)
            && is_member(key)
            && state.listed_instance(key) == key
        {
            members.push((key.clone(), vm.name.clone(), Some(Omission::NoStandby)));
        }
    }
    Ok(members)
}

/// Whether a request with this id is a repetition.
fn has_begun(standby: &Standby, id: JobId) -> bool {
    standby.operation.iter().any(|operation| operation.id == id)
        || standby.results().any(|result| result.id == id.to_string())
}

fn admitted(
    state: &State,
    live: &LeaderFacts,
    key: &VmKey,
    mut operation: Operation,
    request: &api::StandbyRequest,
) -> Result<Operation, Status> {
    let standby = &state.standbys.vms[key];
    if has_begun(standby, operation.id) {
        return Ok(operation);
    }
    // An earlier attempt may have rebuilt it.
    if plan::host_of(state, key) == Some(&operation.options.to_host) {
        operation.options.to_host.clear();
    }
    if operation.kind == Kind::UnplannedFailover {
        operation.replaces = stranded_switch(state, live, key);
    }
    operation.plan(key, state).map_err(|it| refused(&it))?;
    if let Some(why) = plan::obstacle(state, live, key, &operation) {
        let why = format!("is not ready for its {}: {why}", operation.kind);
        return Err(refused(&Refusal::Standby { name: standby.name.clone(), why }));
    }
    if let Some(risk) = risks::loss(state, key, operation.kind) {
        risk.unless(operation.options.accept_loss)?;
    }
    if let Some(risk) = risks::infection(state, key, &operation) {
        risk.unless(request.accept_infected)?;
    }
    operation.log.warnings = warnings(state, key, &operation);
    Ok(operation)
}
