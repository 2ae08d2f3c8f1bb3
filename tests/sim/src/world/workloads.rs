//! Workloads of all kinds in one group, and the demand that each keeps what was set up for it.
//!
//! The review knows which instance really runs and what each point has really read, and compares
//! that with the answers to an operator.

use std::rc::Rc;
use std::time::Duration;

use outrider_api as api;
use outrider_proto::ids::{VmGuid, VmKey};
use outrider_settings::group::GroupSettings;
use outrider_state::State;
use outrider_state::points::Point;
use tokio::time::sleep;
use tonic::Status;

use super::World;
use super::standbys::GROUP;
use super::streams::Source;
use super::vms::{HOSTS, Side};
use crate::story::{Command, GUEST, WorkloadEvent};

const INVARIANT: &str = "no event lessens a workload's protection unannounced";
const ROUND_TIME: Duration = Duration::from_secs(2);
const MAX_ROUNDS: u32 = 60;
/// Each loss with the alarm that announces it. No alarm excuses another loss.
const ANNOUNCEMENTS: [(&str, &str); 3] = [
    ("group", "backup-missing"),
    ("retention policy", "backup-missing"),
    ("standby", "standby-not-ready"),
];
const VM: &str = "vm0";

/// A workload as it really is.
struct Workload {
    name: &'static str,
    kind: &'static str,
    identity: usize,
    /// Of the instance that runs.
    key: VmKey,
}

impl World {
    pub(super) async fn set_up_workloads(self: &Rc<Self>) {
        self.vms.create_machine(VmGuid::of_machine(self.coordinators.fabric(), GUEST));
        for source in [Source::Dump, Source::Base, Source::Wal] {
            self.send(source).await.expect("a healthy fabric takes a stream");
        }
        sleep(ROUND_TIME).await;
        // By their ids: a pattern would take a new instance in by its name.
        let add_vms = [VM, GUEST, "dump", "main"].map(str::to_owned).into();
        let changes = GroupSettings { add_vms, ..Default::default() };
        self.create_or_edit_group(GROUP.into(), changes).await.expect("a group");
        self.operate(Command::Keep { group: 0, last: 2, daily: 0, monthly: 0 }).await;
        self.operate(Command::AcceptRetention { group: 0 }).await;
        let policy = api::StandbyPolicy { hosts: vec![HOSTS[2].into()], ..Default::default() };
        self.set_standby_policy(Some(policy)).await;
        let link = api::LimitHostRequest { vm: Some(VM.into()), ..Default::default() };
        self.order(async move |it| it.limit_host(GUEST, link).await).await.expect("a link");
        for name in [VM, GUEST] {
            self.back_up(name.into()).await.expect("a job");
        }
        sleep(3 * ROUND_TIME).await;
    }

    pub(super) async fn workload_event(self: &Rc<Self>, event: WorkloadEvent) {
        self.recorder.tell(format!("{event:?}"));
        let result = match event {
            WorkloadEvent::Dump => self.send(Source::Dump).await,
            WorkloadEvent::BaseBackup => self.send(Source::Base).await,
            WorkloadEvent::ArchiveWal => self.send(Source::Wal).await,
            WorkloadEvent::BackUpGuest => self.back_up(GUEST.into()).await,
            WorkloadEvent::Replace => self.replace().await,
            WorkloadEvent::Review => return self.review().await,
        };
        if let Err(refusal) = result {
            self.recorder.tell(format!("  refused: {}", refusal.message()));
        }
    }

    async fn replace(&self) -> Result<(), Status> {
        if !self.vms.get(0).is_running {
            return Err(Status::aborted("the original does not run"));
        }
        self.vms.facts().is_replacing = true;
        let vm = self.vms.key(0).to_string();
        let request = api::RestoreRequest {
            replace: vm.clone(),
            vm,
            power_on: true,
            new_guid: true,
            again: true,
            force: true,
            ..Default::default()
        };
        self.order(async move |it| it.restore(request).await).await
    }

    pub(super) async fn review(self: &Rc<Self>) {
        self.heal();
        self.start_all().await;
        let mut verdict = Ok(());
        for round in 0..MAX_ROUNDS {
            sleep(ROUND_TIME).await;
            verdict = match self.repair_coordinators(round).await {
                Ok(()) => self.compare().await,
                Err(why) => Err(Status::unavailable(why)),
            };
            if verdict.is_ok() {
                break;
            }
        }
        if let Err(lack) = verdict {
            self.recorder.fail(INVARIANT, lack.message().to_owned());
        } else if self.claims.was_state_lost() {
            self.recorder.reach("workloads were reviewed after a loss of the state");
        }
    }

    async fn compare(&self) -> Result<(), Status> {
        let is_idle = |state: &State| {
            state.jobs.unfinished().next().is_none()
                && !state.is_unconfirmed()
                && state.standbys.vms.values().all(|standby| standby.operation.is_none())
        };
        let state = self.coordinators.state().filter(is_idle);
        let state = state.ok_or_else(|| Status::unavailable("the fabric does not come to rest"))?;
        let rows = self.listed_vms().await?;
        let standbys = self.listed_standbys().await?;
        let alarms = self.status().await.unwrap_or_default().alarm_list;
        for Workload { name, kind, identity, key } in self.workloads() {
            let id = key.to_string();
            let row = rows.iter().find(|row| row.vm == id).cloned().unwrap_or_default();
            let standby =
                standbys.iter().find(|it| it.vm == id || it.active_vm.as_ref() == Some(&id));
            // What the side that lost a failover has written is listed apart.
            let is_own = |point: &Point| {
                point.vm == key
                    || [" (original)", " (standby)"]
                        .iter()
                        .any(|side| point.vm_name.ends_with(side))
            };
            let mut points =
                state.points.values().filter(|it| self.claims.workload_of(it.id) == Some(identity));
            let link = state.guests.get(GUEST).and_then(|guest| guest.vm.as_ref());
            let has_rule = |group| state.retention.rules.contains_key(&group);
            let is_wal = |it: &&Point| self.claims.workload_of(it.id) == Some(Source::Wal as usize);
            let mut log = state.points.values().filter(is_wal).filter(|_| kind == "database");
            let demands = [
                ("log", log.all(|point| point.vm == key.wal_archive())),
                ("row", row.kind == kind && rows.iter().filter(|it| it.name == name).count() == 1),
                ("group", row.group_name == GROUP && row.paused_by.is_empty()),
                ("retention policy", row.group_id.parse().is_ok_and(has_rule)),
                ("history", row.points > 0 && points.all(is_own)),
                ("standby", name != VM || standby.is_some_and(|it| !it.point_id.is_empty())),
                ("guest", name != VM || link == Some(&key)),
            ];
            let is_announced = |what: &str| {
                let mut own = alarms.iter().filter(|alarm| alarm.object == format!("vm/{key}"));
                own.any(|alarm| {
                    ANNOUNCEMENTS.iter().any(|(loss, code)| *loss == what && alarm.code == *code)
                })
            };
            if let Some((what, _)) =
                demands.into_iter().find(|&(what, holds)| !holds && !is_announced(what))
            {
                return Err(Status::aborted(format!("{name} has lost its {what}: {alarms:?}")));
            }
            if standby.is_some_and(|it| it.active_vm.as_ref() == Some(&id)) {
                self.recorder.reach("a failed-over VM was reviewed");
            }
        }
        Ok(())
    }

    fn workloads(&self) -> Vec<Workload> {
        let stream = |host, name| {
            self.vms.key_on(host, VmGuid::of_stream(self.coordinators.fabric(), host, name))
        };
        let streams = [
            ("dump", "stream", Source::Dump, stream(HOSTS[0], "dump")),
            ("main", "database", Source::Base, stream(GUEST, "main")),
        ];
        let streams = streams.map(|(name, kind, source, key)| Workload {
            name,
            kind,
            identity: source as usize,
            key,
        });
        let instances = self.vms.instances.lock();
        let running = instances.iter().filter(|vm| vm.is_running && vm.side != Side::Idle);
        let running = running.filter_map(|vm| {
            let (name, kind) = if vm.is_on(GUEST) { (GUEST, "machine") } else { (VM, "vm") };
            let key = self.vms.key_on(vm.host.as_ref()?, vm.definition.guid);
            Some(Workload { name, kind, identity: vm.definition.identity, key })
        });
        running.chain(streams).collect()
    }
}
