//! A service that the pre-backup hook stops runs again, however the backup is interrupted.

use std::collections::BTreeSet;

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_settings::policy::PolicyChanges;
use outrider_tests::fabric::MIB;
use outrider_tests::wait::DEADLINE;
use outrider_tests::{Fabric, Plan, eventually};
use tempfile::TempDir;
use tokio::time::{Instant, timeout};

use super::POLL_INTERVAL;
use super::breakpoints::{self, Breakpoints};

const HOST: &str = "alpha";
/// Logs its start and its end. It waits while the file `hold-WHEN` exists, and fails with `fail-WHEN`.
const HOOK: &str = "cd $0; w=$OUTRIDER_WHEN; echo $w $OUTRIDER_OUTCOME >>log; \
                    while [ -e hold-$w ]; do sleep 0.1; done; echo end $w >>log; [ ! -e fail-$w ]";

struct HookedVm {
    fabric: Fabric,
    dir: TempDir,
}

impl HookedVm {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let hook = format!(
            "program = '/bin/sh'\narguments = ['-c', '{HOOK}', '{}']",
            dir.path().display()
        );
        let node_settings =
            format!("[commands.log]\n{hook}\n[commands.brief]\n{hook}\ntimeout = '3s'");
        let plan = Plan { hosts: vec![HOST.into()], node_settings, ..Plan::default() };
        let fabric = Fabric::start(plan).await;
        fabric.vm("db", HOST, 4 * MIB).await;
        fabric.operator.group("all", &["db"], policy("log")).await;
        Self { fabric, dir }
    }

    fn set(&self, name: &str) {
        std::fs::write(self.dir.path().join(name), "").expect("written");
    }

    fn unset(&self, name: &str) {
        std::fs::remove_file(self.dir.path().join(name)).expect("removed");
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log"))
            .expect("read")
            .trim()
            .replace('\n', ", ")
    }

    async fn logs(&self, start: &str) {
        eventually(start, async || {
            self.log().starts_with(start).then_some(()).ok_or_else(|| self.log())
        })
        .await;
    }

    async fn backup(&self) -> String {
        self.set("log");
        self.fabric.operator.backup("db", BackupKind::Incremental).await.job_id
    }

    async fn in_pre_backup_hook(&self) -> String {
        self.set("hold-before");
        let job = self.backup().await;
        self.logs("before").await;
        job
    }
}

fn policy(before: &str) -> PolicyChanges {
    PolicyChanges {
        before_command: Some(before.into()),
        after_command: Some("log".into()),
        ..PolicyChanges::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_post_backup_hook_follows_a_pre_backup_hook_that_is_interrupted() {
    let mut vm = HookedVm::start().await;

    // Cancelled. The job shows that the hook failed, although it has ended before.
    let job = vm.in_pre_backup_hook().await;
    vm.set("fail-after");
    vm.fabric.operator.cancel(&job).await.expect("cancelled");
    vm.logs("before, after cancelled, end after").await;
    eventually("the job has the failure", async || {
        let job = vm.fabric.operator.job(&job).await.expect("known");
        let warns = job.warnings.concat().contains("post-backup hook \"log\" failed");
        (warns && job.commands.len() == 1).then_some(()).ok_or(format!("{job:?}"))
    })
    .await;
    vm.unset("fail-after");

    // The hook outlives a killed agent, and the next agent waits for it.
    let job = vm.in_pre_backup_hook().await;
    vm.fabric.agent(HOST).restart();
    eventually("the next attempt waits, too", async || {
        let job = vm.fabric.operator.job(&job).await.expect("known");
        (job.attempts.len() > 1 && job.phase.contains("pre-backup"))
            .then_some(())
            .ok_or(format!("{job:?}"))
    })
    .await;
    vm.unset("hold-before");
    vm.fabric.operator.done(&job).await;
    vm.logs("before, end before, after interrupted, end after, before, end before, after good")
        .await;

    // The lease is lost with the coordinator.
    let job = vm.in_pre_backup_hook().await;
    vm.fabric.coordinators[0].pause();
    vm.logs("before, after interrupted, end after").await;
    vm.unset("hold-before");
    vm.fabric.coordinators[0].resume();
    vm.fabric.operator.done(&job).await;

    // The agent is stopped in order.
    let job = vm.in_pre_backup_hook().await;
    vm.fabric.agent(HOST).stop().await;
    assert_eq!(vm.log(), "before, after interrupted, end after");
    vm.fabric.operator.cancel(&job).await.expect("cancelled");
    vm.fabric.agent(HOST).restart();

    // The hook times out.
    vm.fabric.operator.edit_group("all", policy("brief")).await;
    vm.in_pre_backup_hook().await;
    vm.logs("before, after good, end after").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_post_backup_hook_runs_when_the_agent_is_killed_at_any_step() {
    let mut vm = HookedVm::start().await;
    let agent = breakpoints::agent(vm.fabric.dir());
    vm.fabric.agent(HOST).start_as(agent);
    let records = vm.fabric.identity(Role::Node, HOST).join("state/hooks");
    let mut swept = BTreeSet::new();
    loop {
        let mut breakpoints = Breakpoints::set(vm.fabric.dir());
        let (job, started) = (vm.backup().await, Instant::now());
        let step = loop {
            assert!(started.elapsed() < 4 * DEADLINE, "the job is stuck");
            if let Ok(step) = timeout(POLL_INTERVAL, breakpoints.next()).await {
                if swept.insert((step.name.clone(), vm.log().contains("after"))) {
                    break step;
                }
            } else if vm.fabric.operator.job(&job).await.expect("known").ended_unix_ms > 0 {
                assert!(swept.iter().any(|(step, _)| step.contains("CreateSnapshot")), "{swept:?}");
                return;
            }
        };
        eprintln!("killing the agent {}", step.name);
        vm.fabric.agent(HOST).kill();
        drop((step, breakpoints));
        // So no further attempt runs the hook.
        vm.fabric.operator.cancel(&job).await.expect("cancelled");
        vm.fabric.agent(HOST).restart();
        eventually("the post-backup hook has run last, and the VM is idle", async || {
            let mut files = std::fs::read_dir(&records).expect("listed").flatten();
            let is_pending = files.any(|file| file.path().extension().is_some_and(|e| e == "json"));
            let (log, operator) = (vm.log(), &vm.fabric.operator);
            let is_idle = operator.status().await.expect("answered").open_duties == 0
                && operator.jobs("db").await.iter().all(|job| job.ended_unix_ms > 0);
            let is_paired = log.is_empty() || log.ends_with("end after");
            (is_paired && is_idle && !is_pending).then_some(()).ok_or(log)
        })
        .await;
    }
}
