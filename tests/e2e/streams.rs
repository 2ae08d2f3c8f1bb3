//! Streams of a guest. `cmp` and PostgreSQL judge what comes back.

#![cfg(target_os = "linux")]

mod faults;
mod guests;
mod kinds;
mod postgres;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_api::BackupKind;
use outrider_proto::role::Role;
use outrider_proto::source::{guest_name, guest_realm};
use outrider_tests::binary::outrider;
use outrider_tests::command::{done, refused, text};
use outrider_tests::process::Process;

use outrider_tests::{Fabric, Plan, eventually};
use tempfile::TempDir;

const GUEST: &str = "guest:db1";

/// A fabric with a guest that has joined by a token.
struct Site {
    agent: Process,
    fabric: Fabric,
    /// The guest's files, socket and program. Any user may write there.
    home: TempDir,
}

impl Site {
    /// In `streams`, `HOME` stands for the guest's folder.
    async fn start(plan: Plan, streams: &str) -> Self {
        let fabric = Fabric::start(Plan { hosts: vec!["alpha".into()], ..plan }).await;
        let home = tempfile::tempdir().expect("a folder");
        std::fs::set_permissions(&home, PermissionsExt::from_mode(0o777)).expect("opened");
        let program = home.path().join("outrider");
        std::fs::hard_link(outrider(), &program)
            .or_else(|_| std::fs::copy(outrider(), &program).map(drop))
            .expect("installed");

        let agent = join(&fabric, (None, "db1"), home.path(), streams).await;
        Self { agent, fabric, home }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// A shell on the guest, with an operator's identity.
    fn shell(&self, script: &str) -> Command {
        let mut shell = Command::new("bash");
        shell
            .args(["-eo", "pipefail", "-c", &format!("PATH=$PWD:$PATH\n{script}")])
            .current_dir(&self.home);
        shell
            .env("OUTRIDER_AGENT", self.path("socket"))
            .env("OUTRIDER_COORDINATORS", self.fabric.addresses.join(","));
        shell.env("OUTRIDER_IDENTITY", self.fabric.identity(Role::Operator, "op"));
        shell
    }

    fn sh(&self, script: &str) -> String {
        succeed(self.shell(script))
    }

    /// Returns the exit code.
    fn fails(&self, script: &str, why: &str) -> i32 {
        let output = self.shell(script).output().expect("a shell");
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why),
            "{script}: {output:?}"
        );
        output.status.code().expect("an exit code")
    }

    /// Copies a group to the folder `offsite`. Returns the options that read it.
    async fn copy_off_site(&mut self, group: &str) -> String {
        self.sh(&format!(
            "mkdir offsite; outrider target add vault $PWD/offsite; outrider target policy add all --group {group} --to vault
            outrider target copy vault --wait"
        ));
        format!("--from offsite --kit {:?}", self.fabric.recovery_kit().await)
    }
}

/// Starts the agent of a guest, with its socket in `home`.
async fn join(
    fabric: &Fabric,
    (cluster, name): (Option<&str>, &str),
    home: &Path,
    streams: &str,
) -> Process {
    let mut create = vec!["fabric", "token", "create", "--role", "guest", "--name", name];
    create.extend(cluster.iter().flat_map(|cluster| ["--cluster", cluster]));
    let (token, label) = (done(fabric, &create), cluster.map_or("guest", |_| name));
    let (identity, host) = (fabric.dir().join(label), guest_name(cluster, name));
    let token = token["join"].as_str().expect("a token");
    done(fabric, &["fabric", "join", "--dir", text(&identity), token]);
    let config = format!(
        "name = {host:?}\nrealm = {:?}\nfabric = {:?}\ncoordinators = {:?}\n\
         identity_dir = {identity:?}\nscratch_dir = 'HOME/scratch'\nsocket = 'HOME/socket'\n\
         hypervisor = 'none'\nmachine.volumes = []\n{streams}",
        guest_realm(&host),
        fabric.ca.fabric(),
        fabric.addresses,
    );
    let mut agent =
        Process::start("node", label, fabric.dir(), &config.replace("HOME", text(home)));
    agent.ready().await;

    eventually("the coordinators list the guest", async || {
        let hosts = fabric.operator.hosts().await.map_err(|error| error.to_string())?;
        let is_listed = hosts.iter().any(|listed| listed.name == host);
        if is_listed { Ok(()) } else { Err(format!("{hosts:?}")) }
    })
    .await;
    agent
}

fn succeed(mut command: Command) -> String {
    let output = command.output().expect("it starts");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_comes_back_the_same_from_the_fabric_its_copies_and_its_root_record() {
    let mut site = Site::start(Plan::default(), "").await;
    site.sh("head -c 12M /dev/urandom >first; (echo new; cat first) >second
        outrider backup stream --name dump -- cat first; date -u +%FT%T.%NZ >between
        outrider group create dumps --vm dump; outrider backup stream --name dump <second");
    let points = site.fabric.operator.points("dump").await;
    assert!(points[1].stats.is_some_and(|it| it.sent_bytes < 4 << 20), "{points:?}");
    site.sh(&format!(
        "outrider restore --vm dump --to - --before $(cat between) | cmp - first
        outrider point delete {}; outrider storage gc run --wait; outrider verify content --vm dump
        outrider restore --vm dump --to - --agent socket | cmp - second
        outrider export --vm dump --to exported; cmp exported/dump second",
        points[0].point_id
    ));
    refused(&site.fabric, &["restore", "--vm", "dump", "--to-host", "alpha"], "--to -");
    refused(&site.fabric, &["backup", "run", "--vm", "dump"], "outrider backup stream");
    site.fails("outrider restore --vm dump --to - >/dev/full", "cannot write");

    let copy = site.copy_off_site("dumps").await;
    site.sh(&format!("outrider restore --vm dump --to - {copy} | cmp - second"));
    let other = Site::start(Plan::default(), "").await;
    other.sh(&format!(
        "cd {:?}; outrider point import {copy}; outrider restore --vm dump --to - | cmp - second",
        site.home.path()
    ));

    let kit = site.fabric.recovery_kit().await;
    site.sh("echo last | outrider backup stream --name dump --stdin");
    site.fabric.lose_coordinator(0);
    assert_eq!(
        site.sh(&format!("outrider restore --vm dump --to - --offline --kit {kit:?}")),
        "last"
    );
    assert_eq!(site.fabric.recover(&kit, 0).code, Some(0));
    site.fabric.start_coordinator(0).await;
    site.sh("outrider backup stream --name dump <first; outrider restore --vm dump --to - --agent socket | cmp - first");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_runs_the_configured_commands_and_keeps_only_complete_output() {
    let streams = "[streams]\ngood.command = ['/bin/sh', '-c', 'seq 100000; seq 100000 >&2']\n\
        bad.command = ['/bin/sh', '-c', 'echo half; echo no table >&2; exit 3']\n\
        slow = { command = ['/bin/sh', '-c', 'echo half; exec sleep 600'], timeout = '200ms' }";
    let site = Site::start(Plan::default(), streams).await;
    let operator = &site.fabric.operator;
    for (name, why) in
        [("bad", "exit status: 3; its output: no table"), ("slow", "killed after its `timeout`")]
    {
        operator.placed_on(name, GUEST).await;
        let job =
            operator.ended(&operator.backup(name, BackupKind::Incremental).await.job_id).await;
        assert!(!job.data_safe && job.reason.contains(why), "{job:?}");
        assert_eq!(operator.points(name).await, []);
    }
    site.sh("echo x | outrider backup stream --name sent --stdin");
    site.sh("outrider group create all --vm good --vm sent --every 1s");
    eventually("the schedule has run twice", async || match operator.points("good").await.len() {
        2.. => Ok(()),
        points => Err(format!("{points} points")),
    })
    .await;
    site.sh("outrider restore --vm good --to - | cmp - <(seq 100000)");
    assert_eq!(operator.jobs("sent").await.len(), 1);
    site.sh("outrider vm forget sent");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_of_a_new_fabric_reads_and_continues_its_imported_stream() {
    let mut old = Site::start(Plan::default(), "").await;
    old.sh("outrider group create all --match '*'; outrider backup stream --name dump -- echo old");
    let from = old.copy_off_site("all").await;
    let new = Site::start(Plan::default(), "").await;
    new.sh(&format!("cd {:?}; outrider point import {from}", old.home.path()));
    assert_eq!(new.sh("outrider restore --vm dump --to - --agent socket"), "old");
    new.sh("outrider backup stream --name dump -- echo new");
    new.fails("outrider verify source --vm dump", "no disks to compare");
    new.fails(&format!("outrider host link {GUEST} --vm dump"), "no guest can run in");
    assert_eq!(new.fabric.operator.points("dump").await.len(), 2);
}
