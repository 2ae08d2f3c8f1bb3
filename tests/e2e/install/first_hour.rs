//! From an empty machine to a restored VM, using only generated files.
#![cfg(target_os = "linux")]

use std::ffi::OsStr;
use std::path::Path;

use outrider_qemulab::{Format, image};
use outrider_tests::eventually;
use outrider_tests::idle_vm::IdleVm;
use outrider_tests::operator::{Outcome, run};
use outrider_tests::process::Process;
use serde_json::Value;

/// 12 MiB that are not compressible.
pub(crate) fn content() -> Vec<u8> {
    let mut content = vec![0; 12 << 20];
    blake3::Hasher::new().update(b"a disk").finalize_xof().fill(&mut content);
    content
}

/// Runs commands as an operator whose configuration file is set in the environment.
pub(crate) struct Shell(pub(crate) std::path::PathBuf);

impl Shell {
    pub(crate) fn run(&self, args: &[&str]) -> Outcome {
        run(args, &[("OUTRIDER_CONFIG", self.0.as_os_str())])
    }

    pub(crate) fn good(&self, args: &[&str]) -> Value {
        let outcome = self.run(&[args, &["--json"]].concat());
        assert_eq!(outcome.code, Some(0), "{args:?}: {outcome:?}");
        outcome.json()
    }

    pub(crate) async fn knows(&self, vm: &str) {
        eventually("the VM is known", async || {
            let vms = self.run(&["vm", "list", "--json"]);
            if vms.stdout.contains(vm) { Ok(()) } else { Err(format!("{vms:?}")) }
        })
        .await;
    }

    pub(crate) fn back_up_and_restore(&self, vm: &str, copy: &str) {
        self.good(&["backup", "run", "--vm", vm, "--wait"]);
        self.good(&["restore", "--vm", vm, "--name", copy, "--wait"]);
    }
}

/// Asserts that the restored VM's disk equals the disk that was backed up.
pub(crate) fn assert_restored(sockets: &Path, copy: &str, disk: &Path) {
    let definition = std::fs::read(sockets.join(format!("{copy}.json"))).expect("defined");
    let definition: Value = serde_json::from_slice(&definition).expect("JSON");
    let restored = definition["disks"][0]["path"].as_str().expect("a path");
    let format =
        if definition["disks"][0]["format"] == "qcow2" { Format::Qcow2 } else { Format::Raw };
    let differs = image::compare((Path::new(restored), format), (disk, Format::Raw));
    assert_eq!(differs.expect("compared"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_command_protects_a_machine_and_continues_after_a_restart() {
    let dir = tempfile::tempdir().expect("a folder");
    let site = dir.path().join("site");
    let sockets = site.join("vms");
    let Some(vm) = IdleVm::start(dir.path(), &sockets, "web", &content()) else { return };
    let start = |name: &str| {
        let folder = site.to_str().expect("Unicode");
        // A separate loopback address, so that other tests cannot use these ports.
        let line =
            ["up", "--dir", folder, "--address", "127.0.90.1", "--name", "kvm1", "--no-libvirt"];
        Process::with_arguments(dir.path(), name, &line)
    };
    let shell = Shell(site.join("fabric/operators/admin/operator.toml"));

    let mut first = start("first");
    let ready = first.ready().await;
    assert_eq!(ready.addresses["coordinator api"].to_string(), "127.0.90.1:9801");
    shell.knows("web").await;
    shell.back_up_and_restore("web", "web-copy");
    assert_restored(&sockets, "web-copy", &vm.disk);
    assert!(first.stop().await.success(), "{}", first.logged());
    assert!(first.logged().contains("ended"), "in order: {}", first.logged());

    let mut second = start("second");
    second.ready().await;
    shell.knows("web").await;
    shell.back_up_and_restore("web", "web-again");
    let points = shell.good(&["point", "list", "--vm", "web"]);
    assert_eq!(
        points["points"].as_array().map(Vec::len),
        Some(2),
        "the first one is kept: {points}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_of_a_new_fabric_start_as_they_are() {
    let dir = tempfile::tempdir().expect("a folder");
    let fabric = dir.path().join("fabric");
    let made = run(
        &[
            "fabric",
            "init",
            "--dir",
            fabric.to_str().expect("Unicode"),
            "--json",
            "--coordinator",
            "c1=127.0.91.1",
            "--coordinator",
            "c2=127.0.91.2",
            "--coordinator",
            "c3=127.0.91.3",
            "--storage",
            "s1=127.0.91.1",
            "--storage",
            "s2=127.0.91.1",
            "--node",
            "kvm1",
            "--operator",
            "me",
        ],
        &[],
    );
    assert_eq!(made.code, Some(0), "{made:?}");
    let issued = made.json()["issued"].as_array().expect("members").clone();
    let file = |member: &Value| member["config"].as_str().expect("a file").to_owned();
    let of = |role: &str| issued.iter().filter(|m| m["role"] == role).cloned().collect::<Vec<_>>();

    let mut checked = vec!["config".to_owned(), "check".to_owned()];
    checked.extend(issued.iter().filter(|m| m["role"] != "operator").map(file));
    let checked: Vec<&str> = checked.iter().map(String::as_str).collect();
    let outcome = run(&checked, &[]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");

    let mut running = Vec::new();
    for role in ["coordinator", "storage", "node"] {
        for member in of(role) {
            let name = format!("{role}-{}", member["name"].as_str().expect("a name"));
            let mut line = vec![role.to_owned(), "--config".to_owned(), file(&member)];
            if role == "node" {
                // The test must not use this machine's default folder for VMs.
                let text = std::fs::read_to_string(&line[2]).expect("a file");
                let own = format!("sockets = {:?}", dir.path().join("vms"));
                std::fs::write(
                    &line[2],
                    text.replace("#sockets = \"/var/lib/outrider/vms\"", &own),
                )
                .expect("written");
                assert!(std::fs::read_to_string(&line[2]).expect("a file").contains(&own));
            }
            line.extend([
                "--log-file".to_owned(),
                dir.path().join(format!("{name}.log")).display().to_string(),
            ]);
            running.push(Process::with_arguments(dir.path(), &name, &line));
        }
    }
    for process in &mut running {
        process.ready().await;
    }
    let shell = Shell(file(&of("operator")[0]).into());
    eventually("all members take part", async || {
        let status = shell.run(&["status", "--json"]);
        let json = if status.code == Some(0) { status.json() } else { Value::Null };
        let up = json["status"]["storage"].as_array().is_some_and(|s| s.len() == 2);
        let hosts = shell.run(&["host", "list", "--json"]);
        if up && hosts.stdout.contains("kvm1") {
            Ok(())
        } else {
            Err(format!("{status:?} {hosts:?}"))
        }
    })
    .await;
}

#[test]
fn a_failed_init_or_first_start_leaves_nothing_behind() {
    let dir = tempfile::tempdir().expect("a folder");
    let at = |path: &str| dir.path().join(path).display().to_string();
    let fails = |args: &[&str], why: &str| {
        let outcome = run(args, &[]);
        assert!(outcome.code != Some(0) && outcome.stderr.contains(why), "{outcome:?}");
        let left: Vec<_> = std::fs::read_dir(dir.path()).expect("a folder").flatten().collect();
        assert!(left.is_empty(), "{args:?} left {left:?}");
    };
    fails(&["fabric", "init", "--dir", &at("a/b"), "--node", "x", "--node", "../y"], "slashes");
    fails(&["fabric", "init", "--dir", &at(""), "--node", "x", "--node", "x"], "exists");
    fails(&["up", "--dir", &at("a/b"), "--address", "127.0.90.3", "--name", ".x"], "slashes");

    let _taken = std::net::TcpListener::bind("127.0.90.3:9801").expect("a port");
    let up = ["up", "--dir", &at("site"), "--storage-dir", &at("disk"), "--name", "kvm1"];
    fails(&[&up[..], &["--address", "127.0.90.3", "--no-libvirt"]].concat(), "127.0.90.3:9801");
}

#[test]
fn all_problems_of_a_file_are_reported_at_once() {
    let dir = tempfile::tempdir().expect("a folder");
    let path = dir.path().join("storage.toml");
    std::fs::write(
        &path,
        "name = \"s1\"\ncapasity = \"1 TiB\"\nlisten = \"localhost:9811\"\n\n[limits]\nbarrier = \"soon\"\nmin_free = 5\n",
    )
    .expect("written");
    let file: &OsStr = path.as_os_str();
    for line in [vec!["config", "check"], vec!["storage", "--config"]] {
        let line = [line, vec![file.to_str().expect("Unicode")]].concat();
        let outcome = run(&line, &[]);
        assert_eq!(outcome.code, Some(1), "{outcome:?}");
        let text = format!("{}{}", outcome.stdout, outcome.stderr);
        for part in [
            "storage.toml:2: unknown key capasity; did you mean capacity?",
            "storage.toml:3: listen: ",
            "storage.toml:6: limits.barrier: ",
            "data_dir is missing",
            "coordinators is missing",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
