//! Turns the current step of an operation into a job.

use outrider_proto::ids::VmKey;
use outrider_proto::rpc::{StandbyAction, StandbyOperation as Kind};
use outrider_proto::windows_names::WindowsPath;
use outrider_state::State;
use outrider_state::facts::{BackupKind, DiskInfo};
use outrider_state::inventory::power::PowerState;
use outrider_state::jobs::Work;
use outrider_state::points::Point;
use outrider_state::standby::{
    Advance, Operation, Standby, StandbyChange, StandbyJob, StandbyPolicy, StandbyWork, Step,
};

use crate::context::Context;
use crate::instances::{Instances, present};
use crate::schedule::LeaderFacts;

/// The time that the inventory gets to show where a VM has gone.
const MIGRATION_MS: u64 = 60_000;
/// While both sides are off, the check of the last backup for an unusual change gets this long.
pub(super) const ASSESSMENT_WAIT_MS: u64 = 30_000;

pub(super) fn advance(
    vm: &VmKey,
    standby: &Standby,
    live: &LeaderFacts,
    cx: &Context<'_>,
) -> Option<StandbyChange> {
    let operation = standby.operation.as_ref()?;
    let current =
        CurrentStep { original: vm, standby, operation, step: *operation.steps.front()?, live, cx };
    let by = current.next()?;
    Some(StandbyChange::Advance {
        vm: vm.clone(),
        id: operation.id,
        steps_left: operation.steps.len(),
        by,
    })
}

/// Why the standby must not start: a host that answers runs the original.
pub(super) fn running_original(
    state: &State,
    live: &LeaderFacts,
    original: &VmKey,
    force: bool,
) -> Option<String> {
    let is_in_use = Instances::now(state, live).status(original).is_in_use();
    let vm = present(state, original).filter(|_| is_in_use)?;
    let host = vm.host.as_ref()?;
    if live.failing_inventories.contains(host) {
        return (!force).then(|| {
            format!(
                "host {host} cannot list its VMs now, and last reported VM {:?} as {}: make sure \
                 that the VM is off, and add --force",
                vm.name, vm.state
            )
        });
    }
    if vm.state == PowerState::Saved {
        return Some(format!(
            "VM {:?} is saved on host {host}, which may resume it: use `--planned --turn-off`, \
             which discards its memory and keeps all data on its disks",
            vm.name
        ));
    }
    Some(format!(
        "VM {:?} is {} on host {host}: use --planned, or turn the VM off first; if you are sure \
         that it is off, add --force, which asks the hypervisor again",
        vm.name, vm.state
    ))
}

pub(super) struct CurrentStep<'a> {
    pub(super) original: &'a VmKey,
    pub(super) standby: &'a Standby,
    pub(super) operation: &'a Operation,
    pub(super) step: Step,
    pub(super) live: &'a LeaderFacts,
    pub(super) cx: &'a Context<'a>,
}

impl CurrentStep<'_> {
    /// `None` while the step has to wait, or its job is at work.
    fn next(&self) -> Option<Advance> {
        let Some(id) = self.operation.job else {
            return match self.withdrawal().or_else(|| self.failed_assessment()) {
                Some(end) => Some(end),
                None if self.waits() => None,
                None => Some(self.begin().unwrap_or_else(Advance::Fail)),
            };
        };
        let Some(job) = self.cx.state.jobs.get(id).filter(|job| !job.has_ended()) else {
            return Some(Advance::EndStep);
        };

        // A last backup can take hours, and the VM would be off in vain.
        if job.is_urgent
            && self.operation.is_in_downtime()
            && let Some(withdrawal) = self.withdrawal()
        {
            return Some(withdrawal);
        }

        self.stall(job).map(Advance::Fail)
    }

    fn withdrawal(&self) -> Option<Advance> {
        let name = self.failed_peer()?;
        Some(Advance::Withdraw(format!(
            "VM {name:?} cannot switch with it, so it was not moved: correct the problem of that \
             VM, or add --partial to move the others"
        )))
    }

    /// The side that the step works on.
    fn side(&self) -> &VmKey {
        match (self.step, self.standby.active()) {
            (
                Step::CheckStandby
                | Step::BackUpAhead
                | Step::StopStandby
                | Step::BackUpStandby
                | Step::Unregister
                | Step::Deactivate
                | Step::Activate,
                Some(active),
            ) => active,
            (Step::Fence, _)
                if self.operation.kind == Kind::Fencing && self.standby.failover.is_none() =>
            {
                self.standby.lost_original.as_ref().unwrap_or(self.original)
            }
            _ => self.original,
        }
    }

    fn waits(&self) -> bool {
        let state = self.cx.state;
        let is_recent = |at_ms: u64| self.cx.now.unix_ms.abs_diff(at_ms) < MIGRATION_MS;

        // The host of a cancelled job may still be starting a side. Whoever orders an unplanned
        // failover vouches for the hosts that are lost.
        let is_open = state.jobs.open().any(|(job, attempt)| {
            let is_vouched_for = self.operation.kind == Kind::UnplannedFailover
                && attempt.host != self.standby.host
                && !self.live.attached.contains_key(&attempt.host);
            job.vm == *self.original && matches!(job.work, Work::Standby(_)) && !is_vouched_for
        });
        let is_migrating = self.operation.kind == Kind::PlannedFailover
            && self.operation.steps.contains(&Step::StopOriginal)
            && state.vms.get(self.original).and_then(|vm| vm.gone_since_ms).is_some_and(is_recent);
        let is_still_listed = self.step == Step::Deactivate
            && self.operation.log.unregistered_ms.is_some_and(is_recent)
            && present(state, self.side()).is_some();
        // A VM that returns to its group has only just started.
        let is_not_listed_yet = self.step == Step::CheckStandby
            && self.standby.failover.as_ref().is_some_and(|failover| is_recent(failover.since_ms))
            && self.standby.results().any(|result| result.id == self.operation.id.to_string())
            && present(state, self.side()).is_none();
        let awaits_inventory = is_migrating || is_still_listed || is_not_listed_yet;
        if is_open || awaits_inventory || self.waits_for_peers() {
            return true;
        }

        match self.step {
            Step::StopOriginal
            | Step::StopStandby
            | Step::Unregister
            | Step::Deactivate
            | Step::BackUpOriginal
            | Step::BackUpStandby
            | Step::BackUpAhead
            | Step::CheckStandby
            | Step::Rebuild
            | Step::WriteAhead
            | Step::WriteBack
            | Step::Revert
            | Step::RestoreOriginal => {
                state.jobs.active(self.side()).is_some_and(|job| job.lease().is_some())
            }
            _ => self.awaited_assessment().is_some(),
        }
    }

    /// The side whose newest point must be checked for an unusual change before this step.
    fn awaited_assessment(&self) -> Option<&VmKey> {
        let state = self.cx.state;
        let side = match (self.step, self.operation.kind) {
            (_, Kind::UnplannedFailover) => return None,
            (Step::Update | Step::Resync, _) => self.original,
            (Step::CheckOriginal, Kind::Failback) => self.standby.active()?,
            _ => return None,
        };
        state.unassessed_point(side)?;

        // Such checks queue up behind those of other VMs. This one continues after the failover.
        if self.operation.kind == Kind::PlannedFailover
            && let Some(last_point) = self.operation.point
        {
            let committed_ms = state.points.get(&last_point)?.committed_ms;
            let is_recent = self.cx.now.unix_ms.abs_diff(committed_ms) < ASSESSMENT_WAIT_MS;
            return (is_recent && state.assessment_failure(side).is_none()).then_some(side);
        }
        Some(side)
    }

    /// A switch that waits has no job to cancel, and keeps an unplanned failover from beginning.
    fn failed_assessment(&self) -> Option<Advance> {
        let side = self.awaited_assessment().filter(|_| self.operation.kind.is_planned())?;
        let why = self.cx.state.assessment_failure(side)?;
        Some(Advance::Fail(format!(
            "the VM's backup cannot be checked for an unusual change: {why}; correct that, or, if \
             the data is sound, run `outrider vm clear-change VM --expected`"
        )))
    }

    pub(super) fn begin(&self) -> Result<Advance, String> {
        let Self { original, standby, operation, step, live, cx } = *self;
        let (state, side) = (cx.state, self.side());
        let host_of_side = present(state, side).and_then(|vm| vm.host.as_ref());
        let is_host_removed = !state.hosts.contains_key(&standby.host);
        let moved_host = state.moved_standby_host(standby);
        let is_deleted = host_of_side.is_none() && operation.kind != Kind::Failback;
        let host_of_side = host_of_side.ok_or_else(|| {
            format!(
                "no host reports VM {:?}: check that it exists, and that its agent runs",
                standby.name
            )
        });
        let at_standby = |action, point| self.work(&standby.host, action, point);
        let is_forced = operation.kind == Kind::UnplannedFailover && operation.options.force;
        if operation.kind == Kind::Failback
            && matches!(step, Step::CheckOriginal | Step::Rebuild | Step::WriteAhead)
            && let Some(why) = super::plan::infection(state, standby)
                .or_else(|| super::plan::unreadable_disk(state, standby))
        {
            return Err(why);
        }
        if operation.kind == Kind::PlannedFailover
            && matches!(step, Step::Update | Step::CheckStandby)
            && let Some(why) = super::plan::unplanned_omission(state, original, operation)
        {
            return Err(why);
        }
        let work = match step {
            Step::StopStandby | Step::BackUpStandby if is_deleted => return Ok(Advance::EndStep),
            Step::Deactivate if moved_host.is_some() => {
                return Err("the VM has moved to another host meanwhile: try again".into());
            }
            Step::Deactivate | Step::ConfirmIdle | Step::Release if is_host_removed => {
                return Ok(Advance::EndStep);
            }
            Step::Update
                if operation.kind == Kind::PlannedFailover
                    && state.unusual_change_of(original).is_some() =>
            {
                return Err(super::plan::HELD.into());
            }
            Step::Update => at_standby(
                StandbyAction::Update,
                Some(self.point(super::wanted_point(state, original, standby))?),
            ),
            Step::Resync => at_standby(
                StandbyAction::Resync,
                Some(self.point(super::resync_point(state, original, standby))?),
            ),
            Step::Verify => {
                let held = state.point_on_standby(standby);
                at_standby(
                    StandbyAction::Verify,
                    Some(held.ok_or(
                        "the standby's recovery point was deleted: run `outrider standby resync`",
                    )?),
                )
            }
            Step::Test => at_standby(StandbyAction::Test, None),
            Step::CheckStandby => match moved_host {
                Some(host) => self.work(host, StandbyAction::CheckShutdown, None),
                None => at_standby(StandbyAction::CheckStandby, self.point(None).ok()),
            },
            Step::Announce => at_standby(StandbyAction::Announce, None),
            Step::CheckOriginal if operation.kind == Kind::PlannedFailover => {
                self.work(host_of_side?, StandbyAction::CheckShutdown, None)
            }
            Step::CheckOriginal => {
                self.work(host_of_side?, StandbyAction::CheckReturn, self.returned_point()?)
            }
            Step::WriteAhead => {
                self.work(host_of_side?, StandbyAction::WriteAhead, self.returned_point()?)
            }
            Step::WriteBack if !state.is_standby_lost(standby) => {
                self.work(host_of_side?, StandbyAction::WriteBack, Some(self.point(None)?))
            }
            Step::Revert | Step::WriteBack => {
                self.work(host_of_side?, StandbyAction::WriteBack, self.returned_point()?)
            }
            Step::Rebuild => return Ok(Advance::StartJob(Box::new(self.rebuild()?))),
            Step::Fence => self.work(host_of_side?, StandbyAction::Fence, None),
            Step::ConfirmOff
                if is_forced && running_original(state, live, original, true).is_none() =>
            {
                return Ok(Advance::EndStep);
            }
            Step::ConfirmOff => self.work(host_of_side?, StandbyAction::ConfirmOff, None),
            Step::Activate => {
                let is_confirmed = is_forced && self.has_asked_original();
                match running_original(state, live, original, is_forced).filter(|_| !is_confirmed) {
                    Some(why) => return Err(why),
                    None => match moved_host {
                        Some(host) => self.work(host, StandbyAction::Start, None),
                        None => at_standby(StandbyAction::Activate, None),
                    },
                }
            }
            Step::Unregister => match moved_host {
                Some(host) => self.work(host, StandbyAction::Unregister, None),
                None => return Ok(Advance::EndStep),
            },
            Step::Deactivate => at_standby(StandbyAction::Deactivate, None),
            Step::ConfirmIdle | Step::EndTest => at_standby(StandbyAction::ConfirmIdle, None),
            Step::Release => at_standby(StandbyAction::Release, None),
            Step::Remove => at_standby(StandbyAction::Remove, None),
            Step::StopOriginal | Step::StopStandby => {
                self.work(host_of_side?, StandbyAction::ShutDown, None)
            }
            Step::StartOriginal if standby.failover.is_some() => {
                return Err(
                    "the standby was started on its host meanwhile, so the original stays off"
                        .into(),
                );
            }
            Step::StartOriginal => self.work(host_of_side?, StandbyAction::Start, None),
            Step::BackUpAhead if host_of_side.is_err() => {
                return host_of_side.map(|_| Advance::EndStep);
            }
            Step::BackUpAhead | Step::BackUpOriginal | Step::BackUpStandby => Work::Backup {
                kind: BackupKind::Incremental,
                why: format!("for its {}", operation.kind),
                point: cx.ids.point(),
            },
            Step::RestoreOriginal => self.replace_original(host_of_side?)?,
        };
        let vm = if matches!(work, Work::Backup { .. }) { side } else { original };
        Ok(Advance::StartJob(Box::new(cx.ids.new_job(
            vm.clone(),
            state.group_of(vm).map(|(id, _)| id),
            |_| work,
        ))))
    }

    /// Whether the original's hypervisor has said during this operation that the VM is off. That
    /// outweighs an inventory that lags behind.
    fn has_asked_original(&self) -> bool {
        let mut jobs = self.operation.log.jobs.iter().filter_map(|id| self.cx.state.jobs.get(*id));

        jobs.any(|job| matches!(&job.work, Work::Standby(work) if work.step == Step::ConfirmOff))
    }

    pub(super) fn point<'s>(&'s self, default: Option<&'s Point>) -> Result<&'s Point, String> {
        let found = self.operation.point.map_or(default, |id| self.cx.state.points.get(&id));
        found.ok_or_else(|| {
            "the VM has no recovery point, or the chosen one was deleted: back up the VM".to_owned()
        })
    }

    /// What is written to the original while the standby still runs.
    fn returned_point(&self) -> Result<Option<&Point>, String> {
        let (state, standby) = (self.cx.state, self.standby);
        let point = match (self.operation.kind, standby.overwritten) {
            (Kind::Failback, _) => {
                let newest = standby.active().and_then(|it| state.latest(it));
                newest.ok_or("the standby has no recovery point: back up the VM, and try again")?
            }
            (_, Some(id)) => state.points.get(&id).ok_or(
                "a failback has overwritten the original, and the recovery point with its earlier \
                 data was deleted: run `outrider point undelete`, or complete the failback",
            )?,
            (_, None) => return Ok(None),
        };
        Ok(Some(point))
    }

    pub(super) fn work(&self, host: &str, action: StandbyAction, point: Option<&Point>) -> Work {
        let Self { original, standby, operation, step, live, cx } = *self;
        let state = cx.state;

        let policy = state.standby_policy(original);
        let folders = state.vms.get(original).map(|vm| &vm.traits.folders);
        let folder = policy.zip(folders).and_then(|(policy, folders)| folder(policy, folders));

        let sides = [standby.active().unwrap_or(original), original];
        let excluded_disks = sides.into_iter().flat_map(|side| state.excluded_disks(side));
        let group_test = operation.steps.contains(&Step::EndTest).then(|| operation.id.to_string());

        let work = StandbyWork {
            action: action.into(),
            name: standby.name.clone(),
            guid: self.side().guid.to_string(),
            point_id: point.map(|point| point.id.to_string()).unwrap_or_default(),
            manifest_id: point.map(|point| point.manifest.to_string()).unwrap_or_default(),
            folder: folder.unwrap_or_default(),
            policy: policy.cloned(),
            options: Some(operation.options.clone()),
            is_urgent: !operation.kind.is_routine(),
            common_slots: self.common_slots().unwrap_or_default(),
            start_action: if step == Step::Activate { 0 } else { standby.report.start_action },
            present_disks: Vec::new(),
            required_hook: self.required_hook().unwrap_or_default(),
            keeps_autostart: step == operation.shutdown(),
            is_dormant: operation.kind.is_routine()
                && super::plan::is_recorded_as_dormant(cx, live, original, standby),
            is_discarded: point.is_some_and(|point| state.is_rolled_back(original, point)),
            excluded_disks: excluded_disks.map(|disk| disk.id.clone()).collect(),
            group_test: group_test.unwrap_or_default(),
        };
        Work::Standby(Box::new(StandbyJob { host: host.to_owned(), step, work }))
    }

    /// The slots whose data may overwrite a disk of the original that is not blank. `None`: all.
    fn common_slots(&self) -> Option<Vec<String>> {
        let Self { original, standby, operation, step, .. } = *self;
        if step != Step::CheckOriginal || !operation.options.to_host.is_empty() {
            return None;
        }

        let state = self.cx.state;
        let own_disks = &state.vms.get(original)?.disks;
        // The disks of a rebuilt original may have new ids.
        let is_among = |disk: &DiskInfo, others: &[DiskInfo]| {
            others.iter().any(|other| {
                other.id == disk.id || standby.lost_original.is_some() && other.slot == disk.slot
            })
        };
        let attached_slots = |point: &Point| {
            let attached_disks = point.disks.iter().filter(|disk| is_among(disk, own_disks));
            Vec::from_iter(attached_disks.map(|disk| disk.slot.clone()))
        };

        // A repeated failback takes no backup of the original, so only the earlier one counts.
        if let Some(backup) = standby.overwritten.and_then(|id| state.points.get(&id)) {
            if own_disks.iter().all(|disk| is_among(disk, &backup.disks)) {
                return None;
            }
            // An empty list would turn the agent's check off.
            let slots = attached_slots(backup);
            return Some(if slots.is_empty() { vec![String::new()] } else { slots });
        }

        match state.standby_point(standby) {
            Some(start) => Some(start.disks.iter().map(|disk| disk.slot.clone()).collect()),
            // It has expired. Where the sides share no disk ids, the agent compares the files.
            None => state.latest(standby.active()?).map(attached_slots),
        }
    }

    /// The hook that the host of the new side needs for the VM's backups.
    fn required_hook(&self) -> Option<String> {
        let state = self.cx.state;
        let options = &state.policy_of(self.standby.active().unwrap_or(self.original))?.options;
        options.command_failure_fails.then(|| options.before_command.clone())
    }
}

/// The longest volume that holds one of the folders decides.
fn folder(policy: &StandbyPolicy, folders: &[String]) -> Option<String> {
    let holds = |volume: &str| {
        volume == "*" || folders.iter().any(|it| WindowsPath::new(it).is_within(&volume.into()))
    };
    Some(
        policy
            .volumes
            .iter()
            .filter(|it| holds(&it.from))
            .max_by_key(|it| it.from.len())?
            .to
            .clone(),
    )
}

#[cfg(test)]
mod tests {
    use outrider_state::standby::SwitchChoice;

    use super::*;

    #[test]
    fn a_planned_failover_waits_for_an_original_between_two_hosts() {
        for (gone_ms, waits) in [(1_000, true), (MIGRATION_MS, false)] {
            let mut leader = crate::testing::TestLeader::new();
            let vm = leader.w.vm(1, "hv1");
            leader.w.apply(outrider_state::Change::VmGone { vm: vm.clone() });
            leader.w.now += gone_ms;
            let new =
                Operation::new(outrider_proto::ids::JobId::random(), Kind::PlannedFailover, None);
            let operation = Some(Operation { steps: [Step::StopOriginal].into(), ..new });
            let standby = Standby { operation, ..Standby::default() };
            let next = leader.decide(|_, cx| advance(&vm, &standby, &LeaderFacts::default(), cx));
            assert_eq!(next.is_none(), waits, "{next:?}");
        }
    }

    #[test]
    fn a_volume_matches_whole_names_in_either_spelling() {
        let volumes = [(r"C:\CSV\Volume1\", "one"), ("*", "other")]
            .map(|(from, to)| SwitchChoice { from: from.into(), to: to.into() });
        let policy = StandbyPolicy { volumes: volumes.into(), ..StandbyPolicy::default() };
        let found = [r"c:\csv\volume1\web", "C:/CSV/Volume1", r"C:\CSV\Volume10"]
            .map(|it| folder(&policy, &[it.into()]).unwrap());
        assert_eq!(found, ["one", "one", "other"]);
    }
}
