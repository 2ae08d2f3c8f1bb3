//! The steps of a restore: files, planned VM, realized VM. Each step records its progress for a
//! later attempt.
//!
//! If a restore fails before the VM is realized, it removes everything that it wrote, unless the
//! hypervisor refuses a VM whose disks are complete. A realized VM is kept, whatever fails later.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_hypervisor::requirements::{SECRET_PREFIX, required};
use outrider_hypervisor::{DefinedVm, ExportGuard, HypervisorError, NewVm, PlannedVms, TrialDepth};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::{ConfigFile, Manifest};
use outrider_proto::page::FANOUT;
use outrider_proto::rpc::{DiskConversion, MissingResource, RestoreWork};

use crate::job::JobError;
use crate::pipeline::TreeReader;
use crate::restore::check::inputs::RestoreInputs;
use crate::restore::check::location::RestoreLocation;
use crate::restore::finish::deletion::own_files;
use crate::restore::progress::file::ProgressFile;
use crate::restore::progress::host_record;
use crate::restore::register::new_vm::config_path;
use crate::restore::register::planned_vms;
use crate::restore::write::disk_files::DiskFile;
use crate::restore::write::{disk, disk_files};
use crate::restore::{
    CHECKPOINTS_FOLDER, DEFINITION_FOLDER, DISKS_FOLDER, RestoreContext, RestoreError,
    RestoreReader, blocking,
};

/// A running restore.
pub(crate) struct VmRestore<'a> {
    pub(crate) context: &'a RestoreContext,
    pub(crate) reader: &'a RestoreReader,
    pub(crate) manifest: &'a Manifest,
    pub(crate) target: RestoreLocation,
    pub(crate) work: &'a RestoreWork,
    pub(crate) progress: ProgressFile,
    new: NewVm,
    /// Whether the folder is on a Cluster Shared Volume.
    pub(crate) on_shared_volume: bool,
    /// Whether its checkpoints are restored, too.
    with_tree: bool,
    /// Whether the disks are complete, and only the import was refused.
    keeps_disks: bool,
    pub(crate) files: Vec<DiskFile>,
    /// The disks of the recovery point, while the VM runs from them.
    pub(crate) export: Option<ExportGuard>,
    /// Notes for the report: what was adjusted, lost or removed.
    pub(crate) notes: Vec<String>,
    /// The result of a boot check that passed.
    pub(crate) summary: String,
    /// Whether the restore left nothing on the host except the restored VM.
    pub(crate) clean: bool,
}

impl<'a> VmRestore<'a> {
    pub(crate) fn new(
        context: &'a RestoreContext,
        inputs: RestoreInputs<'a>,
        target: RestoreLocation,
        new: NewVm,
    ) -> Self {
        let RestoreInputs { reader, manifest, work, .. } = inputs;
        let fresh = || ProgressFile::new(context.lease.job(), manifest.point);
        let progress = target.progress.clone().unwrap_or_else(fresh);
        let (with_tree, files) = (inputs.restores_checkpoints(), inputs.disk_files());
        let notes = Vec::new();
        Self {
            context,
            reader,
            manifest,
            target,
            work,
            progress,
            new,
            on_shared_volume: false,
            with_tree,
            keeps_disks: false,
            files,
            export: None,
            notes,
            summary: String::new(),
            clean: true,
        }
    }

    pub(crate) async fn run(&mut self) -> Result<VmGuid, JobError> {
        let vm = match self.progress.made {
            // An earlier attempt has already realized the VM.
            Some(made) => {
                if self.target.unfinished {
                    self.finish(made).await?;
                }
                if self.work.instant && !self.progress.hydrated {
                    self.export().await?;
                }
                made
            }
            None => self.make().await?,
        };
        if !self.work.discard {
            host_record::vm_defined(self.context, &self.target.folder).await;
        }
        self.reattach_excluded(vm).await?;
        match self.work.instant {
            true => self.run_exported(vm).await?,
            false => self.start(vm).await?,
        }
        self.remove_replaced(vm).await?;
        // The removal of a test VM needs the file.
        if !self.work.discard {
            host_record::end(self.context, &self.target.folder).await;
        }
        Ok(vm)
    }

    /// Starts the VM if that was asked for, and checks its boot if that was.
    pub(crate) async fn start(&mut self, vm: VmGuid) -> Result<(), JobError> {
        if let Some(check) = crate::restore::start::boot::requested(self.work) {
            return self.boot(vm, &check).await;
        }
        if self.work.power_on || self.work.instant {
            self.context.phase("starting the VM");
            self.context.hypervisor.start_vm(&self.context.lease, vm).await?;
        }
        Ok(())
    }

    /// Repeats the steps that follow the realization of a VM.
    pub(crate) async fn finish(&mut self, vm: VmGuid) -> Result<(), JobError> {
        let (context, lease) = (self.context, &self.context.lease);
        lease.wait_to_mutate().await?;
        let mut new = self.new_vm();
        if let Some(replaced) = &self.progress.replaced {
            new = replaced.successor(new);
        }
        if let Some(planned) = context.hypervisor.planned_vms() {
            self.notes.extend(planned.finish_vm(lease, vm, &new).await?);
        }
        self.progress.keep(&self.target.folder).await
    }

    async fn make(&mut self) -> Result<VmGuid, JobError> {
        self.write().await?;
        let (context, lease) = (self.context, &self.context.lease);
        context.phase("defining the VM");
        lease.wait_to_mutate().await?;
        planned_vms::remove(&context.hypervisor, &context.lease, &self.target.folder).await?;
        let new = self.new_vm();
        // Again, because writing the disks may have taken hours.
        let effects = context.hypervisor.restore_effects(&new).await?;
        let stops_vm = self.target.replaces.is_some()
            && self.progress.stopped.is_none()
            && self.progress.replaced.is_none();
        self.notes.extend(self.inputs().check_startable(&effects.missing, stops_vm)?);
        let DefinedVm { vm, adjustments: mended } = match self.target.replaces {
            Some(old) => self.replace(old, new).await?,
            None => context
                .hypervisor
                .define_vm(lease, &new)
                .await
                .inspect_err(|e| self.import_failed(e))?,
        };
        for MissingResource { kind, name, remedy, .. } in
            effects.missing.iter().filter(|it| !it.prevents_start)
        {
            if !mended.iter().any(|note| note.contains(name)) {
                self.notes
                    .push(format!("the host lacked the recovery point's {kind} {name}: {remedy}"));
            }
        }
        for DiskConversion { disk, from, to } in
            effects.conversions.iter().filter(|_| !self.work.discard)
        {
            self.notes.push(format!("disk {disk} was the {from}, and is now a {to}"));
        }
        self.notes.extend(mended);
        self.progress.made = Some(vm);
        self.progress.keep(&self.target.folder).await?;
        Ok(vm)
    }

    pub(crate) fn import_failed(&mut self, error: &HypervisorError) {
        let planned = self.context.hypervisor.planned_vms();
        self.keeps_disks = planned.is_some_and(PlannedVms::keeps_refused_disks)
            && !matches!(error, HypervisorError::Lease(_))
            && !self.work.instant;
    }

    /// PowerShell that makes a plain VM of the restored disks.
    fn plain_vm_commands(&self) -> String {
        // PowerShell also ends a string at a typographic quote.
        let quoted = |text: &str| {
            let quotes = ["'", "\u{2018}", "\u{2019}", "\u{201a}", "\u{201b}"];
            let doubled = |text: String, quote: &str| text.replace(quote, &quote.repeat(2));
            format!("'{}'", quotes.into_iter().fold(text.to_owned(), doubled))
        };
        let machine = &self.manifest.machine;
        let command = |(number, (_, file)): (usize, &(String, PathBuf))| {
            let file = quoted(&file.to_string_lossy());
            match number {
                0 => format!(
                    "$vm = New-VM -Name {} -Generation {} -MemoryStartupBytes {}MB -VHDPath {file}",
                    quoted(&format!("{} (restored)", self.new.name)),
                    if machine.generation == 1 { 1 } else { 2 },
                    (machine.hardware.memory_bytes >> 20).max(1024)
                ),
                _ => format!("Add-VMHardDiskDrive -VM $vm -ControllerType SCSI -Path {file}"),
            }
        };
        Vec::from_iter(self.new.disks.iter().enumerate().map(command)).join("; ")
    }

    /// Writes disks and configuration files. Skips files that an
    /// earlier attempt has completed.
    async fn write(&mut self) -> Result<(), JobError> {
        let context = self.context;
        let chosen_by_operator = !self.work.target_folder.is_empty() && !self.work.discard;
        self.target.claim(chosen_by_operator).await?;
        // First, so that everything else can be found and removed if the restore is given up.
        self.progress.will_write(self.writes());
        self.progress.keep(&self.target.folder).await?;
        let folders = [DISKS_FOLDER, DEFINITION_FOLDER, CHECKPOINTS_FOLDER];
        let folders = folders.iter().take(if self.with_tree { 3 } else { 2 });
        let folders: Vec<PathBuf> = folders.map(|dir| self.target.folder.join(dir)).collect();
        let make = move || {
            let made = |dir: &PathBuf| {
                std::fs::create_dir_all(dir).map_err(JobError::file("make the folder", dir))
            };
            folders.iter().try_for_each(made)
        };
        blocking(make).await??;
        context.phase("writing the configuration");
        self.write_config(&self.manifest.config, DEFINITION_FOLDER).await?;
        if self.with_tree {
            for checkpoint in &self.manifest.tree.checkpoints {
                self.write_config(&checkpoint.config, CHECKPOINTS_FOLDER).await?;
            }
        }
        let new = self.new_vm();
        if !context.hypervisor.is_definition(&new.definition) {
            return Err(JobError::HostUnsuitable(format!(
                "recovery point {} holds no VM definition that {} can use: restore it on a host with the hypervisor that it \
                 was made on, or write its disks to a folder with `outrider export`",
                self.manifest.point,
                context.hypervisor.name()
            )));
        }
        self.check_access().await?;
        // Check now: writing the disks may take hours before the VM is defined.
        context.hypervisor.precheck_vm(&new).await?;
        if let Some(planned_vms) = context.hypervisor.planned_vms() {
            planned_vms.check_definition(&context.lease, &new).await?;
            // A test restore is meant to read the disks in any case.
            let saves_work = self.progress.disks.is_empty() && !self.work.discard;
            if saves_work && planned_vms.validates_hardware(&new) {
                planned_vms.validate_hardware(&context.lease, &new, TrialDepth::Validate).await?;
                // The trial may have changed or deleted the files.
                self.write_config(&self.manifest.config, DEFINITION_FOLDER).await?;
            }
        }
        if self.work.instant {
            return self.export().await;
        }
        self.write_disks_on_offer().await
    }

    /// Before a VM is replaced, tries with its account whether the folder's ACL can be changed.
    async fn check_access(&self) -> Result<(), JobError> {
        let old = self.target.replaces.filter(|_| self.progress.stopped.is_none());
        let Some((old, host)) = old.zip(self.context.hypervisor.standby_host()) else {
            return Ok(());
        };
        let folder = self.target.folder.join(DEFINITION_FOLDER);
        let Err(error) = host.grant_access(old, &folder).await else {
            return host
                .revoke_access(&folder)
                .await
                .map_err(JobError::file("reset the ACL of", &folder));
        };
        let remedy = format!("give the host full control there, or use another --to ({error})");
        let lack = required("right to open", self.target.folder.display(), &remedy);
        self.inputs().check_startable(&[lack], true).map(drop)
    }

    /// The files that [`Self::write`] writes, relative to the VM's folder.
    fn writes(&self) -> Vec<PathBuf> {
        let of_config = |config: &[ConfigFile], folder: &str| -> Vec<PathBuf> {
            config.iter().map(|file| config_path(file, folder)).collect()
        };
        let checkpoints = self.manifest.tree.checkpoints.iter().filter(|_| self.with_tree);
        let mut all = of_config(&self.manifest.config, DEFINITION_FOLDER);
        all.extend(checkpoints.flat_map(|c| of_config(&c.config, CHECKPOINTS_FOLDER)));
        all.extend(disk_files::paths(&self.files, Path::new("")));
        if self.work.instant {
            all.extend(self.export_files());
        }
        all
    }

    /// Writes configuration files into a folder of the VM.
    async fn write_config(&self, config: &[ConfigFile], folder: &str) -> Result<(), JobError> {
        for file in config.iter().filter(|file| !file.name.starts_with(SECRET_PREFIX)) {
            let path = self.target.folder.join(config_path(file, folder));
            write_config_file(self.reader, file, self.manifest.chunk_size, &path).await?;
        }
        Ok(())
    }

    pub(crate) fn inputs(&self) -> RestoreInputs<'a> {
        RestoreInputs::of(self.context, self.reader, self.manifest, self.work)
    }

    fn new_vm(&self) -> NewVm {
        NewVm { exported: self.work.instant && !self.progress.hydrated, ..self.new.clone() }
    }

    /// Cleans up after a failure. Only a realized VM remains, or the restored files if the replaced
    /// VM could not be recovered. Files that may belong to a VM are never removed.
    pub(crate) async fn clean_up(&mut self, error: &JobError) {
        if error.is_superseded() {
            // Another attempt works on the restore and uses this progress file.
            return;
        }
        if self.progress.made.is_none() {
            let folder = self.target.folder.clone();
            // Remove planned VMs first, so that a VM that was realized meanwhile is found by the
            // second query.
            let looked =
                match planned_vms::remove(&self.context.hypervisor, &self.context.lease, &folder)
                    .await
                {
                    Ok(()) => planned_vms::realized_in(&self.context.hypervisor, &folder).await,
                    Err(e) => Err(e),
                };
            if self.work.instant && matches!(looked, Ok(None)) {
                self.end_export().await;
            }
            match looked {
                Ok(Some(vm)) => self.record_realized_vm(vm).await,
                Ok(None) if self.keeps_disks && self.progress.replaced.is_none() => {
                    self.clean = false;
                    self.notes.push(format!(
                        "the disks in {} are complete and were kept: remove the folder, or make \
                         a plain VM of them with `{}`",
                        folder.display(),
                        self.plain_vm_commands()
                    ));
                    // The next attempt continues with them.
                    if !error.retry() {
                        ProgressFile::remove(&folder).await;
                    }
                    return;
                }
                Ok(None) if self.progress.replaced.is_none() => {
                    match self.target.remove_what_was_made(&self.progress).await {
                        Ok(true) => {}
                        Ok(false) => self.notes.push(own_files::others(&folder)),
                        Err(error) => {
                            tracing::warn!(folder = %folder.display(), %error, "cannot remove the files of a failed restore");
                            self.report_remaining(vec![folder]);
                        }
                    }
                    return;
                }
                Ok(None) => {
                    self.clean = false;
                    self.notes.push(format!(
                        "the restored files in {} were kept, because the VM that was to be replaced is off or gone",
                        folder.display()
                    ));
                    return;
                }
                Err(e) => {
                    self.clean = false;
                    self.notes.push(format!(
                        "the files in {} were kept, because a VM may have been made of them ({e}): check in the hypervisor whether VM \
                         {:?} is there; if it is, keep or remove it there, if not, remove the folder",
                        folder.display(),
                        self.target.name
                    ));
                    return;
                }
            }
        }
        if self.work.instant && !self.progress.hydrated {
            // The VM has no disks without this job, so the job goes on.
            host_record::vm_defined(self.context, &self.target.folder).await;
        } else if !error.retry() {
            let kept = self
                .progress
                .replaced
                .iter()
                .map(|old| crate::restore::register::replace::listed(&old.disks));
            self.notes.extend(
                kept.map(|disks| format!("the disks of the replaced VM were kept: {disks}")),
            );
            host_record::end(self.context, &self.target.folder).await;
        }
    }

    /// Records a VM that was realized although the call failed. The next attempt or an
    /// administrator has to complete it.
    async fn record_realized_vm(&mut self, vm: VmGuid) {
        self.clean = false;
        self.progress.made = Some(vm);
        self.notes.push(format!(
            "VM {:?} ({vm}) exists nevertheless, with its files in {}: its access rights, saved state and cluster role may be missing; start it to check, or remove it and then the folder",
            self.target.name,
            self.target.folder.display()
        ));
    }

    /// Adds files that could not be removed to the notes.
    pub(crate) fn report_remaining(&mut self, files: Vec<PathBuf>) {
        if files.is_empty() {
            return;
        }
        self.clean = false;
        let files: Vec<String> = files.iter().map(|f| f.display().to_string()).collect();
        self.notes.push(format!(
            "these files could not be removed: {}; remove them when their volume allows it",
            files.join(", ")
        ));
    }
}

/// Writes a configuration file chunk by chunk: with a saved state, it is as large as the VM's
/// memory.
pub(crate) async fn write_config_file(
    reader: &RestoreReader,
    file: &ConfigFile,
    chunk_size: u32,
    path: &Path,
) -> Result<(), JobError> {
    let failed = || RestoreError::Configuration { name: file.name.clone() };
    let chunk_count = file.size.div_ceil(chunk_size.into());
    let mut tree = file.tree(chunk_size).map(|tree| {
        TreeReader::new(reader.store.clone(), reader.sealer.clone(), tree.root, tree.root_level)
    });
    if tree.is_none() && file.chunks.len() as u64 != chunk_count {
        return Err(failed().into());
    }
    let (at, size) = (path.to_owned(), file.size);
    let create = move || {
        let mut options = std::fs::File::options();
        // It may hold keys.
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        let target = options.write(true).create(true).truncate(true).open(&at);
        let target = target.map_err(JobError::file("create", &at))?;
        target.set_len(size).map_err(JobError::file("write", &at))?;
        Ok::<_, JobError>(Arc::new(target))
    };
    let target = blocking(create).await??;
    let mut leaf = Vec::new();
    for at in 0..chunk_count {
        let offset = at * u64::from(chunk_size);
        let id = match &mut tree {
            Some(tree) => {
                let slot = (at % FANOUT as u64) as usize;
                if slot == 0 {
                    leaf = tree.leaf(at / FANOUT as u64, FANOUT).await?;
                }
                leaf[slot]
            }
            None => file.chunks[at as usize],
        };
        // The new file already reads as zeros here.
        if id.is_hole() {
            continue;
        }
        let bytes = disk::open_chunk(reader, id).await?;
        if bytes.len() as u64 != (file.size - offset).min(chunk_size.into()) {
            return Err(failed().into());
        }
        let target = target.clone();
        let write = move || {
            use std::io::{Seek, SeekFrom, Write};
            let mut target = &*target;
            target.seek(SeekFrom::Start(offset))?;
            target.write_all(&bytes)
        };
        reader.pool.run(write).await?.map_err(JobError::file("write", path))?;
    }
    // The VM is defined from this file, which may be the only copy by then.
    reader.pool.run(move || target.sync_all()).await?.map_err(JobError::file("sync", path))?;
    Ok(())
}
