//! The chart on a real Kubernetes, with a QEMU host outside of it. `tests/kubernetes/cluster` starts
//! the cluster and runs these tests on its LAN, one test to a cluster.

use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use outrider_tests::idle_vm::IdleVm;
use outrider_tests::process::Process;
use outrider_tests::wait::within;
use tempfile::TempDir;

use crate::install::chart::output;
use crate::install::first_hour::{Shell, assert_restored, content};
use crate::offsite::folder_copies::text;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/charts/outrider");
/// Addresses of `tests/kubernetes/common.sh`.
const NODE_PORTS: &str = "coordinator.expose.type=NodePort,coordinator.expose.host=10.88.0.11,\
                          storage.expose.type=NodePort,storage.expose.host=10.88.0.12";
const LAN: &str = "10.88.0.1";
/// Lets more than three pods of a role share the three small nodes.
const CROWDED: &str = "coordinator.antiAffinity=none,coordinator.resources.requests.cpu=10m,\
                       storage.antiAffinity=none,storage.resources.requests.cpu=10m";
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

    output(helm().args(["uninstall", "fab", "--wait"]));
    kubectl(&["wait", "--for=delete", "pod", "--all", "--timeout=2m"]);
    helm_install(&["--set", NODE_PORTS]);
    site.settled().await;
    let points = site.shell.good(&["point", "list", "--vm", "web"]);
    assert_eq!(points["points"].as_array().map(Vec::len), Some(4), "{points}");
    site.shell.good(&["restore", "--vm", "web", "--name", "again", "--wait"]);
    assert_restored(&site.sockets(), "again", &site.vm.disk);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster, and minutes; .ci/full runs it"]
async fn changing_the_number_or_size_of_pods_is_safe_or_refused() {
    let site = Site::install(&["--set", CROWDED]).await;
    site.back_up_and_restore("first");
    let revision = || {
        kubectl(&["get", "sts", "fab-outrider-coordinator", "-o=jsonpath={.status.updateRevision}"])
    };
    let standing = |name: &str| {
        let list = site.shell.good(&["storage", "list"]);
        let mut nodes = list["nodes"].as_array().expect("nodes").iter();
        nodes.find(|node| node["name"] == name).map(|node| node["standing"].clone())
    };

    let before = revision();
    output(&mut helm_upgrade("storage.replicas=4"));
    site.shell.good(&["storage", "layout", "apply", "--wait"]);
    assert_eq!(standing("fab-outrider-storage-3"), Some("keeps copies".into()));
    assert_eq!(revision(), before, "more storage restarts no coordinator");
    output(helm().args(["rollback", "fab", "1"]));
    assert_eq!(standing("fab-outrider-storage-3"), Some("drained".into()));

    for (setting, advice) in [
        ("coordinator.replicas=1", "could lose its quorum"),
        ("coordinator.replicas=5", "could lose its quorum"),
        ("storage.persistence.size=2Ti", "--cascade=orphan"),
    ] {
        let refused = helm_upgrade(setting).output().expect("helm runs");
        assert!(String::from_utf8_lossy(&refused.stderr).contains(advice), "{refused:?}");
    }
    kubectl(&["delete", "statefulset", "fab-outrider-storage", "--cascade=orphan"]);
    output(&mut helm_upgrade("storage.persistence.size=2Ti"));

    output(&mut helm_upgrade("coordinator.replicas=5,coordinator.confirmReplicas=5"));
    for ordinal in [3, 4] {
        let address = format!(
            "fab-outrider-coordinator-{ordinal}.fab-outrider-coordinator.backup.svc.cluster.local:9800"
        );
        within(DEADLINE, "the new coordinator is a member", async || {
            let added =
                site.shell.run(&["coordinator", "add", &(ordinal + 1).to_string(), &address]);
            if added.code == Some(0) { Ok(()) } else { Err(format!("{added:?}")) }
        })
        .await;
    }
    for role in ["coordinator", "storage"] {
        kubectl(&["rollout", "status", &format!("sts/fab-outrider-{role}"), "--timeout=8m"]);
    }
    site.back_up_and_restore("second");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs a cluster; .ci/full runs it"]
async fn receivers_of_alarms_and_the_console_take_their_settings_from_secrets() {
    let dir = tempfile::tempdir().expect("a folder");
    let receiver = std::net::TcpListener::bind((LAN, 0)).expect("a port");
    let webhook = format!("chat-webhook=http://{}/hook\n", receiver.local_addr().expect("bound"));
    let (sender, request) = std::sync::mpsc::sync_channel(1);
    std::thread::spawn(move || {
        let (mut stream, _) = receiver.accept().expect("a connection");
        let line = BufReader::new(&stream).lines().next();
        stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").expect("answered");
        sender.send(line)
    });
    let own = rcgen::generate_simple_self_signed(["backup.example.com".to_owned()]).expect("made");
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| dir.path().join(name));
    std::fs::write(&certificate, own.cert.pem()).expect("written");
    std::fs::write(&key, own.signing_key.serialize_pem()).expect("written");
    kubectl(&["create", "namespace", "backup"]);
    let secrets = [&webhook, "mail-password=secret", "openid-secret=secret"];
    let secrets = secrets.map(|secret| format!("--from-literal={secret}"));
    kubectl(&[
        "create",
        "secret",
        "generic",
        "outrider-settings",
        &secrets[0],
        &secrets[1],
        &secrets[2],
    ]);
    kubectl(&[
        "create",
        "secret",
        "tls",
        "outrider-console-tls",
        "--cert",
        text(&certificate),
        "--key",
        text(&key),
    ]);

    let values = format!("{CHART}/ci/alerts-values.yaml");
    // Nothing listens there; the example's names are never asked for.
    let local = "coordinator.config.alerts.mail.server=127.0.0.1:1,\
                 coordinator.config.console.openid.issuer=https://127.0.0.1:1";
    let _site = Site::install(&["--values", &values, "--set", local]).await;
    let config = "/etc/outrider/config/fab-outrider-coordinator-0.toml";
    let mut exec = Command::new("kubectl");
    exec.args(["exec", "--namespace=backup", "fab-outrider-coordinator-0", "--", "outrider"]);
    let tested = exec.args(["coordinator", "test-alerts", "--config", config]).output();
    let said = String::from_utf8_lossy(&tested.as_ref().expect("kubectl runs").stdout);
    assert!(said.contains(": sent") && said.contains("NOT SENT"), "{tested:?}");
    let line = request.recv_timeout(DEADLINE).expect("the webhook is called");
    assert_eq!(line.expect("a line").expect("text"), "POST /hook HTTP/1.1");

    let pod = kubectl(&["get", "pod", "fab-outrider-coordinator-0", "-o=jsonpath={.status.podIP}"]);
    let mut curl = Command::new("curl");
    curl.args(["--fail", "--cacert", text(&certificate), "--resolve"]);
    output(
        curl.arg(format!("backup.example.com:9880:{pod}")).arg("https://backup.example.com:9880/"),
    );
}

/// A release of the chart, its operator, and a host with one VM.
struct Site {
    shell: Shell,
    vm: IdleVm,
    _agent: Process,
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
            Process::with_arguments(dir.path(), "agent", &["node", "--config", &at("node.toml")]);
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
    let options = ["--create-namespace", "--wait", "--timeout", "5m"];
    output(helm().args(["install", "fab", CHART]).args(options).args(values))
}

fn helm_upgrade(settings: &str) -> Command {
    let mut helm = helm();
    helm.args(["upgrade", "fab", CHART, "--reuse-values", "--set", settings]);
    helm
}

fn helm() -> Command {
    let mut helm = Command::new("helm");
    helm.args(["--namespace", "backup"]);
    helm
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
