//! Kills a process at every step of a restore in place, an instant recovery, a rollback and a backup's
//! hooks.
//!
//! The steps come from the agent's system calls, so a new one is covered without a change here.
#![cfg(target_os = "linux")]

pub(crate) mod breakpoints;
mod commit;
mod hooks;
mod hyperv;
pub(crate) mod qemu;

use std::collections::BTreeSet;
use std::time::Duration;

use outrider_api as api;
use outrider_tests::operator::Operator;
use outrider_tests::restores::in_place;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan};
use tokio::time::{Instant, timeout};

use self::breakpoints::Breakpoints;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Victim {
    Agent,
    /// All processes of the host. Its page cache survives.
    Host,
    Qemu,
    Libvirtd,
}

/// A host whose agent has breakpoints, with one VM at a time.
pub(crate) trait SweptHost {
    fn fabric(&self) -> &Fabric;
    /// Makes a running VM and its recovery point, and then changes its disk.
    async fn prepare(&mut self, name: &str) -> api::RecoveryPoint;
    /// Kills processes, and starts those again that a service manager would.
    async fn kill(&mut self, victim: Victim, step: &str);
    /// Does what a running job asks of the operator.
    async fn assist(&mut self, _job: &api::Job) {}
    /// Compares the restored VM with the point, and removes it.
    async fn verify(&mut self, point: &api::RecoveryPoint, victim: Victim);
    /// Whether the host would still know the VM after its process has died.
    fn has_definition(&self) -> bool {
        true
    }
    /// Checks that the VM would start with its old data or with that of the point, or not at all.
    async fn assert_whole_or_hidden(&self, point: &api::RecoveryPoint);
    /// Like [`Self::verify`], for a VM that has kept its files.
    async fn verify_rollback(&mut self, point: &api::RecoveryPoint, victim: Victim);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SweptJob {
    InPlace,
    Instant,
    Rollback,
    QuickRollback,
}

impl SweptJob {
    fn is_rollback(self) -> bool {
        matches!(self, Self::Rollback | Self::QuickRollback)
    }

    pub(crate) async fn start(self, operator: &Operator, point: &api::RecoveryPoint) -> api::Job {
        let started = if self.is_rollback() {
            let request = api::RollbackRequest {
                point_id: point.point_id.clone(),
                again: true,
                quick: self == Self::QuickRollback,
                power_on: true,
                ..api::RollbackRequest::default()
            };
            operator.roll_back(request).await
        } else {
            let instant = self == Self::Instant;
            operator
                .restore(api::RestoreRequest { instant, power_on: true, ..in_place(point) })
                .await
        };

        started.expect("it starts")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SweepMode {
    /// One job, with a kill at each kind of step that it reaches, also while it recovers.
    OneJob,
    /// A job for each step of an undisturbed run, with one kill.
    JobPerStep,
}

/// A fabric whose leases outlast the stops at breakpoints. An agent's restart ends them at once.
fn plan(host: &str) -> Plan {
    Plan { hosts: vec![host.into()], lease_ms: [30_000, 1000, 25_000], ..Plan::default() }
}

/// Sweeps one kind of job.
pub(crate) async fn sweep(
    host: &mut impl SweptHost,
    kind: SweptJob,
    victim: Victim,
    mode: SweepMode,
) {
    let mut swept = BTreeSet::new();
    loop {
        let point = host.prepare(&format!("vm{}", rand::random::<u32>())).await;
        let mut breakpoints = Breakpoints::set(host.fabric().dir());
        let mut job = kind.start(&host.fabric().operator, &point).await;
        let (mut kills, mut last_kill, mut folders) = (0, Instant::now(), BTreeSet::new());
        let mut calls: Vec<String> = Vec::new();
        while job.ended_unix_ms == 0 {
            assert!(last_kill.elapsed() < 4 * DEADLINE, "the job is stuck: {job:?}");
            let Ok(step) = timeout(POLL_INTERVAL, breakpoints.next()).await else {
                job = host.fabric().operator.job(&job.job_id).await.expect("known");
                host.assist(&job).await;
                continue;
            };
            if kind.is_rollback() && step.file.is_some() {
                host.assert_whole_or_hidden(&point).await;
            }
            if step.name.contains("made") {
                folders.insert(step.file.clone());
            }
            // To the other processes, the agent's own files make no difference.
            let matters = step.file.is_none() || matches!(victim, Victim::Agent | Victim::Host);
            // A rollback needs its VM, which plain QEMU forgets until the agent has defined it.
            let keeps_vm = victim == Victim::Agent || !kind.is_rollback() || host.has_definition();
            // A call may come several times. Its repetitions after a kill are not new steps.
            let repeats = calls.iter().filter(|call| kills == 0 && **call == step.name).count();
            calls.push(step.name.clone());
            if matters
                && keeps_vm
                && (kills == 0 || mode == SweepMode::OneJob)
                && swept.insert((step.name.clone(), repeats))
            {
                eprintln!("{}: killing {victim:?} {} ({repeats})", job.job_id, step.name);
                host.kill(victim, &step.name).await;
                (kills, last_kill) = (kills + 1, Instant::now());
            }
        }
        drop(breakpoints);
        assert!(job.state.starts_with("completed") && job.data_safe && job.host_clean, "{job:?}");
        if kind.is_rollback() {
            host.verify_rollback(&point, victim).await;
        } else {
            assert_eq!(folders.len(), 1, "the restored VM was replaced again: {folders:?}");
            host.verify(&point, victim).await;
        }
        if kills == 0 || mode == SweepMode::OneJob {
            assert!(swept.iter().any(|(step, _)| step.contains("send")), "{swept:?}");
            return;
        }
    }
}

/// Sweeps each kind of job with one kill for each job.
pub(crate) async fn sweep_singly(host: &mut impl SweptHost, victims: &[Victim]) {
    let only = std::env::var("OUTRIDER_KILL").unwrap_or_default();
    for victim in victims {
        for (name, kind) in [
            ("instant", SweptJob::Instant),
            ("in-place", SweptJob::InPlace),
            ("rollback", SweptJob::Rollback),
        ] {
            if format!("{victim:?}/{name}").contains(&only) {
                sweep(host, kind, *victim, SweepMode::JobPerStep).await;
            }
        }
    }
}
