//! The demo on real VMs: QEMU replaces the simulated cluster, and guests keep a journal of their
//! writes.

mod steps;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use outrider_api as api;
use outrider_cli_manage::job;
use outrider_client::{Follow, Operator};
use outrider_harness::config::{table, text};
use outrider_harness::fabric::{WAIT_TIMEOUT, wait_until};
use outrider_qemulab::{Cluster, Format, Installation, NewVm, Shape};
use outrider_terminal::CommandError;
use outrider_terminal::output::bytes;

pub(super) use self::steps::QemuFigures;
use super::configs::{self, HOSTS, REALM};
use super::processes::Processes;
use super::progress::Progress;
use super::report::{self, DemoReport};
use super::steps::StepFigures;
use super::{GROUP, record_step};

const MIB: u64 = 1 << 20;
/// Bytes that guests write before their first backup.
const INITIAL_BYTES: u64 = 24 * MIB;
/// Rate at which guests write continuously, in bytes per second.
const BACKGROUND_WRITE_RATE: u64 = 128 << 10;
/// Reads are throttled, so that steps can act in the middle of a backup.
const READ_RATE: &str = "8 MiB";
/// Timeout for a job, long enough for emulated guests on a busy machine.
const JOB_TIMEOUT: Duration = Duration::from_secs(300);

/// The VMs with their names and disks. The sizes are deliberately not multiples of any format's
/// block size.
const VMS: [(&str, &[(u64, Format)]); 2] = [
    ("web", &[(96 * MIB + 1536, Format::Qcow2)]),
    ("database", &[(80 * MIB + 512, Format::Qcow2), (48 * MIB + 2560, Format::Raw)]),
];

/// All running parts of the demo.
#[derive(Debug)]
pub(super) struct QemuDemo {
    pub(super) seed: u64,
    pub(super) progress: Progress,
    pub(super) processes: Processes,
    pub(super) operator: Operator,
    pub(super) cluster: Cluster,
    /// The last recovery point of each VM, and the last journal sequence number that its guest had
    /// on disk before that backup started.
    pub(super) points: BTreeMap<String, (String, u64)>,
}

/// Finds everything that real VMs need. The failure lists what to install.
pub(super) fn installation(kernel: Option<&Path>) -> Result<Installation, CommandError> {
    Installation::find(kernel).map_err(|missing| {
        CommandError::refused(missing.to_string())
            .hint("Without it, `outrider demo` runs on a simulated cluster.")
    })
}

/// Runs the steps. Started processes stay in `slot`, whatever the result.
pub(super) async fn run_steps(
    dir: &Path,
    seed: u64,
    progress: Progress,
    installation: &Installation,
    report: &mut DemoReport,
    slot: &mut Option<QemuDemo>,
) -> Result<(), CommandError> {
    let began = Instant::now();
    let set = Box::pin(start_fabric(dir, seed, progress, installation, slot)).await;
    let demo = record_step(report, "setup", began, set.map(|demo| (demo, StepFigures::Setup {})))?;
    for step in steps::STEPS {
        let fatal = demo.processes.fatal_error();
        progress.step(step.title);
        let began = Instant::now();
        let result = tokio::select! {
            result = (step.run)(demo) => result,
            error = fatal => Err(error),
        };
        record_step(
            report,
            step.name,
            began,
            result.map(|figures| ((), StepFigures::Qemu(figures))),
        )?;
    }
    for name in demo.cluster.names() {
        let host = demo.cluster.vm(&name)?.host.clone();
        let key = demo.key(&name)?;
        report.vms.push(report::vm_row(&demo.operator, &key, name, host).await?);
    }
    report.storage = report::storage_rows(&demo.operator).await?;
    report.processes = demo.processes.all().await;
    Ok(())
}

async fn start_fabric<'a>(
    dir: &Path,
    seed: u64,
    progress: Progress,
    installation: &Installation,
    slot: &'a mut Option<QemuDemo>,
) -> Result<&'a mut QemuDemo, CommandError> {
    let mut cluster = Cluster::new(dir, &HOSTS, installation).await?;
    let emulated = match cluster.accelerator() {
        "kvm" => "with KVM",
        _ => "by software emulation, since KVM does not work here",
    };
    progress.note(format!("{} runs guests {emulated}", installation.version));
    if installation.agent.is_none() {
        progress
            .note("no qemu-ga was found for the guests: recovery points will be crash-consistent");
    }
    let images = cluster.shared().join("restored");
    std::fs::create_dir_all(&images)?;
    let mut hypervisors = BTreeMap::new();
    for host in HOSTS {
        let qemu = table([
            ("sockets", text(cluster.places(host)?.sockets.display())),
            ("images", vec![text(images.display())].into()),
            ("max_read_rate", text(READ_RATE)),
        ]);
        hypervisors.insert(host, table([("hypervisor", text("qemu")), ("qemu", qemu.into())]));
    }
    let configs = configs::write(dir, seed, false, hypervisors)?;
    let processes = Processes::new(dir, false, progress)?;
    let started = processes.start(&configs.members).await;
    for (index, (name, disks)) in VMS.iter().enumerate() {
        let new = NewVm {
            name: (*name).to_owned(),
            host: HOSTS[index % HOSTS.len()].to_owned(),
            disks: disks.to_vec(),
            shape: if index == 0 { Shape::Blockdev } else { Shape::Json },
            agent: installation.agent.is_some(),
        };
        let vm = cluster.create(new).await?;
        vm.guest.write(seed.wrapping_add(index as u64), INITIAL_BYTES).await?;
        vm.guest.write_at(seed.wrapping_add(index as u64), BACKGROUND_WRITE_RATE).await?;
        progress.note(format!(
            "VM {name:?} with {} disks booted on {}; its guest wrote {} and continues writing",
            disks.len(),
            vm.host,
            bytes(INITIAL_BYTES)
        ));
    }
    let operator = configs.connect()?;
    let points = BTreeMap::new();
    let demo = slot.insert(QemuDemo { seed, progress, processes, operator, cluster, points });
    started?;
    let vms = demo.cluster.names().iter().map(|name| demo.key(name)).collect::<Result<_, _>>()?;
    super::setup::settle(&configs, &demo.operator, vms).await?;
    Ok(demo)
}

impl QemuDemo {
    /// The VM's key, as the coordinators use it.
    fn key(&mut self, vm: &str) -> Result<String, CommandError> {
        Ok(format!("{REALM}/{}", self.cluster.vm(vm)?.machine.guid))
    }

    /// Requests a backup of a VM, or of the group.
    async fn start_backup(
        &mut self,
        vm: Option<&str>,
        kind: api::BackupKind,
    ) -> Result<Vec<api::Job>, CommandError> {
        let names = match vm {
            Some(name) => vec![name.to_owned()],
            None => self.cluster.names(),
        };
        let (vm, group) = match vm {
            Some(name) => (self.key(name)?, String::new()),
            None => (String::new(), GROUP.to_owned()),
        };
        for name in names {
            let on_disk = self.cluster.vm(&name)?.guest.last_committed();
            self.points.entry(name).or_default().1 = on_disk;
        }
        let request = api::BackupRequest { vm, group, kind, ..Default::default() };
        Ok(self.operator.run_backup(request).await?)
    }

    /// Waits for jobs and records their points. Fails unless all jobs succeeded and left their
    /// hosts clean.
    async fn finish(&mut self, jobs: &[api::Job]) -> Result<Vec<api::Job>, CommandError> {
        let ids: Vec<_> = jobs.iter().map(|j| j.job_id.clone()).collect();
        let watch = self.operator.watch(&ids, |_| Follow::On);
        let ended = tokio::time::timeout(JOB_TIMEOUT, watch).await.map_err(|_| {
            CommandError::new(format!("jobs did not end within {} s", JOB_TIMEOUT.as_secs()))
        })??;
        for job in &ended {
            let clean = job.kind != "backup" || (job.data_safe && job.host_clean);
            if !job.has_succeeded() || !clean {
                return Err(job::failure(job).because(format!(
                    "data safe: {}, host clean: {}",
                    job.data_safe, job.host_clean
                )));
            }
            if job.kind == "backup" {
                self.points.entry(job.vm_name.clone()).or_default().0.clone_from(&job.point_id);
            }
        }
        Ok(ended)
    }

    /// Waits until a running job has read at least `min_bytes` bytes.
    async fn has_read(&self, job: &api::Job, min_bytes: u64) -> Result<(), CommandError> {
        wait_until("the backup is in its middle", WAIT_TIMEOUT, async || {
            let now = self.operator.job(&job.job_id).await?;
            let read = now.stats.unwrap_or_default().read_bytes;
            Ok(if read >= min_bytes || now.ended_unix_ms != 0 {
                Ok(())
            } else {
                Err(format!("{} read, {} {}", bytes(read), now.state, now.reason))
            })
        })
        .await
    }
}
