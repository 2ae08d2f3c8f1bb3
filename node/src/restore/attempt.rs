//! The state that the phases of a restore share, and the outcome that it becomes.

use std::path::PathBuf;
use std::sync::Arc;

use outrider_hypervisor::{ExportGuard, NewVm};
use outrider_proto::ids::{VmGuid, VmKey, VmRole};
use outrider_proto::manifest::Manifest;

use super::check::CheckedRestore;
use super::check::inputs::RestoreInputs;
use super::check::location::RestoreLocation;
use super::progress::file::ProgressFile;
use super::request::RestoreRequest;
use super::space::SpaceGuard;
use super::write::disk::Pause;
use super::write::disk_files::DiskFile;
use super::{RestoreContext, RestoreReader};
use crate::job::{JobError, JobOutcome};

/// One attempt at a restore that has passed its checks. Each phase adds its methods.
pub(crate) struct VmRestore<'a> {
    pub(crate) context: &'a RestoreContext,
    pub(crate) reader: &'a RestoreReader,
    pub(crate) manifest: &'a Manifest,
    pub(crate) request: &'a RestoreRequest,
    pub(crate) target: RestoreLocation,
    pub(crate) progress: ProgressFile,
    pub(crate) files: Vec<DiskFile>,
    /// The restored VM, as the hypervisor is asked to define it.
    pub(crate) new: NewVm,
    pub(crate) space: SpaceGuard,
    /// Whether all its files are on Cluster Shared Volumes.
    pub(crate) on_shared_volume: bool,
    /// Whether the disks are complete, and only the import was refused.
    pub(crate) is_import_refused: bool,
    /// Whether the restored VM was left off, because it has migrated or its original runs.
    pub(crate) has_left_unstarted: bool,
    /// Stops the writing of the disks when the VM that is replaced has moved.
    pub(crate) pause: Arc<Pause>,
    /// The disks of the recovery point, while the VM runs from them.
    pub(crate) export: Option<ExportGuard>,
    /// What the operator has to look at. A flawless restore has none.
    pub(crate) warnings: Vec<String>,
    /// The job's summary: what happened as it was asked for.
    remarks: Vec<String>,
    /// Whether the restore left nothing on the host except the restored VM.
    pub(crate) clean: bool,
}

impl<'a> VmRestore<'a> {
    pub(super) fn new(
        context: &'a RestoreContext,
        inputs: RestoreInputs<'a>,
        checked: CheckedRestore,
        warnings: Vec<String>,
    ) -> Self {
        let CheckedRestore { target, new, space, on_shared_volume } = checked;
        let progress = match &target.progress {
            Some(progress) => progress.clone(),
            None => ProgressFile::new(context.lease.job(), inputs.manifest.point),
        };

        Self {
            context,
            reader: inputs.reader,
            manifest: inputs.manifest,
            request: inputs.request,
            target,
            progress,
            files: inputs.disk_files(),
            new,
            space,
            on_shared_volume,
            is_import_refused: false,
            has_left_unstarted: false,
            pause: Arc::default(),
            export: None,
            warnings,
            remarks: Vec::new(),
            clean: true,
        }
    }

    pub(crate) fn inputs(&self) -> RestoreInputs<'a> {
        RestoreInputs::of(self.context, self.reader, self.manifest, self.request)
    }

    /// The path of each of [`Self::files`].
    pub(crate) fn disk_paths(&self) -> Vec<PathBuf> {
        self.target.disk_paths(&self.files)
    }

    /// Whether the VM cannot run without this job, because it reads from the recovery point.
    pub(crate) fn depends_on_export(&self) -> bool {
        self.request.is_instant() && !self.progress.hydrated
    }

    pub(crate) fn new_vm(&self) -> NewVm {
        NewVm { exported: self.depends_on_export(), ..self.new.clone() }
    }

    /// Adds something to the job's summary that needs no attention.
    pub(crate) fn remark(&mut self, text: String) {
        self.remarks.push(text);
    }

    pub(crate) async fn save_progress(&self) -> Result<(), JobError> {
        self.progress.keep(&self.target.folder).await
    }

    pub(super) fn into_outcome(
        self,
        original: &VmKey,
        result: Result<VmGuid, JobError>,
    ) -> JobOutcome {
        let key = |guid| VmKey { realm: original.realm.clone(), guid, role: VmRole::Primary };

        match result {
            Ok(vm) => JobOutcome {
                host_clean: self.clean,
                restored_vm: Some(key(vm)),
                warnings: self.warnings,
                ..JobOutcome::succeeded(self.remarks.join("; "))
            },
            Err(error) => JobOutcome {
                // If the VM exists but could not be started, the restore has failed. If it was
                // started and does not boot, the restore is complete: its bytes are those of the point.
                data_safe: matches!(error, JobError::NotBooted(_)),
                restored_vm: self.progress.made.map(key),
                warnings: self.warnings,
                ..JobOutcome::failed(error, self.clean)
            },
        }
    }
}
