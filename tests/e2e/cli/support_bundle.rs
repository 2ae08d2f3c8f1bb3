//! `outrider support-bundle`: what its archive explains, and what it must not contain.

use std::collections::BTreeMap;
use std::io::Read;

use outrider_api::BackupKind;
use outrider_lab::{Fault, FaultKind, VmShape};
use outrider_proto::role::Role;
use outrider_tests::command::{cli, done, refused, text};
use outrider_tests::fabric::MIB;
use outrider_tests::restores::{copy_to, restored};
use outrider_tests::{Fabric, Plan};

const VM: &str = "web";
const CONFIGS: [&str; 3] = ["node-alpha.toml", "storage-s1.toml", "coordinator-c1.toml"];

/// Writes a bundle of one member of each role, and returns its files by name.
fn bundle(fabric: &Fabric, name: &str) -> BTreeMap<String, String> {
    let archive = fabric.dir().join(name);
    let configs = CONFIGS.map(|file| fabric.dir().join(file));
    let logs = [fabric.agents[0].log(), fabric.coordinators[0].log()];

    let mut command = vec!["support-bundle", "--connect-timeout", "3s", "--to", text(&archive)];
    command.extend(configs.iter().flat_map(|file| ["--config", text(file)]));
    command.extend(logs.iter().flat_map(|file| ["--log", text(file)]));
    done(fabric, &command);

    unpack(std::fs::read(archive).expect("the archive"), "")
}

/// The files of an inner archive are named as if it were a folder.
fn unpack(archive: Vec<u8>, folder: &str) -> BTreeMap<String, String> {
    let mut archive = zip::ZipArchive::new(std::io::Cursor::new(archive)).expect("a zip file");
    let mut files = BTreeMap::new();
    for index in 0..archive.len() {
        let mut entry = archive.by_index(index).expect("an entry");
        let name = format!("{folder}{}", String::from_utf8_lossy(entry.name_raw()));
        let mut content = Vec::new();
        entry.read_to_end(&mut content).expect("its content");

        if let Some(inner_folder) = name.strip_suffix(".zip") {
            files.extend(unpack(content, &format!("{inner_folder}/")));
        } else {
            files.insert(name, String::from_utf8(content).expect("text"));
        }
    }
    files
}

/// The content of all files whose names begin with `prefix`.
fn below(files: &BTreeMap<String, String>, prefix: &str) -> String {
    let matching = files.iter().filter(|(name, _)| name.starts_with(prefix));
    matching.map(|(_, content)| content.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_shows_the_call_that_failed_a_job_also_without_coordinators() {
    let mut fabric = Fabric::start(Plan::default()).await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let point = fabric.operator.backed_up(VM, BackupKind::Full).await;
    let refusal = FaultKind::MethodReturns { method: "RealizePlannedSystem".into(), code: 32773 };
    fabric.lab.set_fault(Fault::new(refusal)).await.expect("in force");
    let job = restored(&fabric, copy_to(&point, "alpha", "copy")).await;
    assert_eq!(job.state, "failed", "{job:?}");

    let files = bundle(&fabric, "first.zip");
    assert!(files["summary.json"].contains(env!("CARGO_PKG_VERSION")));
    assert!(files["summary.json"].contains("\"missing\": []"), "{}", files["summary.json"]);
    assert!(files["fabric/jobs.json"].contains(&job.job_id));
    assert!(files["fabric/hosts.json"].contains("beta"));
    assert!(below(&files, "logs/").contains("the attempt failed"));
    for folder in ["node-1", "storage-2", "coordinator-3"] {
        assert!(files[&format!("{folder}/doctor.json")].contains("verdict"));
        assert!(files[&format!("{folder}/config.toml")].contains("identity_dir"));
    }
    for fact in ["BuildNumber", "ClusterFunctionalLevel", "FreeSpace"] {
        assert!(files["node-1/wmi-classes.jsonl"].contains(fact), "{fact}");
    }

    assert!(below(&files, "hosts/alpha/node-1/wmi-calls/failed-").contains("RealizePlannedSystem"));
    assert!(files["hosts/beta/node-1/wmi-classes.jsonl"].contains("BuildNumber"));
    assert!(files["leader/coordinator-1/doctor.json"].contains("verdict"));

    fabric.coordinators[0].kill();
    let files = bundle(&fabric, "second.zip");
    assert!(files["summary.json"].contains("\"part\": \"fabric\""), "{}", files["summary.json"]);

    let calls = below(&files, "node-1/wmi-calls/failed-");
    let mut calls = calls.lines().map(|line| line.parse::<serde_json::Value>().expect("JSON"));
    let call = calls.find(|call| call["method"] == "RealizePlannedSystem").expect("the call");
    assert_eq!(call["answer"][0]["ReturnValue"], 32773, "{call}");
    assert!(call["time"].is_string() && call["duration_ms"].is_u64(), "{call}");

    let existing = fabric.dir().join("first.zip");
    refused(&fabric, &["support-bundle", "--to", text(&existing)], "exists already");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_archive_holds_no_planted_secret() {
    let node_settings = r#"
        [commands.flush]
        program = "/bin/sh"
        arguments = ["-c", "echo planted-$((6 * 7))-output; exit 1", "planted-argument"]

        [streams.dump]
        command = ["/bin/echo", "postgresql://app:planted-password@db/erp"]
    "#;
    let coordinator_settings =
        "[alerts]\nwebhooks = [{ url = 'http://127.0.0.1:1/planted-hook?key=planted' }] # planted";
    let fabric = Fabric::start(Plan {
        node_settings: node_settings.into(),
        coordinator_settings: coordinator_settings.into(),
        ..Plan::default()
    })
    .await;
    fabric.vm(VM, "alpha", 4 * MIB).await;
    let shape = VmShape { notes: Some("root: planted-note".into()), ..VmShape::default() };
    fabric.lab.shape_vm(VM, shape).await.expect("set");

    done(&fabric, &["group", "create", "hooked", "--vm", VM, "--pre-hook", "flush"]);
    let backup = cli(&fabric, &["backup", "run", "--vm", VM, "--wait"]);
    let printed = format!("{}{}", backup.stdout, backup.stderr);
    assert!(printed.contains("planted-42-output"), "the hook has run: {backup:?}");

    let token = done(&fabric, &["fabric", "token", "create", "--role", "node"]);
    let token = token["join"].as_str().expect("a token");
    let mut log = std::fs::OpenOptions::new().append(true).open(fabric.agents[0].log());
    let line = format!("node install --join {token}\n");
    std::io::Write::write_all(log.as_mut().expect("the log"), line.as_bytes()).expect("written");

    let key = std::fs::read_to_string(fabric.identity(Role::Node, "alpha").join("key.pem"));
    let key = key.expect("a private key");
    let key_line = key.lines().nth(1).expect("its first line");

    let files = bundle(&fabric, "bundle.zip");
    assert!(files["node-1/config.toml"].contains("/bin/sh"));
    assert!(files["node-1/wmi-classes.jsonl"].contains("Notes"));
    for (name, content) in &files {
        for secret in ["planted", &token[token.len() - 16..], key_line] {
            let line = content.lines().find(|line| line.contains(secret));
            assert_eq!(line, None, "{name} has a secret");
        }
    }
}
