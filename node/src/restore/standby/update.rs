//! Brings a standby to another recovery point. Everything is fetched beside its disks first, and one write of
//! the record then decides between the old point and the new one.

use std::io;
use std::path::{Path, PathBuf};

use outrider_hypervisor::{DiskKey, TrialDepth};
use outrider_process::io::fs::{create_dir_durable, sync_dir};
use outrider_proto::ids::VmKey;
use outrider_proto::manifest::{DiskManifest, Manifest};
use outrider_proto::rpc::{StandbyAction, StandbyWork};
use outrider_proto::standby::standby_name;

use super::open::{OpenStandby, config_name};
use super::record::{Contents, Phase, Record, StandbyDisk};
use super::{Host, support};
use crate::job::JobError;
use crate::restore::check::inputs::{self, RestoreInputs};
use crate::restore::check::{guardians, location, trial};
use crate::restore::encryption::{self, DiskKeys};
use crate::restore::request::{Destination, RestoreRequest};
use crate::restore::write::config::write_config_file;
use crate::restore::{DISKS_FOLDER, RestoreContext, RestoreReader, blocking};

pub(super) async fn new_record(
    host: Host<'_>,
    vm: &VmKey,
    work: &StandbyWork,
) -> Result<Record, JobError> {
    let root = match work.folder.as_str() {
        "" => {
            location::roomiest_root(&host.hypervisor.storage_roots().await?).ok_or_else(|| {
                JobError::HostUnsuitable(
                    "this host has no shared volume for standbys: name a \
             folder with `outrider standby edit GROUP --volume '*=FOLDER'`"
                        .into(),
                )
            })?
        }
        folder => folder.into(),
    };
    let (id, name) = (host.lease.job(), standby_name(&work.name, host.lease.job()));
    Ok(Record {
        vm: vm.to_string(),
        name: work.name.clone(),
        id,
        revision: 0,
        folder: blocking(move || location::free_folder(&root, &name)).await??,
        switches: Vec::new(),
        phase: Phase::Idle,
        contents: None,
        guid: None,
        hardware: None,
        stamps: Vec::new(),
        change: None,
        mixture: None,
        failure: None,
        garbage: Vec::new(),
        obstacle: None,
        order: None,
        is_dormant: false,
        is_discarded: false,
        test_passed: None,
        last_active: None,
        active_switches: Vec::new(),
        start_action: None,
    })
}

/// Takes the earlier version of a disk from `earlier`. Hyper-V keeps the id of a disk for a VM with a new
/// GUID, and libvirt its slot.
pub(super) fn take_same<T>(
    earlier: &mut Vec<T>,
    disk: &DiskManifest,
    manifest: fn(&T) -> &DiskManifest,
) -> Option<T> {
    let likeness = |it: &T| (manifest(it).disk_id == disk.disk_id, manifest(it).slot == disk.slot);
    let (at, _) = earlier
        .iter()
        .map(likeness)
        .enumerate()
        .filter(|(_, it)| *it != (false, false))
        .rev()
        .max_by_key(|(_, it)| *it)?;
    Some(earlier.remove(at))
}

/// Creates the standby's folder, unless an earlier update has. Blocks.
fn ensure_vm_folder(folder: &Path) -> Result<(), JobError> {
    if folder.is_dir() { Ok(()) } else { location::create_folder(folder, false) }
}

/// A recovery point on its way into a standby.
pub(super) struct Update<'a> {
    pub(super) context: &'a RestoreContext,
    pub(super) reader: &'a RestoreReader,
    pub(super) manifest: &'a Manifest,
    pub(super) action: StandbyAction,
    keys: DiskKeys,
    /// Makes the names of its files unique.
    number: u64,
}

impl Update<'_> {
    pub(super) fn subfolder(&self) -> PathBuf {
        format!("point-{}", self.number).into()
    }

    pub(super) fn key_of(&self, disk: &StandbyDisk) -> Option<&DiskKey> {
        self.keys.get(&disk.manifest.slot).filter(|_| disk.is_encrypted)
    }
}

impl OpenStandby<'_> {
    pub(super) async fn update(
        &mut self,
        context: &RestoreContext,
        reader: &RestoreReader,
        work: &StandbyWork,
    ) -> Result<String, JobError> {
        self.confirm_idle().await?;
        self.require_folder().await?;
        self.recover().await?;

        // Mixed disks hold nothing that has to be kept, and no tree describes them.
        let action = match &self.record.mixture {
            Some(doubt) => {
                self.notes.push(format!("the standby's disks were compared, because {doubt}"));
                StandbyAction::Resync
            }
            None => work.action(),
        };
        // A failover matters more than a clone, and this check reads the disks of every VM.
        if action != StandbyAction::Verify && !work.is_urgent {
            self.require_unshared().await?;
        }

        match action {
            StandbyAction::Update => self.require_unchanged().await?,
            StandbyAction::Verify if self.is_reconfigured().await? => {
                self.require_unchanged().await?;
            }
            StandbyAction::Verify => {}
            _ => self.unregister().await?,
        }
        let before = self.stamps().await.ok();
        let restore = RestoreRequest {
            destination: Destination::Folder(self.record.folder.clone()),
            discards_saved_state: true,
            ..RestoreRequest::of_standby(work)?
        };
        let manifest = &inputs::manifest(&context.hypervisor, reader, &restore).await?;
        let (inputs, facts) = (
            RestoreInputs::of(context, reader, manifest, &restore),
            context.hypervisor.host_facts().await?,
        );
        // Without the mappings, which a policy has for all VMs and hosts of a group.
        inputs.check_options(&facts)?;
        let guardians =
            guardians::provide(inputs, Some(&context.lease), &facts, false).await?.require()?;
        self.notes.extend(
            guardians.into_iter().chain(manifest.omitted.iter().map(|it| it.message.clone())),
        );

        let keys = self.install_keys(inputs).await?;
        // Later updates find the secret, and have nothing new to say.
        if keys.values().any(|key| key.definition.is_some()) {
            self.notes.extend(encryption::notes(&keys));
        }

        context.phase("writing disks");
        let contents = Box::pin(self.stage(
            inputs,
            &Update { context, reader, manifest, action, keys, number: self.record.revision },
        ))
        .await?;
        self.unregister().await?;
        if self.stamps().await.ok() != before {
            return Err(self.refusal(
                "was changed outside Outrider during its update: discard the changes with \
`outrider standby resync`",
            ));
        }
        Box::pin(self.grow_disks(&contents)).await?;

        let adjustments = contents.adjustments.clone();
        context.lease.may_mutate()?;
        self.save(|record| {
            let dropped = record
                .own_disks()
                .filter(|old| contents.disks.iter().all(|new| new.file_name != old.file_name));
            record.garbage = dropped
                .map(StandbyDisk::file)
                .chain(record.contents.iter().flat_map(Contents::config_paths))
                .collect();
            (record.phase, record.contents, record.guid, record.change) =
                (Phase::Applying, Some(contents), None, None);
            record.mixture = None;
            record.name.clone_from(&work.name);
            (record.is_dormant, record.start_action) = (work.is_dormant, None);
            record.is_discarded = work.is_discarded;
        })
        .await?;
        self.has_just_committed = true;

        let verb = if action == StandbyAction::Update { "holds" } else { "was read, and equals" };
        let held = format!("the standby {verb} recovery point {}", manifest.point);
        Ok([vec![held], adjustments].concat().join("; "))
    }

    /// Gives the hypervisor the keys of the disks, so that they need not lie beside them.
    async fn install_keys(&self, inputs: RestoreInputs<'_>) -> Result<DiskKeys, JobError> {
        let Host { hypervisor, lease, .. } = self.host;
        let Some(encryption) = hypervisor.disk_encryption() else { return Ok(DiskKeys::new()) };

        let config = inputs.config().await?;
        let has_substitute = |slot: &str| {
            let mut disks = self.record.disks().iter();
            disks.any(|disk| disk.manifest.slot == slot && disk.has_substitute_key)
        };
        let disks = inputs.manifest.disks.iter();
        let slots = disks.map(|disk| (disk.slot.clone(), has_substitute(&disk.slot))).collect();

        let reader = Some(inputs.reader);
        let keys = encryption::standby_keys(hypervisor.as_ref(), reader, &config, slots).await?;
        for key in keys.values() {
            encryption.install_key(lease, key).await?;
        }
        Ok(keys)
    }

    /// Enlarges the files of disks that have grown. If that fails or is interrupted, the standby
    /// still starts from its old point, with some unused space.
    async fn grow_disks(&mut self, contents: &Contents) -> Result<(), JobError> {
        let grown_disks =
            Vec::from_iter(contents.disks.iter().filter(|disk| disk.growth_bytes > 0));
        if grown_disks.is_empty() {
            return Ok(());
        }

        // As an update without logs, so that a recovery takes the changed files for its own.
        self.save(|record| {
            record.phase = Phase::Applying;
            record.guid = None;
            record.forget_writes();
        })
        .await?;

        let Host { hypervisor, lease, .. } = self.host;
        for disk in grown_disks {
            let path = self.record.folder.join(disk.file());
            support(hypervisor)?.grow_file(lease, &path, disk.manifest.size).await?;
        }
        Ok(())
    }

    /// Writes the configuration, new disks, and redo logs for the others.
    async fn stage(
        &mut self,
        inputs: RestoreInputs<'_>,
        update: &Update<'_>,
    ) -> Result<Contents, JobError> {
        let (manifest, subfolder) = (update.manifest, update.subfolder());
        let planned = |(number, disk): (usize, &DiskManifest)| StandbyDisk {
            file_name: format!(
                "disk{}-{}.{}",
                number + 1,
                update.number,
                self.host.hypervisor.disk_extension(disk)
            ),
            manifest: disk.clone(),
            write: None,
            unchecked_log: None,
            growth_bytes: 0,
            is_released: false,
            is_encrypted: update.keys.contains_key(&disk.slot),
            has_substitute_key: update
                .keys
                .get(&disk.slot)
                .is_some_and(|key| key.substitution.is_some()),
        };
        let planned: Vec<StandbyDisk> = manifest.disks.iter().enumerate().map(planned).collect();
        self.save(|it| {
            it.garbage.extend(planned.iter().map(StandbyDisk::file).chain([subfolder.clone()]));
        })
        .await?;
        let folders = [&subfolder, Path::new(DISKS_FOLDER)].map(|it| self.record.folder.join(it));
        let record_file = self.file.clone();
        let for_folders = |doing, work: fn(&Path) -> Result<(), _>| {
            let folders = folders.clone();
            record_file.locked(move |_| {
                folders.iter().try_for_each(|it| {
                    work(it).map_err(io::Error::other).map_err(JobError::file(doing, it))
                })
            })
        };
        let own_folder = self.record.folder.clone();
        self.file.locked(move |_| ensure_vm_folder(&own_folder)).await?;
        for_folders("create", create_dir_durable).await?;

        let mut config = Vec::from_iter(&manifest.config);
        config.retain(|file| {
            update.keys.values().all(|key| !key.redundant_files.contains(&file.name))
        });
        for file in &config {
            write_config_file(
                update.reader,
                file,
                manifest.chunk_size,
                &folders[0].join(config_name(&file.name)),
            )
            .await?;
        }
        let mut contents = Contents {
            point: manifest.point,
            taken_ms: manifest.taken_unix_ms,
            chunk_size: manifest.chunk_size,
            machine: manifest.machine.clone(),
            memory_bytes: manifest.machine.hardware.memory_bytes,
            config: config.iter().map(|it| it.name.clone()).collect(),
            subfolder,
            disks: planned,
            adjustments: Vec::new(),
            is_mapped: self.record.last_active == Some(manifest.vm.guid),
        };
        contents.adjustments = self.check_host(inputs, &contents).await?;
        Box::pin(self.stage_disks(update, &mut contents.disks)).await?;
        for_folders("sync", sync_dir).await?;
        Ok(contents)
    }

    /// Refuses a point from which this host could not run the VM. Returns what has to be adapted.
    async fn check_host(
        &self,
        inputs: RestoreInputs<'_>,
        contents: &Contents,
    ) -> Result<Vec<String>, JobError> {
        let files = contents.disks.iter().map(|it| self.record.folder.join(it.file())).collect();
        let new = self.record.new_vm(self.host.hypervisor, contents, files, true).await?;
        for missing in self.host.hypervisor.restore_effects(&new).await?.missing {
            let lack = format!("lacks the {} {}: {}", missing.kind, missing.name, missing.remedy);
            // Without its network, a failover would be of no use.
            if missing.prevents_start || missing.kind == "network" {
                return Err(self.refusal(&lack));
            }
        }
        if let Some(held) = self.record.contents.as_ref().filter(|it| it.point == contents.point) {
            return Ok(held.adjustments.clone());
        }
        let parent = self.record.folder.join(&contents.subfolder);
        // The old point is gone by the time that the new one is registered.
        trial::validate_copy(inputs, self.host.lease, new, &parent, TrialDepth::Register).await
    }
}
