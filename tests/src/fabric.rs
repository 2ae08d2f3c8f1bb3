//! A complete fabric of real processes in a temporary folder.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use outrider_lab::{CreateVm, DiskSource, GuestWrite, LabControl, VmState};
use outrider_process::identity::ca::FabricCa;
use outrider_process::net::ports;
use outrider_process::secret::kek::KeyEncryptionKey;
use outrider_proto::role::Role;
use outrider_proto::time::DAY;
use tempfile::TempDir;

use crate::binary::Program;
use crate::config::{ConfigWriter, REALM};
use crate::eventually;
use crate::http;
use crate::operator::Operator;
use crate::plan::Plan;
use crate::process::Process;

/// One MiB in bytes.
pub const MIB: u64 = 1 << 20;

/// A running fabric, with an operator and the control of its simulated cluster.
pub struct Fabric {
    /// Coordinators `c1`, `c2`, ..., in the order of their ids.
    pub coordinators: Vec<Process>,
    /// Storage nodes `s1`, `s2`, ...
    pub storage: Vec<Process>,
    /// Agents, in the order of the plan's hosts.
    pub agents: Vec<Process>,
    /// The process of the simulated cluster.
    pub lab_process: Process,
    /// Control of the simulated cluster.
    pub lab: LabControl,
    /// The fabric's operator.
    pub operator: Operator,
    /// The fabric's CA.
    pub ca: FabricCa,
    /// Addresses of the coordinators.
    pub addresses: Vec<String>,
    /// The plan from which the fabric was started.
    pub plan: Plan,
    // Must be dropped last, after the processes have ended.
    folder: TestFolder,
}

/// A temporary folder. It is kept if the test fails and `OUTRIDER_TEST_KEEP` is set.
#[derive(Debug)]
pub(crate) struct TestFolder(Option<TempDir>);

impl TestFolder {
    pub(crate) fn new(dir: TempDir) -> Self {
        Self(Some(dir))
    }

    /// Prevents the folder's removal, and returns its path.
    pub(crate) fn keep(mut self) -> PathBuf {
        self.0.take().expect("gone only in drop").keep()
    }

    pub(crate) fn path(&self) -> &Path {
        self.0.as_ref().expect("gone only in drop").path()
    }
}

impl Drop for TestFolder {
    fn drop(&mut self) {
        let keep = std::thread::panicking() && std::env::var_os("OUTRIDER_TEST_KEEP").is_some();
        if let Some(dir) = self.0.take().filter(|_| keep) {
            eprintln!("kept {}", dir.keep().display());
        }
    }
}

/// The coordinators, storage nodes and operator of a fabric, without its hosts.
pub(crate) struct FabricCore {
    pub(crate) coordinators: Vec<Process>,
    pub(crate) storage: Vec<Process>,
    pub(crate) operator: Operator,
    pub(crate) ca: FabricCa,
    pub(crate) addresses: Vec<String>,
    // Must be dropped last, after the processes have ended.
    pub(crate) folder: TestFolder,
}

impl FabricCore {
    /// Starts the processes, and issues identities for the plan's hosts.
    pub(crate) async fn start(plan: &Plan) -> Self {
        let dir = tempfile::Builder::new().prefix("outrider-").tempdir().expect("a folder");
        Self::start_in(plan, dir, &uuid::Uuid::new_v4().to_string(), KeyEncryptionKey::generate())
            .await
    }

    /// Like [`Self::start`], in a folder that may hold data of this fabric. The CA is always new.
    async fn start_in(plan: &Plan, dir: TempDir, fabric: &str, kek: KeyEncryptionKey) -> Self {
        let ca = FabricCa::create(fabric).expect("a fabric");
        outrider_process::io::fs::write_private(&dir.path().join("kek"), kek.to_text().expose())
            .expect("the folder is writable");
        let names = |prefix: &str, count: usize| -> Vec<String> {
            (1..=count).map(|i| format!("{prefix}{i}")).collect()
        };
        let members = [
            (Role::Coordinator, names("c", plan.coordinators)),
            (Role::Storage, names("s", plan.storage)),
            (Role::Node, plan.hosts.clone()),
            (Role::Operator, vec!["op".to_owned()]),
        ];
        for (role, names) in members {
            for name in names {
                let place = identity_dir(dir.path(), role, &name);
                ca.issue(role, &name, DAY).expect("issued").save(&place).expect("saved");
            }
        }
        let enrolment = ca.enrolment(&kek).expect("an enrolment CA");
        for name in names("c", plan.coordinators) {
            let place = identity_dir(dir.path(), Role::Coordinator, &name);
            enrolment.save(&place).expect("saved");
        }
        let (coordinators, addresses) = start_coordinators(plan, ca.fabric(), dir.path()).await;
        let ground = ConfigWriter {
            plan,
            fabric: ca.fabric(),
            dir: dir.path(),
            coordinators: &addresses,
            realm: REALM,
        };
        let mut storage: Vec<Process> = names("s", plan.storage)
            .iter()
            .map(|name| {
                let config = ground.storage(name);
                Process::start_with(plan.program(), "storage", name, dir.path(), &config)
            })
            .collect();
        for process in &mut storage {
            process.ready().await;
        }
        let identity = identity_dir(dir.path(), Role::Operator, "op");
        let mut operator = Operator::new(addresses.clone(), identity);
        if plan.earlier {
            operator = operator.upgrading_from(Program::earlier());
        }
        Self { coordinators, storage, operator, ca, addresses, folder: TestFolder(Some(dir)) }
    }

    /// The shared properties of the configuration files.
    pub(crate) fn ground<'a>(&'a self, plan: &'a Plan) -> ConfigWriter<'a> {
        let fabric = self.ca.fabric();
        ConfigWriter { plan, fabric, dir: self.dir(), coordinators: &self.addresses, realm: REALM }
    }

    /// The fabric's folder.
    pub(crate) fn dir(&self) -> &Path {
        self.folder.path()
    }
}

/// Waits until every host and every storage node is up and the layout exists.
pub(crate) async fn settled(operator: &Operator, plan: &Plan) {
    let hosts = plan.hosts.len();
    eventually("all hosts and storage nodes are up", async || {
        let status = operator.status().await.map_err(|e| e.to_string())?;
        let online = status.storage.iter().filter(|s| s.online);
        let (up, online) = (status.hosts_up as usize, online.count());
        let layout = status.layout.is_some_and(|l| l.pg_count > 0);
        if up == hosts && online == plan.storage && layout {
            return Ok(());
        }
        Err(format!(
            "{up} of {hosts} hosts, {online} of {} storage nodes, layout: {layout}",
            plan.storage
        ))
    })
    .await;
}

impl Fabric {
    /// Starts all processes, and waits until all hosts are up and the layout exists.
    pub async fn start(plan: Plan) -> Self {
        Self::around(FabricCore::start(&plan).await, plan).await
    }

    /// Starts a fabric whose data folders are in `dir`, with new certificates and addresses.
    pub async fn reopen(plan: Plan, dir: TempDir, fabric: &str, kek: KeyEncryptionKey) -> Self {
        Self::around(FabricCore::start_in(&plan, dir, fabric, kek).await, plan).await
    }

    async fn around(core: FabricCore, plan: Plan) -> Self {
        let ground = core.ground(&plan);
        let mut lab_process = Process::start("lab", "cluster", core.dir(), &ground.lab());
        let lab_address = only_address(&mut lab_process).await;
        let lab = LabControl::connect(lab_address).await.expect("the lab answers");
        let mut agents: Vec<Process> = plan
            .hosts
            .iter()
            .map(|h| {
                let windows = plan.windows_hosts.contains(h);
                let program = if windows { Program::windows() } else { Some(plan.program()) };
                let program = program.expect("OUTRIDER_WINDOWS_EXE names it");
                Process::start_with(program, "node", h, core.dir(), &ground.node(h, lab_address))
            })
            .collect();
        for process in &mut agents {
            process.ready().await;
        }
        let FabricCore { coordinators, storage, operator, ca, addresses, folder } = core;
        let fabric = Self {
            coordinators,
            storage,
            agents,
            lab_process,
            lab,
            operator,
            ca,
            addresses,
            plan,
            folder,
        };
        fabric.settled().await;
        fabric
    }

    /// Starts the agent of an unmanned host, with the identity that is stored for it.
    pub async fn start_agent(&mut self, host: &str) {
        let lab = only_address(&mut self.lab_process).await;
        let dir = self.folder.path();
        let ground = ConfigWriter {
            plan: &self.plan,
            fabric: self.ca.fabric(),
            dir,
            coordinators: &self.addresses,
            realm: REALM,
        };
        let agent = Process::start("node", host, dir, &ground.node(host, lab));
        self.agents.push(agent);
        self.plan.unmanned.retain(|name| name != host);
        self.plan.hosts.push(host.to_owned());
        self.settled().await;
    }

    /// Kills the agent on a host, and starts it again with other [`Plan::node_settings`]. Returns when
    /// it has attached to the leader.
    pub async fn restart_agent_with(&mut self, host: &str, settings: &str) {
        settings.clone_into(&mut self.plan.node_settings);
        let lab = only_address(&mut self.lab_process).await;
        let ground = ConfigWriter {
            plan: &self.plan,
            fabric: self.ca.fabric(),
            dir: self.folder.path(),
            coordinators: &self.addresses,
            realm: REALM,
        };
        let config = ground.node(host, lab);

        self.agent(host).restart_with(&config);
        self.agent(host).ready().await;
        self.operator.host_is(host, "up").await;
    }

    /// Starts an additional, empty storage node and returns its name.
    pub async fn add_storage(&mut self) -> String {
        self.plan.storage += 1;
        let name = format!("s{}", self.plan.storage);
        let dir = self.folder.path();
        let place = identity_dir(dir, Role::Storage, &name);
        self.ca.issue(Role::Storage, &name, DAY).expect("issued").save(&place).expect("saved");
        let ground = ConfigWriter {
            plan: &self.plan,
            fabric: self.ca.fabric(),
            dir,
            coordinators: &self.addresses,
            realm: REALM,
        };
        let mut process = Process::start("storage", &name, dir, &ground.storage(&name));
        process.ready().await;
        self.storage.push(process);
        self.settled().await;
        name
    }

    /// Waits until every host and every storage node is up and the layout exists.
    pub async fn settled(&self) {
        settled(&self.operator, &self.plan).await;
    }

    /// The fabric's folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// Data folder of a storage node.
    #[must_use]
    pub fn storage_dir(&self, place: usize) -> PathBuf {
        self.dir().join(format!("storage-{}", self.storage[place].name()))
    }

    /// Folder of an identity.
    #[must_use]
    pub fn identity(&self, role: Role, name: &str) -> PathBuf {
        identity_dir(self.dir(), role, name)
    }

    /// The agent on a host.
    pub fn agent(&mut self, host: &str) -> &mut Process {
        self.agents.iter_mut().find(|a| a.name() == host).expect("a host of the plan")
    }

    /// The first host other than `host`.
    #[must_use]
    pub fn other_host(&self, host: &str) -> String {
        self.plan.hosts.iter().find(|h| *h != host).expect("two hosts").clone()
    }

    /// Creates a running VM with one dynamic disk, half of it written, and waits until the
    /// coordinators list it.
    pub async fn vm(&self, name: &str, host: &str, size: u64) -> VmState {
        self.vm_with(name, host, vec![DiskSource::Empty { size, block_size: 1 << 20 }]).await
    }

    /// Creates a running VM with these disks, half of the first one written, and waits until the
    /// coordinators list it.
    pub async fn vm_with(&self, name: &str, host: &str, disks: Vec<DiskSource>) -> VmState {
        let made = self.lab.create_vm(CreateVm::new(name, host, "Volume1", disks)).await;
        let made = made.expect("the VM is made");
        let half = made.disks[0].size / 2;
        self.lab.guest_write(GuestWrite::at(name, 0, 0, half, 1)).await.expect("written");
        eventually("the VM is known", async || {
            self.operator.vm(name).await.map(|_| ()).map_err(|e| e.to_string())
        })
        .await;
        made
    }

    /// The VM's state in the simulated cluster.
    pub async fn seen(&self, vm: &str) -> VmState {
        self.lab.vm(vm).await.expect("the VM is there")
    }

    /// Lets the guest write `bytes` at scattered places.
    pub async fn write(&self, vm: &str, bytes: u64, seed: u64) {
        self.lab.guest_write(GuestWrite::scattered(vm, bytes, seed)).await.expect("written");
    }
}

/// Folder of a member's identity in a fabric's folder.
#[must_use]
pub fn identity_dir(dir: &Path, role: Role, name: &str) -> PathBuf {
    dir.join("identities").join(format!("{}-{name}", role.as_str()))
}

/// Waits until a process with a single address serves requests, and returns that address.
pub(crate) async fn only_address(process: &mut Process) -> SocketAddr {
    let ready = process.ready().await;
    *ready.addresses.values().next().expect("it listens")
}

/// Waits until each coordinator has heard from the others. From then on the fabric survives the
/// loss of one.
async fn take_part(coordinators: &mut [Process]) {
    for process in coordinators {
        let address = process.observability().await;
        eventually("the coordinator takes part", async || match http::ask(address, "/readyz") {
            (200, _) => Ok(()),
            (_, why) => Err(why),
        })
        .await;
    }
}

/// Starts the coordinators. They need each other's ports in their configuration, so ports are first
/// reserved and then released. If another process takes one of them, all coordinators start again
/// with other ports.
async fn start_coordinators(plan: &Plan, fabric: &str, dir: &Path) -> (Vec<Process>, Vec<String>) {
    let mut reason = String::new();
    for _ in 0..5 {
        let unused = |_| ports::unused(plan.address).expect("a port").to_string();
        let addresses: Vec<String> = (0..plan.coordinators).map(unused).collect();
        let ground = ConfigWriter { plan, fabric, dir, coordinators: &addresses, realm: REALM };
        let mut started: Vec<Process> = (0..plan.coordinators)
            .map(|place| {
                let config = ground.coordinator(place);
                let name = format!("c{}", place + 1);
                Process::start_with(plan.program(), "coordinator", &name, dir, &config)
            })
            .collect();
        let mut failed = None;
        for process in &mut started {
            failed = failed.or(process.try_ready().await.err());
        }
        match failed {
            None => {
                take_part(&mut started).await;
                return (started, addresses);
            }
            Some(why) if why.contains("already in use") => reason = why,
            Some(why) => panic!("{why}"),
        }
        drop(started);
        for place in 1..=plan.coordinators {
            let _ = std::fs::remove_dir_all(dir.join(format!("coordinator-c{place}")));
        }
    }
    panic!("no free ports for coordinators: {reason}")
}

/// A loopback address for a process that is about to start.
#[must_use]
pub fn free_address() -> SocketAddr {
    ports::unused(Ipv4Addr::LOCALHOST.into()).expect("a port")
}
