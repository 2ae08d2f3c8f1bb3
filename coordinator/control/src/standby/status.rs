//! Judges each standby, for lists, metrics and alarms alike. Pure.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{self, StandbyOperation, StandbyPhase};
use outrider_proto::shell::quote;
use outrider_state::State;
use outrider_state::points::Point;
use outrider_state::standby::{Standby, StandbyResult, Step, WITHDRAWN};

use super::steps::present;
use crate::alarm::{Alarm, AlarmCode};

pub const DEFAULT_MAX_LAG_MS: u64 = 3_600_000;
/// So long after a failed failover, a VM that is off is taken to be off on purpose.
const INTERRUPTION_MS: u64 = 24 * 3_600_000;

/// The state of a standby that needs an operator, what is wrong, and the remedy.
type Problem = (&'static str, String, String);

/// All standbys, and the VMs that should have one.
pub fn list(state: &State, is_attached: impl Fn(&str) -> bool, now_ms: u64) -> Vec<rpc::Standby> {
    let group = |vm| state.group_of(vm).map(|(_, it)| it.name.clone()).unwrap_or_default();
    let mut all = Vec::new();
    for (key, standby) in &state.standbys.vms {
        let lag_ms = lag_ms(state, key, standby, now_ms);
        let (shown, problem, remedy) =
            problem(state, key, standby, lag_ms, now_ms).unwrap_or_else(|| {
                let shown = match &standby.failover {
                    Some(failover) if failover.is_permanent => "permanent",
                    None if !is_attached(&standby.host) => "unreachable",
                    None if standby.to_verify.is_some() => "verifying",
                    _ => standby.report.phase().name(),
                };
                let (what, next) = left_behind(state, standby).unwrap_or_default();
                (shown, what, next)
            });
        // The points of a standby that has run do not list the disks that it never had.
        let excluded = |point: &Point| {
            let lacking = state
                .excluded_disks(key)
                .iter()
                .filter(|it| point.disks.iter().all(|disk| disk.id != it.id));
            point.excluded_disks.len().max(if point.taken_of.is_some() {
                lacking.count()
            } else {
                0
            })
        };
        let describe = |step: &Step| match (step.describe(), &standby.host) {
            (step, host) if is_attached(host) || !state.hosts.contains_key(host) => step.to_owned(),
            (step, host) => format!(
                "{step}; host {host} is not connected: start its agent, or run \
                 `outrider host remove --force` if it is lost"
            ),
        };
        let progress = standby.operation.as_ref().map(|it| rpc::StandbyProgress {
            id: it.id.to_string(),
            operation: it.kind.into(),
            step: match it.steps.front() {
                Some(step) if it.is_shared && it.job.is_none() && *step == it.shutdown() => {
                    "waiting for the other VMs".to_owned()
                }
                step => step.map(describe).unwrap_or_default(),
            },
            job_id: it.job.map(|id| id.to_string()).unwrap_or_default(),
        });
        // After a commit, the workload's name is that of its next standby.
        let is_permanent = standby.failover.as_ref().is_some_and(|it| it.is_permanent);
        let replaced = state.vms.get(key).filter(|_| is_permanent);
        all.push(rpc::Standby {
            vm: Some(key.into()),
            name: replaced.map_or(&standby.name, |vm| &vm.name).clone(),
            group: group(state.workload_of(key)),
            host: standby.host.clone(),
            state: shown.to_owned(),
            problem,
            remedy,
            point_id: standby.report.point_id.clone(),
            taken_unix_ms: standby.report.taken_unix_ms,
            lag_ms,
            active_vm: standby.failover.as_ref().map(|it| (&it.active).into()),
            failed_over_unix_ms: standby.failover.as_ref().map_or(0, |it| it.since_ms),
            progress,
            last_update: standby.last_update.clone().map(Into::into),
            last_test: standby.last_test.clone().map(Into::into),
            last_operation: standby.last_operation.clone().map(Into::into),
            missing_disks: state
                .standby_point(standby)
                .map_or(0, |it| (it.missing_disks().len() + excluded(it)) as u32),
        });
    }
    for (key, vm, policy) in super::without_standby(state) {
        if state.workload_of(key) != key {
            continue;
        }
        let mut shown = rpc::Standby {
            vm: Some(key.into()),
            name: vm.name.clone(),
            group: group(key),
            state: "empty".into(),
            ..rpc::Standby::default()
        };
        if super::suitable_hosts(state, key, vm, policy).next().is_none() {
            "its policy names no other host with the VM's hypervisor"
                .clone_into(&mut shown.problem);
            shown.remedy =
                format!("run `outrider standby edit {} --to-host HOST`", quote(&shown.group));
        }
        all.push(shown);
    }
    all.sort_by(|a, b| a.name.cmp(&b.name));
    all
}

/// An unreachable host has an alarm of its own.
pub(crate) fn alarms(state: &State, now_ms: u64) -> Vec<Alarm> {
    let alarm = |it: rpc::Standby| {
        let code = match it.state.as_str() {
            "split-brain" => AlarmCode::SplitBrain,
            "interrupted" => AlarmCode::FailoverFailed,
            _ => AlarmCode::StandbyNotReady,
        };
        let key = VmKey::try_from(it.vm.as_ref()?).ok()?;
        Some(Alarm::new(
            code,
            format!("vm/{key}"),
            format!("the standby of VM {:?}: {}", it.name, it.problem),
            it.remedy,
        ))
    };
    // Only the lineage tells of a failover in a new fabric, or once its lost original was rebuilt.
    let running = |key| present(state, key).filter(|vm| vm.state == "running");
    let imported = state.workloads.former().filter_map(|(key, current)| {
        let is_known = state.standbys.vms.get(key).is_some_and(|it| it.failover.is_some());
        state.workloads.branches_of(key).find(|branch| branch.is_failed_over && !is_known)?;
        let name = &running(key).and(running(current))?.name;
        let host = super::plan::host_of(state, key)?;
        let what = format!("VM {name:?} continues as {current}, but its original runs on {host}");
        let next = format!(
            "turn one of them off; to keep the original, delete the other one and run \
             `outrider vm inherit {} --from {}`",
            quote(key),
            quote(current)
        );
        Some(Alarm::new(AlarmCode::SplitBrain, format!("vm/{key}"), what, next))
    });
    // In the realm of the rebuilt VM, the lost one returns as its clone.
    let rebuilt = state.standbys.vms.values().filter_map(|it| it.lost_original.as_ref());
    let cloned = rebuilt.filter_map(|lost| {
        let (key, vm) = state.vms.iter().find(|(key, vm)| {
            vm.traits.images.clone_of == Some(lost.guid)
                && present(state, key).is_some_and(|it| it.state == "running")
        })?;
        let (name, host) = (&vm.name, vm.host.as_ref()?);
        let what = format!("VM {name:?} was rebuilt, but one with its UUID runs on {host}, too");
        let next = "turn the lost original off, and delete it: it may start with its host";
        Some(Alarm::new(AlarmCode::SplitBrain, format!("vm/{key}"), what, next))
    });
    list(state, |_| true, now_ms)
        .into_iter()
        .filter(|it| !it.problem.is_empty())
        .filter_map(alarm)
        .chain(imported)
        .chain(cloned)
        .collect()
}

/// The problem and the remedy, if the VM has failed to switch with others that have.
fn left_behind(state: &State, standby: &Standby) -> Option<(String, String)> {
    let own = standby.last_operation.as_ref().filter(|it| !it.failure.is_empty())?;
    let kind = Some(own.operation()).filter(|it| it.is_planned())?;
    let other = state.standbys.vms.values().find(|other| {
        other.last_operation.iter().any(|it| it.id == own.id && it.failure.is_empty())
            && other.active().is_some() != standby.active().is_some()
    })?;
    let what =
        format!("{:?} has switched without it: its {kind} failed {}", other.name, own.failure);
    Some((what, format!("remove the cause and repeat the {kind}, or switch the others back")))
}

/// How long the standby has lacked a recovery point of its VM.
fn lag_ms(state: &State, vm: &VmKey, standby: &Standby, now_ms: u64) -> u64 {
    let later = state
        .points
        .of(vm)
        .filter(|it| standby.failover.is_none() && state.is_ahead_of_standby(it, standby));
    // The first points after an unusual change may have expired.
    let held_ms = state.unusual_change_of(vm).map_or(u64::MAX, |(_, it)| it.noticed_ms);
    later
        .map(|it| now_ms.saturating_sub(it.committed_ms.min(held_ms).max(standby.created_ms)))
        .max()
        .unwrap_or(0)
}

fn problem(
    state: &State,
    vm: &VmKey,
    standby: &Standby,
    lag_ms: u64,
    now_ms: u64,
) -> Option<Problem> {
    let name = quote(&standby.name);
    let failed = |result: &Option<StandbyResult>| {
        result
            .as_ref()
            .filter(|it| !it.failure.is_empty())
            .map(|it| format!("its {} failed {}", it.operation(), it.failure))
    };
    let runs = |vm| present(state, vm).is_some_and(|it| it.state == "running");
    if standby.failover.is_some() && runs(vm) {
        let host = present(state, vm).and_then(|it| it.host.as_deref()).unwrap_or_default();
        let what = format!(
            "it has taken over, but the original runs on host {host}, too, and is not backed up"
        );
        if standby.active().is_none() {
            return Some(("split-brain", what, "turn the original off, and delete it".into()));
        }
        return Some((
            "split-brain",
            what,
            format!(
                "turn the original off; `outrider standby failback --vm {name}` keeps the standby's data, and `outrider standby undo --vm {name}` the original's"
            ),
        ));
    }
    let is_switch = standby.last_operation.as_ref().is_some_and(|it| {
        // The second update of a planned failover follows a backup of the stopped original.
        let during = it.began_unix_ms..=it.ended_unix_ms;
        let stopped_nothing = it.operation() == StandbyOperation::PlannedFailover
            && it.failure.starts_with(&format!("while {}", Step::Update.describe()))
            && !state.points.of(vm).any(|point| during.contains(&point.committed_ms));
        let before = [Step::CheckOriginal, Step::CheckStandby, Step::BackUpAhead, Step::Update];
        let was_refused = it.operation() == StandbyOperation::PlannedFailover
            && it.stopped_unix_ms == 0
            && state.plans_switches(vm, standby)
            && before
                .iter()
                .any(|step| it.failure.starts_with(&format!("while {}", step.describe())));
        it.operation() != StandbyOperation::Remove
            && it.started_unix_ms == 0
            && !was_refused
            && !it.failure.starts_with(WITHDRAWN)
            && !stopped_nothing
            && now_ms.abs_diff(it.ended_unix_ms) < INTERRUPTION_MS
    });
    let is_idle = standby.operation.as_ref().is_none_or(|it| it.kind.is_routine());
    if let Some(what) = failed(&standby.last_operation)
        .filter(|_| is_switch && is_idle && !runs(standby.active().unwrap_or(vm)))
    {
        let next = format!(
            "remove the cause and repeat it; `outrider standby undo --vm {name}` starts the original, and `outrider standby failover --unplanned --vm {name}` the standby"
        );
        return Some(("interrupted", format!("neither side runs: {what}"), next));
    }
    if is_idle
        && !state.hosts.contains_key(&standby.host)
        && standby.active().is_some_and(|it| !runs(it))
    {
        let next = format!("`outrider standby failback --vm {name}` starts from its last backup");
        return Some(("interrupted", "it was lost with its host after a failover".into(), next));
    }
    if is_idle && standby.overwritten.is_some() && standby.active().is_some() {
        let what = "a failback has partly written the original, which must stay off".to_owned();
        let next = format!("repeat `outrider standby failback --vm {name}`, or `undo` or `commit`");
        return Some(("failed-over", what, next));
    }
    if standby.failover.is_some() || standby.to_verify.is_some() {
        return None;
    }
    let (detail, policy) = (&standby.report.detail, state.standby_policy(vm));
    match standby.report.phase() {
        StandbyPhase::Changed => {
            let next = format!(
                "`outrider standby resync --vm {name}` discards the changes, and `outrider standby failover --unplanned --force --vm {name}` takes over with its data"
            );
            Some(("changed", format!("{detail}, so it is no longer updated"), next))
        }
        StandbyPhase::Broken => Some((
            "broken",
            detail.clone(),
            format!(
                "remove the cause on host {}, or build it anew with `outrider standby remove --vm {name}`",
                standby.host
            ),
        )),
        _ if policy.is_none() => Some((
            "detached",
            "no standby policy covers the VM any more".into(),
            format!(
                "run `outrider standby remove --vm {name}`, or `outrider standby enable` for its group"
            ),
        )),
        _ if super::plan::host_of(state, vm) == Some(&standby.host) => Some((
            "same-host",
            format!("the original is on host {}, too", standby.host),
            format!("move it away, or run `outrider standby remove --vm {name}` for another host"),
        )),
        _ if state
            .unusual_change_of(vm)
            .and(super::wanted_point(state, vm, standby))
            .is_some_and(|it| it.id.to_string() == standby.report.point_id) =>
        {
            Some((
                "held",
                "it can start, but is not updated because of an unusual change".into(),
                format!(
                    "once the VM's newest point is sound, run `outrider vm clear-change {name}`"
                ),
            ))
        }
        _ => {
            let is_late = policy.is_some_and(|it| lag_ms > it.max_lag_ms);
            let late = failed(&standby.last_update).or_else(|| {
                is_late.then(|| {
                    "it lags behind the backups for longer than its policy allows".to_owned()
                })
            });
            let late = late.map(|what| {
                (
                    "lagging",
                    what,
                    format!(
                        "check host {}, and run `outrider standby update --vm {name}`",
                        standby.host
                    ),
                )
            });
            late.or_else(|| {
                Some((
                    "test-failed",
                    failed(&standby.last_test)?,
                    format!("remove the cause, and run `outrider standby test --vm {name}`"),
                ))
            })
        }
    }
}
