//! The checks of backup jobs. Each recovery point is read back from storage, without Hyper-V.

use outrider_proto::ids::VmGuid;
use outrider_proto::rpc::BackupKind;
use outrider_proto::windows_names::NodeName;

use super::images::DiskImages;
use super::{EndedJob, JobRun, VerifiedPoint};
use crate::qualify::{Answer, Failure, blocking};

impl JobRun<'_> {
    /// Returns the point that the restores use: the incremental one, or else the full one.
    pub(super) async fn test_backups(
        &self,
        vm: VmGuid,
        peer: Option<&str>,
    ) -> Option<VerifiedPoint> {
        let mut point = self.host.step("job-full", self.full_backup(vm)).await?;
        self.host.test("job-incremental", self.incremental_backup(vm, &mut point)).await;
        self.host.test("job-migration", self.backup_with_migration(vm, peer)).await;

        // If this fails, so do the restores, or the cleanup.
        drop(self.host.fetch_migrated().await);
        Some(point)
    }

    async fn full_backup(&self, vm: VmGuid) -> Answer<VerifiedPoint> {
        let images = DiskImages::of_vm(self.host, vm).await?;
        let job = self.succeeded(self.fabric.back_up(vm, BackupKind::Full).await)?;
        self.verify(&job, images).await
    }

    async fn incremental_backup(&self, vm: VmGuid, point: &mut VerifiedPoint) -> Answer {
        self.boot_again(vm).await?;
        let images = DiskImages::of_vm(self.host, vm).await?;
        let job = self.succeeded(self.fabric.back_up(vm, BackupKind::Incremental).await)?;
        *point = self.verify(&job, images).await?;

        if !job.is_incremental {
            let reasons = job.reasons.join("; ");
            return Err(Failure::Differs(format!("the backup has read everything: {reasons}")));
        }
        Ok(String::new())
    }

    /// Only this host has an agent. So the VM leaves while it is read, and the job goes on when it is back.
    async fn backup_with_migration(&self, vm: VmGuid, peer: Option<&str>) -> Answer {
        let peer = self.host.choose_peer(vm, peer).await?;
        self.boot_again(vm).await?;
        let images = DiskImages::of_vm(self.host, vm).await?;

        let closed_gate = self.gate.close();
        let mut backup = self.fabric.back_up(vm, BackupKind::Full);
        tokio::select! {
            () = closed_gate.reached() => {}
            job = &mut backup => {
                self.succeeded(job)?;
                return Err(Failure::not_tested("the backup ended before the migration began"));
            }
        }

        let migration = async {
            let migrated = self.leave_and_return(vm, &peer).await;
            drop(closed_gate);
            migrated
        };
        let (job, migrated) = tokio::join!(backup, migration);

        // A wrong recovery point matters more than a migration that failed.
        let job = self.succeeded(job);
        if let Ok(job) = &job {
            self.verify(job, images).await?;
        }
        migrated?;
        Ok(format!("the VM went to {peer} and back; attempts of the job: {}", job?.attempt_count))
    }

    async fn leave_and_return(&self, vm: VmGuid, peer: &NodeName) -> Answer<()> {
        self.host.migrate(vm, peer).await?;
        let is_noticed = self.until_listed(vm, false).await;
        self.host.migrate_back(vm).await?;

        if !is_noticed? {
            return Err(Failure::error("the agent did not report that the VM had left"));
        }
        Ok(())
    }

    async fn verify(&self, job: &EndedJob, images: DiskImages) -> Answer<VerifiedPoint> {
        let folder = self.host.folder.join(&job.point_id);
        let files = self.fabric.export(&job.point_id, &folder).await.map_err(Failure::Error)?;
        let stored = blocking(move || DiskImages::of_files(files)).await?;

        stored.must_equal(&images, "the recovery point")?;
        Ok(VerifiedPoint { id: job.point_id.clone(), images })
    }

    /// Starts the VM anew, and waits until its guest has changed the boot disk.
    pub(super) async fn boot_again(&self, vm: VmGuid) -> Answer<()> {
        let before = self.host.snapshot(vm).await?;
        self.host.discard(vm, &before.checkpoint).await?;
        self.host.guest_write(vm, before.content.boots()).await
    }
}
