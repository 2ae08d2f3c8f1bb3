//! The operator's commands for groups and VMs, the advice of alarms, and the report.

use outrider_coordinator::reports;
use outrider_settings::group::GroupSettings;
use outrider_settings::retention::RetentionRule;
use outrider_settings::schedule::ScheduleChanges;
use tonic::Status;

use super::Staff;
use crate::oracle::retention::KeepRule;
use crate::year::oracle::{
    Alarm, Gap, KEEP_LAST, Order, ReportRow, Selector, VmNumber, is_encrypted,
};
use crate::year::story::{GROUPS, PointChoice, Purpose, Restore};

const FIRST_RUN_HOUR: u8 = 22;

fn texts(text: String) -> Option<Vec<String>> {
    Some(vec![text])
}

impl Staff {
    pub(super) async fn create_groups(&mut self) {
        let mut selector = self.shape.pattern.selector();
        for group in GROUPS.map(str::to_owned) {
            let mut changes = self.schedule_changes(FIRST_RUN_HOUR);
            match selector.take() {
                Some(Selector::NamePrefix(prefix)) => {
                    changes.name_patterns = texts(format!("{prefix}*"));
                }
                Some(Selector::Label(label)) => changes.label_patterns = texts(label.to_owned()),
                Some(Selector::Folder(name)) => changes.folder_patterns = texts(name.to_owned()),
                // A new group must have a pattern or a VM.
                None => changes.name_patterns = texts("no-such-vm".to_owned()),
            }
            self.world.create_or_edit_group(group.clone(), changes).await.expect("a group");

            let keep = KeepRule { last: KEEP_LAST, daily: 0, monthly: 0 };
            self.world.claims.retention_rule_set(group.clone(), keep);
            let rule = RetentionRule { last: KEEP_LAST, ..Default::default() };
            self.world.set_retention(group.clone(), rule).await.expect("a retention policy");

            self.run_hours.insert(group, FIRST_RUN_HOUR);
        }
    }

    pub(super) async fn schedule(&mut self, group: String, hour: u8) {
        self.tell(format!("operator: group {group} runs at {hour}:00 from now on"));
        let changes = self.schedule_changes(hour);
        self.world.create_or_edit_group(group.clone(), changes).await.expect("a valid schedule");
        self.run_hours.insert(group, hour);
    }

    fn schedule_changes(&self, hour: u8) -> GroupSettings {
        // Stories begin on a Tuesday.
        let days = if self.shape.weekly { "tue" } else { "daily" };
        let schedule = ScheduleChanges {
            rules: texts(format!("{days} at {hour}:00")),
            zone: Some("UTC".to_owned()),
            ..Default::default()
        };
        GroupSettings { schedule, ..Default::default() }
    }

    pub(super) async fn protect(&mut self, vm: VmNumber, group: String) -> Option<()> {
        let order = Order::Protect { group, vm: self.existing_argument(vm)? };
        self.give_and_heed(&order, vm).await
    }

    pub(super) async fn back_up(&mut self, vm: VmNumber) -> Option<()> {
        self.world.vms.let_guest_write(self.oracle.instance(vm)?.serial);
        let order = Order::BackUp { vm: self.existing_argument(vm)? };
        self.give_and_heed(&order, vm).await
    }

    pub(super) async fn pause_vm(&mut self, vm: VmNumber, paused: bool) -> Option<()> {
        let order = Order::PauseVm { vm: self.existing_argument(vm)?, paused };
        self.give_and_heed(&order, vm).await
    }

    pub(super) async fn forget(&mut self, vm: VmNumber) -> Option<()> {
        if !self.oracle.can_forget(vm) {
            return None;
        }

        let order = Order::Forget { vm: self.oracle.safe_argument(vm) };
        self.give_and_heed(&order, vm).await
    }

    pub(super) async fn inherit(&mut self, vm: VmNumber, from: VmNumber) -> Option<()> {
        let order = self.oracle.inheritance(vm, from)?;
        let answer = self.insist(&order, Some(vm)).await;
        self.oracle.judge_inheritance(vm, from, answer);
        Some(())
    }

    pub(super) async fn follow_advice(&mut self) {
        let mut alarms = self.alarms().await;
        for first in alarms.clone() {
            // Earlier advice may have ended or changed this alarm.
            let current = alarms.iter().find(|now| now.code == first.code && now.id == first.id);
            let Some(alarm) = current.cloned() else { continue };
            if let Some(vm) = self.oracle.attacked_vm(&alarm) {
                Box::pin(self.undo_attack(vm, &alarm)).await;
            } else if let Some((order, vm)) = self.oracle.advice(&alarm) {
                self.follow(&alarm, &order, vm).await;
            } else {
                continue;
            }

            if self.has_given_up {
                return;
            }
            alarms = self.alarms().await;
        }
    }

    /// Returns whether the order was accepted.
    async fn follow(&mut self, alarm: &Alarm, order: &Order, vm: Option<VmNumber>) -> bool {
        self.tell(format!("alarm {}: {}; {}", alarm.code, alarm.what, alarm.next));
        let answer = self.insist(order, vm).await;
        let is_accepted = answer.is_ok();

        // A VM whose history had not followed it is listed twice, and the operator forgets both.
        let last_id = vm.map(|vm| self.oracle.id(vm)).filter(|id| *id != alarm.id);
        if let (Order::Forget { .. }, Some(id)) = (order, last_id) {
            self.give(&Order::Forget { vm: id }, vm).await.ok();
        }

        self.settle().await;
        let alarms = self.alarms().await;
        self.oracle.judge_advice(alarm, order, answer, &alarms);
        is_accepted
    }

    /// Follows the guide that the alarm names: restores the last clean point, backs the VM up, and
    /// ends the alarm.
    async fn undo_attack(&mut self, vm: VmNumber, alarm: &Alarm) -> Option<()> {
        // Half of the VMs are rolled back, unless that is refused.
        let purposes = [Purpose::RollBack, Purpose::Overwrite];
        for purpose in purposes.into_iter().skip(usize::from(vm.is_multiple_of(2))) {
            if !self.has_given_up && is_encrypted(self.oracle.instance(vm)?.data) {
                let point = PointChoice::BeforeChange;
                // Half of the rollbacks name the whole group.
                let names_group = purpose == Purpose::RollBack && vm % 4 == 1;
                let group = self.oracle.group(vm).filter(|_| names_group).map(str::to_owned);
                let restore =
                    Restore { purpose, vms: vec![vm], group, point, ..Restore::default() };
                self.restore(restore).await;
                self.settle().await;
            }
        }
        if self.has_given_up || is_encrypted(self.oracle.instance(vm)?.data) {
            return None;
        }

        self.back_up(vm).await?;
        self.settle().await;

        let alarm = Alarm { id: self.oracle.id(vm), ..alarm.clone() };
        let order = Order::ClearChange { vm: self.existing_argument(vm)? };
        if self.follow(&alarm, &order, Some(vm)).await {
            self.oracle.judge_undone_attack(vm);
            self.world.recorder.reach("an attack was undone");
        }
        Some(())
    }

    /// Builds the report as the console does, which the simulator does not run.
    pub(super) fn read_report(&mut self) -> Option<()> {
        let leader = self.world.coordinators.leader(|_| true)?.leader;
        let state = self.world.coordinators.state()?;
        let now_ms = self.world.clocks.true_ms();
        let report = reports::build(&leader, &state, self.began_ms..now_ms, now_ms);

        let mut rows = Vec::new();
        for vm in report.vms {
            let gaps = vm.gaps.into_iter();
            let gaps: Vec<_> = gaps
                .map(|gap| Gap { cause: gap.cause, time_ms: gap.from_unix_ms..gap.to_unix_ms })
                .collect();
            self.tell(format!("report: {} ({}) has the gaps {gaps:?}", vm.name, vm.vm));
            rows.push(ReportRow { id: vm.vm, gaps });
        }
        self.oracle.judge_report(&rows);
        Some(())
    }

    fn existing_argument(&self, vm: VmNumber) -> Option<String> {
        self.oracle.instance(vm).map(|_| self.oracle.safe_argument(vm))
    }

    /// If the order is refused, runs the command that the refusal advises, and gives it again.
    async fn give_and_heed(&mut self, order: &Order, vm: VmNumber) -> Option<()> {
        let Err(refusal) = self.give(order, Some(vm)).await else { return Some(()) };
        let problem = Alarm {
            code: "refusal".to_owned(),
            id: self.oracle.id(vm),
            what: order.to_string(),
            next: refusal,
        };

        let (remedy, _) = self.oracle.advice(&problem)?;
        if !self.follow(&problem, &remedy, Some(vm)).await {
            return None;
        }

        let answer = self.give(order, Some(vm)).await;
        answer.map_err(|refusal| self.oracle.judge_repeated_refusal(refusal)).ok()
    }

    /// Tries again an hour later, because a refusal may only ask for patience.
    async fn insist(&mut self, order: &Order, vm: Option<VmNumber>) -> Result<(), String> {
        if self.give(order, vm).await.is_ok() {
            return Ok(());
        }

        self.pass_hours(1).await;
        self.give(order, vm).await
    }

    /// Gives an order that is meant for `vm`. The error is the text of the refusal.
    pub(super) async fn give(&mut self, order: &Order, vm: Option<VmNumber>) -> Result<(), String> {
        self.tell(format!("operator: {order}"));
        if let Err(refusal) = self.send(order.clone()).await {
            self.tell(format!("  refused: {}", refusal.message()));
            return Err(refusal.message().to_owned());
        }

        self.oracle.accepted(order, vm);
        Ok(())
    }

    async fn send(&self, order: Order) -> Result<(), Status> {
        let world = &self.world;
        match order {
            Order::BackUp { vm } => world.back_up(vm).await,
            Order::Protect { group, vm } => {
                let changes =
                    GroupSettings { add_vms: vec![vm], take_vms: true, ..Default::default() };
                world.create_or_edit_group(group, changes).await
            }
            Order::PauseGroup { group, paused } => world.pause_group(group, paused).await,
            Order::PauseVm { vm, paused } => world.pause_vm(vm, paused).await,
            Order::Forget { vm } => world.order(async move |it| it.forget_vm(&vm).await).await,
            Order::ClearChange { vm } => world.clear_change(vm).await,
            Order::Inherit { vm, from } => world.continue_history(vm, from).await,
        }
    }
}
