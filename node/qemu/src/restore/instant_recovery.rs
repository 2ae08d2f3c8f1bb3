//! VMs that run from their recovery point. Their qcow2 images have an export of this agent as
//! backing image ([`outrider_export::nbd::server`]), and QEMU copies the missing data into them while the VM
//! runs.

use std::collections::HashMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outrider_export::nbd::server::{self, NbdExport, NbdServer};
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportGuard, ExportedDisk, HypervisorError, InstantRecovery};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::DiskManifest;
use serde_json::{Value, json};
use tokio::process::Command;

use crate::Qemu;
use crate::error::QemuError;
use crate::image::writer::missing;
use crate::inventory::machine::Machine;
use crate::locked;
use crate::monitor::blocks::BlockDisk;
use crate::monitor::qmp::QmpError;

/// Begins the names of exports, by which disks are recognized that still need theirs.
pub(crate) const EXPORT_PREFIX: &str = "outrider-lent-";
/// Begins the ids of the jobs in QEMU that copy the data.
const JOB_PREFIX: &str = "outrider-fill-";
/// How long reads of a VM wait for an agent that restarts, in seconds.
const RECONNECT_TIMEOUT_SECS: u32 = 3600;
/// Longest path of a Unix socket, in bytes.
pub(crate) const MAX_SOCKET_PATH: usize = 107;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[async_trait]
impl InstantRecovery for Qemu {
    fn resumes_saved_state(&self) -> bool {
        // Its recovery points hold none.
        true
    }

    fn export_extension(&self, _disk: &DiskManifest) -> &'static str {
        "qcow2"
    }

    async fn export(
        &self,
        lease: &Lease,
        _folder: &Path,
        disks: Vec<ExportedDisk>,
    ) -> Result<ExportGuard, HypervisorError> {
        lease.may_mutate()?;
        let job = lease.job();
        // The images name this path, so it is the same in each attempt of the job.
        let socket = self.fleet.folder().join(format!("{job}.nbd"));
        let failed = |doing, path: &Path, reason: String| QemuError::File {
            doing,
            path: path.to_owned(),
            reason,
        };
        if socket.as_os_str().len() > MAX_SOCKET_PATH {
            let reason = format!(
                "the path is longer than {MAX_SOCKET_PATH} bytes; choose a shorter [qemu] sockets"
            );
            return Err(failed("listen at", &socket, reason).into());
        }
        let name = |at: usize| format!("{EXPORT_PREFIX}{at}");
        for (at, disk) in disks.iter().enumerate().filter(|(_, disk)| disk.create.is_some()) {
            let size = outrider_disk::ReadDisk::info(&*disk.source).size;
            let made = create(&disk.image, size, &socket, &name(at)).await;
            made.map_err(|e| failed("create", &disk.image, e.to_string()))?;
        }
        let exports = disks.into_iter().enumerate().map(|(at, disk)| NbdExport {
            name: name(at),
            disk: disk.source,
            last: 0.into(),
        });
        // One that went on without coordinators ends before the next one takes its socket.
        self.loans.end(job);
        let server = server::serve(&socket, exports.collect());
        let server = server.map_err(|e| failed("listen at", &socket, e.to_string()))?;
        locked(&self.loans.0).insert(job, server);
        Ok(ExportGuard::new(ServerGuard { loans: self.loans.clone(), lease: lease.clone(), job }))
    }

    async fn hydrate(
        &self,
        lease: &Lease,
        vm: VmGuid,
        images: &[PathBuf],
        left: &(dyn Fn(u64) + Sync),
    ) -> Result<(), HypervisorError> {
        loop {
            lease.may_mutate()?;
            let Some(machine) = self.fleet.find(vm) else {
                if self.definition(vm).is_none() {
                    return Err(HypervisorError::NoSuchVm { vm });
                }
                if self.hydrate_offline(images).await? {
                    return Ok(());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            };
            match hydrate_online(&machine, left).await {
                Ok(true) => return Ok(()),
                // The VM was turned off, or restarted.
                Err(QemuError::Qmp(e)) if e.is_gone() => {}
                Ok(false) => {}
                Err(e) => return Err(e.into()),
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

impl Qemu {
    /// Completes the images of a VM that is off. Returns false if it was started meanwhile.
    async fn hydrate_offline(&self, images: &[PathBuf]) -> Result<bool, QemuError> {
        for image in images {
            if !is_lent(image).await.unwrap_or(true) {
                continue;
            }
            let mut rebase = Command::new("qemu-img");
            // Written through: the image stops referring to the recovery point only after its own
            // data is durable.
            rebase.args(["rebase", "-q", "-f", "qcow2", "-t", "writethrough", "-b", ""]).arg(image);
            match run(&mut rebase).await {
                Ok(_) => {}
                // A QEMU that has the image open holds its lock.
                Err(e) if e.to_string().contains("lock") => return Ok(false),
                Err(e) => {
                    let (path, reason) = (image.clone(), e.to_string());
                    return Err(QemuError::File { doing: "complete", path, reason });
                }
            }
        }
        Ok(true)
    }
}

/// The servers of lent disks, by job.
#[derive(Clone, Default)]
pub(crate) struct ExportServers(Arc<Mutex<HashMap<JobId, NbdServer>>>);

impl ExportServers {
    pub(crate) fn end(&self, job: JobId) {
        let ended = locked(&self.0).remove(&job);
        drop(ended);
    }
}

/// Ends the server of a job's disks, unless the job stopped because it lost its coordinators.
struct ServerGuard {
    loans: ExportServers,
    lease: Lease,
    job: JobId,
}

impl Drop for ServerGuard {
    fn drop(&mut self) {
        if self.lease.check().is_ok() || self.lease.was_ended() {
            self.loans.end(self.job);
        } else {
            tracing::warn!(job = %self.job, "a VM continues reading from its recovery point without coordinators");
        }
    }
}

/// Starts and finishes the jobs of a running VM; returns whether all its disks are complete.
async fn hydrate_online(machine: &Machine, left: &(dyn Fn(u64) + Sync)) -> Result<bool, QemuError> {
    let _one = machine.graph.lock().await;
    let (disks, qmp) = (machine.disks().await?, &machine.qmp);
    let lent: Vec<(usize, &BlockDisk)> = disks.iter().enumerate().filter(|(_, d)| d.lent).collect();
    if lent.is_empty() {
        return Ok(true);
    }
    let jobs = qmp.execute("query-block-jobs", Value::Null).await?;
    let job_of = |at: usize| {
        let id = format!("{JOB_PREFIX}{at}");
        (jobs.as_array().into_iter().flatten().find(|job| job["device"] == id.as_str()), id)
    };
    left(lent.iter().map(|(at, disk)| job_of(*at).0.map_or(disk.size, bytes_left)).sum());
    for (at, disk) in lent {
        let (job, id) = job_of(at);
        let Some(job) = job else {
            // The job waits before it removes the reference to the recovery point. It has to dismiss
            // itself: QEMU 7.2 crashes when block nodes are listed before that.
            let stream = json!({
                "job-id": id, "device": disk.base, "on-error": "stop", "auto-finalize": false, "auto-dismiss": true,
            });
            qmp.execute("block-stream", stream).await?;
            continue;
        };
        let reason = match job["io-status"].as_str().unwrap_or("ok") {
            "ok" if job["status"] == "pending" => {
                // QEMU keeps tables of the image in memory. If it was killed after the reference was
                // removed and before they are written, the copied data would be lost.
                flush(machine, disk).await?;
                qmp.execute("job-finalize", json!({ "id": id })).await?;
                continue;
            }
            "ok" => continue,
            "nospace" => "its volume has no space left",
            _ => "an input or output error",
        };
        qmp.execute("block-job-resume", json!({ "device": id })).await?;
        return Err(QemuError::HydrationFailed {
            disk: disk.slot.clone(),
            reason: reason.to_owned(),
        });
    }
    Ok(false)
}

/// What a job in QEMU still has to look at.
fn bytes_left(job: &Value) -> u64 {
    let number = |name: &str| job[name].as_u64().unwrap_or_default();
    number("len").saturating_sub(number("offset"))
}

/// Makes everything durable that was written to an image.
async fn flush(machine: &Machine, disk: &BlockDisk) -> Result<(), QmpError> {
    let line = format!("qemu-io \"{}\" \"flush\"", disk.base);
    let said =
        machine.qmp.execute("human-monitor-command", json!({ "command-line": line })).await?;
    match said.as_str().map(str::trim) {
        None | Some("") => Ok(()),
        Some(said) => Err(QmpError::Refused {
            command: line,
            class: "GenericError".into(),
            desc: said.to_owned(),
        }),
    }
}

/// Creates an image over an export.
pub(crate) async fn create(image: &Path, size: u64, socket: &Path, export: &str) -> io::Result<()> {
    let below = json!({
        "driver": "raw",
        "file": {
            "driver": "nbd", "server": { "type": "unix", "path": socket }, "export": export, "reconnect-delay": RECONNECT_TIMEOUT_SECS,
        },
    });
    let mut make = Command::new("qemu-img");
    // `-u`: the export is served only after the image exists.
    make.args(["create", "-q", "-f", "qcow2", "-u", "-F", "raw", "-b", &format!("json:{below}")]);
    run(make.arg(image).arg(size.to_string())).await?;
    tokio::fs::File::open(image).await?.sync_all().await
}

/// Whether an image still refers to a recovery point.
async fn is_lent(image: &Path) -> io::Result<bool> {
    let mut info = Command::new("qemu-img");
    let said = run(info.args(["info", "-U", "-f", "qcow2", "--output=json"]).arg(image)).await?;
    let info: Value = serde_json::from_slice(&said)?;
    Ok(info["backing-filename"].as_str().is_some_and(|file| file.contains(EXPORT_PREFIX)))
}

async fn run(command: &mut Command) -> io::Result<Vec<u8>> {
    let out = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
    let out = out.map_err(|e| missing("qemu-img", e))?;
    if out.status.success() {
        return Ok(out.stdout);
    }
    let said = String::from_utf8_lossy(&out.stderr);
    Err(io::Error::other(format!("qemu-img failed ({}): {}", out.status, said.trim())))
}
