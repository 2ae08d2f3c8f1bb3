//! The chart on a real Kubernetes, with a QEMU host outside of it. `tests/kubernetes/cluster` starts
//! the cluster and runs these tests on its LAN, one test to a cluster.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use outrider_tests::idle_vm::IdleVm;
use outrider_tests::running::Running;
use outrider_tests::wait::within;
use tempfile::TempDir;

use crate::chart::output;
use crate::first_hour::{Shell, assert_restored, content};

/// Addresses of `tests/kubernetes/common.sh`.
const NODE_PORTS: &str = "coordinator.expose.type=NodePort,coordinator.expose.host=10.88.0.11,\
                          storage.expose.type=NodePort,storage.expose.host=10.88.0.12";
/// Long enough for a pod's new address to reach every DNS cache.
const DEADLINE: Duration = Duration::from_secs(240);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster; .ci/kubernetes runs it"]
async fn the_chart_without_values_backs_up_and_restores_a_vm_outside_the_cluster() {
    let site = Site::install(&[]).await;
    site.back_up_and_restore("web-copy");
    let restarts =
        kubectl(&["get", "pods", "-o", "jsonpath={..containerStatuses[*].restartCount}"]);
    assert_eq!(restarts, "0 0 0 0 0 0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn recovery_points_outlast_deleted_pods_and_a_new_installation() {
    let site = Site::install(&["--set", NODE_PORTS]).await;
    site.back_up_and_restore("first");

    for ordinal in 0..3 {
        let pods = ["coordinator", "storage"].map(|role| format!("fab-outrider-{role}-{ordinal}"));
        kubectl(&["delete", "pod", &pods[0], &pods[1]]);
        site.settled().await;
        site.back_up_and_restore(&format!("without-{ordinal}"));
    }

    output(Command::new("helm").args(["uninstall", "fab", "--namespace", "backup", "--wait"]));
    kubectl(&["wait", "--for=delete", "pod", "--all", "--timeout=2m"]);
    helm_install(&["--set", NODE_PORTS]);
    site.settled().await;
    let points = site.shell.good(&["point", "list", "--vm", "web"]);
    assert_eq!(points["points"].as_array().map(Vec::len), Some(4), "{points}");
    site.shell.good(&["restore", "--vm", "web", "--name", "again", "--wait"]);
    assert_restored(&site.sockets(), "again", &site.vm.disk);
}

/// A release of the chart, its operator, and a host with one VM.
struct Site {
    shell: Shell,
    vm: IdleVm,
    _agent: Running,
    dir: TempDir,
}

impl Site {
    async fn install(values: &[&str]) -> Self {
        assert!(std::env::var_os("KUBE_STATE").is_some(), "run this by tests/kubernetes/cluster");
        let dir = tempfile::tempdir().expect("a folder");
        let notes = helm_install(values);
        let script = commands_of(&notes);
        assert!(script.contains("recovery-kit.txt") && script.contains("operator.toml"), "{notes}");
        output(Command::new("bash").args(["-euc", &script]).current_dir(dir.path()));
        let shell = Shell(dir.path().join("admin/operator.toml"));
        storage_is_online(&shell).await;

        let token = shell.run(&["fabric", "token", "create", "--role", "node"]);
        assert_eq!(token.code, Some(0), "{token:?}");
        let at = |name: &str| dir.path().join(name).display().to_string();
        let (token, identity) = (token.stdout.trim(), at("kvm1"));
        let joined = shell.good(&["fabric", "join", token, "--dir", &identity, "--name", "kvm1"]);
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
        let vm = IdleVm::start(dir.path(), &dir.path().join("vms"), "web", &content());
        let mut agent =
            Running::start(dir.path(), "agent", &["node", "--config", &at("node.toml")]);
        agent.ready().await;
        shell.knows("web").await;
        Self { shell, vm: vm.expect("QEMU is installed"), _agent: agent, dir }
    }

    fn sockets(&self) -> PathBuf {
        self.dir.path().join("vms")
    }

    fn back_up_and_restore(&self, copy: &str) {
        self.shell.back_up_and_restore("web", copy);
        assert_restored(&self.sockets(), copy, &self.vm.disk);
    }

    /// Waits until all pods are ready and connected.
    async fn settled(&self) {
        within(DEADLINE, "all pods are ready", async || {
            let ready = kubectl(&["get", "pods", "-o", "jsonpath={..containerStatuses[*].ready}"]);
            if ready == ["true"; 6].join(" ") { Ok(()) } else { Err(ready) }
        })
        .await;
        storage_is_online(&self.shell).await;
    }
}

async fn storage_is_online(shell: &Shell) {
    within(DEADLINE, "three storage nodes are online", async || {
        let status = shell.run(&["status", "--json"]);
        let compact: String = status.stdout.split_whitespace().collect();
        if compact.matches("\"online\":true").count() == 3 {
            Ok(())
        } else {
            Err(format!("{status:?}"))
        }
    })
    .await;
}

/// Installs the chart as its guide says, waits for its pods, and returns its notes.
fn helm_install(values: &[&str]) -> String {
    let chart = Path::new(env!("CARGO_MANIFEST_DIR")).join("charts/outrider");
    let mut helm = Command::new("helm");
    helm.args(["install", "fab"]).arg(chart).args(["--namespace", "backup", "--create-namespace"]);
    output(helm.args(["--wait", "--timeout", "5m"]).args(values))
}

/// The commands of the notes that fetch the keys and the operator's identity.
fn commands_of(notes: &str) -> String {
    let lines = notes.lines().map(str::trim).skip_while(|line| !line.starts_with("mkdir"));
    let commands = lines.take_while(|line| !line.starts_with("export"));
    commands.filter(|line| !line.ends_with(':')).collect::<Vec<_>>().join("\n")
}

fn kubectl(args: &[&str]) -> String {
    output(Command::new("kubectl").args(["--namespace", "backup"]).args(args))
}
