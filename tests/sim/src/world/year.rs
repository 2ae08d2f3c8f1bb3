//! Tells a year of administration. It acts through the operator's calls and the hypervisor, and
//! shows the oracle what both have to say after each step.

mod alterations;
mod calendar;
mod clusters;
mod commands;
mod footprints;
mod jobs;
mod plans;
mod restores;
mod standbys;

use std::collections::BTreeMap;
use std::rc::Rc;

use outrider_api as api;
use outrider_proto::ids::CheckpointId;

pub(super) use self::clusters::ClusterFacts;
use self::clusters::data_of;
use super::World;
use crate::story::Step;
use crate::year::oracle::{Alarm, Oracle, Order, Point, Switch};
use crate::year::story::{GROUPS, YearShape, YearStep};

/// The administrators of the hypervisors and the operators of Outrider.
struct Staff {
    world: Rc<World>,
    shape: YearShape,
    oracle: Oracle,
    /// The hour at which each group runs.
    run_hours: BTreeMap<String, u8>,
    /// Unix milliseconds.
    began_ms: u64,
    /// Counts them, so that each has files and names of its own.
    alterations: usize,
    /// Set when a restore has gone so wrong that later violations would only follow from it.
    has_given_up: bool,
}

pub(super) async fn tell(world: &Rc<World>, shape: YearShape, steps: Vec<Step>) {
    let pattern = shape.pattern.selector().map(|selector| (GROUPS[0].to_owned(), selector));
    let mut staff = Staff {
        world: Rc::clone(world),
        shape,
        oracle: Oracle::new(pattern),
        run_hours: BTreeMap::new(),
        began_ms: world.clocks.true_ms(),
        alterations: 0,
        has_given_up: false,
    };
    staff.begin_first_day().await;
    staff.create_groups().await;

    for step in steps {
        let Step::Year(step) = step else { continue };
        Box::pin(staff.step(step)).await;

        for violation in staff.oracle.take_violations() {
            world.recorder.fail_and_continue(violation.kind, violation.text);
        }
        if staff.has_given_up {
            return;
        }
    }
}

impl Staff {
    /// Returns `None` if the step makes no sense now.
    async fn step(&mut self, step: YearStep) -> Option<()> {
        match step {
            YearStep::Night => self.pass_night().await,
            YearStep::Hours(hours) => self.pass_hours(hours).await,
            YearStep::Create { vm, name, host, group } => {
                self.create(vm, name, &host)?;
                self.settle().await;
                self.protect(vm, group?).await?;
            }
            YearStep::Rename { vm, name } => self.rename(vm, name)?,
            YearStep::Swap { vm, other } => self.swap(vm, other)?,
            YearStep::Power { vm, on } => self.set_power(vm, on)?,
            YearStep::Alter { vm, alteration } => self.alter(vm, alteration)?,
            YearStep::Delete { vm, with_files } => self.delete(vm, with_files)?,
            YearStep::Clone { vm, copy, name, host, keeps_id } => {
                self.clone_vm(vm, copy, name, &host, keeps_id)?;
            }
            YearStep::Migrate { vm } => self.world.vms.migrate(self.oracle.instance(vm)?.serial)?,
            YearStep::Move { vm, host, keeps_old } => self.move_vm(vm, &host, keeps_old)?,
            YearStep::Replicate { vm, host } => self.replicate(vm, &host)?,
            YearStep::FailOverReplica { vm } => self.fail_over_replica(vm)?,
            YearStep::Grow { vm } => self.grow(vm)?,
            YearStep::Encrypt { vm } => self.encrypt(vm)?,
            YearStep::DeleteLeftovers { vm } => self.delete_leftovers(vm),
            YearStep::Lose(place) => self.lose(&place).await,
            YearStep::Regain(place) => self.regain(&place).await,
            YearStep::FillVolumes(is_full) => self.fill_volumes(is_full),
            YearStep::Protect { vm, group } => self.protect(vm, group).await?,
            YearStep::BackUp { vm } => self.back_up(vm).await?,
            YearStep::CancelBackup { vm, after_calls } => {
                self.cancel_backup(vm, after_calls).await?;
            }
            YearStep::Schedule { group, hour } => self.schedule(group, hour).await,
            YearStep::PauseGroup { group, paused } => {
                self.give(&Order::PauseGroup { group, paused }, None).await.ok()?;
            }
            YearStep::PauseVm { vm, paused } => self.pause_vm(vm, paused).await?,
            YearStep::Forget { vm } => self.forget(vm).await?,
            YearStep::Inherit { vm, from } => self.inherit(vm, from).await?,
            YearStep::Restore(restore) => self.restore(restore).await?,
            YearStep::EnableStandby { vm, host } => self.enable_standby(vm, host).await?,
            YearStep::FailOver { vm } => self.switch(vm, Switch::Failover).await?,
            YearStep::FailOverUnplanned { vm } => self.switch(vm, Switch::Unplanned).await?,
            YearStep::FailBack { vm } => self.switch(vm, Switch::Failback).await?,
            YearStep::UndoFailover { vm } => self.switch(vm, Switch::Undo).await?,
            YearStep::CommitFailover { vm } => self.commit_failover(vm).await?,
            YearStep::RestartCoordinator => self.restart_coordinator().await,
            YearStep::FollowAdvice => self.follow_advice().await,
            YearStep::Report => return self.read_report(),
        }

        self.settle().await;
        let alarms = self.alarms().await;
        self.oracle.judge_alarms(&alarms);
        Some(())
    }

    fn tell(&self, event: String) {
        self.world.recorder.tell(event);
    }

    /// Waits until the fabric is at rest, and shows the oracle all instances and points.
    async fn settle(&mut self) {
        self.wait_for_jobs().await;
        if self.world.vms.complete_registrations() {
            self.wait_for_jobs().await;
        }
        self.oracle.see_time(self.world.clocks.true_ms());
        self.oracle.see_instances(&self.instances());

        let points = self.points().await;
        self.oracle.see_points(&points);
    }

    async fn points(&self) -> Vec<Point> {
        let listed = self.world.listed_points(false).await.expect("the coordinator runs");
        let points: Vec<_> = listed.into_iter().map(|point| self.with_content(point)).collect();

        self.world.vms.cluster_facts().unsaved_attacks.retain(|serial, attacked_ms| {
            points.iter().all(|point| point.serial != *serial || point.taken_ms < *attacked_ms)
        });
        points
    }

    /// The hypervisor knows what the point's checkpoint held.
    fn with_content(&self, point: api::RecoveryPoint) -> Point {
        let id: CheckpointId = point.checkpoint_id.parse().expect("a checkpoint");
        let checkpoints = self.world.vms.checkpoints.lock();
        let vm = &self.world.vms.cluster_facts().checkpointed_vms[&id];
        Point {
            lacks_disk: !vm.definition.shared_disks.is_empty(),
            id: point.point_id,
            taken_ms: point.taken_unix_ms,
            serial: checkpoints[&id].instance,
            data: data_of(&checkpoints[&id].disk),
            is_unproven: point.tracking_unproven,
            vm_name: point.vm_name,
            is_suspect: !point.suspicion.is_empty(),
        }
    }

    /// The alarms about VMs.
    async fn alarms(&self) -> Vec<Alarm> {
        let status = self.world.status().await.expect("the coordinator leads");
        let about_vms = status.alarm_list.into_iter().filter_map(|alarm| {
            let id = alarm.object.strip_prefix("vm/")?.to_owned();
            Some(Alarm { code: alarm.code, id, what: alarm.what, next: alarm.next })
        });
        about_vms.collect()
    }
}
