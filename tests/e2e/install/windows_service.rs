//! The services of Windows and the MSI, under Wine's service manager and installer. Other members
//! and the simulated cluster are processes of this machine.
//!
//! `.ci/windows` builds the program and sets `OUTRIDER_WINDOWS_EXE`. Without it these tests are
//! skipped.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use outrider_tests::idle_vm::IdleVm;
use outrider_tests::install::InstallLine;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::process::Process;
use outrider_tests::{Fabric, Plan, eventually};

use super::first_hour::{Shell, assert_restored, content};

pub(crate) const WINE: &str = "/usr/lib/wine/wine64";
pub(crate) const WINE_SETTINGS: [(&str, &str); 2] =
    [("WINEDEBUG", "-all"), ("WINEDLLOVERRIDES", "mscoree=;mshtml=")];

/// A separate Windows machine. Its Wine prefix is a copy, so that tests do not see each other's
/// services.
pub(crate) struct Machine {
    prefix: PathBuf,
    program: PathBuf,
}

impl Machine {
    pub(crate) fn new(dir: &Path) -> Self {
        let program = PathBuf::from(std::env::var_os("OUTRIDER_WINDOWS_EXE").expect("it is named"));
        let tools = outrider_prerequisites::tool_cache().expect("a cache");
        let prefix = dir.join("windows");
        let copied = Command::new("cp")
            .args([OsStr::new("-a"), OsStr::new("--reflink=auto")])
            .args([tools.join("wine-prefix").as_os_str(), prefix.as_os_str()])
            .status();
        assert!(copied.expect("cp runs").success(), "the prefix of .ci/tools windows is copied");
        // Wine ends its services with the last other program unless its server persists. They are
        // started here, so that they do not hold the pipes of a later command open.
        for line in [&["/usr/lib/wine/wineserver64", "-p"][..], &[WINE, "cmd", "/c", "exit"]] {
            let mut start = in_prefix(&prefix, line[0]);
            start.args(&line[1..]).stdout(Stdio::null()).stderr(Stdio::null());
            assert!(start.status().expect("Wine runs").success(), "{line:?}");
        }
        Self { prefix, program }
    }

    fn wine(&self, program: &Path, args: &[&str]) -> Output {
        in_prefix(&self.prefix, WINE).arg(program).args(args).output().expect("Wine runs")
    }

    fn node(&self, args: &[&str]) -> Outcome {
        self.outrider(&[&["node"], args].concat())
    }

    /// Runs `outrider service`, and returns the status that it reports.
    fn service(&self, args: &[&str], code: i32) -> String {
        let outcome = self.outrider(&[&["service"], args].concat());
        assert_eq!(outcome.code, Some(code), "{args:?}: {outcome:?}");
        outcome.json()["service"].as_str().unwrap_or_default().to_owned()
    }

    fn msiexec(&self, args: &[&str]) -> bool {
        self.wine(Path::new("msiexec"), &[args, &["/qn"]].concat()).status.success()
    }

    fn outrider(&self, args: &[&str]) -> Outcome {
        let output = self.wine(&self.program, &[args, &["--json"]].concat());
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Outcome {
            code: output.status.code(),
            stdout: text(&output.stdout),
            stderr: text(&output.stderr),
        }
    }

    pub(crate) fn build_msi(&self, version: &str, package: &Path) {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/windows/msi");
        let built = Command::new(script).arg(&self.program).arg(version).arg(package).output();
        assert!(built.as_ref().is_ok_and(|built| built.status.success()), "{built:?}");
    }

    /// Writes the registry value by which Windows names a node's failover cluster.
    pub(crate) fn join_cluster(&self, name: &str) {
        let key = r"HKLM\SYSTEM\CurrentControlSet\Services\ClusSvc\Parameters";
        let joined = self.wine(Path::new("reg"), &["add", key, "/v", "ClusterName", "/d", name]);
        assert!(joined.status.success(), "{joined:?}");
    }

    pub(crate) fn c(&self, path: &str) -> PathBuf {
        self.prefix.join("drive_c").join(path)
    }
}

impl Drop for Machine {
    /// Ends the Windows machine. All its processes are children of the prefix's own Wine server.
    fn drop(&mut self) {
        let _ = Command::new("/usr/lib/wine/wineserver64")
            .args(["-k", "-w"])
            .env("WINEPREFIX", &self.prefix)
            .status();
        if std::thread::panicking() {
            for log in ["Node/node", "coordinator/coordinator", "storage/storage", "up/up"] {
                if let Ok(text) =
                    std::fs::read_to_string(self.c(&format!("ProgramData/Outrider/{log}.log")))
                {
                    eprintln!("---- {log}\n{text}");
                }
            }
        }
    }
}

fn in_prefix(prefix: &Path, program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("WINEPREFIX", prefix).envs(WINE_SETTINGS).stdin(Stdio::null());
    command
}

/// The path under which Windows programs see a path of this machine.
fn windows_path(path: &Path) -> String {
    format!("Z:{}", path.display().to_string().replace('/', "\\"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn the_agent_lives_and_leaves_as_a_service_of_windows() {
    let plan = Plan { unmanned: vec!["gamma".to_owned()], ..Plan::default() };
    let mut fabric = Fabric::start(plan).await;
    let machine = Machine::new(fabric.dir());
    let line = InstallLine::of(&mut fabric, "gamma").await.quiet().seen_as(windows_path);

    let outcome = machine.node(&["status"]);
    assert_eq!(outcome.code, Some(3), "nothing is installed: {outcome:?}");
    let outcome = machine.node(&line.arguments());
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_eq!(outcome.json()["connected"], true, "{outcome:?}");
    fabric.plan.hosts.push("gamma".to_owned());
    fabric.settled().await;
    assert!(machine.c("Program Files/Outrider/outrider.exe").is_file());
    let key = machine.c("ProgramData/Outrider/Node/identity/key.pem");
    let made_key = std::fs::read(&key).expect("a key");

    let outcome = machine.node(&["status"]);
    assert_eq!(
        (outcome.code, &outcome.json()["service"]),
        (Some(0), &"running".into()),
        "{outcome:?}"
    );

    // A repeated installation finds everything in place, and the service continues.
    let outcome = machine.node(&line.again());
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_eq!(outcome.json()["changed"].as_array().map(Vec::len), Some(0), "{outcome:?}");

    // The agent reports an orderly stop, and the coordinators lose contact with it.
    let outcome = machine.node(&["stop"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_eq!(outcome.json()["service"], "stopped", "{outcome:?}");
    let log = std::fs::read_to_string(machine.c("ProgramData/Outrider/Node/node.log"));
    let log = log.expect("a log");
    assert!(log.contains("event_id=100") && log.contains("event_id=101"), "{log}");
    fabric.operator.host_is("gamma", "silent").await;
    let outcome = machine.node(&["start"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    fabric.settled().await;

    // An upgrade replaces the program. Identity and configuration stay.
    let installed = machine.c("Program Files/Outrider/outrider.exe");
    let outcome = machine.node(&["stop"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    std::fs::write(&installed, b"an older release").expect("written");
    let outcome = machine.node(&line.again());
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert_ne!(std::fs::read(&installed).expect("there"), b"an older release");
    assert_eq!(std::fs::read(&key).expect("there"), made_key);
    fabric.settled().await;

    let outcome = machine.node(&["uninstall"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");
    assert!(!machine.c("Program Files/Outrider").exists(), "{outcome:?}");
    let data_folder = machine.c("ProgramData/Outrider");
    std::fs::remove_file(data_folder.join("node.toml.old")).expect("it has the test's settings");
    std::fs::remove_dir(data_folder).expect("nothing else is left");
    let outcome = machine.node(&["status"]);
    assert_eq!(outcome.code, Some(3), "no service is left: {outcome:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn the_msi_joins_a_host_silently_upgrades_it_and_removes_it() {
    let mut fabric =
        Fabric::start(Plan { unmanned: vec!["gamma".to_owned()], ..Plan::default() }).await;
    let machine = Machine::new(fabric.dir());
    let line = InstallLine::of(&mut fabric, "gamma").await.seen_as(windows_path);
    let [older, newer] = ["0.1.0", "0.2.0"].map(|version| {
        let package = fabric.dir().join(format!("{version}.msi"));
        machine.build_msi(version, &package);
        windows_path(&package)
    });
    let command_line = machine.c("Program Files/Outrider/bin/outrider.exe");
    assert!(!machine.msiexec(&["/i", &older, "JOIN_TOKEN=wrong"]), "a wrong token fails it");
    assert_eq!(machine.node(&["status"]).code, Some(3), "no service was left");

    let properties = line.msi_properties();
    let properties: Vec<&str> = properties.iter().map(String::as_str).collect();
    assert!(machine.msiexec(&[&["/i", &older], &properties[..]].concat()));
    fabric.plan.hosts.push("gamma".to_owned());
    fabric.settled().await;
    let key = machine.c("ProgramData/Outrider/Node/identity/key.pem");
    let first_key = std::fs::read(&key).expect("a key");

    assert_eq!(machine.node(&["stop"]).code, Some(0));
    std::fs::write(machine.c("Program Files/Outrider/outrider.exe"), "older").expect("written");
    assert!(machine.msiexec(&["/i", &newer]), "an upgrade needs no token");
    assert_eq!(machine.node(&["status"]).code, Some(0), "the new program runs, and is connected");
    assert!(!machine.msiexec(&["/i", &older]), "a downgrade is refused");
    assert!(command_line.is_file());
    let module = Path::new(env!("CARGO_MANIFEST_DIR")).join("packaging/powershell/Outrider");
    for file in std::fs::read_dir(module).expect("the module") {
        let name = file.expect("a file").file_name();
        assert!(
            machine.c("Program Files/WindowsPowerShell/Modules/Outrider").join(&name).is_file(),
            "{name:?}"
        );
    }

    assert!(machine.msiexec(&["/x", &newer]));
    assert_eq!(machine.node(&["status"]).code, Some(3), "no service is left");
    assert!(!command_line.exists());
    assert_eq!(std::fs::read(&key).expect("the identity stays"), first_key);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn a_coordinator_and_a_storage_node_keep_backups_as_services() {
    let dir = tempfile::tempdir().expect("a folder");
    let (fabric, sockets) = (dir.path().join("fabric"), dir.path().join("vms"));
    let Some(vm) = IdleVm::start(dir.path(), &sockets, "web", &content()) else { return };
    // Wine answers UDP from 127.0.0.1, whichever loopback address a socket is bound to.
    let storage = outrider_process::net::ports::unused([127, 0, 0, 1].into()).expect("a port");
    let members =
        format!("--coordinator c1=127.0.93.1 --storage s1={storage} --node kvm1 --operator me");
    let init = ["fabric", "init", "--dir", fabric.to_str().expect("Unicode")];
    let made = run(&init.into_iter().chain(members.split(' ')).collect::<Vec<_>>(), &[]);
    assert_eq!(made.code, Some(0), "{made:?}");

    let machine = Machine::new(dir.path());
    machine.service(&["install", "storage"], 3);
    for (role, folder) in [("coordinator", "coordinators/c1"), ("storage", "storage/s1")] {
        let from = windows_path(&fabric.join(folder));
        assert_eq!(machine.service(&["install", role, "--from", &from], 0), "running");
    }
    let config = fabric.join("nodes/kvm1/node.toml");
    let text = std::fs::read_to_string(&config).expect("a configuration");
    let own =
        text.replace("#sockets = \"/var/lib/outrider/vms\"", &format!("sockets = {sockets:?}"));
    assert_ne!(own, text, "the test must not use this machine's folder for VMs");
    std::fs::write(&config, own).expect("written");
    let _agent = Process::with_arguments(
        dir.path(),
        "node",
        &["node", "--config", config.to_str().expect("Unicode")],
    );
    let shell = Shell(fabric.join("operators/me/operator.toml"));
    shell.knows("web").await;
    shell.good(&["backup", "run", "--vm", "web", "--wait"]);

    // The data outlasts the services.
    for role in ["coordinator", "storage"] {
        assert_eq!(machine.service(&["uninstall", role], 0), "not installed");
        machine.service(&["start", role], 3);
        assert_eq!(machine.service(&["install", role], 0), "running");
    }
    shell.knows("web").await;
    let folder = dir.path().join("restored");
    let folder = folder.to_str().expect("Unicode");
    shell.good(&["restore", "--vm", "web", "--name", "copy", "--to", folder, "--wait"]);
    assert_restored(&sockets, "copy", &vm.disk);

    assert_eq!(machine.service(&["stop", "storage"], 0), "stopped");
    assert_eq!(machine.service(&["status", "storage"], 1), "stopped");
    std::fs::remove_file(machine.c("ProgramData/Outrider/storage/key.pem")).expect("a key");
    machine.service(&["start", "storage"], 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs the Windows build; .ci/windows runs it"]
async fn one_service_runs_a_whole_fabric() {
    let dir = tempfile::tempdir().expect("a folder");
    let machine = Machine::new(dir.path());
    machine.join_cluster("Prod");
    let install = ["install", "up", "--address", "127.0.93.2", "--name", "hv1"];
    assert_eq!(machine.service(&install, 0), "running");
    let operator = r"C:\ProgramData\Outrider\up\fabric\operators\admin\operator.toml";
    eventually("the host is in the realm of its cluster", async || {
        let hosts = machine.outrider(&["host", "list", "--operator-config", operator]);
        if hosts.stdout.contains("\"Prod\"") { Ok(()) } else { Err(format!("{hosts:?}")) }
    })
    .await;
    for restart in [false, true] {
        if restart {
            assert_eq!(machine.service(&["stop", "up"], 0), "stopped");
            assert_eq!(machine.service(&["start", "up"], 0), "running");
        }
        eventually("the storage node is online", async || {
            let status = machine.outrider(&["status", "--operator-config", operator]);
            let is_online =
                status.code == Some(0) && status.json()["status"]["storage"][0]["online"] == true;
            if is_online { Ok(()) } else { Err(format!("{status:?}")) }
        })
        .await;
    }
}
