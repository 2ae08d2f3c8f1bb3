//! The checks of jobs that restore a VM. Each VM is compared while it is off, and then booted.

use outrider_hypervisor::HostInventory;
use outrider_proto::ids::VmGuid;
use outrider_proto::test_vms::QUALIFICATION_PREFIX;

use super::images::DiskImages;
use super::{EndedJob, JobRun, RestoreJob, VerifiedPoint};
use crate::qualify::{Answer, Failure};

impl JobRun<'_> {
    pub(super) async fn copy(&self, point: &VerifiedPoint) -> Answer {
        let name = format!("{QUALIFICATION_PREFIX} 3");
        let job = RestoreJob::Copy { name, folder: self.folder("copy") };
        let copy = restored_vm(&self.succeeded(self.fabric.restore(&point.id, job).await)?)?;

        self.compare_and_boot(copy, point).await?;
        self.host.remove_vm(copy).await?;
        Ok(String::new())
    }

    pub(super) async fn rollback(&self, vm: VmGuid, point: &VerifiedPoint) -> Answer {
        self.boot_again(vm).await?;

        self.succeeded(self.fabric.restore(&point.id, RestoreJob::Rollback).await)?;

        self.compare_and_boot(vm, point).await?;
        Ok(String::new())
    }

    pub(super) async fn in_place(&self, vm: VmGuid, point: &VerifiedPoint) -> Answer {
        self.boot_again(vm).await?;
        let role_before = self.host.hyperv.cluster.role_of(vm).await?;

        // Without a folder, the new definition would lie in the root of the volume.
        let job = RestoreJob::InPlace { folder: self.folder("in-place") };
        let successor = restored_vm(&self.succeeded(self.fabric.restore(&point.id, job).await)?)?;

        self.compare_and_boot(successor, point).await?;
        if successor != vm && self.host.hyperv.system(vm).await?.is_some() {
            return Err(Failure::error("the replaced VM still exists"));
        }

        match role_before {
            Some(role) => self.host.has_role(successor, role).await,
            None => Ok("the test VM has no cluster role".into()),
        }
    }

    async fn compare_and_boot(&self, vm: VmGuid, point: &VerifiedPoint) -> Answer<()> {
        let images = DiskImages::of_vm(self.host, vm).await?;
        images.must_equal(&point.images, "the restored VM")?;

        let name = self.host.hyperv.vm(vm).await?.vm.name;
        self.host.guest_write(vm, images.boots()).await.map_err(|failure| match failure {
            Failure::Error(reason) => Failure::Error(format!("{name:?} does not boot: {reason}")),
            other => other,
        })
    }

    fn folder(&self, name: &str) -> String {
        self.host.folder.join(name).display().to_string()
    }
}

fn restored_vm(job: &EndedJob) -> Answer<VmGuid> {
    job.restored_vm.ok_or_else(|| Failure::error("the job names no VM"))
}
