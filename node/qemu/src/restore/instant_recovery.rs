//! VMs that run from their recovery point. Their qcow2 images have an export of this agent as
//! backing image ([`outrider_export::nbd::server`]), and QEMU copies the missing data into them while the VM
//! runs.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{ExportGuard, ExportedDisk, HypervisorError, InstantRecovery};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::DiskManifest;
use serde_json::{Value, json};

use crate::Qemu;
use crate::error::QemuError;
use crate::image::overlay::hydrate_offline;
use crate::inventory::machine::Machine;
use crate::monitor::blocks::BlockDisk;
use crate::monitor::qmp::QmpError;

/// Begins the ids of the jobs in QEMU that copy the data.
const JOB_PREFIX: &str = "outrider-fill-";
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
        // The images name this path, so it is the same in each attempt of the job.
        let socket = self.fleet.folder().join(format!("{}.nbd", lease.job()));
        self.export_servers.serve(lease, &socket, disks).await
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
                if hydrate_offline(images).await? {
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
