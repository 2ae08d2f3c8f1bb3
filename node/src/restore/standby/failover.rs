//! Tests a standby, starts it in the original's place, and ends that.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use outrider_proto::manifest::{CheckpointTree, ConfigFile, DiskManifest, Manifest};
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{StandbyOptions, StandbyWork};

use super::open::{OVERLAYS_FOLDER, OpenStandby};
use super::record::{Contents, Phase, StandbyDisk};
use super::update::take_same;
use super::{plan, support};
use crate::job::JobError;
use crate::restore::{DEFINITION_FOLDER, DISKS_FOLDER};

impl OpenStandby<'_> {
    /// Boots it in isolation, on overlays. [`Self::repair`] discards the VM and these.
    pub(super) async fn test(&mut self, work: &StandbyWork) -> Result<String, JobError> {
        self.confirm_idle().await?;
        self.recover().await?;
        self.require_whole()?;
        self.require_unchanged().await?;
        self.require_isolation(work).await?;
        self.unregister().await?;
        self.save(|it| {
            (it.phase, it.guid, it.garbage) = (Phase::Testing, None, vec![OVERLAYS_FOLDER.into()]);
        })
        .await?;
        let (hypervisor, folder, disks) = (
            self.host.hypervisor.clone(),
            self.record.folder.join(OVERLAYS_FOLDER),
            self.record.disk_paths(),
        );
        let keys = self.disk_keys().await?;
        let manifests = Vec::from_iter(self.record.disks().iter().map(|it| it.manifest.clone()));
        let disks = disks.into_iter().zip(manifests);
        let create = move |(number, (parent, disk)): (u32, (PathBuf, DiskManifest))| {
            std::fs::create_dir_all(&folder).map_err(JobError::file("create", &folder))?;

            let stem = folder.join(number.to_string());
            Ok(match hypervisor.disk_encryption().zip(keys.get(&disk.slot)) {
                Some((encryption, key)) => {
                    encryption.create_encrypted_overlay(&stem, &parent, disk.size, key)?
                }
                None => support(&hypervisor)?.create_overlay(&stem, &parent)?,
            })
        };
        let overlays = self.file.locked(|_| (1..).zip(disks).map(create).collect()).await?;
        let (network, support) = (self.test_network(work)?, support(self.host.hypervisor)?);
        let vm = self.define(overlays, false, network).await?.vm;
        support.sync_test_networks(self.host.lease).await?;
        let check = work.options.as_ref().and_then(|it| it.boot_check.clone());
        let seen = tokio::select! {
            biased;
            seen = self.host.start(vm, &self.record.name, Some(check.unwrap_or_default())) => seen?,
            () = self.file.claimed() => return Err(self.refusal("is needed for a failover")),
        };
        if !work.group_test.is_empty() {
            self.save(|it| it.test_passed = Some(SystemTime::now())).await?;
        }
        Ok(seen)
    }

    /// The VM of a test has the addresses of its original.
    async fn require_isolation(&self, work: &StandbyWork) -> Result<(), JobError> {
        let chosen = work.policy.as_ref().map(|it| &it.test_network).filter(|it| !it.is_empty());
        let Some(chosen) = chosen else { return Ok(()) };
        let plan = self.host.plan_standby(&self.record, false).await?;
        match plan.iter().any(|it| it.kind == "network" && it.text.eq_ignore_ascii_case(chosen)) {
            true => Err(self.refusal(
                "would be tested on its production network: choose an isolated switch with \
`outrider standby edit --test-network`",
            )),
            false => Ok(()),
        }
    }

    fn test_network(&mut self, work: &StandbyWork) -> Result<Option<String>, JobError> {
        let policy = work.policy.clone().unwrap_or_default();
        if !policy.test_network.is_empty() || work.group_test.is_empty() {
            return Ok(Some(policy.test_network).filter(|it| !it.is_empty()));
        }
        let own = support(self.host.hypervisor)?.test_network_name(&work.group_test);
        if own.is_none() || policy.hosts.len() > 1 {
            let others = if own.is_none() { "the other VMs" } else { "VMs on other hosts" };
            self.notes.push(format!(
                "the VM could not reach {others} of the test: choose an isolated switch with \
                 `outrider standby edit --test-network`"
            ));
        }
        Ok(own)
    }

    /// Registers it with the name and the networks of the original, and starts it. It can be repeated.
    /// The original may have got that `name` after the last update.
    pub(super) async fn activate(
        &mut self,
        name: String,
        options: StandbyOptions,
    ) -> Result<String, JobError> {
        self.recover().await?;
        self.require_whole()?;
        let vm = match self.record.guid.filter(|_| self.record.phase == Phase::FailedOver) {
            Some(vm) => vm,
            None => {
                let registered = if options.force { self.vm().await? } else { None };
                if !options.force {
                    self.require_own_point().await?;
                } else if registered.as_ref().is_some_and(|vm| self.has_moved_disk(vm)) {
                    return Err(self.refusal(
                        "has disks outside that folder: move its storage back, and repeat the \
                         command",
                    ));
                } else if registered.as_ref().is_some_and(|vm| self.has_other_disks(vm)) {
                    return Err(self.refusal(
                        "has checkpoints or added disks, whose data a failover would lose: \
                         merge the checkpoints, and detach these disks first",
                    ));
                } else if self.record.disks().iter().any(|it| it.is_released) {
                    return Err(self.refusal(
                        "lacks what was written after a snapshot: run `outrider standby resync`",
                    ));
                }
                if let Some(harm) = self.harm_to_clones().await? {
                    let accepted = Risk::new(harm, "--force").unless(options.force);
                    accepted.map_err(|why| self.refusal(&why.to_string()))?;
                }
                if let Some(change) = &self.record.change {
                    self.notes.push(format!(
                        "the standby may differ from its recovery point, because {change}"
                    ));
                }

                self.unregister().await?;
                self.save(|record| {
                    record.phase = Phase::Activating;
                    record.guid = None;
                    record.name = name;
                })
                .await?;
                let defined = self.define(self.record.disk_paths(), true, None).await?;
                self.notes.extend(defined.adjustments);
                let contents = self.record.contents.as_ref();
                self.notes.extend(contents.and_then(|held| self.host.guardian_warning(held)));

                // Only a failback needs it, so it must not keep the VM from starting.
                let start_action = support(self.host.hypervisor)?.autostart(defined.vm).await;
                self.save(|record| {
                    record.phase = Phase::FailedOver;
                    record.guid = Some(defined.vm);
                    record.active_switches.clone_from(&record.switches);
                    record.start_action = start_action.unwrap_or_default();
                })
                .await?;
                defined.vm
            }
        };
        self.host.start(vm, &self.record.name, options.boot_check).await
    }

    /// Advises no resync: in a disaster, the changes may be the only copy of the newest data.
    async fn require_own_point(&mut self) -> Result<(), JobError> {
        self.inspect().await?;
        let Some(why) = &self.record.change else { return Ok(()) };

        Err(self.refusal(&format!(
            "may have newer data than its recovery point, because {why}: add --force to start it \
             with what its disks have now"
        )))
    }

    /// Unregisters the VM of a failover. Its disks stay as they are until they were compared with its last backup.
    pub(super) async fn deactivate(&mut self) -> Result<(), JobError> {
        if self.record.phase != Phase::FailedOver {
            return self.confirm_idle().await;
        }
        if let Some(vm) = self.vm().await? {
            self.host.require_no_restart(vm.guid, &vm.name).await?;

            let mut contents = self.record.contents.clone();
            for disk in contents.iter_mut().flat_map(|it| &mut it.disks) {
                let path = self.record.folder.join(disk.file());
                disk.is_released = self.host.attachment(&vm.disks, disk, &path).is_none();
                self.notes.extend(disk.is_released.then(|| plan::released(&path)));
            }
            let action = support(self.host.hypervisor)?.autostart(vm.guid).await?;
            if contents != self.record.contents || action.is_some() {
                self.save(|it| (it.contents, it.start_action) = (contents, action)).await?;
            }
        }
        self.unregister().await?;
        if let Some(vm) = self.record.guid {
            self.host.forget(vm).await;
        }
        self.save(|it| {
            it.last_active = it.guid;
            (it.phase, it.guid, it.change) =
                (Phase::Idle, None, Some("it has run in a failover".into()));
        })
        .await
    }

    /// Leaves the VM and its disks to the hypervisor.
    pub(super) async fn release(mut self) -> Result<(), JobError> {
        if self.record.phase != Phase::FailedOver {
            return Err(self.refusal("is not failed over"));
        }
        if let Some(vm) = self.record.guid {
            self.host.forget_shutdown(vm).await;
        }

        self.save(|it| {
            it.garbage.extend(it.contents.as_ref().map(|contents| contents.subfolder.clone()));
        })
        .await?;
        self.remove_garbage().await?;
        self.remove_record().await
    }

    pub(super) async fn remove(mut self, force: bool) -> Result<(), JobError> {
        self.confirm_idle().await?;
        if !force {
            self.require_unshared().await?;
            self.require_unchanged().await?;
        }
        self.unregister().await?;
        self.save(|it| {
            let contents = it.contents.take();
            it.garbage.extend(
                contents
                    .iter()
                    .flat_map(|it| &it.disks)
                    .filter(|it| !it.is_released)
                    .map(StandbyDisk::file)
                    .chain(contents.iter().flat_map(Contents::config_paths)),
            );
            (it.phase, it.guid, it.change, it.stamps) = (Phase::Idle, None, None, Vec::new());
        })
        .await?;
        self.remove_garbage().await?;
        self.remove_record().await
    }

    async fn remove_record(self) -> Result<(), JobError> {
        let folder = self.record.folder;
        let remove = move |record: &Path| {
            for own in [DISKS_FOLDER, DEFINITION_FOLDER, ""] {
                crate::restore::remove_if_empty(&folder.join(own));
            }
            std::fs::remove_file(record).map_err(JobError::file("remove", record))
        };
        self.file.locked(remove).await
    }
}

/// The original's definition, with what its standby has written: disks, UEFI variables and TPM state.
pub(in crate::restore) fn failback_manifest(
    mut original: Manifest,
    standby: Manifest,
    is_definition: impl Fn(&Path) -> bool,
) -> Result<Manifest, JobError> {
    let refuse = |what: String| {
        JobError::HostUnsuitable(format!(
            "{what}, and repeat the failback; or keep the standby with `outrider standby commit`"
        ))
    };
    if original.chunk_size != standby.chunk_size {
        return Err(refuse(
            "the two sides were backed up with different chunk sizes: put them into one group"
                .into(),
        ));
    }
    let mut disks = Vec::new();
    for new in standby.disks {
        let old = take_same(&mut original.disks, &new, |it| it).ok_or_else(|| {
            refuse(format!("the original has no disk at {}: attach an empty one there", new.slot))
        })?;
        disks.push(DiskManifest {
            size: new.size,
            layers: new.layers,
            excluded: new.excluded,
            ..old
        });
    }
    for file in original.config.iter_mut().filter(|it| !is_definition(it.name.as_ref())) {
        if let Some(newer) = standby.config.iter().find(|it| is_same_kind(&it.name, &file.name)) {
            *file = ConfigFile { name: file.name.clone(), ..newer.clone() };
        }
    }
    // The original may have been backed up on a node that lacks them.
    original.guardian_keys.extend(standby.guardian_keys);
    // The key of the TPM state changes when a VM starts.
    if let Some(security) =
        original.machine.security.as_mut().filter(|it| !it.key_protector.is_empty())
    {
        let newer = standby.machine.security.filter(|it| !it.key_protector.is_empty());
        let lack = "the standby's last backup has no key protector: check its virtual TPM";
        security.key_protector = newer.ok_or_else(|| refuse(lack.into()))?.key_protector;
    }
    Ok(Manifest { point: standby.point, disks, tree: CheckpointTree::default(), ..original })
}

/// Hyper-V names its state files by a GUID, which differs between the two sides.
fn is_same_kind(a: &str, b: &str) -> bool {
    let is = |name: &str, kind: &str| {
        Path::new(name).extension().is_some_and(|it| it.eq_ignore_ascii_case(kind))
    };
    a == b || ["vmgs", "vmrs"].into_iter().any(|kind| is(a, kind) && is(b, kind))
}
