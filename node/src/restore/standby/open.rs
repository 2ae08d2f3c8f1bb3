//! A locked standby: its registration with the hypervisor, changes from outside, and the steps after a crash.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_hypervisor::requirements::{PointConfig, SECRET_PREFIX};
use outrider_hypervisor::{
    DefinedVm, DiskAccess, DiskKey, Hypervisor, NetworkMapping, NewVm, PowerState, VmSummary, paths,
};
use outrider_process::causes::with_causes;
use outrider_process::io::fs::write_private;
use outrider_process::io::private;
use outrider_proto::ids::VmGuid;
use outrider_proto::standby::standby_name;

use super::record::{Contents, Phase, Record, RecordFile, Stamp};
use super::{Host, plan, support};
use crate::job::JobError;
use crate::restore::check::trial;
use crate::restore::encryption::{self, DiskKeys};
use crate::restore::in_place::{Applied, when_free};
use crate::restore::register::planned_vms;
use crate::restore::{DEFINITION_FOLDER, blocking, safe_name};

pub(super) const OVERLAYS_FOLDER: &str = "Test Disks";
/// The VM of a test waits no longer for the rest of its group.
const MAX_GROUP_TEST: Duration = Duration::from_secs(4 * 3600);

pub(super) struct OpenStandby<'a> {
    pub(super) host: Host<'a>,
    pub(super) file: RecordFile,
    pub(super) record: Record,
    /// Whether the files of its committed update need no check before they are applied.
    pub(super) has_just_committed: bool,
    /// For the job's report.
    pub(super) notes: Vec<String>,
}

impl OpenStandby<'_> {
    /// Changes the record, durably or not at all.
    pub(super) async fn save(&mut self, edit: impl FnOnce(&mut Record)) -> Result<(), JobError> {
        let mut record = Record { revision: self.record.revision + 1, ..self.record.clone() };
        edit(&mut record);
        record.hardware.take_if(|_| record.guid.is_none());
        record.test_passed.take_if(|_| record.phase != Phase::Testing);
        let text = serde_json::to_vec_pretty(&record);
        let write = move |path: &Path| {
            write_private(path, &text?).map_err(|error| io::Error::other(with_causes(&error)))
        };
        self.file.locked(|path| write(path).map_err(JobError::file("write", path))).await?;
        self.record = record;
        Ok(())
    }

    pub(super) fn refusal(&self, why: &str) -> JobError {
        JobError::TargetTaken(format!(
            "the standby of VM {:?} in {} {why}",
            self.record.name,
            self.record.folder.display()
        ))
    }

    /// Leaves the standby registered and ready, or records why it is not.
    pub(super) async fn repair(&mut self, with_plan: bool) -> Result<(), JobError> {
        let waited = self.record.test_passed.and_then(|it| it.elapsed().ok());
        if waited.is_some_and(|it| it < MAX_GROUP_TEST) {
            return Ok(());
        }
        let with_access = self.record.guid.filter(|_| self.record.failure.is_none());
        let repaired = async {
            self.recover().await?;
            self.require_whole()?;
            self.inspect().await?;
            if let Record {
                phase: Phase::Idle, contents: Some(_), guid: None, change: None, ..
            } = self.record
            {
                let vm = self.define(self.record.disk_paths(), false, None).await?.vm;
                support(self.host.hypervisor)?.set_autostart(self.host.lease, vm, None).await?;
                // No source says whether an import touches the disks.
                let stamps = self.stamps().await?;
                self.save(|it| (it.guid, it.stamps) = (Some(vm), stamps)).await?;
                self.inspect().await?;
            }
            if let Record { phase: Phase::Idle, guid: Some(vm), folder, .. } = &self.record
                && with_access != Some(*vm)
            {
                let granted = support(self.host.hypervisor)?.grant_access(*vm, folder).await;
                granted.map_err(JobError::file("give the standby access to", folder))?;
            }
            Ok(())
        };
        let result: Result<(), JobError> = Box::pin(repaired).await;
        self.host.lease.check()?;
        let failure = result.as_ref().err().map(ToString::to_string);
        let mut obstacle = self.record.obstacle.clone();
        if with_plan || obstacle.is_some() {
            let items = Box::pin(self.host.plan_standby(&self.record, true)).await;
            obstacle = items.and_then(plan::enforce).err().map(|it| it.to_string());
            obstacle.take_if(|_| self.record.phase != Phase::Idle);
        }
        if failure != self.record.failure || obstacle != self.record.obstacle {
            self.save(|it| (it.failure, it.obstacle) = (failure, obstacle)).await?;
        }
        result
    }

    /// Completes or undoes what was interrupted. It never starts a VM.
    pub(super) async fn recover(&mut self) -> Result<(), JobError> {
        self.find_vm().await?;
        if self.record.phase == Phase::Applying {
            self.apply().await?;
        }
        self.remove_garbage().await
    }

    /// Finds a VM that was registered right before a crash.
    pub(super) async fn find_vm(&mut self) -> Result<(), JobError> {
        let Host { hypervisor, lease, .. } = self.host;
        // An update may have died in its trial import.
        for staged in &self.record.garbage {
            trial::clean_up(hypervisor.as_ref(), lease, &self.record.folder.join(staged)).await?;
        }
        if self.record.guid.is_some()
            || self.record.contents.is_none()
            || self.record.phase == Phase::Applying
        {
            return Ok(());
        }
        planned_vms::remove(hypervisor, lease, &self.record.folder).await?;
        match (self.record.phase, self.registered_vm().await?) {
            (Phase::Idle, None) => Ok(()),
            (Phase::Testing, vm) => {
                if let Some(vm) = vm {
                    hypervisor.discard_vm(lease, vm).await?;
                }
                if let Err(error) = support(hypervisor)?.sync_test_networks(lease).await {
                    tracing::warn!(%error, "a test network may stay until the next test");
                }
                self.save(|it| it.phase = Phase::Idle).await
            }
            (_, None) => self.save(|it| it.phase = Phase::Idle).await,
            (Phase::Activating, guid) => {
                self.save(|it| (it.phase, it.guid) = (Phase::FailedOver, guid)).await
            }
            (_, Some(vm)) => {
                support(hypervisor)?.set_autostart(lease, vm, None).await?;
                self.save(|it| it.guid = Some(vm)).await
            }
        }
    }

    /// The VM with both the files and the name that the record has announced. An administrator's
    /// clone may have its disks in the same folder.
    async fn registered_vm(&self) -> Result<Option<VmGuid>, JobError> {
        let (Record { name, id, folder, phase, .. }, hypervisor) =
            (&self.record, self.host.hypervisor);
        let name = if *phase == Phase::Activating { name.clone() } else { standby_name(name, *id) };
        let own = match phase {
            Phase::Testing => Some(folder.join(OVERLAYS_FOLDER)),
            _ => self.record.disk_paths().pop(),
        };
        for place in [folder].into_iter().chain(&own) {
            let Some(vm) = planned_vms::realized_in(hypervisor, place).await? else { break };
            if hypervisor.local_vm(vm).await?.name == name {
                return Ok(Some(vm));
            }
        }
        Ok(None)
    }

    pub(super) async fn disk_keys(&self) -> Result<DiskKeys, JobError> {
        let has_keys = |contents: &&Contents| contents.disks.iter().any(|disk| disk.is_encrypted);
        let Some(contents) = self.record.contents.as_ref().filter(has_keys) else {
            return Ok(DiskKeys::new());
        };

        let new = self.record.new_vm(self.host.hypervisor, contents, Vec::new(), false).await?;
        Ok(new.disk_keys)
    }

    pub(super) fn disk_access(
        &self,
        path: &Path,
        key: Option<&DiskKey>,
    ) -> Result<Arc<dyn DiskAccess>, JobError> {
        Ok(match self.host.hypervisor.disk_encryption().zip(key) {
            Some((encryption, key)) => encryption.open_encrypted(path, key),
            None => support(self.host.hypervisor)?.standby_disk(path),
        })
    }

    /// Completes a committed update. If a log cannot do that, the standby stays unregistered.
    async fn apply(&mut self) -> Result<(), JobError> {
        self.require_folder().await?;
        let keys = self.disk_keys().await?;
        let mut staged_files = Vec::new();
        let mut mixture = self.record.mixture.clone();

        for disk in self.record.disks() {
            let Some(write) = disk.pending_write(&self.record.folder) else { continue };
            staged_files.extend(write.files().cloned());

            let path = self.record.folder.join(disk.file());
            let access = self.disk_access(&path, keys.get(&disk.manifest.slot))?;
            let is_resumed = !self.has_just_committed;
            let applied = when_free(self.host.lease, || {
                let (write, access, path) = (write.clone(), access.clone(), path.clone());
                self.file.locked(move |_| write.apply(&*access, &path, is_resumed))
            });
            if let Applied::Doubtfully(doubt) = applied.await? {
                mixture = Some(doubt);
            }
        }

        let stamps = self.stamps().await?;
        self.save(|record| {
            record.phase = Phase::Idle;
            record.stamps = stamps;
            record.mixture = mixture;
            record.garbage.extend(staged_files);
            record.forget_writes();
        })
        .await
    }

    /// Nothing starts a standby whose disks may mix two recovery points, not even with force.
    pub(super) fn require_whole(&self) -> Result<(), JobError> {
        let Some(doubt) = &self.record.mixture else { return Ok(()) };

        Err(self.refusal(&format!(
            "cannot start until an update has compared its disks, because {doubt}: that follows by \
             itself, or with `outrider standby resync`"
        )))
    }

    pub(super) async fn remove_garbage(&mut self) -> Result<(), JobError> {
        if self.record.garbage.is_empty() {
            return Ok(());
        }
        let paths: Vec<PathBuf> =
            self.record.garbage.iter().map(|it| self.record.folder.join(it)).collect();
        self.file.locked(move |_| paths.iter().try_for_each(|path| remove(path))).await?;
        self.save(|it| it.garbage.clear()).await
    }

    /// A folder that has vanished as a whole is probably on a volume that is not mounted. Creating it
    /// again would fill the volume below, and abandon the intact standby.
    pub(super) async fn require_folder(&self) -> Result<(), JobError> {
        let folder = self.record.folder.clone();
        let is_gone = move || folder.try_exists().is_ok_and(|exists| !exists);
        if self.record.contents.is_none() || !blocking(is_gone).await? {
            return Ok(());
        }

        Err(self.refusal(
            "has lost its folder: mount that volume, or, if the files were deleted, create the \
             empty folder and run `outrider standby resync`",
        ))
    }

    pub(super) async fn stamps(&self) -> Result<Vec<Stamp>, JobError> {
        self.require_folder().await?;

        let stamp = |path: PathBuf| {
            fs::metadata(&path)
                .and_then(|it| Ok((it.len(), it.modified()?)))
                .map_err(JobError::file("read", &path))
        };
        let paths = self.record.disk_paths();
        self.file.locked(move |_| paths.into_iter().map(stamp).collect()).await
    }

    /// The registered VM, unless it was removed.
    pub(super) async fn vm(&self) -> Result<Option<VmSummary>, JobError> {
        let Some(guid) = self.record.guid else { return Ok(None) };
        match self.host.hypervisor.local_vm(guid).await {
            Err(error) if error.is_absent() => Ok(None),
            vm => Ok(Some(vm?)),
        }
    }

    /// Whether a checkpoint or an administrator has given the VM other disk files.
    pub(super) fn has_other_disks(&self, vm: &VmSummary) -> bool {
        let attached =
            |path: &PathBuf| vm.disks.iter().any(|disk| paths::is_same(disk.path.as_ref(), path));
        let own = self.record.disk_paths();
        !own.iter().all(attached)
            || vm.disks.iter().filter(|it| it.uncapturable.is_none()).count() > own.len()
    }

    /// Whether a storage migration has taken one of its disks out of its folder.
    pub(super) fn has_moved_disk(&self, vm: &VmSummary) -> bool {
        let own_paths = self.record.disk_paths();
        own_paths.iter().any(|own| vm.disks.iter().any(|disk| plan::is_moved(own, disk)))
    }

    /// The first call for a VM records its hardware.
    async fn has_other_hardware(&mut self, vm: &VmSummary) -> Result<bool, JobError> {
        let now = support(self.host.hypervisor)?.hardware_fingerprint(vm.guid).await?;
        match &self.record.hardware {
            Some(registered) => Ok(*registered != now),
            None => self.save(|it| it.hardware = Some(now)).await.map(|()| false),
        }
    }

    /// Whether the VM has changes that a comparison of its disks would not find.
    pub(super) async fn is_reconfigured(&mut self) -> Result<bool, JobError> {
        let Some(vm) = self.vm().await? else { return Ok(false) };
        Ok(self.has_other_disks(&vm) || self.has_other_hardware(&vm).await?)
    }

    /// Records a change from outside.
    pub(super) async fn inspect(&mut self) -> Result<(), JobError> {
        if self.record.phase != Phase::Idle || self.record.change.is_some() {
            return Ok(());
        }
        let change = match self.vm().await? {
            Some(vm) if is_started(&vm) => "it was started outside Outrider",
            Some(vm) if self.has_moved_disk(&vm) => {
                "its storage was moved, and it cannot start until that is moved back"
            }
            Some(vm) if self.has_other_disks(&vm) => "it was given a checkpoint or other disks",
            Some(vm) if vm.name != standby_name(&self.record.name, self.record.id) => {
                "it was renamed"
            }
            _ if self.stamps().await? != self.record.stamps => {
                "its disks were written to outside Outrider"
            }
            Some(vm) if self.has_other_hardware(&vm).await? => {
                "its memory, processors or network adapters were changed"
            }
            None if self.record.guid.is_some() => return self.save(|it| it.guid = None).await,
            _ => return Ok(()),
        };
        self.save(|it| it.change = Some(change.into())).await
    }

    pub(super) async fn require_unchanged(&mut self) -> Result<(), JobError> {
        self.inspect().await?;
        self.record.change.as_ref().map_or(Ok(()), |why| {
            Err(self.refusal(&format!(
                "is no longer updated, because {why}: discard the changes with \
`outrider standby resync`"
            )))
        })
    }

    /// Refuses to change disks on which another VM depends, such as a linked clone.
    pub(super) async fn require_unshared(&self) -> Result<(), JobError> {
        self.harm_to_clones().await?.map_or(Ok(()), |harm| Err(self.refusal(&harm)))
    }

    /// What a write to its disks would do to another VM.
    pub(super) async fn harm_to_clones(&self) -> Result<Option<String>, JobError> {
        let Some(vm) = self.record.guid else { return Ok(None) };
        // One unreadable disk of an unrelated VM must not stop the updates of all standbys.
        let host = support(self.host.hypervisor)?;
        let search = async { host.shared_files(vm, &host.disks_at_rest(vm).await?).await };
        let shared_files = search.await.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot check whether other VMs use the disks of a standby");
            Vec::new()
        });

        Ok(shared_files.first().map(|file| {
            format!(
                "shares its disk {} with another VM, which would be damaged: give that VM a full \
                 copy of the disk, or delete that VM",
                file.display()
            )
        }))
    }

    pub(super) async fn require_off(&self) -> Result<(), JobError> {
        match self.vm().await?.filter(is_started) {
            Some(vm) => Err(self.refusal(&format!(
                "is {}: turn VM {:?} off first",
                vm.power.as_str(),
                vm.name
            ))),
            None => Ok(()),
        }
    }

    /// Refuses a standby that runs or has taken over.
    pub(super) async fn confirm_idle(&mut self) -> Result<(), JobError> {
        self.find_vm().await?;
        match self.record.phase {
            Phase::FailedOver => Err(self.refusal(
                "is failed over: first end the failover with `outrider standby failback`, \
`undo` or `commit`",
            )),
            _ => self.require_off().await,
        }
    }

    /// Takes the VM away from the hypervisor, so that nobody can start it.
    pub(super) async fn unregister(&self) -> Result<(), JobError> {
        let Host { hypervisor, lease, .. } = self.host;
        self.require_off().await?;
        let Some(vm) = self.vm().await? else { return Ok(()) };
        if self.has_other_disks(&vm) {
            hypervisor.merge_checkpoints(lease, vm.guid).await?;
        }
        hypervisor.remove_vm(lease, vm.guid).await?;
        // libvirt lets a domain run on that was started just now.
        self.require_off().await
    }

    /// Registers a VM with these disk files. Unless it `takes_over`, it has at most a test network.
    pub(super) async fn define(
        &self,
        files: Vec<PathBuf>,
        takes_over: bool,
        test_network: Option<String>,
    ) -> Result<DefinedVm, JobError> {
        let contents = self
            .record
            .contents
            .as_ref()
            .ok_or_else(|| self.refusal("holds no recovery point yet"))?;
        let (from, to) = (
            self.record.folder.join(&contents.subfolder),
            self.record.folder.join(DEFINITION_FOLDER),
        );
        let names: Vec<String> = contents
            .config
            .iter()
            .filter(|it| !it.starts_with(SECRET_PREFIX))
            .map(|it| config_name(it))
            .collect();
        let copy = move |name: String| {
            fs::create_dir_all(&to)
                .and_then(|()| fs::copy(from.join(&name), to.join(&name)))
                .and_then(|_| fs::File::options().write(true).open(to.join(&name))?.sync_all())
                .map_err(JobError::file("copy", &from.join(name)))
        };
        self.file.locked(move |_| names.into_iter().try_for_each(copy)).await?;
        let mut new = self.record.new_vm(self.host.hypervisor, contents, files, takes_over).await?;
        if let Some(network) = test_network {
            new.networks =
                NetworkMapping { choices: vec![("*".into(), network.clone())], disconnect: false };
            new.test_network = Some(network);
        }
        // Each registration has its own account, and an ACL holds only 64 KiB.
        if let Err(error) = support(self.host.hypervisor)?.revoke_access(&new.folder).await {
            tracing::warn!(%error, "cannot revoke the access of a standby's earlier VMs");
        }
        let folder = new.folder.clone();
        let restricted = blocking(move || private::restrict_vm_folder(&folder)).await?;
        restricted.map_err(JobError::file("set the ACL of", &new.folder))?;

        Ok(self.host.hypervisor.define_vm(self.host.lease, &new).await?)
    }
}

impl Record {
    pub(super) async fn new_vm(
        &self,
        hypervisor: &Arc<dyn Hypervisor>,
        contents: &Contents,
        files: Vec<PathBuf>,
        takes_over: bool,
    ) -> Result<NewVm, JobError> {
        let Self { name, id, folder, switches, .. } = self;
        let is_definition = |name: &&String| hypervisor.is_definition(name.as_ref());
        let definition = contents.config.iter().rfind(is_definition).ok_or_else(|| {
            JobError::Unrestorable("a standby needs a recovery point with a definition".into())
        })?;
        let mut config = PointConfig::default();
        for name in &contents.config {
            let path = folder.join(&contents.subfolder).join(config_name(name));
            let is_needed = is_definition(&name) || name.starts_with(SECRET_PREFIX);
            // The others, such as UEFI variables, are copied when the VM is registered.
            let read = move || {
                let content = if is_needed {
                    fs::read(&path).map(Some)
                } else {
                    fs::File::open(&path).map(|_| None)
                };
                content.map_err(JobError::file("read", &path))
            };
            config.0.insert(name.clone(), blocking(read).await??);
        }
        let group =
            contents.machine.group.clone().filter(|_| takes_over && hypervisor.cluster().is_some());
        let mappings = if contents.is_mapped {
            super::record::remaining_mappings(switches, &self.active_switches)
        } else {
            switches.clone()
        };

        let encrypted_disks = contents.disks.iter().filter(|disk| disk.is_encrypted);
        let slots =
            encrypted_disks.map(|disk| (disk.manifest.slot.clone(), disk.has_substitute_key));
        let disk_keys =
            encryption::standby_keys(hypervisor.as_ref(), None, &config, slots.collect()).await?;

        let own_files = contents.disks.iter().map(|disk| (disk, folder.join(disk.file())));
        let overlaid = own_files.zip(&files).filter(|((_, own_file), file)| own_file != *file);
        let disk_parents =
            overlaid.map(|((disk, parent), _)| (disk.manifest.slot.clone(), parent)).collect();

        let mut machine = contents.machine.clone();
        machine.hardware.memory_bytes = contents.memory_bytes;
        Ok(NewVm {
            definition: folder.join(DEFINITION_FOLDER).join(config_name(definition)),
            config,
            disk_keys,
            disk_parents,
            machine,
            folder: folder.clone(),
            name: if takes_over { name.clone() } else { standby_name(name, *id) },
            takes_over,
            disks: contents.disks.iter().map(|it| it.manifest.slot.clone()).zip(files).collect(),
            clustered: group.is_some(),
            group,
            networks: NetworkMapping {
                choices: mappings.into_iter().map(|it| (it.from, it.to)).collect(),
                disconnect: !takes_over,
            },
            discard_saved_state: true,
            ..NewVm::default()
        })
    }
}

impl Contents {
    /// All that it has below the standby's folder, except disks.
    pub(super) fn config_paths(&self) -> impl Iterator<Item = PathBuf> {
        self.config
            .iter()
            .map(|name| Path::new(DEFINITION_FOLDER).join(config_name(name)))
            .chain([self.subfolder.clone()])
    }
}

pub(super) fn config_name(name: &str) -> String {
    safe_name(name, "configuration")
}

fn is_started(vm: &VmSummary) -> bool {
    vm.power != PowerState::Off
}

fn remove(path: &Path) -> Result<(), JobError> {
    match if path.is_dir() {
        outrider_process::io::fs::remove_tree(path)
    } else {
        fs::remove_file(path)
    } {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(JobError::file("remove", path)(error))
        }
        _ => Ok(()),
    }
}
