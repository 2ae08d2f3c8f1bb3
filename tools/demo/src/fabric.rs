//! The environment of the steps: the running fabric, the lab, and the operations that steps use.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_api as api;
use outrider_cli_manage::job;
use outrider_client::{Follow, Operator};
use outrider_harness::fabric::{FabricFiles, WAIT_TIMEOUT};
use outrider_lab::{Comparison, GateSpec, GuestWrite, LabControl, VmState, WaitFor};
use outrider_proto::ids::VmKey;
use outrider_terminal::CommandError;
use serde::Deserialize;
use tokio::process::Command;
use uuid::Uuid;

use super::processes::Processes;
use super::progress::Progress;

/// Minimum throughput of a job in bytes per second; a slower job counts as stuck.
const MIN_THROUGHPUT: u64 = 2 << 20;

/// A VM of the demo.
#[derive(Debug, Clone)]
pub(super) struct Vm {
    pub(super) name: String,
    /// The VM's GUID, which stays the same through migrations.
    pub(super) guid: Uuid,
    /// The VM's disks, in the order of their slots.
    pub(super) disks: Vec<Disk>,
    /// Number of files in each disk's chain at the start.
    pub(super) chains: Vec<usize>,
    /// Recovery points, oldest first.
    pub(super) points: Vec<String>,
}

/// A disk of a VM.
#[derive(Debug, Clone)]
pub(super) struct Disk {
    /// Stem of its restored files.
    pub(super) name: String,
    /// The file that the disk was copied from.
    pub(super) source: PathBuf,
    /// Guest-visible bytes.
    pub(super) size: u64,
    /// Offset and length of the area that guests write to.
    pub(super) window: (u64, u64),
}

impl Vm {
    /// The id under which the lab and the coordinators find the VM.
    pub(super) fn id(&self) -> String {
        self.guid.to_string()
    }

    /// Total size of the VM's disks in bytes.
    pub(super) fn size(&self) -> u64 {
        self.disks.iter().map(|d| d.size).sum()
    }
}

/// All running parts of the demo.
#[derive(Debug)]
pub(super) struct LabDemo {
    pub(super) dir: PathBuf,
    pub(super) seed: u64,
    pub(super) progress: Progress,
    pub(super) processes: Arc<Processes>,
    pub(super) configs: FabricFiles,
    pub(super) operator: Operator,
    pub(super) lab: Lab,
    pub(super) vms: Vec<Vm>,
}

/// Wraps the lab's control client, which does not implement `Debug`.
pub(super) struct Lab(pub(super) LabControl);

impl std::fmt::Debug for Lab {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Lab")
    }
}

impl std::ops::Deref for Lab {
    type Target = LabControl;
    fn deref(&self) -> &LabControl {
        &self.0
    }
}

/// The result of `outrider export --json`.
#[derive(Deserialize)]
struct ExportOutput {
    files: Vec<PathBuf>,
}

impl LabDemo {
    /// A timeout that grows with the number of bytes to move.
    pub(super) fn timeout_for(&self, bytes: u64) -> Duration {
        WAIT_TIMEOUT + Duration::from_secs(bytes / MIN_THROUGHPUT)
    }

    /// Runs this program as an operator does, and returns its output.
    pub(super) async fn command(
        &self,
        arguments: &[&OsStr],
        timeout: Duration,
    ) -> Result<Vec<u8>, CommandError> {
        let line = format!("outrider {}", arguments.join(OsStr::new(" ")).display());
        let mut command = Command::new(std::env::current_exe()?);
        command.args(arguments).env("OUTRIDER_COORDINATORS", self.configs.coordinators.join(","));
        command.env("OUTRIDER_IDENTITY", &self.configs.operator).env_remove("OUTRIDER_CONFIG");
        let output = tokio::time::timeout(timeout, command.kill_on_drop(true).output()).await;
        let output = output.map_err(|_| {
            CommandError::new(format!("`{line}` took longer than {} s", timeout.as_secs()))
        })??;
        if output.status.success() {
            return Ok(output.stdout);
        }
        let error = CommandError::new(format!("`{line}` failed"));
        let printed = String::from_utf8_lossy(&output.stderr);
        let lines = printed.lines().map(|it| it.trim().trim_start_matches("error: "));
        Err(lines.map(|it| it.trim_start_matches("because: ")).fold(error, CommandError::because))
    }

    /// Requests a backup of a VM, or of the group.
    pub(super) async fn start_backup(
        &self,
        vm: Option<usize>,
        kind: api::BackupKind,
    ) -> Result<Vec<api::Job>, CommandError> {
        let request = api::BackupRequest {
            vm: vm.map(|i| self.key(i)).unwrap_or_default(),
            group: if vm.is_none() { super::GROUP.to_owned() } else { String::new() },
            kind,
            ..Default::default()
        };
        Ok(self.operator.run_backup(request).await?)
    }

    /// The VM's key, as the coordinators use it.
    pub(super) fn key(&self, vm: usize) -> String {
        format!("{}/{}", super::configs::REALM, self.vms[vm].id())
    }

    /// Waits for jobs and records their points. Fails unless all jobs succeeded and left their
    /// hosts clean.
    pub(super) async fn finish(
        &mut self,
        jobs: &[api::Job],
    ) -> Result<Vec<api::Job>, CommandError> {
        let ids: Vec<_> = jobs.iter().map(|j| j.job_id.clone()).collect();
        let timeout = self.timeout_for(self.vms.iter().map(Vm::size).sum());
        let watch = self.operator.watch(&ids, |_| Follow::On);
        let Ok(ended) = tokio::time::timeout(timeout, watch).await else {
            let now = self.operator.jobs(api::JobQuery { limit: 20, ..Default::default() }).await?;
            let stuck = now.into_iter().filter(|j| ids.contains(&j.job_id) && !j.has_ended());
            let failure =
                CommandError::new(format!("jobs did not end within {} s", timeout.as_secs()));
            return Err(stuck.fold(failure, |f, j| {
                f.because(format!(
                    "{}: {} {} on {:?} {}",
                    j.vm_name, j.state, j.phase, j.host, j.reason
                ))
            }));
        };
        let ended = ended?;
        for job in &ended {
            if !job.has_succeeded() {
                return Err(job::failure(job));
            }
            if job.kind == "backup" && !(job.data_safe && job.host_clean) {
                return Err(job::failure(job).because(format!(
                    "data safe: {}, host clean: {}",
                    job.data_safe, job.host_clean
                )));
            }
            let guid = job.vm.parse::<VmKey>().ok().map(|key| key.guid.0);
            if let Some(vm) = self.vms.iter_mut().find(|v| Some(v.guid) == guid)
                && job.kind == "backup"
            {
                vm.points.push(job.point_id.clone());
            }
        }
        Ok(ended)
    }

    /// A recovery point that must exist.
    pub(super) async fn point(
        &self,
        vm: usize,
        point_id: &str,
    ) -> Result<api::RecoveryPoint, CommandError> {
        let points = self.operator.points(&self.key(vm)).await?;
        points.into_iter().find(|p| p.point_id == point_id).ok_or_else(|| {
            CommandError::new(format!(
                "the job reported point {point_id}, but the coordinators do not list it"
            ))
        })
    }

    /// Exports a point from the storage nodes alone, and compares every disk byte by byte with the
    /// lab's copy of the checkpoint. Returns the number of guest bytes compared.
    pub(super) async fn verify(&self, vm: usize, point_id: &str) -> Result<u64, CommandError> {
        let to = self.dir.join("exports").join(point_id);
        let files = self.export(vm, point_id, &to).await?;
        let point = self.point(vm, point_id).await?;
        self.compare(vm, &point, &files).await?;
        std::fs::remove_dir_all(&to)?;
        Ok(self.vms[vm].size())
    }

    /// Exports a point's disks, in the order of their slots.
    pub(super) async fn export(
        &self,
        vm: usize,
        point_id: &str,
        to: &Path,
    ) -> Result<Vec<PathBuf>, CommandError> {
        let timeout = self.timeout_for(self.vms[vm].size());
        let arguments = ["export", "--json", "--point", point_id, "--to"].map(OsStr::new);
        let output = self.command(&[&arguments[..], &[to.as_os_str()]].concat(), timeout).await?;
        let ExportOutput { files } = serde_json::from_slice(&output)?;
        let wanted = self.vms[vm].disks.len();
        if files.len() != wanted {
            return Err(CommandError::new(format!(
                "the point holds {} disks, the VM has {wanted}",
                files.len()
            )));
        }
        Ok(files)
    }

    /// Compares disk files with the lab's copy of a point's checkpoint.
    pub(super) async fn compare(
        &self,
        vm: usize,
        point: &api::RecoveryPoint,
        files: &[PathBuf],
    ) -> Result<(), CommandError> {
        let checkpoint: Uuid = point.checkpoint_id.parse()?;
        for (place, file) in files.iter().enumerate() {
            let name = &self.vms[vm].name;
            match self.lab.compare_disk(file, checkpoint, place).await? {
                Comparison::Identical => {}
                Comparison::SizeDiffers { expected, found } => {
                    return Err(CommandError::new(format!(
                        "disk {place} of {name:?} was {expected} bytes at its checkpoint and came back with {found}"
                    )));
                }
                Comparison::DiffersAt { offset } => {
                    return Err(CommandError::new(format!(
                        "disk {place} of {name:?} differs from its checkpoint at byte {offset}"
                    ))
                    .hint(format!("The file compared is {}.", file.display())));
                }
            }
        }
        Ok(())
    }

    /// Lets the guest of a VM write about `bytes`, or less on small disks. Returns the number of
    /// bytes written.
    pub(super) async fn guest_writes(
        &self,
        vm: usize,
        bytes: u64,
        sequential: bool,
        salt: u64,
    ) -> Result<u64, CommandError> {
        let vm = &self.vms[vm];
        let largest = (0..vm.disks.len()).max_by_key(|i| vm.disks[*i].window.1).unwrap_or(0);
        let (start, length) = vm.disks[largest].window;
        let bytes = bytes.min(length / 2).max(4096.min(length));
        let window = Some((start, length));
        let seed = self.seed.wrapping_mul(1_000_003).wrapping_add(salt);
        let write = GuestWrite {
            vm: vm.id(),
            bytes,
            seed,
            disk: Some(largest),
            window,
            sequential,
            incompressible: false,
        };
        Ok(self.lab.guest_write(write).await?)
    }

    /// Lets the readers of a VM's disks read `budget` more bytes, and then blocks them. Returns the
    /// id of this gate.
    pub(super) async fn gate(&self, vm: usize, budget: u64) -> Result<u64, CommandError> {
        Ok(self.lab.set_gate(GateSpec { vm: self.vms[vm].id(), host: None, budget }).await?)
    }

    /// Waits until a reader is blocked at the gate. Fails if the jobs end before that.
    pub(super) async fn held(&self, gate: u64, jobs: &[api::Job]) -> Result<(), CommandError> {
        let ids: Vec<_> = jobs.iter().map(|j| j.job_id.clone()).collect();
        tokio::select! {
            held = self.lab.wait(WaitFor::GateBlocked { gate }, WAIT_TIMEOUT) => Ok(held?),
            ended = self.operator.watch(&ids, |_| Follow::On) => {
                let ended = ended?;
                let failed = ended.iter().find(|j| !j.has_succeeded());
                Err(failed.map_or_else(
                    || CommandError::new("the job ended before it had read as much as the gate allows"),
                    job::failure,
                ))
            }
        }
    }

    /// Bytes read from a VM's files, summed over all hosts, as counted by the lab.
    pub(super) async fn bytes_read(&self, vm: usize) -> Result<u64, CommandError> {
        let files = self.lab.bytes_read(Some(&self.vms[vm].id()), None).await?;
        Ok(files.iter().map(|f| f.bytes).sum())
    }

    /// The VM as the lab sees it.
    pub(super) async fn lab_vm(&self, vm: usize) -> Result<VmState, CommandError> {
        Ok(self.lab.vm(&self.vms[vm].id()).await?)
    }

    /// Selects a VM by its rank in size, largest first. If there are fewer VMs, returns the
    /// smallest.
    pub(super) fn by_size(&self, rank: usize) -> usize {
        let mut order: Vec<usize> = (0..self.vms.len()).collect();
        order.sort_by_key(|i| {
            std::cmp::Reverse(self.vms[*i].disks.iter().map(|d| d.window.1).max())
        });
        order[rank.min(order.len() - 1)]
    }
}
