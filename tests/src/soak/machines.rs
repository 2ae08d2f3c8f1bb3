//! The steps of a seed on real VMs, whose guests know what they had on disk.

use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_qemulab::{Installation, Shape};

use super::members::{Members, Outage, Outages, assert_no_panics};
use super::plan::{MEMBERS, Member, SoakPlan, Step, VMS};
use crate::Plan;
use crate::fabric::MIB;
use crate::qemu::QemuFabric;
use crate::wait::eventually;

/// Number of recovery points of each VM that are booted at the end.
const POINTS_TO_BOOT: usize = 3;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a step waits for the end of a backup.
const JOB_TIMEOUT: Duration = Duration::from_secs(20);

struct QemuSoak {
    fabric: QemuFabric,
    away: Outages,
}

fn name(vm: usize) -> String {
    format!("vm-{vm}")
}

fn members(fabric: &mut QemuFabric) -> Members<'_> {
    Members {
        coordinators: &mut fabric.coordinators,
        storage: &mut fabric.storage,
        agents: &mut fabric.agents,
    }
}

/// Runs the plan on real VMs, and judges what is left of it.
///
/// # Panics
/// If anything that was reported is not so. The output before has each step, and the settings that
/// repeat them.
pub async fn run(plan: &SoakPlan, installation: &Installation) {
    let site = Plan {
        coordinators: MEMBERS,
        storage: MEMBERS,
        replicas: MEMBERS,
        min_durable: 2,
        ..Plan::default().with_short_leases()
    };
    let mut fabric = QemuFabric::start(site, installation, "").await;
    for vm in 0..VMS {
        let host = fabric.plan.hosts[vm % fabric.plan.hosts.len()].clone();
        fabric.vm(&name(vm), &host, Shape::Blockdev).await;
    }
    let mut world = QemuSoak { fabric, away: Outages::default() };
    println!("{plan}");
    for (number, step) in &plan.steps {
        let outcome = world.take(step).await;
        println!("{number}: {step:?}: {outcome}");
        world.away.bring_back(&mut members(&mut world.fabric), false).await;
    }
    println!("judging");
    world.judge().await;
    println!("all is as reported: {plan}");
}

impl QemuSoak {
    async fn pass(&mut self, time: Duration) {
        let until = Instant::now() + time;
        while Instant::now() < until {
            tokio::time::sleep(POLL_INTERVAL.min(time)).await;
            self.away.bring_back(&mut members(&mut self.fabric), false).await;
        }
    }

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

    fn other_host(&mut self, vm: &str) -> String {
        let host = &self.fabric.cluster.vm(vm).expect("it runs").host;
        self.fabric.plan.hosts.iter().find(|other| *other != host).expect("two hosts").clone()
    }

    fn send_away(&mut self, member: Member, how: Outage, ms: u64) -> String {
        match self.away.take(&mut members(&mut self.fabric), member, how, ms) {
            true => "begins".to_owned(),
            false => "another one is away".to_owned(),
        }
    }

    async fn take(&mut self, step: &Step) -> String {
        match step {
            Step::Write { vm, bytes, seed } => {
                let vm = self.fabric.cluster.vm(&name(*vm)).expect("it runs");
                format!("{} bytes", vm.guest.write(*seed, *bytes).await.expect("it writes"))
            }
            Step::BackUp { vm, kind, wait } => {
                match self.fabric.operator.try_backup(&name(*vm), *kind).await {
                    Err(refused) => format!("refused: {refused}"),
                    Ok(job) if *wait => match self.ended(&job.job_id).await {
                        Some(job) => format!("{} {}", job.state, job.reason),
                        None => "still runs".to_owned(),
                    },
                    Ok(_) => "begins".to_owned(),
                }
            }
            Step::Migrate { vm } => {
                let (vm, to) = (name(*vm), self.other_host(&name(*vm)));
                let moved = self.fabric.cluster.migrate(&vm, &to).await.expect("it moves");
                format!("to {to} in {:?}", moved.took)
            }
            Step::Reset { vm } => {
                self.fabric.cluster.reset(&name(*vm)).await.expect("it comes up again");
                "done".to_owned()
            }
            Step::HostDies { host, ms } => {
                let died = self.send_away(Member::Agent(*host), Outage::Killed, *ms);
                let host = self.fabric.plan.hosts[*host].clone();
                let other = self.fabric.plan.hosts.iter().find(|other| **other != host);
                let other = other.expect("two hosts").clone();
                // The cluster manager starts its VMs on the other host.
                for machine in self.fabric.cluster.kill_host(&host).expect("killed") {
                    let vm = self.fabric.cluster.start(machine, &other).await.expect("it boots");
                    let verdict = vm.guest.verified().await.expect("it checks its journal");
                    assert_eq!(verdict.bad, 0, "{verdict:?}");
                }
                died
            }
            Step::Kill { member, ms } => self.send_away(*member, Outage::Killed, *ms),
            Step::CutPower { storage, ms } => {
                let node = self.fabric.storage[*storage].name();
                let data = self.fabric.dir().join(format!("storage-{node}"));
                self.send_away(Member::Storage(*storage), Outage::WithoutPower(data), *ms)
            }
            Step::Wait { ms } => {
                self.pass(Duration::from_millis(*ms)).await;
                "done".to_owned()
            }
            other => panic!("real VMs have no such step: {other:?}"),
        }
    }

    async fn judge(&mut self) {
        self.away.bring_back(&mut members(&mut self.fabric), true).await;
        for vm in (0..VMS).map(name) {
            let host = self.fabric.cluster.vm(&vm).expect("it runs").host.clone();
            self.fabric.known(&vm, &host).await;
            let operator = &self.fabric.operator;
            eventually(&format!("{vm} is backed up again"), async || {
                let job = operator.try_backup(&vm, BackupKind::Incremental).await;
                let job = operator.ended(&job.map_err(|e| e.to_string())?.job_id).await;
                if job.data_safe && job.host_clean { Ok(()) } else { Err(format!("{job:?}")) }
            })
            .await;
            let guest = &mut self.fabric.cluster.vm(&vm).expect("it runs").guest;
            guest.write(1, MIB).await.expect("it writes");
            let committed = guest.last_committed();
            let (point, truth) = self.fabric.backed_up_at_rest(&vm, BackupKind::Incremental).await;
            assert_eq!(point.kind, "incremental", "no fall-back: {point:?}");
            self.fabric.assert_restores_exactly(&point, &truth, &host).await;
            self.fabric.assert_clean(&vm).await;
            let points = self.fabric.operator.points(&vm).await;
            for point in points.iter().rev().take(POINTS_TO_BOOT) {
                let (states, verdict) = self.fabric.boots(point, &host).await;
                assert!(states.iter().all(|s| s == "clean" || s == "replay"), "{states:?}");
                assert_eq!((verdict.bad, verdict.errors), (0, 0), "{point:?}");
                assert!(verdict.committed <= committed, "{verdict:?}");
            }
        }
        assert_no_panics(&mut members(&mut self.fabric));
    }
}
