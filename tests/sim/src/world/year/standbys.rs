//! `outrider standby`: failovers, and the ways to end them.

use outrider_api as api;
use outrider_proto::rpc::StandbyOperation;
use tokio::time::Instant;
use tonic::Status;

use super::Staff;
use super::calendar::PATIENCE;
use super::clusters::data_of;
use crate::world::vms::Side;
use crate::year::oracle::{Switch, SwitchResult, VmNumber};

/// What an operator adds to the shortest command after its refusal.
#[derive(Default)]
struct Consent {
    point_id: Option<String>,
    accept_loss: bool,
}

impl Consent {
    /// Of two points, the operator takes the first, which is the one without the flaw.
    fn advised_by(refusal: &str) -> Option<Self> {
        let choice = refusal.split_once(": choose ").map(|(_, choice)| choice);
        let point_id = choice.and_then(|choice| choice.split("--point ").nth(1)?.split(' ').next());
        let accept_loss = refusal.contains("--accept-loss");

        (point_id.is_some() || accept_loss)
            .then(|| Self { point_id: point_id.map(str::to_owned), accept_loss })
    }
}

fn point_ids(standbys: Vec<api::Standby>) -> Vec<String> {
    standbys.into_iter().map(|standby| standby.point_id).collect()
}

impl Staff {
    pub(super) async fn enable_standby(&self, vm: VmNumber, host: String) -> Option<()> {
        let group = self.oracle.group(vm)?.to_owned();
        self.tell(format!("operator: standby enable {group} --to-host {host}"));

        let policy = Some(api::StandbyPolicy { hosts: vec![host], ..Default::default() });
        let answer =
            self.world.ask(async move |it| it.set_standby_policy(&group, policy).await).await;
        answer.map(drop).map_err(|refusal| self.tell(format!("  {}", refusal.message()))).ok()
    }

    pub(super) async fn switch(&mut self, vm: VmNumber, switch: Switch) -> Option<()> {
        let old_serial = self.oracle.side_to_leave(vm, switch)?.serial;
        self.world.vms.let_guest_write(old_serial);
        let before = self.instances();
        let first_new_serial = self.world.vms.instances.lock().len();
        let standbys = self.standbys().await;

        let (operation, state) = match switch {
            Switch::Failover => (StandbyOperation::PlannedFailover, "a VM failed over"),
            Switch::Unplanned => (StandbyOperation::UnplannedFailover, "a lost VM failed over"),
            Switch::Failback => (StandbyOperation::Failback, "a VM failed back"),
            Switch::Undo => (StandbyOperation::Undo, "a VM returned without its changes"),
        };
        let mut named_point = None;
        let mut answer = self.operate_standby(vm, operation, Consent::default()).await;
        if let Err(refusal) = &answer
            && let Some(consent) = Consent::advised_by(refusal.message())
        {
            self.tell(format!("  refused: {}", refusal.message()));
            named_point.clone_from(&consent.point_id);
            answer = self.operate_standby(vm, operation, consent).await;
        }
        match &answer {
            Ok(()) => self.world.recorder.reach(state),
            Err(failure) => self.tell(format!("  failed: {}", failure.message())),
        }

        // The backups of the switch belong to the sides as they were before it.
        let mut points = self.points().await;
        points.retain(|point| point.serial < first_new_serial);
        self.oracle.see_points(&points);

        // A failback fills the rest of an original that had outgrown its standby with zeros.
        let mut last_disk = self.world.vms.get(old_serial).disk;
        if let Some(original) =
            self.oracle.previous_instance(vm).filter(|_| switch == Switch::Failback)
        {
            let blocks = self.world.vms.get(original.serial).disk.len();
            last_disk.resize(blocks.max(last_disk.len()), 0);
        }

        let result = SwitchResult {
            has_succeeded: answer.is_ok(),
            before,
            after: self.instances(),
            last_data: data_of(&last_disk),
            held_points: point_ids(standbys),
            standby_points: point_ids(self.standbys().await),
            named_point,
        };
        self.has_given_up = !self.oracle.judge_switch(vm, switch, &result);
        self.world.vms.fill_blank_blocks(self.oracle.undeleted_instance(vm)?.serial);
        Some(())
    }

    pub(super) async fn commit_failover(&mut self, vm: VmNumber) -> Option<()> {
        let serial = self.oracle.side_to_leave(vm, Switch::Failback)?.serial;
        let before = self.instances();

        let answer = self.operate_standby(vm, StandbyOperation::Commit, Consent::default()).await;
        if answer.is_ok() {
            self.world.recorder.reach("a VM stayed at its second site");
            self.world.vms.instances.lock()[serial].side = Side::Original;
        }

        let answer = answer.map_err(|refusal| refusal.message().to_owned());
        let after = self.instances();
        self.oracle.judge_commit(vm, answer, &before, &after);
        Some(())
    }

    /// Runs the command, and waits for its end.
    async fn operate_standby(
        &self,
        vm: VmNumber,
        operation: StandbyOperation,
        consent: Consent,
    ) -> Result<(), Status> {
        let argument = self.oracle.safe_argument(vm);
        self.tell(format!("operator: standby, {operation:?} of {argument}"));

        let point_id = consent.point_id.unwrap_or_default();
        let request = api::StandbyRequest {
            operation,
            vms: vec![api::WantedStandby { vm: argument, point_id, ..Default::default() }],
            accept_loss: consent.accept_loss,
            ..Default::default()
        };
        let begun = self.world.ask(async move |it| it.operate_standbys(request).await).await?;
        let progress = begun.standbys.into_iter().find_map(|standby| standby.progress);
        let id = progress.ok_or_else(|| Status::aborted("no operation has begun"))?.id;

        let deadline = Instant::now() + PATIENCE;
        while Instant::now() < deadline {
            self.wait_for_jobs().await;
            let standbys = self.standbys().await;
            let mut results = standbys.into_iter().filter_map(|standby| standby.last_operation);
            match results.find(|result| result.id == id) {
                Some(result) if result.failure.is_empty() => return Ok(()),
                Some(result) => return Err(Status::aborted(result.failure)),
                None => {}
            }
        }
        Err(Status::deadline_exceeded("it does not end"))
    }

    async fn standbys(&self) -> Vec<api::Standby> {
        self.world.listed_standbys().await.expect("the coordinator runs")
    }
}
