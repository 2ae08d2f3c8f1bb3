//! A whole fabric on loopback whose members are processes of this program, for the demo and the
//! benchmarks.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_client::Operator;
use outrider_process::identity::Identity;
use outrider_proto::role::Role;
use outrider_proto::source::{guest_name, guest_realm};
use outrider_setup::fabric::FabricDir;
use outrider_terminal::CommandError;
use tokio::time::Instant;
use toml::Table;

use crate::config::{FabricConfig, MemberConfig, table, text};
use crate::process::{Attachment, Process, ProcessSpec};

/// Name and subcommand of the simulated cluster's process.
pub const LAB: &str = "lab";
/// The folder that all hosts of the simulated cluster share.
pub const CSV: &str = "Volume1";
/// Timeout for operations that do not depend on the size of disks.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The storage node that can replace another.
pub const SPARE_NODE: &str = "spare";
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// The members of a fabric. Its tables add keys to their configuration files.
#[derive(Debug)]
pub struct FabricPlan {
    /// Name of the cluster.
    pub realm: &'static str,
    /// Name of the operator.
    pub operator: &'static str,
    /// Number of coordinators, and of storage nodes: `s1`, `s2`, ..., each in its own zone.
    pub replicas: u64,
    /// Whether to prepare [`FabricFiles::spare`].
    pub has_spare: bool,
    /// The hosts with their hypervisor's settings; `None` for the simulated cluster.
    pub hosts: Vec<(String, Option<Table>)>,
    /// The folder of [`CSV`].
    pub volume: PathBuf,
    /// For the simulated cluster.
    pub lab: Table,
    /// For each coordinator.
    pub coordinator: Table,
    /// For each storage node.
    pub storage: Table,
}

/// The written configuration files, and the addresses in them.
#[derive(Debug)]
pub struct FabricFiles {
    /// Addresses of the coordinators' API.
    pub coordinators: Vec<String>,
    /// Folder of the operator's identity.
    pub operator: PathBuf,
    /// The simulated cluster, which has to run before the agents.
    pub lab: MemberProcess,
    /// Where it listens.
    pub lab_address: SocketAddr,
    /// Coordinators, storage nodes and agents.
    pub members: Vec<MemberProcess>,
    /// One more storage node, [`SPARE_NODE`], which is not among them.
    pub spare: Option<MemberProcess>,
    /// Address of the console on the first coordinator.
    pub console: SocketAddr,
    /// Address for metrics and health of each member's process.
    pub watch: Vec<(String, SocketAddr)>,
}

/// A member of the fabric, or the simulated cluster.
#[derive(Debug, Clone)]
pub struct MemberProcess {
    /// Name of the process, which begins with its role. Its data is in `data/NAME`.
    pub name: String,
    /// Subcommand of the program.
    role: &'static str,
    config: PathBuf,
}

impl FabricPlan {
    /// Creates the fabric and writes a configuration file for every process below `dir`.
    pub fn write(self, dir: &Path) -> Result<FabricFiles, CommandError> {
        let count = self.replicas;
        self.write_with_coordinators(dir, count)
    }

    /// The same with another number of coordinators.
    pub fn write_with_coordinators(
        self,
        dir: &Path,
        count: u64,
    ) -> Result<FabricFiles, CommandError> {
        let fabric = FabricDir::create(&dir.join("fabric"))?;
        let unused = || outrider_process::net::ports::unused([127, 0, 0, 1].into());
        let conf = dir.join("conf");
        std::fs::create_dir_all(&conf)?;
        let write = |name: String, role, config: Table| {
            let file = conf.join(format!("{name}.toml"));
            std::fs::write(&file, config.to_string())?;
            Ok::<_, CommandError>(MemberProcess { name, role, config: file })
        };

        let (lab_address, console) = (unused()?, unused()?);
        let hosts: Vec<_> = self.hosts.iter().map(|(host, _)| text(host)).collect();
        let csv = table([("name", text(CSV)), ("path", text(self.volume.display()))]);
        let mut lab = table([
            ("listen", text(lab_address)),
            ("realm", text(self.realm)),
            ("hosts", hosts.into()),
            ("csvs", vec![csv].into()),
        ]);
        lab.extend(self.lab);
        let lab = write(LAB.to_owned(), LAB, lab)?;

        let coordinators = (0..count).map(|_| Ok(unused()?.to_string()));
        let coordinators = coordinators.collect::<Result<Vec<_>, CommandError>>()?;
        let shared = FabricConfig::new(fabric.id(), &coordinators);
        let (mut members, mut watch) = (Vec::new(), Vec::new());
        let mut add = |role, name: &str, config: &dyn Fn(&MemberConfig<'_>) -> Table| {
            let (command, process) = match role {
                Role::Coordinator => ("coordinator", name.to_owned()),
                Role::Storage => ("storage", storage_name(name)),
                _ => ("node", format!("node-{name}")),
            };
            let identity = fabric.issue(role, name, CERTIFICATE_LIFETIME)?;
            let (data, observability) = (dir.join("data").join(&process), unused()?);
            std::fs::create_dir_all(&data)?;
            watch.push((process.clone(), observability));
            let member = MemberConfig { name, identity: &identity, data: &data, observability };
            members.push(write(process, command, config(&member))?);
            Ok::<_, CommandError>(())
        };
        for id in 1..=count {
            let mut more = self.coordinator.clone();
            more.insert("zone".into(), text(format!("zone-s{id}")));
            let listen = if id == 1 { console } else { unused()? };
            more.insert("console".into(), table([("listen", text(listen))]).into());
            add(Role::Coordinator, &coordinator_name(id), &|member| {
                shared.coordinator(id, member, &fabric.kek_file(), more.clone())
            })?;
        }
        for node in (1..=self.replicas)
            .map(|id| format!("s{id}"))
            .chain(self.has_spare.then(|| SPARE_NODE.to_owned()))
        {
            let listen = unused()?;
            add(Role::Storage, &node, &|member| {
                shared.storage(member, listen, &format!("zone-{node}"), self.storage.clone())
            })?;
        }
        for (host, hypervisor) in self.hosts {
            let mut more = hypervisor.unwrap_or_else(|| {
                let lab = table([("address", text(lab_address))]);
                table([("hypervisor", text(LAB)), (LAB, lab.into())])
            });
            if cfg!(unix) {
                more.insert("socket".into(), text(dir.join(format!("{host}.sock")).display()));
            }
            add(Role::Node, &host, &|member| shared.node(member, self.realm, more.clone()))?;
        }
        let operator = fabric.issue(Role::Operator, self.operator, CERTIFICATE_LIFETIME)?;
        let spare = members.extract_if(.., |it| it.name == storage_name(SPARE_NODE)).next();
        Ok(FabricFiles { coordinators, operator, lab, lab_address, members, spare, console, watch })
    }
}

impl FabricFiles {
    /// A connection to the fabric as its operator.
    pub fn connect(&self) -> Result<Operator, CommandError> {
        let identity = Arc::new(Identity::load(&self.operator)?);
        Ok(Operator::new(self.coordinators.clone(), identity, Duration::from_secs(30)))
    }

    /// Configures a guest that backs up no volume of this machine. Its socket is `NAME.sock`.
    pub fn guest(
        &self,
        dir: &Path,
        name: &str,
        mut more: Table,
    ) -> Result<MemberProcess, CommandError> {
        let (fabric, host) = (FabricDir::open(&dir.join("fabric"))?, guest_name(None, name));
        more.extend(table([
            ("hypervisor", text("none")),
            ("machine", table([("volumes", Vec::<String>::new())]).into()),
            ("socket", text(dir.join(format!("{name}.sock")).display())),
        ]));
        let name = format!("node-{name}");
        let member = MemberConfig {
            name: &host,
            identity: &fabric.issue(Role::Node, &host, CERTIFICATE_LIFETIME)?,
            data: &dir.join("data").join(&name),
            observability: outrider_process::net::ports::unused([127, 0, 0, 1].into())?,
        };
        std::fs::create_dir_all(member.data)?;
        let shared = FabricConfig::new(fabric.id(), &self.coordinators);
        let config = dir.join("conf").join(format!("{name}.toml"));
        std::fs::write(&config, shared.node(&member, &guest_realm(&host), more).to_string())?;
        Ok(MemberProcess { name, role: "node", config })
    }

    /// Waits until the fabric has its layout, and knows all its members and this number of VMs.
    pub async fn discovered(
        &self,
        operator: &Operator,
        vms: usize,
    ) -> Result<api::FabricStatus, CommandError> {
        let count = |role| self.members.iter().filter(|member| member.role == role).count();
        wait_until("all storage nodes, hosts and VMs are discovered", WAIT_TIMEOUT, async || {
            let status = operator.status().await?;
            let online = status.storage.iter().filter(|node| node.online).count();
            let (hosts, found) = (status.hosts_up as usize, status.vms as usize);
            let layout = status.layout.as_ref().is_some_and(|layout| layout.epoch > 0);
            let attached = online == count("storage") && hosts == count("node");
            Ok(match layout && attached && found >= vms {
                true => Ok(status),
                false => Err(format!(
                    "{online} storage nodes, {hosts} hosts, {found} VMs, layout {layout}"
                )),
            })
        })
        .await
    }
}

impl MemberProcess {
    /// Starts the process with its log in the folder `logs`, and does not wait for it.
    pub fn start(&self, logs: &Path, attachment: Attachment) -> Result<Process, CommandError> {
        Ok(Process::start(self.spec(logs, attachment)?)?)
    }

    /// How [`Self::start`] starts it.
    pub fn spec(&self, logs: &Path, attachment: Attachment) -> std::io::Result<ProcessSpec> {
        Ok(ProcessSpec {
            name: self.name.clone(),
            program: vec![std::env::current_exe()?],
            arguments: ProcessSpec::member_arguments(self.role, &self.config),
            log: logs.join(format!("{}.log", self.name)),
            attachment,
        })
    }
}

/// Name of a coordinator's process.
pub fn coordinator_name(id: impl std::fmt::Display) -> String {
    format!("coordinator-{id}")
}

/// Name of a storage node's process.
pub fn storage_name(node: &str) -> String {
    format!("storage-{node}")
}

/// Polls until the condition holds. Coordinators do not send an event for every condition.
pub async fn wait_until<T, F>(what: &str, timeout: Duration, ask: F) -> Result<T, CommandError>
where
    F: AsyncFn() -> Result<Result<T, String>, CommandError>,
{
    let deadline = Instant::now() + timeout;
    loop {
        let now = match ask().await {
            Ok(Ok(value)) => return Ok(value),
            Ok(Err(instead)) => instead,
            Err(failure) => failure.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(CommandError::new(format!(
                "timed out after {} s waiting until {what}",
                timeout.as_secs()
            ))
            .because(now));
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
