//! The coordinators: processes of this binary, each with its own configuration file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use outrider_process::net::ports::Ready;
use outrider_proto::role::Role;
use tokio::net::TcpListener;
use tokio::process::{Child, ChildStdin, Command};
use tokio::task::JoinSet;
use toml::{Table, Value};

use super::DAY;
use super::relay::relay;
use crate::report::Failure;
use outrider_setup::fabric::FabricDir;

/// Timeout for a coordinator to start serving, and to stop.
const PATIENCE: Duration = Duration::from_secs(60);

pub(super) struct Members {
    running: BTreeMap<u64, Child>,
    /// Closing these makes the coordinators exit. They are separate from the children, because
    /// waiting for a child closes its standard input.
    lifelines: Vec<ChildStdin>,
    addresses: BTreeMap<u64, SocketAddr>,
    announced: BTreeMap<u64, Ready>,
    _relays: JoinSet<()>,
}

/// Memory of the coordinator processes in bytes; 0 if the system does not report it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Memory {
    /// Current sum of all processes.
    pub(super) resident: u64,
    /// Highest peak of any process.
    pub(super) peak: u64,
}

impl Members {
    /// Starts `count` coordinators with the round-trip time `rtt` between them, and returns when
    /// all serve requests.
    pub(super) async fn start(
        dir: &Path,
        fabric: &FabricDir,
        count: u64,
        rtt: Duration,
        hosts: u32,
    ) -> Result<Self, Failure> {
        let mut relays = JoinSet::new();
        let mut addresses = BTreeMap::new();
        let mut known = Vec::new();
        for id in 1..=count {
            let address = outrider_process::net::ports::unused([127, 0, 0, 1].into())?;
            let mut reached = address;
            if !rtt.is_zero() {
                let near = TcpListener::bind("127.0.0.1:0").await?;
                reached = near.local_addr()?;
                relays.spawn(relay(near, address, rtt / 2));
            }
            addresses.insert(id, address);
            let entry = [("id", int(id)), ("address", text(reached))];
            known.push(Value::Table(table(entry)));
        }
        let (mut running, mut lifelines) = (BTreeMap::new(), Vec::new());
        for (&id, address) in &addresses {
            let name = format!("c{id}");
            let limits = [("jobs", int(u64::from(hosts) * 4)), ("back_off", text("100ms"))];
            let config = table([
                ("name", text(&name)),
                ("id", int(id)),
                ("fabric", text(fabric.id())),
                ("identity_dir", path(&fabric.issue(Role::Coordinator, &name, DAY)?)),
                ("data_dir", path(&dir.join("data").join(&name))),
                ("kek_file", path(&fabric.kek_file())),
                ("listen", text(address)),
                ("advertise", text(address)),
                ("observability", text("127.0.0.1:0")),
                ("console", Value::Table(table([("listen", text("127.0.0.1:0"))]))),
                ("members", Value::Array(known.clone())),
                ("limits", Value::Table(table(limits))),
                // The storage nodes of this benchmark store nothing, so backups would wait forever
                // for a copy of the state on them.
                ("copies", Value::Table(table([("every", text("0s"))]))),
            ]);
            let file = dir.join(format!("{name}.toml"));
            std::fs::write(&file, toml::to_string(&config)?)?;
            let mut child = Command::new(std::env::current_exe()?)
                .arg("coordinator")
                .arg("--config")
                .arg(file)
                .arg("--ready-file")
                .arg(dir.join(format!("{name}.ready")))
                .arg("--log-file")
                .arg(dir.join(format!("{name}.log")))
                .arg("--until-stdin-closes")
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .kill_on_drop(true)
                .spawn()?;
            lifelines.extend(child.stdin.take());
            running.insert(id, child);
        }
        let mut members =
            Self { running, lifelines, addresses, announced: BTreeMap::new(), _relays: relays };
        for id in 1..=count {
            members.serves(dir, id).await?;
        }
        Ok(members)
    }

    async fn serves(&mut self, dir: &Path, id: u64) -> Result<(), Failure> {
        let ready = dir.join(format!("c{id}.ready"));
        let log = || {
            let log = std::fs::read_to_string(dir.join(format!("c{id}.log"))).unwrap_or_default();
            let from = log.lines().count().saturating_sub(5);
            log.lines().skip(from).collect::<Vec<_>>().join("\n")
        };
        let gone = async {
            match self.running.get_mut(&id) {
                Some(child) => child.wait().await.map(|status| status.to_string()),
                None => Ok("it was not started".to_owned()),
            }
        };
        tokio::select! {
            served = Ready::wait(&ready, PATIENCE) => match served {
                Some(ready) => {
                    self.announced.insert(id, ready);
                    Ok(())
                }
                None => Err(Failure::new(format!("coordinator c{id} does not serve: {}", log()))),
            },
            status = gone => Err(Failure::new(format!("coordinator c{id} ended ({}): {}", status?, log()))),
        }
    }

    /// Addresses for agents and operators, without added delay.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.addresses.values().map(ToString::to_string).collect()
    }

    /// The address of a service on each coordinator, by the coordinator's id.
    pub(super) fn serving(&self, service: &str) -> BTreeMap<u64, SocketAddr> {
        let all = self.announced.iter();
        all.filter_map(|(id, ready)| Some((*id, *ready.addresses.get(service)?))).collect()
    }

    pub(super) fn memory(&self) -> Memory {
        let mut memory = Memory::default();
        for pid in self.running.values().filter_map(Child::id) {
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"));
            let status = status.unwrap_or_default();
            let field = |name: &str| {
                let line = status.lines().find_map(|line| line.strip_prefix(name));
                let kib =
                    line.and_then(|l| l.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
                kib.unwrap_or(0) << 10
            };
            memory.resident += field("VmRSS:");
            memory.peak = memory.peak.max(field("VmHWM:"));
        }
        memory
    }

    /// Kills a coordinator without an orderly stop.
    pub(super) async fn kill(&mut self, id: u64) -> Result<(), Failure> {
        match self.running.remove(&id) {
            Some(mut child) => Ok(child.kill().await?),
            None => Err(Failure::new(format!("coordinator c{id} does not run"))),
        }
    }

    pub(super) async fn stop(mut self) -> Result<(), Failure> {
        self.lifelines.clear();
        for (id, mut child) in std::mem::take(&mut self.running) {
            if tokio::time::timeout(PATIENCE, child.wait()).await.is_err() {
                return Err(Failure::new(format!("coordinator c{id} does not leave")));
            }
        }
        Ok(())
    }
}

fn table<const N: usize>(entries: [(&str, Value); N]) -> Table {
    entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect()
}

fn text(value: impl ToString) -> Value {
    Value::String(value.to_string())
}

fn path(value: &Path) -> Value {
    text(value.display())
}

fn int(value: u64) -> Value {
    Value::Integer(i64::try_from(value).unwrap_or(i64::MAX))
}
