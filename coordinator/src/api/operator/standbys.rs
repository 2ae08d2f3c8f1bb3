//! Standby policies, and operations on standbys.

use std::time::Duration;

use outrider_control::schedule::LeaderFacts;
use outrider_control::standby::{running_original, status};
use outrider_proto::ids::{JobId, PointId, VmKey};
use outrider_proto::model::{HostFeature, parse};
use outrider_proto::rpc::{self, StandbyOperation as Kind};
use outrider_state::standby::{Operation, StandbyChange, StandbyPolicy};
use outrider_state::{Change, Refusal, State};
use tonic::Status;

use super::OperatorService;
use super::names;
use super::refusals::named;
use crate::api::refused;

const MIN_TEST_INTERVAL_MS: u64 = 3_600_000;
const PLACEMENT_TIMEOUT: Duration = Duration::from_secs(4);

type Answer = Result<rpc::StandbyList, Status>;

impl OperatorService {
    /// Without `wanted`, all of them.
    fn standby_list(&self, wanted: &[VmKey]) -> rpc::StandbyList {
        let (live, now_ms) = (self.leader.live(), self.leader.now().unix_ms);
        let wanted: Vec<Option<rpc::VmKey>> = wanted.iter().map(|it| Some(it.into())).collect();
        self.read(|state| {
            let mut standbys = status::list(state, |host| live.attached.contains_key(host), now_ms);
            standbys.retain(|it| wanted.is_empty() || wanted.contains(&it.vm));
            let policies = state.standbys.policies.iter().filter_map(|(id, policy)| {
                Some(rpc::GroupStandbyPolicy {
                    group: state.groups.get(id)?.name.clone(),
                    policy: Some(policy.clone().into()),
                })
            });
            rpc::StandbyList { standbys, policies: policies.collect() }
        })
    }

    pub async fn list_standbys(&self, request: rpc::ListStandbysRequest) -> Answer {
        let vm = Some(request.vm).filter(|it| !it.is_empty());
        let key = vm.map(|vm| self.read(|state| original(state, &vm))).transpose()?;
        Ok(self.standby_list(key.as_slice()))
    }

    pub async fn set_standby_policy(&self, request: rpc::GroupStandbyPolicy) -> Answer {
        let rpc::GroupStandbyPolicy { group, policy } = request;
        let group = self.read(|state| names::group(state, &group)).map_err(named)?;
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

    pub async fn operate_standbys(&self, request: rpc::OperateStandbysRequest) -> Answer {
        let live = self.leader.live();
        let operations = self.read(|state| operations(state, &live, &request))?;
        let keys: Vec<VmKey> = operations.iter().map(|(vm, _)| vm.clone()).collect();
        self.propose(Change::Standby(Box::new(StandbyChange::Begin(operations)))).await?;
        Ok(self.standby_list(&keys))
    }
}

pub(super) fn checked(
    state: &State,
    mut policy: rpc::StandbyPolicy,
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
                "host {name} cannot keep standbys: choose a Hyper-V or libvirt host with an agent of this release"
            )));
        }
    }
    policy.volumes.iter().try_for_each(|it| names::host_folder(it.to.clone()).map(drop))?;
    if policy.max_lag_ms == 0 {
        policy.max_lag_ms = status::DEFAULT_MAX_LAG_MS;
    }
    Ok(policy.into())
}

/// The key of a standby. Its original may be forgotten, or share its name with another VM.
fn original(state: &State, text: &str) -> Result<VmKey, Status> {
    let mut matching =
        state.standbys.vms.iter().filter(|(key, it)| it.name == text || key.to_string() == text);
    if let (Some((key, _)), None) = (matching.next(), matching.next()) {
        return Ok(key.clone());
    }
    let found =
        state.standbys.of(&names::vm(state, text).map_err(named)?).map(|(key, _)| key.clone());
    found.ok_or_else(|| {
        refused(&Refusal::Standby {
            name: text.to_owned(),
            why: "does not exist: `outrider standby enable` gives one to each VM of a group".into(),
        })
    })
}

fn operations(
    state: &State,
    live: &LeaderFacts,
    request: &rpc::OperateStandbysRequest,
) -> Result<Vec<(VmKey, Operation)>, Status> {
    let id = if request.id.is_empty() {
        JobId::random()
    } else {
        parse("OperateStandbysRequest", "id", &request.id)?
    };
    let kind = request.operation();
    let mut wanted = request
        .vms
        .iter()
        .map(|it| Ok((original(state, &it.vm)?, it.clone())))
        .collect::<Result<Vec<_>, Status>>()?;
    if !request.group.is_empty() {
        let group = names::group(state, &request.group).map_err(named)?;
        // After a partial failure, the same command goes on with the rest.
        let wants_active = matches!(kind, Kind::Failback | Kind::Commit);
        for (key, standby) in &state.standbys.vms {
            let is_member =
                state.group_of(standby.active().unwrap_or(key)).is_some_and(|(it, _)| it == group);
            let applies = if standby.active().is_some() {
                wants_active || kind == Kind::Undo
            } else {
                !wants_active && standby.failover.is_none()
            };
            if is_member && applies && wanted.iter().all(|(named, _)| named != key) {
                wanted.push((key.clone(), rpc::WantedStandby::default()));
            }
        }
    }
    if wanted.is_empty() {
        return Err(Status::failed_precondition(format!(
            "the {kind} applies to no standby: `outrider standby list` shows them"
        )));
    }
    let operation = |(key, wanted): (VmKey, rpc::WantedStandby)| {
        let force = request.options.as_ref().is_some_and(|it| it.force);
        if let Some(why) = obstacle(state, live, &key, kind, force) {
            return Err(refused(&Refusal::Standby {
                name: state.standbys.vms[&key].name.clone(),
                why: format!("is not ready for its {kind}: {why}"),
            }));
        }
        let new = Operation::new(id, kind, chosen_point(state, &key, &wanted.point_id, request)?);
        Ok((
            key,
            Operation {
                options: request.options.clone().unwrap_or_default().into(),
                order: wanted.order.unwrap_or(u32::MAX),
                delay_ms: wanted.delay_ms,
                ..new
            },
        ))
    };
    wanted.into_iter().map(operation).collect()
}

/// Finds what would stop an operation after it has turned a side off.
fn obstacle(
    state: &State,
    live: &LeaderFacts,
    key: &VmKey,
    kind: Kind,
    force: bool,
) -> Option<String> {
    let standby = &state.standbys.vms[key];
    let unusable = |name: &String| {
        match state.hosts.get(name)?.supports(HostFeature::Standbys) {
        true => (!live.attached.contains_key(name)).then(|| format!("the agent on host {name} is not connected; start it, or run `outrider host remove` if the host is lost")),
        false => Some(format!("the agent on host {name} is too old; upgrade it")),
    }
    };
    let host_of = |vm| state.vms.get(vm).filter(|it| it.gone_since_ms.is_none())?.host.as_ref();
    unusable(&standby.host).or_else(|| match kind {
        Kind::UnplannedFailover => running_original(state, live, key, force),
        Kind::PlannedFailover | Kind::Failback | Kind::Undo => match (host_of(key), standby.active().and_then(host_of)) {
            (None, _) => Some("no host has the original; use `outrider standby failover --unplanned`, and then `commit`".into()),
            (_, Some(host)) if *host != standby.host => Some(format!("it has moved; move it back to host {}", standby.host)),
            (Some(host), _) => unusable(host),
        },
        _ => None,
    })
}

fn chosen_point(
    state: &State,
    vm: &VmKey,
    id: &str,
    request: &rpc::OperateStandbysRequest,
) -> Result<Option<PointId>, Status> {
    let standby = &state.standbys.vms[vm];
    let vm = standby.active().unwrap_or(vm);
    let point = match (id, request.before_unix_ms) {
        ("", 0) => return Ok(None),
        _ if request.operation() != Kind::UnplannedFailover => {
            return Err(Status::invalid_argument(
                "only an unplanned failover takes a recovery point",
            ));
        }
        ("", before_ms) => state.latest_before(vm, before_ms),
        _ => {
            Some(names::point(state, id, &vm.to_string()).map_err(named)?).filter(|it| it.vm == *vm)
        }
    };
    let name = &standby.name;
    point.map(|it| Some(it.id)).ok_or_else(|| {
        Status::invalid_argument(format!(
            "VM {name:?} has no such recovery point: `outrider point list` shows them"
        ))
    })
}
