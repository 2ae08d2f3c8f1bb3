//! A fabric with real VMs: QEMU replaces the simulated cluster. Agents, coordinators and storage
//! nodes are the same.

use std::path::{Path, PathBuf};

use outrider_api as api;
use outrider_api::BackupKind;
use outrider_qemulab::{
    Cluster, Disk, Format, Installation, JournalCheck, Machine, Network, NewVm, Shape, image,
};

use tokio::sync::{Semaphore, SemaphorePermit};

use crate::Plan;
use crate::binary::Program;
use crate::config::QemuHost;
use crate::eventually;
use crate::fabric::{FabricCore, MIB, TestFolder, settled};
use crate::operator::Operator;
use crate::process::Process;

/// A fabric over real VMs.
pub struct QemuFabric {
    /// The coordinators' processes.
    pub coordinators: Vec<Process>,
    /// The storage nodes' processes.
    pub storage: Vec<Process>,
    /// Agents, in the order of the plan's hosts.
    pub agents: Vec<Process>,
    /// The fabric's operator.
    pub operator: Operator,
    /// Hosts and VMs. They are dropped after the agents, which then have their VMs until the end.
    pub cluster: Cluster,
    /// The plan from which the fabric was started.
    pub plan: Plan,
    // Must be dropped last, after the processes have ended.
    folder: TestFolder,
    _turn: SemaphorePermit<'static>,
}

/// Maximum number of fabrics that a test process runs at the same time. Each emulated machine needs
/// a processor.
static FABRIC_PERMITS: Semaphore = Semaphore::const_new(2);

/// Copies of a VM's disks at one moment.
#[derive(Debug)]
pub struct DiskSnapshots(pub Vec<PathBuf>);

impl QemuFabric {
    /// Starts a backup and waits until it reads data.
    pub async fn in_the_middle(&self, vm: &str, kind: BackupKind) -> api::Job {
        let job = self.operator.backup(vm, kind).await;
        eventually("the backup is in its middle", async || {
            let now = self.operator.job(&job.job_id).await.map_err(|e| e.to_string())?;
            assert_eq!(now.ended_unix_ms, 0, "it was to last: {now:?}");
            let read = now.stats.unwrap_or_default().read_bytes;
            if read >= 4 * MIB { Ok(now) } else { Err(format!("{read} bytes read: {now:?}")) }
        })
        .await
    }

    /// Starts the fabric with each host in its own network namespace. `None` if the test is to
    /// return: see [`outrider_prerequisites::in_network_namespace`].
    pub async fn start_apart(more: &str) -> Option<Self> {
        let installation = Installation::for_test()?;
        let turn = FABRIC_PERMITS.acquire().await.expect("never closed");
        if !outrider_prerequisites::in_network_namespace() {
            return None;
        }
        drop(turn);
        let plan = Plan::default();
        let hosts: Vec<&str> = plan.hosts.iter().map(String::as_str).collect();
        let network = Network::new(&hosts).expect("a network");
        let plan = Plan { address: network.outside, ..plan };
        Some(Self::start_on(plan, &installation, more, Some(network)).await)
    }

    /// Starts the fabric. `more` contains additional settings of `[qemu]` for every agent.
    pub async fn start(plan: Plan, installation: &Installation, more: &str) -> Self {
        Self::start_on(plan, installation, more, None).await
    }

    async fn start_on(
        plan: Plan,
        installation: &Installation,
        more: &str,
        network: Option<Network>,
    ) -> Self {
        let turn = FABRIC_PERMITS.acquire().await.expect("never closed");
        let core = FabricCore::start(&plan).await;
        let hosts: Vec<&str> = plan.hosts.iter().map(String::as_str).collect();
        let cluster =
            Cluster::joined(core.dir(), &hosts, installation, network).await.expect("a cluster");
        println!("{}, {}", installation.version, cluster.accelerator());
        let images = cluster.shared().join("restored");
        std::fs::create_dir_all(&images).expect("a folder");
        let ground = core.ground(&plan);
        let mut agents: Vec<Process> = hosts
            .iter()
            .map(|host| {
                let sockets = &cluster.places(host).expect("a host").sockets;
                let real = QemuHost { sockets, images: &images, more };
                let config = ground.node_with_qemu(host, &real);
                let runner = cluster.network().map(|n| n.on(host).expect("a host"));
                let program = Program::native().behind(runner.unwrap_or_default());
                Process::start_with(program, "node", host, core.dir(), &config)
            })
            .collect();
        for agent in &mut agents {
            agent.ready().await;
        }
        let FabricCore { coordinators, storage, operator, folder, .. } = core;
        settled(&operator, &plan).await;
        Self { coordinators, storage, agents, operator, cluster, plan, folder, _turn: turn }
    }

    /// The fabric's folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.folder.path()
    }

    /// The agent on a host.
    pub fn agent(&mut self, host: &str) -> &mut Process {
        self.agents.iter_mut().find(|a| a.name() == host).expect("a host of the plan")
    }

    /// Creates a running VM with a qcow2 and a raw disk of odd sizes, and waits until the
    /// coordinators list it. It has no guest agent, because freezing a file system writes to it.
    /// Only the disks of an undisturbed guest can be compared byte by byte.
    pub async fn vm(&mut self, name: &str, host: &str, shape: Shape) {
        self.vm_with(NewVm {
            name: name.to_owned(),
            host: host.to_owned(),
            disks: vec![(48 * MIB + 1536, Format::Qcow2), (33 * MIB + 512, Format::Raw)],
            shape,
            agent: false,
        })
        .await;
    }

    /// Creates a running VM, and waits until the coordinators list it.
    pub async fn vm_with(&mut self, new: NewVm) {
        let (name, host) = (new.name.clone(), new.host.clone());
        self.cluster.create(new).await.expect("it boots");
        self.known(&name, &host).await;
    }

    /// Waits until the coordinators report that the VM is on this host.
    pub async fn known(&self, name: &str, host: &str) {
        self.operator.placed_on(name, host).await;
    }

    /// Copies the current content of a VM's disks. Its guest must not be writing.
    pub async fn truth(&mut self, name: &str) -> DiskSnapshots {
        let folder = self.dir().join("truth");
        std::fs::create_dir_all(&folder).expect("a folder");
        let taken = std::fs::read_dir(&folder).expect("a folder").count();
        let vm = self.cluster.vm(name).expect("it runs");
        vm.flush().await.expect("flushed");
        let machine = vm.machine.clone();
        let copy = |(number, disk): (usize, &Disk)| {
            let to = folder.join(format!("{name}-{taken}-{number}"));
            image::snapshot(&disk.path, disk.format, &to).expect("copied");
            to
        };
        DiskSnapshots(machine.disks.iter().enumerate().map(copy).collect())
    }

    /// Backs up a VM whose guest does not write. Returns the recovery point and the bytes of its
    /// checkpoint.
    pub async fn backed_up_at_rest(
        &mut self,
        name: &str,
        kind: BackupKind,
    ) -> (api::RecoveryPoint, DiskSnapshots) {
        // Also flushes what the boot left in memory.
        self.cluster.vm(name).expect("it runs").guest.stop().await.expect("it stops");
        let before = self.truth(name).await;
        let point = self.operator.backed_up(name, kind).await;
        let after = self.truth(name).await;
        // If nothing was written in between, both copies equal the checkpoint.
        for (a, b) in before.0.iter().zip(&after.0) {
            let differs = image::compare((a, Format::Raw), (b, Format::Raw)).expect("compared");
            assert_eq!(differs, None, "the guest was to be at rest");
        }
        (point, after)
    }

    /// Restores a point as a new VM on a host, starts it if `start` is set, and returns its
    /// definition.
    pub async fn restored(&self, point: &api::RecoveryPoint, host: &str, start: bool) -> Machine {
        let name = format!("restored-{}", &point.point_id[..8]);
        let request = api::RestoreRequest {
            point_id: point.point_id.clone(),
            to_host: host.to_owned(),
            name: name.clone(),
            power_on: start,
            ..Default::default()
        };
        let job = self.operator.restore(request).await.expect("the restore starts");
        let job = self.operator.ended(&job.job_id).await;
        assert!(job.state.starts_with("completed") && job.error_code.is_empty(), "{job:?}");
        let sockets = &self.cluster.places(host).expect("a host").sockets;
        let definition = std::fs::read(sockets.join(format!("{name}.json"))).expect("defined");
        let definition: serde_json::Value = serde_json::from_slice(&definition).expect("JSON");
        let disk = |d: &serde_json::Value| Disk {
            path: d["path"].as_str().expect("a path").into(),
            format: if d["format"] == "qcow2" { Format::Qcow2 } else { Format::Raw },
        };
        let disks = definition["disks"].as_array().expect("disks").iter().map(disk).collect();
        let guid = definition["uuid"].as_str().and_then(|u| u.parse().ok()).expect("a UUID");
        let (shape, agent) = (Shape::Blockdev, true);
        Machine { name, guid, disks, shape, agent, memory: 192, idle: 0 }
    }

    /// Restores a point as a VM that stays off, and compares its disks with the checkpoint.
    pub async fn assert_restores_exactly(
        &self,
        point: &api::RecoveryPoint,
        truth: &DiskSnapshots,
        host: &str,
    ) {
        let machine = self.restored(point, host, false).await;
        assert_eq!(machine.disks.len(), truth.0.len(), "{machine:?}");
        for (disk, truth) in machine.disks.iter().zip(&truth.0) {
            let pair = ((disk.path.as_path(), disk.format), (truth.as_path(), Format::Raw));
            let differs = image::compare(pair.0, pair.1).expect("compared");
            assert_eq!(differs, None, "{}", disk.path.display());
            std::fs::remove_file(&disk.path).expect("removed");
        }
        let sockets = &self.cluster.places(host).expect("a host").sockets;
        std::fs::remove_file(sockets.join(format!("{}.json", machine.name))).expect("removed");
    }

    /// Restores a point as a new VM, checks its file systems with `e2fsck`, and boots it. Returns
    /// what its guest reports about its journal. The VM is removed afterwards.
    pub async fn boots(
        &mut self,
        point: &api::RecoveryPoint,
        host: &str,
    ) -> (Vec<String>, JournalCheck) {
        let sound = self.restored(point, host, false).await;
        for disk in &sound.disks {
            let scratch = self.dir().join("fsck");
            let unsound = image::check_file_system(&disk.path, disk.format, &scratch);
            assert_eq!(unsound.expect("checked"), None, "{}", disk.path.display());
        }
        // The agent starts the VM from the definition that it has written, so the product's own
        // path is tested.
        self.forget(&sound, host);
        let machine = self.restored(point, host, true).await;
        let console = self.cluster.places(host).expect("a host").console(&machine.name);
        let vm = self.cluster.adopt(machine.clone(), host).await.expect("it runs");
        let ready = vm.guest.ready().await.unwrap_or_else(|error| {
            panic!("{error}; its console shows {:?}", std::fs::read_to_string(console))
        });
        let verdict = vm.guest.verified().await.expect("it checks its journal");
        self.cluster.kill(&machine.name).expect("it runs");
        self.forget(&machine, host);
        (ready.file_systems, verdict)
    }

    fn forget(&self, machine: &Machine, host: &str) {
        let sockets = &self.cluster.places(host).expect("a host").sockets;
        std::fs::remove_file(sockets.join(format!("{}.json", machine.name))).expect("removed");
        for disk in &machine.disks {
            std::fs::remove_file(&disk.path).expect("removed");
        }
    }

    /// Asserts that backups have left nothing in a VM's QEMU except one recording bitmap per disk,
    /// which belongs to the bound reference point. No cleanup task may be open, and no scratch file
    /// may exist.
    pub async fn assert_clean(&mut self, name: &str) {
        let known = self.operator.vm(name).await.expect("the VM is known");
        let bound = known.bound_reference_point.to_lowercase().replace('-', "");
        let disks = self.cluster.vm(name).expect("it runs").machine.disks.len();
        let left = self.cluster.leftovers(name, "").await.expect("asked");
        assert_eq!(left.len(), disks, "one bitmap a disk and nothing else: {left:?}");
        for line in &left {
            let good = line.starts_with("bitmap outrider-") && !line.ends_with("inconsistent");
            assert!(good, "{left:?}");
            let id = line.split(' ').nth(1).and_then(|n| n.rsplit('-').next()).unwrap_or_default();
            assert!(bound.contains(id), "bound is {bound:?}, QEMU has {left:?}");
        }
        eventually("no cleanup task is open", async || {
            let status = self.operator.status().await.map_err(|e| e.to_string())?;
            match status.open_duties {
                0 => Ok(()),
                n => Err(format!("{n} open cleanup tasks")),
            }
        })
        .await;
    }
}
