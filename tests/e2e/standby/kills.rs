//! The agent that writes into a standby or an original is killed at every step.
#![cfg(target_os = "linux")]

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use outrider_api as api;
use outrider_lab::VmState;
use outrider_tests::operator::{self, Outcome};
use outrider_tests::process::Process;
use outrider_tests::wait::DEADLINE;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::{Sites, content, holds, run};
use crate::faults::kills::breakpoints::{self, Breakpoints};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy)]
enum Side {
    Original,
    Standby,
}

impl Sites {
    fn agent_of(&mut self, side: Side) -> &mut Process {
        match side {
            Side::Original => self.fabric.agent("alpha"),
            Side::Standby => &mut self.second.agent,
        }
    }

    fn restart_with_breakpoints(&mut self, side: Side) -> Breakpoints {
        let program = breakpoints::agent(self.fabric.dir());
        let breakpoints = Breakpoints::set(self.fabric.dir());
        self.agent_of(side).start_as(program);
        breakpoints
    }

    /// `None` while that side cannot start.
    async fn startable_content(&self, side: Side) -> Option<Vec<u8>> {
        let lab = match side {
            Side::Original => &self.fabric.lab,
            Side::Standby => &self.second.lab,
        };
        let vms = lab.state().await.expect("a state").vms;

        let has_disks = |vm: &&VmState| !vm.disks.is_empty() && vm.enabled_state != super::RUNNING;
        content_of(vms.iter().find(has_disks)?.disks[0].chain.last()?)
    }

    fn run_beside(&self, line: &'static str) -> JoinHandle<Outcome> {
        let environment = self.fabric.operator.environment();
        let environment = environment.map(|(name, value)| (name, OsString::from(value)));

        tokio::task::spawn_blocking(move || {
            let variables = environment.each_ref().map(|(name, value)| (*name, value.as_os_str()));
            operator::run(&Vec::from_iter(line.split(' ')), &variables)
        })
    }

    /// Repeats a command until it succeeds. The side must only ever be able to start with one of
    /// `contents`. Returns the steps at which its agent was killed.
    async fn sweep(
        &mut self,
        side: Side,
        mut breakpoints: Breakpoints,
        line: &'static str,
        contents: &[&[u8]],
    ) -> BTreeSet<String> {
        let mut swept = BTreeSet::new();
        let mut command = self.run_beside(line);
        let mut last_kill = Instant::now();

        loop {
            if let Ok(step) = timeout(POLL_INTERVAL, breakpoints.next()).await {
                if step.file.is_some() {
                    let found = self.startable_content(side).await;
                    let is_whole = found.is_none_or(|found| contents.contains(&&found[..]));
                    assert!(is_whole, "it could start with a mixture at: {}", step.name);
                }
                if swept.insert(step.name.clone()) {
                    eprintln!("killing the agent {}", step.name);
                    self.agent_of(side).kill();
                    self.agent_of(side).restart();
                    last_kill = Instant::now();
                }
            } else if command.is_finished() {
                let outcome = command.await.expect("it ends");
                if outcome.code == Some(0) {
                    return swept;
                }
                assert!(last_kill.elapsed() < DEADLINE, "{outcome:?}");
                command = self.run_beside(line);
            }
            assert!(last_kill.elapsed() < 4 * DEADLINE, "`{line}` is stuck");
        }
    }

    /// What the original holds after it has written, and is backed up while it is off.
    async fn original_writes(&self, seed: u64) -> (api::RecoveryPoint, Vec<u8>) {
        let point = self.back_up(seed).await;
        self.fabric.lab.stop_vm("web").await.expect("stopped");
        (point, content(&self.fabric.seen("web").await))
    }
}

fn content_of(file: &Path) -> Option<Vec<u8>> {
    let disk = outrider_disk::open_disk(file).ok()?;
    let mut content = vec![0; usize::try_from(disk.info().size).ok()?];
    disk.read_at(0, &mut content).ok().map(|()| content)
}

fn assert_swept(swept: &BTreeSet<String>, parts: &[&str]) {
    for part in parts {
        assert!(swept.iter().any(|step| step.contains(part)), "no kill at {part}: {swept:#?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_goes_on_when_the_agent_is_killed_at_every_step() {
    let mut sites = Sites::with_standby("").await;
    let old_content = content(&sites.standby().await);
    sites.second.agent.kill();
    let (point, new_content) = sites.original_writes(2).await;

    let breakpoints = sites.restart_with_breakpoints(Side::Standby);
    let contents = [&old_content[..], &new_content];
    let swept = sites.sweep(Side::Standby, breakpoints, "standby update --vm web", &contents).await;

    assert_swept(&swept, &["Applying", "redo"]);
    holds(&sites.fabric, "web", &point).await;
    sites.fabric.assert_disks_are(&sites.standby().await, &point).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failback_goes_on_when_the_agent_is_killed_at_every_step() {
    let mut sites = Sites::with_standby("").await;
    run(&sites.fabric, "standby failover --vm web --planned");
    let old_content = content(&sites.fabric.seen("web").await);
    let new_content = sites.standby_writes(2).await;

    sites.fabric.agent("alpha").kill();
    let breakpoints = sites.restart_with_breakpoints(Side::Original);
    let contents = [&old_content[..], &new_content];
    let line = "standby failback --vm web";
    let swept = sites.sweep(Side::Original, breakpoints, line, &contents).await;

    assert_swept(&swept, &["committed", "written", "redo"]);
    assert_eq!(sites.running().await, [true, false]);
    sites.fabric.lab.stop_vm("web").await.expect("stopped");
    assert!(content(&sites.fabric.seen("web").await) == new_content);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_whose_log_is_damaged_cannot_start_until_it_was_compared() {
    let mut sites = Sites::with_standby("").await;
    let disk = sites.standby().await.disks[0].chain[0].clone();
    let folder = disk.ancestors().nth(2).expect("the standby's folder");
    sites.second.agent.kill();
    let (point, _) = sites.original_writes(2).await;

    // The update is committed, and the record that ends it is not in place yet.
    let mut breakpoints = sites.restart_with_breakpoints(Side::Standby);
    drop(breakpoints.until("Applying").await);
    let step = breakpoints.until("Idle").await;
    sites.second.agent.kill();
    drop((step, breakpoints));

    let files_in = |folder: &Path| folder.read_dir().into_iter().flatten().flatten();
    let mut files =
        files_in(folder).flat_map(|entry| files_in(&entry.path())).map(|file| file.path());
    let log = files.find(|file| file.extension() == Some("redo".as_ref())).expect("a log");
    let mut bytes = std::fs::read(&log).expect("read");
    bytes[100] ^= 1;
    std::fs::write(&log, bytes).expect("written");

    let config = sites.fabric.dir().join("node-dr1.toml");
    let config = config.to_str().expect("UTF-8");
    let failover = ["node", "standby", "--config", config, "--failover-all", "--force"];
    let outcome = sites.fabric.operator.cli(&failover);
    assert!(outcome.code != Some(0) && format!("{outcome:?}").contains("is lost or damaged"));
    assert_eq!(sites.startable_content(Side::Standby).await, None);

    sites.second.agent.restart();
    holds(&sites.fabric, "web", &point).await;
    sites.fabric.assert_disks_are(&sites.standby().await, &point).await;
}
