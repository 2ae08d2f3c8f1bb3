//! A fabric as users run it: coordinators, storage nodes and agents are processes, and an operator
//! requests the work. The hypervisor is the simulated cluster, without its delays and its copies of
//! checkpoints.

mod maintenance;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use outrider_api as api;
use outrider_cli_manage::job;
use outrider_client::{Follow, Operator};
use outrider_harness::config::{table, text};
use outrider_harness::fabric::{CSV, FabricFiles, FabricPlan, WAIT_TIMEOUT, storage_name};
use outrider_harness::process::{Attachment, Process};
use outrider_lab::{CreateVm, DiskSource, LabControl};
use outrider_settings::policy::PolicyChanges;
use outrider_terminal::CommandError;
use toml::toml;

use crate::cost::{CostMeter, WorkCost};
use crate::{files, http};

const REALM: &str = "bench";
pub(super) const GROUP: &str = "all";
/// The one whose replica is measured.
pub(super) const STORAGE_NODE: &str = "s1";
/// Interval at which the processes are checked for unexpected exits.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
pub(super) struct FabricSettings {
    /// Also the number of storage nodes.
    pub(super) replicas: u8,
    /// `None`: one for each replica.
    pub(super) coordinators: Option<u8>,
    pub(super) hosts: usize,
    pub(super) jobs_per_host: u32,
    /// In bytes; 0 selects the default.
    pub(super) chunk_size: u32,
    /// Whether the storage nodes are set up for hard disks.
    pub(super) hdd: bool,
    /// `None` selects the default for the disks.
    pub(super) patches: Option<bool>,
}

impl FabricSettings {
    /// One process of each role, and one job at a time.
    pub(super) const SMALLEST: Self = Self {
        replicas: 1,
        coordinators: None,
        hosts: 1,
        jobs_per_host: 1,
        chunk_size: 0,
        hdd: false,
        patches: None,
    };
}

/// Dropping it kills the processes, and then removes their files.
pub(super) struct BenchFabric {
    /// The simulated cluster comes first.
    pub(super) processes: Vec<Process>,
    dir: tempfile::TempDir,
    pub(super) configs: FabricFiles,
    /// The folder of the running restore.
    restore_target: Option<tempfile::TempDir>,
    pub(super) lab: Arc<LabControl>,
    pub(super) operator: Operator,
    /// Names of the VMs, in the order of their disks.
    pub(super) vms: Vec<String>,
    /// Number of restores so far, which keeps the names of restored VMs apart.
    restores: u32,
}

impl BenchFabric {
    /// Starts a fabric below `scratch`, with a VM for each of `disks`. These are VHDX files in the
    /// folder `volume`.
    pub(super) async fn start(
        scratch: &Path,
        volume: &Path,
        disks: &[PathBuf],
        settings: FabricSettings,
    ) -> Result<Self, CommandError> {
        Self::start_with(scratch, volume, disks, settings, None).await
    }

    /// Likewise. With a `device`, the agents have no hypervisor, and back that up.
    pub(super) async fn start_with(
        scratch: &Path,
        volume: &Path,
        disks: &[PathBuf],
        settings: FabricSettings,
        device: Option<&Path>,
    ) -> Result<Self, CommandError> {
        let source = device.map(|it| it.display().to_string()).map(|device| {
            toml! {
                hypervisor = "none"
                machine = { volumes = [device] }
            }
        });
        let FabricSettings {
            replicas,
            coordinators,
            hosts,
            jobs_per_host,
            chunk_size,
            hdd,
            patches,
        } = settings;
        let (dir, min_durable) = (files::temporary_in(scratch)?, replicas / 2 + 1);
        let host = |index: usize| format!("host-{}", index % hosts + 1);
        let truth =
            table([("dir", text(dir.path().join("truth").display())), ("disabled", true.into())]);
        let mut lab = toml! { delays = { job_ms = 0, merge_ms = 0 } };
        lab.insert("truth".into(), truth.into());
        let disk_type = if hdd { "hdd" } else { "ssd" };
        // No backups wait for the disk during maintenance.
        let mut storage = toml! {
            disk_type = disk_type
            limits = { compact_rate = "1 TiB", scrub_rate = "1 TiB", catch_up_rate = "1 TiB" }
        };
        storage.extend(patches.map(|patches| ("patches".into(), patches.into())));
        let plan = FabricPlan {
            realm: REALM,
            operator: "bench",
            replicas: replicas.into(),
            has_spare: true,
            hosts: (0..hosts).map(|index| (host(index), source.clone())).collect(),
            volume: volume.to_owned(),
            lab,
            coordinator: toml! {
                storage = { nodes = replicas, replicas = replicas, min_durable = min_durable }
                limits = { jobs_per_host = jobs_per_host }
                retention = { delete_delay = "0s", confirm_percent = 100 }
                state_backups = { look = "100ms" }
            },
            storage,
        };
        let configs =
            plan.write_with_coordinators(dir.path(), coordinators.unwrap_or(replicas).into())?;
        let mut processes = vec![configs.lab.start(dir.path(), Attachment::Supervised)?];
        processes[0].wait_ready(WAIT_TIMEOUT).await?;
        let lab = Arc::new(LabControl::connect(configs.lab_address).await?);
        let (mut vms, mut keys) = (Vec::new(), Vec::new());
        for (index, disk) in disks.iter().enumerate() {
            let name = disk.file_stem().unwrap_or_default().to_string_lossy();
            let new =
                CreateVm::new(&name, &host(index), CSV, vec![DiskSource::InPlace(disk.clone())]);
            let vm = lab.create_vm(new).await?;
            keys.push(format!("{REALM}/{}", vm.id));
            vms.push(vm.name);
        }
        if source.is_some() {
            vms.push(host(0));
            keys.push(host(0));
        }
        for member in &configs.members {
            processes.push(member.start(dir.path(), Attachment::Supervised)?);
        }
        for process in &mut processes {
            process.wait_ready(WAIT_TIMEOUT).await?;
        }
        let operator = configs.connect()?;
        configs.discovered(&operator, vms.len()).await?;
        // No guest writes during a backup. By default, jobs wait for each other unless the volume has
        // room for a share of each running one's disks.
        let policy = PolicyChanges {
            chunk_size: Some(chunk_size),
            checkpoint_space: Some(1 << 20),
            ..Default::default()
        };
        if !keys.is_empty() {
            operator.create_group(GROUP, keys, policy).await?;
        }
        Ok(Self { processes, dir, configs, restore_target: None, lab, operator, vms, restores: 0 })
    }

    /// Backs up the first `count` VMs at once. Returns the cost, and the statistics of each job.
    pub(super) async fn back_up(
        &mut self,
        count: usize,
    ) -> Result<(WorkCost, Vec<api::BackupStats>), CommandError> {
        let request = |vm: &str, group: &str| {
            let (vm, group) = (vm.to_owned(), group.to_owned());
            self.operator.run_backup(api::BackupRequest { vm, group, ..Default::default() })
        };
        let requests: Vec<_> = match count == self.vms.len() {
            true => vec![request("", GROUP)],
            false => self.vms[..count].iter().map(|vm| request(vm, "")).collect(),
        };
        let meter = self.meter();
        let jobs = try_join_all(requests).await?.concat();
        if jobs.len() != count {
            return Err(CommandError::new(format!("{} of {count} backups started", jobs.len())));
        }
        let (jobs, durable) = self.finish(&jobs).await?;
        Ok((meter.stop(durable), jobs.iter().filter_map(|job| job.stats).collect()))
    }

    /// Restores the first VMs at once into a temporary folder below `target`, with nothing of
    /// storage in the page cache. Then compares them with `originals`, and removes them.
    pub(super) async fn restore(
        &mut self,
        target: &Path,
        originals: &[PathBuf],
    ) -> Result<(WorkCost, Vec<api::BackupStats>), CommandError> {
        let target = self.restore_target.insert(files::temporary_in(target)?).path().to_owned();
        self.restores += 1;
        let names = self.vms[..originals.len()].iter();
        let names: Vec<_> = names.map(|vm| format!("{vm}-restored-{}", self.restores)).collect();
        files::forget(&self.segments())?;
        let meter = self.meter();
        let requests = self.vms.iter().zip(&names).map(|(vm, name)| {
            self.operator.restore(api::RestoreRequest {
                vm: vm.clone(),
                name: name.clone(),
                folder: target.join(name).display().to_string(),
                ..Default::default()
            })
        });
        let jobs = try_join_all(requests).await?;
        let (jobs, _) = self.finish(&jobs).await?;
        files::sync(&target)?;
        let cost = meter.stop(Instant::now());
        for (name, original) in names.iter().zip(originals) {
            let vm = self.lab.vm(name).await?;
            let disk = vm.disks.first().and_then(|disk| disk.chain.last());
            files::compare(
                original,
                disk.ok_or_else(|| CommandError::new(format!("{name} has no disk")))?,
            )?;
            self.lab.delete_vm(name).await?;
        }
        self.restore_target = None;
        Ok((cost, jobs.iter().filter_map(|job| job.stats).collect()))
    }

    /// Puts all VMs back to their newest points at once, with nothing of storage in the page cache.
    /// Returns the seconds until the last job has ended.
    pub(super) async fn put_back(
        &mut self,
        start: impl AsyncFn(&Operator, String) -> Result<api::Job, CommandError>,
    ) -> Result<f64, CommandError> {
        files::forget(&self.segments())?;
        let began = Instant::now();

        let requests = self.vms.iter().map(|vm| start(&self.operator, vm.clone()));
        let jobs = try_join_all(requests).await?;
        self.finish(&jobs).await?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Bytes that the agents have passed to write calls so far. 0 where the system does not report it.
    pub(super) fn written_by_agents(&self) -> u64 {
        let agents = self.processes.iter().filter(|process| process.spec.name.starts_with("node"));

        agents.filter_map(|agent| io_counter(agent.id()?, "wchar: ")).sum()
    }

    /// Of the first agent.
    pub(super) fn socket(&self) -> PathBuf {
        self.dir.path().join("host-1.sock")
    }

    pub(super) fn meter(&self) -> CostMeter {
        CostMeter::start(&self.processes)
    }

    /// Bytes of one replica.
    pub(super) fn stored_bytes(&self) -> u64 {
        files::size_of(&self.segments())
    }

    /// Bytes that the first storage node has read and written so far. Its own metrics lag by seconds.
    pub(super) fn file_bytes(&self) -> [u64; 2] {
        let node = self.processes.iter().find(|p| p.spec.name == storage_name(STORAGE_NODE));
        ["rchar: ", "wchar: "]
            .map(|name| node.and_then(|it| io_counter(it.id()?, name)).unwrap_or(0))
    }

    /// That node's reads so far that did not continue the previous one.
    pub(super) async fn seeks(&self) -> Result<Option<f64>, CommandError> {
        match self.configs.watch.iter().find(|(name, _)| *name == storage_name(STORAGE_NODE)) {
            Some((_, address)) => http::metric(*address, "outrider_storage_read_seeks_total").await,
            None => Ok(None),
        }
    }

    /// Stops the fabric. The disks of its VMs are closed, so that another fabric can use them.
    pub(super) async fn stop(mut self) -> Result<(), CommandError> {
        self.processes.truncate(1);
        Ok(self.processes[0].stop(WAIT_TIMEOUT).await.map(drop)?)
    }

    /// The folder with the chunks of one replica.
    pub(super) fn segments(&self) -> PathBuf {
        self.dir.path().join("data").join(storage_name(STORAGE_NODE)).join("segments")
    }

    /// Waits until the jobs have succeeded. Also returns when the data of the last one was safe.
    async fn finish(
        &mut self,
        jobs: &[api::Job],
    ) -> Result<(Vec<api::Job>, Instant), CommandError> {
        let ids: Vec<_> = jobs.iter().map(|job| job.job_id.clone()).collect();
        let (mut safe, mut durable) = (HashSet::new(), Instant::now());
        let watch = self.operator.watch(&ids, |job| {
            if job.data_safe && safe.insert(job.job_id.clone()) {
                durable = Instant::now();
            }
            Follow::On
        });
        let jobs = tokio::select! {
            jobs = watch => jobs?,
            error = first_exit(&mut self.processes) => return Err(error),
        };
        match jobs.iter().find(|job| !job.has_succeeded()) {
            Some(failed) => Err(job::failure(failed)),
            None => Ok((jobs, durable)),
        }
    }
}

/// Resolves when one of the processes has exited.
async fn first_exit(processes: &mut [Process]) -> CommandError {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        for process in &mut *processes {
            if let Some(status) = process.exited() {
                return CommandError::new(format!("{} exited ({status})", process.spec.name))
                    .because(process.log_tail(5));
            }
        }
    }
}

/// A counter of a process, if the system reports it (Linux).
fn io_counter(pid: u32, name: &str) -> Option<u64> {
    let counters = std::fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    counters.lines().find_map(|line| line.strip_prefix(name)?.parse().ok())
}
