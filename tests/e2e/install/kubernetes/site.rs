//! A release of the chart, its operator, and a host with one VM.

use std::path::Path;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use outrider_tests::binary::outrider;
use outrider_tests::idle_vm::IdleVm;
use outrider_tests::process::Process;
use outrider_tests::wait::within;
use serde_json::Value;
use tempfile::TempDir;

use crate::install::chart::output;
use crate::install::first_hour::{Shell, assert_restored, content};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// Long enough for a rolling update of five pods.
pub(super) const DEADLINE: Duration = Duration::from_secs(600);

/// The folder in which an operator types commands.
pub(super) struct Site {
    pub(super) shell: Shell,
    host: Option<(IdleVm, Process)>,
    dir: TempDir,
}

impl Site {
    pub(super) fn new() -> Self {
        assert!(std::env::var_os("KUBE_STATE").is_some(), "run this by tests/kubernetes/cluster");
        let dir = tempfile::tempdir().expect("a folder");
        let link = format!(
            "mkdir bin; ln -s {ROOT}/charts .; ln -s {} bin/outrider",
            outrider().display()
        );
        let site = Self { shell: Shell(dir.path().join("admin/operator.toml")), host: None, dir };
        site.run(&link);
        site
    }

    /// Installs the chart and joins a host, as the guide describes it.
    pub(super) async fn install() -> Self {
        let mut site = Self::new();
        site.run(&guide("Install")[0]);
        site.join_host().await;
        site
    }

    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Runs a script that must succeed, and returns its output.
    pub(super) fn run(&self, script: &str) -> String {
        eprintln!("$ {script}");
        output(&mut self.bash(script))
    }

    /// Runs a script that must fail with this reason.
    pub(super) fn refused(&self, script: &str, reason: &str) {
        let Output { status, stderr, .. } = self.bash(script).output().expect("bash runs");
        let errors = String::from_utf8_lossy(&stderr);
        assert!(!status.success() && errors.contains(reason), "{script}: {status}: {errors}");
    }

    /// Waits until the output of a script contains a text.
    pub(super) async fn shows(&self, script: &str, text: &str) {
        within(DEADLINE, &format!("`{script}` shows {text}"), async || {
            let output = self.bash(script).output().expect("bash runs");
            if String::from_utf8_lossy(&output.stdout).contains(text) {
                return Ok(());
            }
            // Starting kubectl is expensive.
            tokio::time::sleep(Duration::from_secs(2)).await;
            Err(format!("{output:?}"))
        })
        .await;
    }

    fn bash(&self, script: &str) -> Command {
        let mut bash = Command::new("bash");
        bash.args(["-euo", "pipefail", "-c", &format!("PATH=$PWD/bin:$PATH\n{script}")]);
        bash.current_dir(self.dir()).env("OUTRIDER_CONFIG", &self.shell.0);
        bash
    }

    /// Fetches the keys and the operator's identity, and starts an agent that joins by a token.
    pub(super) async fn join_host(&mut self) {
        self.run(&guide("Install")[1]);
        self.has_storage_nodes(3).await;
        let token = self.run("outrider fabric token create --role node");
        let at = |name: &str| self.dir().join(name).display().to_string();
        let (token, identity) = (token.trim(), at("kvm1"));
        let joined =
            self.shell.good(&["fabric", "join", token, "--dir", &identity, "--name", "kvm1"]);
        let config = format!(
            "name = 'kvm1'\nrealm = 'kvm1'\nfabric = {}\ncoordinators = {}\nidentity_dir = {identity:?}\n\
             scratch_dir = {:?}\n[qemu]\nsockets = {:?}\nimages = [{:?}]\n",
            joined["fabric"],
            joined["coordinators"],
            at("scratch"),
            at("vms"),
            at("")
        );
        std::fs::write(at("node.toml"), config).expect("written");
        let vm = IdleVm::start(self.dir(), &self.dir().join("vms"), "web", &content());
        let mut agent =
            Process::with_arguments(self.dir(), "agent", &["node", "--config", &at("node.toml")]);
        agent.ready().await;
        self.shell.knows("web").await;
        self.host = Some((vm.expect("QEMU is installed"), agent));
    }

    pub(super) fn back_up(&self) {
        self.run("outrider backup run --vm web --wait");
    }

    /// Restores the latest recovery point, and compares it with the VM's disk.
    pub(super) fn restore(&self, name: &str) {
        self.run(&format!("outrider restore --vm web --name {name} --wait"));
        let (vm, _) = self.host.as_ref().expect("a host has joined");
        assert_restored(&self.dir().join("vms"), name, &vm.disk);
    }

    /// Runs a script while one backup follows the other. Every backup must succeed.
    pub(super) fn run_during_backups(&self, script: &str) {
        let (done, shell) = (AtomicBool::new(false), &self.shell);
        let output = std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    shell.good(&["backup", "run", "--vm", "web", "--wait"]);
                    // Leaves processor time to the cluster.
                    std::thread::sleep(Duration::from_secs(1));
                }
            });
            let output = self.bash(script).output();
            done.store(true, Ordering::Relaxed);
            output.expect("bash runs")
        });
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// Waits until exactly this many storage nodes are in the layout, and all of them serve.
    pub(super) async fn has_storage_nodes(&self, count: usize) {
        within(DEADLINE, &format!("{count} storage nodes serve"), async || {
            let list = self.shell.run(&["storage", "list", "--json"]);
            let list: Value = serde_json::from_str(&list.stdout).unwrap_or_default();
            let nodes = list["nodes"].as_array().into_iter().flatten();
            let states: Vec<_> =
                nodes.filter(|node| node["groups"] != 0).map(|node| &node["state"]).collect();
            let serve = states.len() == count && states.iter().all(|state| *state == "serving");
            if serve && list["moving_groups"] == 0 {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            Err(list["nodes"].to_string())
        })
        .await;
    }

    /// The ids of the coordinators that vote.
    pub(super) fn voters(&self) -> Vec<u64> {
        let list = self.shell.good(&["coordinator", "list"]);
        let all = list["coordinators"].as_array().expect("a list").iter();
        all.filter(|member| member["votes"] == true).filter_map(|m| m["id"].as_u64()).collect()
    }

    pub(super) fn points(&self) -> usize {
        self.shell.good(&["point", "list", "--vm", "web"])["points"].as_array().map_or(0, Vec::len)
    }
}

/// The shell scripts in a section of the pages about Kubernetes and keys.
pub(super) fn guide(heading: &str) -> Vec<String> {
    let read = |page| std::fs::read_to_string(format!("{ROOT}/docs/operations/{page}.md"));
    let text = ["kubernetes", "kubernetes-recovery", "keys"]
        .map(|page| read(page).expect("a page"))
        .concat();
    let (_, section) = text.split_once(&format!("## {heading}\n")).expect(heading);
    let section = section.split("\n##").next().unwrap_or_default();
    let scripts = section.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    scripts.map(str::to_owned).collect()
}
