//! Stores the state of the VM that is replaced. If that fails, the restore goes on and keeps its files.

use outrider_hypervisor::PowerState;
use outrider_proto::ids::VmGuid;

use crate::backup::cleanup;
use crate::job::JobError;
use crate::restore::VmRestore;
use crate::restore::finish::deletion;
use crate::restore::halt::halt;
use crate::restore::way_back::{self, GuestState, NotStored};

impl VmRestore<'_> {
    /// Starts the backup of the old VM, which runs on while the new disks are written.
    pub(crate) async fn begin_way_back(&mut self) -> Result<(), JobError> {
        let Some(old_vm) = self.vm_to_store() else { return Ok(()) };

        Box::pin(self.record_exchanged_disks(old_vm)).await?;
        way_back::begin(self.context, old_vm).await
    }

    /// An image without Outrider's dirty bitmap may hold another disk. The way back gives it one.
    async fn record_exchanged_disks(&mut self, old_vm: VmGuid) -> Result<(), JobError> {
        let hypervisor = &self.context.hypervisor;
        if hypervisor.dirty_bitmaps().is_none() || self.progress.exchanged_disks.is_some() {
            return Ok(());
        }

        let files = hypervisor.vm_files(old_vm).await?;
        let deletions = deletion::plan(self.inputs(), &self.target, old_vm, &files).await?;

        self.progress.exchanged_disks = Some(deletions.exchanged_disks());
        self.save_progress().await
    }

    /// Waits for that backup. Returns why it has failed, if it has.
    pub(super) async fn await_way_back(&self) -> Result<Option<NotStored>, JobError> {
        let Some(old_vm) = self.vm_to_store() else { return Ok(None) };
        let failure = way_back::store(self.context, old_vm, GuestState::Running).await?.err();
        let failure = failure.filter(|failure| !failure.ends_with_halt());

        // The next backup would wait for the same merge, and the VM would be down meanwhile.
        let obstacle = self.settle_old_disks(old_vm).await?;
        self.context.phase("defining the VM");
        Ok(failure.or(obstacle))
    }

    /// Halts the old VM, and stores its last changes. Its stop must be recorded.
    pub(super) async fn complete_way_back(
        &mut self,
        earlier_failure: Option<NotStored>,
    ) -> Result<(), JobError> {
        let Some(old_vm) = self.vm_to_store() else { return Ok(()) };

        // Another try would only lengthen the downtime.
        let stored = match earlier_failure {
            Some(failure) => Err(failure),
            None => self.store_halted_vm(old_vm).await?,
        };
        self.context.phase("defining the VM");

        match stored {
            Ok(()) => Ok(()),
            Err(failure) => self.keep_old_files(&failure).await,
        }
    }

    /// Deletes no file of the old VM, whatever the plan has said.
    pub(super) async fn keep_old_files(&mut self, failure: &NotStored) -> Result<(), JobError> {
        if self.request.keeps_replaced_files() {
            self.warnings
                .push(format!("the replaced VM's state is in no recovery point: {failure}"));
        }
        if let Some(deletions) = &mut self.progress.deletions {
            deletions.keep_unstored(failure.to_string());
        }
        self.save_progress().await
    }

    /// Once the old VM is recorded as replaced, a VM with its GUID may be the restored one.
    fn vm_to_store(&self) -> Option<VmGuid> {
        let is_wanted = self.request.stores_way_back() && self.progress.replaced.is_none();

        self.target.replaces.filter(|_| is_wanted)
    }

    async fn store_halted_vm(&self, old_vm: VmGuid) -> Result<Result<(), NotStored>, JobError> {
        let context = self.context;
        let Some(host) = context.hypervisor.rollback_host() else {
            return Ok(Err(NotStored::new("this hypervisor cannot halt a VM for its backup")));
        };

        // A saved VM writes nothing, and its memory belongs to its state.
        if !matches!(self.power_of(old_vm).await?, PowerState::Off | PowerState::Saved) {
            halt(context, host, old_vm).await?;
        }
        let stored = way_back::store(context, old_vm, GuestState::Halted).await?;
        self.settle_old_disks(old_vm).await?;

        if self.power_of(old_vm).await? == PowerState::Running {
            return Ok(Err(NotStored::new("the VM was started during its backup")));
        }

        let disks = context.hypervisor.vm_files(old_vm).await?.disks;
        let deleted_disks = disks.iter().filter(|disk| {
            self.progress.deletions.as_ref().is_some_and(|plan| plan.deletes(&disk.image))
        });
        Ok(stored
            .and_then(|state| state.with_disks(deleted_disks.map(|disk| &disk.slot)))
            .map(drop))
    }

    /// Removes the checkpoint of a backup that was cancelled. A failure does not stop the restore, and
    /// is returned.
    async fn settle_old_disks(&self, old_vm: VmGuid) -> Result<Option<NotStored>, JobError> {
        match cleanup::settle_own_vm(self.context, old_vm).await {
            Err(error) if error.is_superseded() => Err(error),
            Err(error) => {
                tracing::warn!(%error, "cannot clean up after a backup; replacing the VM anyway");
                Ok(Some(NotStored::new(error.to_string())))
            }
            Ok(()) => Ok(None),
        }
    }

    async fn power_of(&self, vm: VmGuid) -> Result<PowerState, JobError> {
        match self.context.hypervisor.local_vm(vm).await {
            Ok(summary) => Ok(summary.power),
            // Some hypervisors report no state for a VM that is off.
            Err(error) if error.is_absent() => Ok(PowerState::Off),
            Err(error) => Err(error.into()),
        }
    }
}
