//! Keeps backups out of the administrator's way: waits for libvirt's other work, and ends a backup
//! job when a command waits for it, when its scratch files grow too large, or when no job reads it.

use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::orphans::{
    CheckpointArtifact, CheckpointKind, TrackingArtifact, VmArtifacts,
};
use outrider_hypervisor::{ReplicaRole, VmOperation};
use outrider_process::causes::with_causes;
use outrider_proto::ids::VmGuid;
use outrider_qemu::OwnBitmap;
use tokio::time::Instant;

use super::bitmaps::foreign_bitmap;
use super::chain::Chain;
use super::checkpoint::OpenCheckpoint;
use super::contention::{AdminClient, WorkerSample};
use crate::client::{DomainState, NO_DOMAIN, OPERATION_INVALID};
use crate::error::LibvirtError;
use crate::image::FileStamp;
use crate::inventory::DomainStatus;
use crate::{Host, blocking};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const ORPHAN_INTERVAL: Duration = Duration::from_secs(5);
/// Pause after a job has yielded, in which the waiting command takes the domain.
const PAUSE_AFTER_YIELD: Duration = Duration::from_secs(3);
/// Time that a waiting command gets to proceed before the job of another domain yields, too.
const YIELD_INTERVAL: Duration = Duration::from_millis(500);

impl Host {
    /// What a new checkpoint has to wait for.
    pub(crate) async fn operation(
        &self,
        status: &DomainStatus,
    ) -> Result<Option<VmOperation>, LibvirtError> {
        let vm = status.domain.vm;
        if status.state == DomainState::InTransit {
            return Ok(Some(VmOperation::Migrating));
        }
        if status.headers.iter().any(|header| header.is_hydrating) {
            return Ok(Some(VmOperation::Hydrating));
        }
        if self.checkpoints.is_paused(vm) {
            return Ok(Some(VmOperation::None));
        }
        if !status.state.is_active() || self.has_own_job(vm).await? {
            return Ok(None);
        }
        let running = async {
            if self.client.backup_xml(vm).await?.is_some() {
                return Ok(Some(VmOperation::BackingUp));
            }
            if self.client.has_job(vm).await? {
                return Ok(Some(VmOperation::None));
            }
            for disk in status.domain.captured_disks() {
                if disk.mirrored
                    || self.client.block_job_remaining(vm, &disk.target).await?.is_some()
                {
                    return Ok(Some(VmOperation::MovingStorage));
                }
            }
            Ok::<_, LibvirtError>(None)
        };
        match running.await {
            // It has just stopped, or a long call holds it.
            Err(error) if error.code().is_some() => Ok(Some(VmOperation::None)),
            operation => operation,
        }
    }

    /// Whether bitmaps can be removed now. QEMU ends if an image is written to that a migration has
    /// handed over.
    pub(crate) async fn may_change_images(&self, vm: VmGuid) -> Result<bool, LibvirtError> {
        let status = self.present(vm).await?;
        match status.state {
            DomainState::InTransit => Ok(false),
            DomainState::Off => {
                let has_writer = move || {
                    status.domain.captured_disks().any(|disk| {
                        FileStamp::read(&disk.top.path).is_ok_and(|stamp| stamp.has_writer)
                    })
                };
                Ok(!blocking(has_writer).await)
            }
            _ => match self.client.has_job(vm).await {
                Err(error) if error.code() == Some(OPERATION_INVALID) => Ok(false),
                has_job => Ok(!has_job? || self.has_own_job(vm).await?),
            },
        }
    }

    /// Whether the domain may have bitmaps of Outrider. The monitors of others are left alone,
    /// because libvirt marks a domain as tainted when its monitor is used. Blocks.
    pub(crate) fn may_be_tracked(&self, status: &DomainStatus) -> bool {
        status.state != DomainState::MigratedAway
            && (status.headers.iter().any(|header| header.has_stored_bitmaps)
                || self.domain_dir(status.domain.vm).exists())
    }

    pub(crate) async fn supervise_jobs(self: Arc<Self>) {
        self.until_stopped(async {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                let mut open = self.checkpoints.all();
                open.retain(|open| open.job.is_some() && !open.is_lost());
                if open.is_empty() {
                    continue;
                }
                for open in &open {
                    if let Some(reason) = self.scratch_problem(open).await {
                        tracing::error!(vm = %open.vm, reason, "the checkpoint is abandoned");
                        self.abandon(open).await;
                    }
                }
                if let Some(open) = self.awaited_job(open).await {
                    tracing::info!(vm = %open.vm, "a libvirt command waits; the backup job yields");
                    self.checkpoints.pause(open.vm, PAUSE_AFTER_YIELD);
                    self.abandon(&open).await;
                    tokio::time::sleep(YIELD_INTERVAL).await;
                }
            }
        })
        .await;
        // Without the agent, a job would block its domain.
        for open in self.checkpoints.all() {
            self.abandon(&open).await;
        }
    }

    /// The job that has to yield. It is unknown for which domain a command waits, so the jobs yield one
    /// after the other, the youngest first.
    async fn awaited_job(&self, mut open: Vec<Arc<OpenCheckpoint>>) -> Option<Arc<OpenCheckpoint>> {
        let sample = self.sample_workers().await?;
        let now = Instant::now();
        open.retain(|open| {
            open.job.as_ref().is_some_and(|job| job.contention.lock().observe(sample, now))
        });
        let youngest =
            open.into_iter().max_by_key(|open| open.job.as_ref().map(|job| job.began))?;
        (sample.busy - sample.own > self.workers_on_other_domains().await).then_some(youngest)
    }

    /// The number of domains without a backup job that a worker is busy with.
    async fn workers_on_other_domains(&self) -> u64 {
        let mut count = 0;
        for status in self.domains.all().into_iter().filter(|status| status.state.is_active()) {
            let vm = status.domain.vm;
            let is_busy = async {
                let is_busy = self.client.backup_xml(vm).await?.is_none()
                    && (self.client.is_in_call(vm).await? || self.client.has_job(vm).await?);
                Ok::<_, LibvirtError>(is_busy)
            };
            count += u64::from(is_busy.await.unwrap_or(false));
        }
        count
    }

    /// `None` if the admin socket does not answer.
    pub(super) async fn sample_workers(&self) -> Option<WorkerSample> {
        let mut admin = self.admin.lock().await;
        let mut client = match admin.take().filter(AdminClient::is_open) {
            Some(client) => client,
            None => AdminClient::connect().await.ok()?,
        };
        let (busy, own) = self.client.overlapping_calls(client.busy_workers()).await;
        let busy = busy.ok()?;
        *admin = Some(client);
        Some(WorkerSample { busy, own })
    }

    /// libvirt's job fails the guest's writes when its scratch files cannot grow.
    async fn scratch_problem(&self, open: &OpenCheckpoint) -> Option<String> {
        let files = open.job.as_ref()?.scratch_files.clone();
        let (volume, limit) = (self.scratch_volume(), self.config.scratch_limit.0);
        blocking(move || outrider_qemu::scratch_problem(&volume, files.used_bytes(), limit)).await
    }

    /// Ends a checkpoint while its job reads it. The job continues on a new one.
    async fn abandon(&self, open: &Arc<OpenCheckpoint>) {
        let _lock = self.checkpoints.lock_of(open.vm).lock_owned().await;
        if self.checkpoints.of(open.vm).is_some_and(|current| Arc::ptr_eq(&current, open))
            && let Err(error) = self.close(open.vm).await
        {
            tracing::error!(vm = %open.vm, %error, "cannot end the backup job; run `virsh domjobabort`");
        }
    }

    /// Ends backup jobs and thaws guests that an earlier agent or a cancelled call left.
    pub(crate) async fn remove_orphans(self: Arc<Self>) {
        self.until_stopped(async {
            loop {
                for status in self.domains.all() {
                    if let Err(error) = self.remove_orphans_of(&status).await
                        && !matches!(error.code(), Some(NO_DOMAIN | OPERATION_INVALID))
                    {
                        tracing::warn!(vm = %status.domain.vm, %error, "cannot clean up after an earlier backup yet");
                    }
                }
                let pause = if self.domains.all().is_empty() { POLL_INTERVAL } else { ORPHAN_INTERVAL };
                tokio::time::sleep(pause).await;
            }
        })
        .await;
    }

    async fn remove_orphans_of(
        self: &Arc<Self>,
        status: &DomainStatus,
    ) -> Result<(), LibvirtError> {
        let vm = status.domain.vm;
        if !status.state.is_active() || !self.domain_dir(vm).exists() {
            return Ok(());
        }
        let Ok(_lock) = self.checkpoints.lock_of(vm).try_lock_owned() else { return Ok(()) };
        self.thaw_if_recorded(&status.domain);
        // libvirt logs an error for each question about a backup job that does not exist.
        if self.checkpoints.of(vm).is_none_or(|open| open.is_lost())
            && !self.client.is_in_call(vm).await?
            && self.client.has_job(vm).await?
            && self.has_own_job(vm).await?
        {
            tracing::warn!(%vm, "ending an orphaned backup job");
            self.close(vm).await?;
        }
        Ok(())
    }

    /// The backup jobs of all products, and the bitmaps of all fabrics that may be removed.
    pub(crate) async fn artifacts(&self) -> Result<Vec<VmArtifacts>, LibvirtError> {
        let (mut all, users) = (Vec::new(), self.image_users().await?);
        for status in self.domains.all() {
            let vm = status.domain.vm;
            let mut found = VmArtifacts::of(vm, &status.domain.name, ReplicaRole::None);
            let open = self.checkpoints.of(vm).filter(|open| !open.is_lost());
            if open.is_some() || self.client.backup_xml(vm).await?.is_some() {
                let unnamed = || ("backup".to_owned(), "libvirt backup job".to_owned());
                let ours = open.is_some() || self.has_own_job(vm).await?;
                let (id, name) = open.as_ref().map_or_else(unnamed, |open| {
                    (open.handle.id.to_string(), open.handle.name.clone())
                });
                found.checkpoints.push(CheckpointArtifact {
                    id,
                    name,
                    kind: CheckpointKind::Recovery,
                    created_unix_ms: None,
                    ours,
                });
            }
            if self.may_be_tracked(&status) {
                let chains = match status.state {
                    DomainState::InTransit => Err("it is migrating".to_owned()),
                    _ => self.chains(&status.domain).await.map_err(|error| with_causes(&error)),
                };
                let chains = chains.unwrap_or_else(|why| {
                    found.unknown = Some(format!("its dirty bitmaps cannot be listed: {why}"));
                    Vec::new()
                });

                let mut removable = Vec::new();
                for Chain { disk, top, .. } in chains {
                    if top.node.is_none() && users.write_protection(vm, &top.path).await.is_some() {
                        continue;
                    }

                    for bitmap in &top.bitmaps {
                        if self.bitmaps.is_foreign(&bitmap.name) {
                            let foreign = foreign_bitmap(&status.domain, &disk, &top, &bitmap.name);
                            found.foreign_bitmaps.push(foreign);
                        }
                    }
                    removable.extend(top.bitmaps);
                }
                for bitmap in &removable {
                    if let Some(OwnBitmap::Since(id)) = self.bitmaps.parse(&bitmap.name)
                        && open.as_ref().is_none_or(|open| open.handle.id != id)
                        && found.points.iter().all(|point| point.name != bitmap.name)
                    {
                        found.points.push(TrackingArtifact {
                            id: id.to_string(),
                            name: bitmap.name.clone(),
                            ours: Some(true),
                        });
                    }
                }
            }
            all.extend(Some(found).filter(|found| !found.is_empty()));
        }
        Ok(all)
    }
}
