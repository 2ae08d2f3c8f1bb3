//! The steps of a seed on the simulated cluster, and the checks afterwards.

mod verify;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_lab::{DiskSource, Fault, GateSpec, GuestWrite, HoldSpec, MigrationKind, VmState};

use super::disks;
use super::members::{Members, Outage, Outages};
use super::plan::{MEMBERS, Member, SoakPlan, Step, VMS};
use crate::Plan;
use crate::fabric::{Fabric, MIB};
use crate::process::Process;
use crate::restores::in_place;
use crate::small_disk::SmallDisk;

/// How long a step waits for the end of a job. Jobs that take longer go on beside the next steps.
const JOB_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Deleted points and their data go while the steps continue.
const RETENTION: &str =
    "retention = { delete_delay = \"1s\", collect_every = \"1s\", read_time = \"1s\" }";

/// Runs the plan, and verifies the result.
///
/// # Panics
/// If anything that was reported is not so. The output before has each step, and the settings that
/// repeat them.
pub async fn run(plan: &SoakPlan) {
    let mut world = LabSoak::new().await;
    println!("{plan}");
    for (number, step) in &plan.steps {
        let outcome = world.take(step).await;
        println!("{number}: {step:?}: {outcome}");
        world.go_on(false).await;
    }
    println!("verifying");
    world.verify().await;
    println!("{} recovery points are exact: {plan}", world.exact);
}

/// Brings the simulated cluster back to normal.
#[derive(Debug)]
enum Undo {
    StartHost(usize),
    ClearFault(u64),
    Release(u64),
    ReleaseGate(u64),
    FreeDisk(usize),
}

struct LabSoak {
    fabric: Fabric,
    away: Outages,
    later: Vec<(Instant, Undo)>,
    exact: usize,
    disks: Vec<SmallDisk>,
    /// Points that were listed before the coordinators lost their state. They must return.
    listed: BTreeSet<String>,
    /// Points that an operator has tried to delete.
    deleted: BTreeSet<String>,
    /// The most that a coordinator's clock was ahead, milliseconds.
    clock_error_ms: u64,
    /// Whether a storage node has lost its data before.
    was_emptied: bool,
}

fn name(vm: usize) -> String {
    format!("vm-{vm}")
}

fn members(fabric: &mut Fabric) -> Members<'_> {
    Members {
        coordinators: &mut fabric.coordinators,
        storage: &mut fabric.storage,
        agents: &mut fabric.agents,
    }
}

impl LabSoak {
    async fn new() -> Self {
        let site = Plan {
            coordinators: MEMBERS,
            storage: MEMBERS,
            replicas: MEMBERS,
            min_durable: 2,
            min_free: "16 MiB",
            coordinator_settings: RETENTION.to_owned(),
            ..Plan::default().with_short_leases()
        };
        let mut fabric = Fabric::start(site).await;
        let disks = disks::mount(&mut fabric).await;
        for vm in 0..VMS {
            let disks = vec![DiskSource::Empty { size: 24 * MIB, block_size: 1 << 20 }; vm + 1];
            let host = fabric.plan.hosts[vm % fabric.plan.hosts.len()].clone();
            fabric.vm_with(&name(vm), &host, disks).await;
            fabric.operator.backed_up(&name(vm), BackupKind::Full).await;
            // A second point lets the first deletion take effect.
            fabric.write(&name(vm), MIB, 1).await;
            fabric.operator.backed_up(&name(vm), BackupKind::Incremental).await;
        }
        (0..MEMBERS).for_each(|place| disks::save_state(&fabric, place));
        Self {
            fabric,
            away: Outages::default(),
            later: Vec::new(),
            exact: 0,
            disks,
            listed: BTreeSet::new(),
            deleted: BTreeSet::new(),
            clock_error_ms: 0,
            was_emptied: false,
        }
    }

    /// Ends what has lasted long enough, or everything.
    async fn go_on(&mut self, all: bool) {
        let now = Instant::now();
        let (over, later) = std::mem::take(&mut self.later)
            .into_iter()
            .partition(|(until, _)| all || *until <= now);
        self.later = later;
        for (_, undo) in Vec::from_iter::<Vec<_>>(over) {
            let lab = &self.fabric.lab;
            let undone = match undo {
                Undo::StartHost(host) => {
                    self.fabric.agents[host].restart();
                    lab.start_host(&self.fabric.plan.hosts[host]).await
                }
                Undo::ClearFault(fault) => lab.clear_fault(fault).await,
                Undo::Release(hold) => lab.release(hold).await,
                Undo::ReleaseGate(gate) => lab.release_gate(gate).await,
                Undo::FreeDisk(storage) => {
                    self.disks[storage].free();
                    Ok(())
                }
            };
            undone.expect("the simulated cluster goes back to normal");
        }
        self.away.bring_back(&mut members(&mut self.fabric), all).await;
    }

    /// Lets time pass.
    async fn pass(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL.min(time)).await;
            self.go_on(false).await;
        }
    }

    /// Waits for a job while other things go on. `None` if it takes too long.
    async fn ended(&mut self, job: &str) -> Option<api::Job> {
        let until = Instant::now() + JOB_TIMEOUT;
        while Instant::now() < until {
            if let Ok(job) = self.fabric.operator.job(job).await
                && job.ended_unix_ms != 0
            {
                return Some(job);
            }
            self.pass(POLL_INTERVAL).await;
        }
        None
    }

    fn until(&mut self, ms: u64, undo: Undo) -> String {
        self.later.push((Instant::now() + Duration::from_millis(ms), undo));
        "begins".to_owned()
    }

    fn send_away(&mut self, member: Member, how: Outage, ms: u64) -> String {
        let dead =
            |undo: &Undo| matches!(undo, Undo::StartHost(host) if Member::Agent(*host) == member);
        if self.later.iter().any(|(_, undo)| dead(undo)) {
            return "its host is down".to_owned();
        }
        match self.away.take(&mut members(&mut self.fabric), member, how, ms) {
            true => "begins".to_owned(),
            false => "another one is away".to_owned(),
        }
    }

    /// Takes one step. Returns what came of it, for people: much of it may be refused.
    async fn take(&mut self, step: &Step) -> String {
        match self.try_step(step).await {
            Ok(outcome) => outcome,
            Err(refused) => format!("refused: {refused}"),
        }
    }

    async fn try_step(&mut self, step: &Step) -> Result<String, Box<dyn std::error::Error>> {
        let lab = &self.fabric.lab;
        match step {
            Step::Write { vm, bytes, seed } => {
                lab.guest_write(GuestWrite::scattered(&name(*vm), *bytes, *seed)).await?;
            }
            Step::BackUp { vm, kind, wait } => {
                if *wait {
                    // The VM may be busy with what an earlier step began.
                    if let Some(job) = self.fabric.operator.jobs(&name(*vm)).await.first() {
                        self.ended(&job.job_id).await;
                    }
                }
                let job = self.fabric.operator.try_backup(&name(*vm), *kind).await?;
                if *wait {
                    return Ok(result(self.ended(&job.job_id).await));
                }
            }
            Step::Cancel => {
                let jobs = self.fabric.operator.jobs("").await;
                let Some(job) = jobs.iter().find(|job| job.ended_unix_ms == 0) else {
                    return Ok("no job runs".to_owned());
                };
                self.fabric.operator.cancel(&job.job_id).await?;
            }
            Step::Restore { vm, age } => return self.restore(*vm, *age, false).await,
            Step::RestoreInPlace { vm, age } => return self.restore(*vm, *age, true).await,
            Step::Migrate { vm } => {
                let other = self.fabric.other_host(&lab.vm(&name(*vm)).await?.host);
                lab.migrate(&name(*vm), &other, MigrationKind::Live).await?;
            }
            Step::OnMigration(switch) => lab.set_checkpoint_on_migration(*switch).await?,
            Step::MoveStorage { vm } => {
                let seen = lab.vm(&name(*vm)).await?;
                let first = seen.disks[0].chain[0].starts_with(self.fabric.dir().join("Volume1"));
                let other = if first { "Volume2" } else { "Volume1" };
                lab.migrate_storage(&name(*vm), other).await?;
            }
            Step::Checkpoint { vm } => drop(lab.user_checkpoint(&name(*vm), "before").await?),
            Step::ApplyCheckpoint { vm, which } => {
                let Some(checkpoint) = chosen(&lab.vm(&name(*vm)).await?, *which) else {
                    return Ok("there is none".to_owned());
                };
                lab.apply_checkpoint(&name(*vm), checkpoint).await?;
            }
            Step::DeleteCheckpoint { vm, which } => {
                let Some(checkpoint) = chosen(&lab.vm(&name(*vm)).await?, *which) else {
                    return Ok("there is none".to_owned());
                };
                lab.delete_checkpoint(&name(*vm), checkpoint).await?;
            }
            Step::Grow { vm } => {
                let size = lab.vm(&name(*vm)).await?.disks[0].size;
                lab.resize_disk(&name(*vm), 0, size + MIB).await?;
            }
            Step::Reset { vm } => {
                lab.stop_vm(&name(*vm)).await?;
                lab.start_vm(&name(*vm)).await?;
            }
            Step::LoseTracking { vm } => lab.lose_rct(&name(*vm)).await?,
            Step::HostDies { host, ms } => {
                if self.later.iter().any(|(_, undo)| matches!(undo, Undo::StartHost(_)))
                    || !self.away.is_here(Member::Agent(*host))
                {
                    return Ok("another one is away".to_owned());
                }
                self.fabric.agents[*host].kill();
                lab.crash_host(&self.fabric.plan.hosts[*host]).await?;
                return Ok(self.until(*ms, Undo::StartHost(*host)));
            }
            Step::Kill { member, ms } => return Ok(self.send_away(*member, Outage::Killed, *ms)),
            Step::Freeze { member, ms } => return Ok(self.send_away(*member, Outage::Frozen, *ms)),
            Step::CutPower { storage, ms } => {
                let how = Outage::WithoutPower(self.fabric.storage_dir(*storage));
                return Ok(self.send_away(Member::Storage(*storage), how, *ms));
            }
            Step::FillDisk { storage, ms } => {
                self.disks[*storage].fill();
                if !self.is_full(*storage) {
                    return Ok(self.until(*ms, Undo::FreeDisk(*storage)));
                }
            }
            Step::EmptyDisk { storage, ms } => {
                while self.is_full(*storage) {
                    self.pass(POLL_INTERVAL).await;
                }
                self.wait_for_all(Member::Storage).await;
                self.send_away(Member::Storage(*storage), Outage::Killed, *ms);
                if !disks::empty(&self.fabric, *storage, self.was_emptied) {
                    return Ok("only killed".to_owned());
                }
                self.was_emptied = true;
                self.wait_for_all(Member::Storage).await;
                self.wait_for_all(Member::Coordinator).await;
                self.fabric.accept_empty_storage(self.fabric.storage[*storage].name()).await;
            }
            Step::SaveStates => {
                let here = (0..MEMBERS).filter(|n| self.away.is_here(Member::Coordinator(*n)));
                here.for_each(|place| disks::save_state(&self.fabric, place));
            }
            Step::StaleState { coordinator, ms } => {
                let member = Member::Coordinator(*coordinator);
                if !self.away.take(&mut members(&mut self.fabric), member, Outage::Killed, *ms) {
                    return Ok("another one is away".to_owned());
                }
                disks::restore_state(&self.fabric, *coordinator);
            }
            Step::AllStatesStale => {
                self.wait_for_all(Member::Coordinator).await;
                for vm in (0..VMS).map(name) {
                    let points = self.fabric.operator.points(&vm).await;
                    self.listed.extend(points.into_iter().map(|point| point.point_id));
                }
                self.fabric.coordinators.iter_mut().for_each(Process::kill);
                (0..MEMBERS).for_each(|place| disks::restore_state(&self.fabric, place));
                self.fabric.coordinators.iter_mut().for_each(Process::restart);
            }
            Step::WrongClock { member, minutes, ms } => {
                if matches!(member, Member::Coordinator(_)) {
                    self.clock_error_ms = self.clock_error_ms.max(minutes * 60_000);
                    self.wait_for_all(Member::Coordinator).await;
                } else {
                    self.wait_for_all(Member::Storage).await;
                }
                let how = Outage::ClockAhead(Duration::from_secs(minutes * 60));
                return Ok(self.send_away(*member, how, *ms));
            }
            Step::DeletePoint { vm } => {
                let points = self.fabric.operator.points(&name(*vm)).await;
                let [oldest, _, ..] = &points[..] else { return Ok("too few points".to_owned()) };
                // A command without an answer may have deleted it, too.
                self.deleted.insert(oldest.point_id.clone());
                return Ok(self.command(&["point", "delete", &oldest.point_id]));
            }
            Step::CollectGarbage => return Ok(self.command(&["storage", "gc", "run"])),
            Step::Fault { kind, ms } => {
                let fault = lab.set_fault(Fault::new(kind.clone())).await?;
                return Ok(self.until(*ms, Undo::ClearFault(fault)));
            }
            Step::Hold { method, when, ms } => {
                let hold =
                    HoldSpec { method: (*method).to_owned(), vm: None, host: None, when: *when };
                let hold = lab.hold(hold).await?;
                return Ok(self.until(*ms, Undo::Release(hold)));
            }
            Step::Gate { vm, budget, ms } => {
                let gate = lab.set_gate(GateSpec { vm: name(*vm), host: None, budget: *budget });
                let gate = gate.await?;
                return Ok(self.until(*ms, Undo::ReleaseGate(gate)));
            }
            Step::Wait { ms } => self.pass(Duration::from_millis(*ms)).await,
        }
        Ok("done".to_owned())
    }

    /// Waits until no member of a role is away. Rare steps do that, where others are left out.
    async fn wait_for_all(&mut self, role: fn(usize) -> Member) {
        while !(0..MEMBERS).all(|place| self.away.is_here(role(place))) {
            self.pass(POLL_INTERVAL).await;
        }
    }

    fn is_full(&self, storage: usize) -> bool {
        self.later.iter().any(|(_, undo)| matches!(undo, Undo::FreeDisk(full) if *full == storage))
    }

    /// Runs a command of the operator, which may be refused.
    fn command(&self, args: &[&str]) -> String {
        let outcome = tokio::task::block_in_place(|| self.fabric.operator.cli(args));
        if outcome.code == Some(0) { "done".to_owned() } else { outcome.stderr }
    }

    /// Restores a point, and compares the disks of the restored VM before it is started.
    async fn restore(
        &mut self,
        vm: usize,
        age: u64,
        itself: bool,
    ) -> Result<String, Box<dyn std::error::Error>> {
        let points = self.fabric.operator.points(&name(vm)).await;
        let age = usize::try_from(age)?;
        let Some(point) = points.iter().rev().nth(age).cloned() else {
            return Ok("there is no such point".to_owned());
        };
        let (own, copy) = (name(vm), format!("copy of {}", point.point_id));
        let request = match itself {
            true => in_place(&point),
            false => api::RestoreRequest {
                point_id: point.point_id.clone(),
                name: copy.clone(),
                ..Default::default()
            },
        };
        let job = self.fabric.operator.restore(request).await?;
        let job = self.ended(&job.job_id).await;
        if job.as_ref().is_some_and(|job| job.data_safe && job.error_code.is_empty()) {
            let restored = self.fabric.lab.vm(if itself { &own } else { &copy }).await?;
            self.fabric.assert_disks_are(&restored, &point).await;
            self.exact += 1;
            if itself {
                self.fabric.lab.start_vm(&name(vm)).await?;
            }
        }
        Ok(result(job))
    }
}

fn chosen(vm: &VmState, which: u64) -> Option<uuid::Uuid> {
    let made: Vec<_> = vm.checkpoints.iter().filter(|c| !c.recovery).collect();
    let which = usize::try_from(which % made.len().max(1) as u64).ok()?;
    made.get(which).map(|checkpoint| checkpoint.id)
}

fn result(job: Option<api::Job>) -> String {
    match job {
        Some(job) => format!("{} {}", job.state, job.reason),
        None => "still runs".to_owned(),
    }
}
