//! Stops an unmodified agent at each step: where it commits a record, removes a file, or has the
//! hypervisor change something.

use std::path::{Path, PathBuf};
use std::process::Command;

use outrider_tests::binary::Program;
use outrider_tests::wait::DEADLINE;
use serde_json::Value;
use tokio::io::AsyncReadExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

const SOCKET: &str = "breakpoints.sock";
/// More than an agent has threads that take steps.
const MAX_WAITING_STEPS: usize = 64;
const LIBVIRT_PROGRAM: [u8; 4] = [0x20, 0, 0x80, 0x86];
const LIBVIRT_CALLS: [(u32, &str); 8] = [
    (11, "define"),
    (12, "destroy"),
    (28, "resume"),
    (29, "autostart"),
    (34, "suspend"),
    (196, "start"),
    (231, "undefine"),
    (240, "blockpull"),
];

/// The agent's thread continues when this is dropped.
pub(crate) struct Step {
    /// The same in each job.
    pub(crate) name: String,
    pub(crate) file: Option<PathBuf>,
    _connection: UnixStream,
}

/// The agent stops at its steps only while this exists.
pub(crate) struct Breakpoints {
    steps: mpsc::Receiver<Step>,
    _listener: JoinSet<()>,
}

/// An agent that stops at the breakpoints of this folder.
pub(crate) fn agent(dir: &Path) -> Program {
    let (source, library) = (dir.join("breakpoints.c"), dir.join("breakpoints.so"));
    std::fs::write(&source, include_str!("breakpoints.c")).expect("written");
    let built =
        Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(built.expect("cc runs").success());
    Program::native().behind(vec![
        "env".into(),
        format!("LD_PRELOAD={}", library.display()).into(),
        format!("BREAKPOINTS={}", dir.join(SOCKET).display()).into(),
    ])
}

impl Breakpoints {
    pub(crate) fn set(dir: &Path) -> Self {
        let _ = std::fs::remove_file(dir.join(SOCKET));
        let socket = UnixListener::bind(dir.join(SOCKET)).expect("a socket");
        let (sender, steps) = mpsc::channel(MAX_WAITING_STEPS);
        let mut listener = JoinSet::new();
        listener.spawn(async move {
            while let Ok((connection, _)) = socket.accept().await {
                if let Some(step) = read_step(connection).await {
                    let _ = sender.send(step).await;
                }
            }
        });
        Self { steps, _listener: listener }
    }

    pub(crate) async fn next(&mut self) -> Step {
        self.steps.recv().await.expect("the listener runs")
    }

    /// Lets the agent go on until a step has this in its name.
    pub(crate) async fn until(&mut self, part: &str) -> Step {
        let search = async {
            loop {
                let step = self.next().await;
                if step.name.contains(part) {
                    return step;
                }
            }
        };
        tokio::time::timeout(DEADLINE, search).await.expect("the agent gets to that step")
    }
}

async fn read_step(mut connection: UnixStream) -> Option<Step> {
    let mut message = Vec::new();
    connection.read_to_end(&mut message).await.ok()?;
    let mut parts = message.splitn(2, |byte| *byte == 0);
    let (call, argument) = (String::from_utf8_lossy(parts.next()?), parts.next()?);
    let file =
        (!call.ends_with("send")).then(|| PathBuf::from(&*String::from_utf8_lossy(argument)));
    let subject = match &file {
        None => request_name(argument)?,
        Some(file) => {
            // As the agent sees it, which may have mounts of its own.
            let pid = connection.peer_cred().ok()?.pid()?;
            let content = call
                .ends_with("rename")
                .then(|| std::fs::read(format!("/proc/{pid}/root{}", file.display())));
            let record = content.and_then(|text| serde_json::from_slice(&text.ok()?).ok());
            format!("{} {}", file_name(file)?, shape(&record.unwrap_or_default()))
        }
    };
    Some(Step { name: format!("{call} {subject}").trim().into(), file, _connection: connection })
}

/// Without ids and numbers. `None` for files that belong to no job.
fn file_name(file: &Path) -> Option<String> {
    let name = file.file_name()?.to_str()?;
    let is_word = |part: &&str| {
        part.chars().all(char::is_alphabetic) && !part.chars().all(|c| c.is_ascii_hexdigit())
    };
    let words: Vec<&str> = name.split(['.', '-']).filter(is_word).collect();
    (!name.contains("ready")).then(|| words.join("."))
}

/// The fields of a record that are set, which tell its versions apart.
fn shape(record: &Value) -> String {
    let fields = record.as_object().into_iter().flatten().filter_map(|(key, value)| match value {
        Value::Null | Value::Bool(false) => None,
        Value::Array(list) => Some(format!("{key}:{}", list.len())),
        Value::String(stage) if key == "stage" || key == "phase" => Some(stage.clone()),
        Value::String(_) if key != "made" => None,
        _ => Some(key.clone()),
    });
    fields.collect::<Vec<_>>().join(",")
}

/// The name of a request to libvirt, QEMU or the simulated cluster, unless it only reads.
fn request_name(bytes: &[u8]) -> Option<String> {
    let text = String::from_utf8_lossy(bytes);
    if bytes.get(4..8)? == LIBVIRT_PROGRAM {
        let number = bytes.get(12..16)?;
        let (_, name) = LIBVIRT_CALLS.iter().find(|(call, _)| call.to_be_bytes() == number)?;
        return Some(format!(
            "{name}{}",
            if text.contains("rehearsal") { " rehearsal" } else { "" }
        ));
    }
    let (_, rest) =
        text.split_once("\"execute\":\"").or_else(|| text.split_once("\"method\":\""))?;
    let name = rest.split('"').next()?;
    let reads = ["query", "qmp_", "qom-", "guest-", "Get"].iter().any(|part| name.contains(part));
    (!reads).then(|| name.to_owned())
}
