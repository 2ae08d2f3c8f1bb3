//! What people do to standbys, and the end of their stories.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use outrider_api as api;
use outrider_node::restore::standby::LocalStandbys;
use outrider_proto::rpc::{self, StandbyOperation};
use outrider_settings::group::GroupSettings;
use parking_lot::MutexGuard;
use tokio::time::sleep;
use tonic::Status;

use super::vms::{HOSTS, Instance, Side, Vms};
use super::{World, agent};
use crate::story::StandbyEvent;

pub(super) const GROUP: &str = "g0";
const MAX_ROUNDS: u32 = 150;

#[derive(Default)]
pub(super) struct StandbyFacts {
    /// By the number of the VM: the last operation that was accepted, and those without a clear answer since.
    ordered: BTreeMap<usize, Vec<StandbyOperation>>,
    /// Disks that were written to behind Outrider's back, with the number of their VM.
    pub(super) unsaved: BTreeMap<PathBuf, usize>,
    pub(super) tears: bool,
    pub(super) refuses_start: bool,
    pub(super) last_started: BTreeMap<usize, Side>,
    /// The places of originals that a failback has written to since they last ran.
    pub(super) overwritten: BTreeSet<usize>,
    /// The last order was a restore in place, which gives up what the VM has written.
    pub(super) is_replacing: bool,
}

impl StandbyFacts {
    pub(super) fn may_have_ordered(&self, vm: usize, operation: StandbyOperation) -> bool {
        self.ordered.get(&vm).is_some_and(|all| all.contains(&operation))
    }
}

impl Vms {
    pub(super) fn facts(&self) -> MutexGuard<'_, StandbyFacts> {
        self.standbys.as_ref().expect("a story with standbys").lock()
    }

    fn for_sides(&self, vm: u8, each: impl FnMut(&mut Instance)) {
        self.instances
            .lock()
            .iter_mut()
            .filter(|it| it.definition.identity == usize::from(vm) && it.host.is_some())
            .for_each(each);
    }
}

impl World {
    pub(super) async fn enable_standbys(&self) {
        let changes =
            GroupSettings { name_patterns: Some(vec!["vm*".into()]), ..Default::default() };
        self.create_or_edit_group(GROUP.into(), changes).await.expect("a group");
        self.set_standby_policy(Some(api::StandbyPolicy {
            hosts: vec![HOSTS[2].into()],
            ..Default::default()
        }))
        .await;
    }

    pub(super) async fn set_standby_policy(&self, policy: Option<api::StandbyPolicy>) {
        self.order(async move |it| it.set_standby_policy(GROUP, policy).await)
            .await
            .expect("a policy");
    }

    pub(super) async fn standby_event(&self, vm: u8, event: StandbyEvent) {
        self.recorder.tell(format!("vm{vm}: {event:?}"));
        if let Err(refusal) = self.try_standby_event(vm, event).await {
            self.recorder.tell(format!("  refused: {}", refusal.message()));
        }
    }

    async fn try_standby_event(&self, vm: u8, event: StandbyEvent) -> Result<(), Status> {
        let (key, number) = (self.vms.key(vm).to_string(), usize::from(vm));
        match event {
            StandbyEvent::BackUp => self.back_up(format!("vm{vm}")).await?,
            StandbyEvent::TearUpdate => self.vms.facts().tears = true,
            StandbyEvent::RefuseStart => self.vms.facts().refuses_start = true,
            StandbyEvent::Write => self.vms.for_sides(vm, |it| {
                if it.is_running {
                    it.write();
                }
            }),
            StandbyEvent::Tamper => self.vms.for_sides(vm, |it| {
                if it.side != Side::Original && !it.is_running {
                    it.write();
                    it.flush();
                    self.vms.facts().unsaved.insert(it.image.clone(), number);
                }
            }),
            StandbyEvent::FailOverLocally => {
                self.vms
                    .facts()
                    .ordered
                    .entry(number)
                    .or_default()
                    .push(StandbyOperation::UnplannedFailover);
                let host = LocalStandbys {
                    hypervisor: self.hypervisor_of(HOSTS[2]),
                    state_dir: agent::folder(HOSTS[2]),
                    clock: self.clocks.of(HOSTS[2]),
                };
                host.fail_over(&key, rpc::StandbyOptions::default())
                    .await
                    .map_err(|error| Status::aborted(error.to_string()))?;
            }
            StandbyEvent::Operate(operation) => {
                self.vms.facts().is_replacing = false;
                self.vms.facts().ordered.entry(number).or_default().push(operation);
                let vms = vec![api::WantedStandby { vm: key, ..Default::default() }];
                let request =
                    api::StandbyRequest { operation, vms, accept_loss: true, ..Default::default() };
                self.order(async move |it| it.operate_standbys(request).await).await?;
                self.vms.facts().ordered.insert(number, vec![operation]);
            }
        }
        Ok(())
    }

    /// Follows the remedies until each original runs and has a current standby, and then removes these.
    pub(super) async fn settle_standbys(self: &Rc<Self>) {
        self.heal();
        self.start_all().await;
        for vm in 0..self.shape.vms {
            self.follow_remedies(vm).await;
        }
        self.set_standby_policy(None).await;
        for vm in 0..self.shape.vms {
            self.standby_event(vm, StandbyEvent::Operate(StandbyOperation::Remove)).await;
        }
        sleep(Duration::from_secs(5)).await;
        let instances = self.vms.instances.lock();
        if let Some(left) = instances
            .iter()
            .find(|it| it.side != Side::Original && (it.host.is_some() || it.image.exists()))
        {
            self.recorder.fail("nothing is left on a host", left.image.display().to_string());
        }
    }

    async fn follow_remedies(&self, vm: u8) {
        let (mut last, mut is_backed_up) = (None, false);
        for _ in 0..MAX_ROUNDS {
            sleep(Duration::from_secs(4)).await;
            let key = self.vms.key(vm).to_string();
            last = self.ask(async move |it| it.show_standby(&key)).await.ok();
            let is_idle =
                self.coordinators.state().is_some_and(|it| it.jobs.unfinished().next().is_none());
            let Some(standby) = last.as_ref().filter(|it| it.progress.is_none() && is_idle) else {
                continue;
            };
            let is_running = self.vms.get(vm.into()).is_running;
            if standby.active_vm.is_some() && is_running != (standby.state == "split-brain") {
                self.recorder
                    .tell(format!("the original runs: {is_running}; shown: {}", standby.state));
                continue;
            }
            let remedy = match standby.state.as_str() {
                _ if standby.active_vm.is_some() || !is_running => StandbyOperation::Undo,
                _ if !is_backed_up => {
                    is_backed_up = self.back_up(standby.name.clone()).await.is_ok();
                    continue;
                }
                "changed" => StandbyOperation::Resync,
                "lagging" => StandbyOperation::Update,
                "test-failed" | "start-failed" => StandbyOperation::Test,
                "ready" if standby.lag_ms == 0 => {
                    let mut disk = Vec::new();
                    self.vms.for_sides(vm, |it| {
                        disk.extend(it.disk.iter().filter(|_| it.side == Side::Idle));
                    });
                    self.claims.check_disk(standby.point_id.parse().expect("a point"), &disk);
                    return;
                }
                _ => continue,
            };
            self.standby_event(vm, StandbyEvent::Operate(remedy)).await;
        }
        self.recorder.fail("the remedies lead to a current standby", format!("{last:?}"));
    }
}
