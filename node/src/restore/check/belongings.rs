//! What the replaced VM has besides the content of the recovery point. The restored VM takes it over,
//! or the plan names the loss. If the loss would touch anything but that VM, the restore is refused.

use outrider_hypervisor::facts::{DiskFileFormat, ReplicaSide};
use outrider_hypervisor::{DiskFiles, NewVm, SharedDisk};
use outrider_proto::ids::{DiskId, VmGuid};
use outrider_proto::manifest::ImageFormat;
use outrider_proto::model::OmittedDisk;
use outrider_proto::risk::Risk;
use outrider_proto::rpc::{DiskConversion, DiskPlace, RestorePreview};

use super::former_paths::counterparts;
use super::inputs::RestoreInputs;
use crate::job::JobError;
use crate::restore::blocking;
use crate::restore::finish::deletion::DeletionPlan;
use crate::restore::finish::kept_folders::used_bytes;
use crate::restore::request::FORCE;

pub(crate) struct Belongings {
    /// The restored VM gets these.
    pub(crate) shared_disks: Vec<SharedDisk>,
    /// Whether the VM is the primary of a Hyper-V Replica. The replication ends with it.
    pub(crate) is_replicated: bool,
    /// The slots of Fibre Channel adapters that the recovery point's definition lacks.
    lost_adapters: Vec<String>,
}

impl RestoreInputs<'_> {
    pub(crate) async fn belongings(
        self,
        old_vm: VmGuid,
        new: &NewVm,
    ) -> Result<Belongings, JobError> {
        let (relationships, disks) = match self.hypervisor.vm(old_vm).await {
            Ok(state) => (state.facts.replication, state.vm.disks),
            // Some hypervisors report no state for a VM that is off.
            Err(error) if error.is_absent() => Default::default(),
            Err(error) => return Err(error.into()),
        };

        // An adapter stands for its disks, and has no path.
        let adapters = disks
            .into_iter()
            .filter(|disk| disk.format == DiskFileFormat::Device && disk.path.is_empty());
        let is_in_point = |slot: &String| {
            self.manifest.omitted.iter().any(|known| known.slot.eq_ignore_ascii_case(slot))
        };

        Ok(Belongings {
            shared_disks: self.hypervisor.shared_disks(old_vm, new).await?,
            is_replicated: relationships.iter().any(|link| link.side == ReplicaSide::Primary),
            lost_adapters: adapters
                .map(|disk| disk.slot)
                .filter(|slot| !is_in_point(slot))
                .collect(),
        })
    }

    /// Refuses if the restore would remove a cluster role that holds more than its VM.
    pub(crate) async fn check_role(self, new: &NewVm) -> Result<(), JobError> {
        let original = new.original.map_or(self.manifest.vm.guid, |original| original.guid);
        let takes_lost_role =
            new.is_same_vm() || new.clustered && new.name == self.manifest.vm_name;

        let vm = match new.replaces {
            Some(old_vm) => old_vm,
            None if !takes_lost_role => return Ok(()),
            None => match self.hypervisor.role_of_lost_vm(original).await {
                Ok(Some(_)) => original,
                Ok(None) | Err(_) => return Ok(()),
            },
        };

        let resources = self.hypervisor.other_role_resources(vm).await?;
        if resources.is_empty() {
            return Ok(());
        }
        Err(JobError::TargetTaken(format!(
            "the cluster role of VM {:?} also holds {}, which would be removed with it: move them \
             to another role with Move-ClusterResource, or restore a copy with --name and \
             --new-guid, or restore only a disk with `outrider disk restore`",
            new.name,
            Vec::from_iter(resources.iter().map(|name| format!("{name:?}"))).join(", ")
        )))
    }

    /// Whether a disk is excluded from backups, and not in the recovery point. The restored VM gets it.
    pub(crate) fn is_left_out(self, id: DiskId) -> bool {
        let is_excluded = self.request.excluded_disks.contains(&id.to_string())
            || self.manifest.excluded_disks.iter().any(|disk| disk.disk_id == id);

        is_excluded && self.manifest.disks.iter().all(|disk| disk.disk_id != id)
    }
}

impl Belongings {
    /// What the restored VM cannot take over, and cannot do without.
    pub(crate) fn risk(&self) -> Option<Risk> {
        let mut harms = Vec::new();
        if self.is_replicated {
            harms.push(format!("the VM's {REPLICATION_ENDS}"));
        }
        for slot in &self.lost_adapters {
            harms.push(format!(
                "the restored VM would lack the Fibre Channel adapter {slot} and its disks, \
                 because it was added after the backup"
            ));
        }

        (!harms.is_empty()).then(|| Risk::new(harms.join("; "), FORCE))
    }

    /// Adds a line for each belonging to a plan. `used_elsewhere` says why another host needs a file.
    pub(super) fn describe<'a>(
        &self,
        inputs: RestoreInputs<'_>,
        old_disks: &[DiskFiles],
        deletions: &DeletionPlan,
        used_elsewhere: impl Fn(&str) -> Option<&'a String>,
        preview: &mut RestorePreview,
    ) {
        if self.is_replicated {
            preview.warnings.push(format!("The VM's {REPLICATION_ENDS}."));
        }

        for slot in &self.lost_adapters {
            preview.warnings.push(format!(
                "The Fibre Channel adapter {slot} is removed: it was added after the backup, so \
                 the restored VM starts without its disks. Note its addresses with \
                 Get-VMFibreChannelHba, and add it again."
            ));
        }

        let counterparts = counterparts(inputs.manifest, old_disks);
        for disk in old_disks {
            let path = disk.image.display().to_string();

            // A file is deleted only if the point holds it, whatever its path and slot are now.
            let is_restored = counterparts.values().any(|counterpart| *counterpart == disk)
                || deletions.deletes(&disk.image);

            if is_restored {
                preview.warnings.extend(used_elsewhere(&path).map(|why| stale_user(&path, why)));
                let conversions = &mut preview.effects.get_or_insert_default().conversions;
                conversions.extend(flattening(disk));
            } else if self.shared_disks.iter().any(|shared| shared.slot == disk.slot)
                || disk.id.is_some_and(|id| inputs.is_left_out(id))
            {
                preview.remarks.push(format!("The restored VM gets {path} as it is now."));
            } else {
                preview.warnings.push(format!(
                    "The disk {path} is detached: the recovery point does not hold it, and the \
                     restored VM starts without it. Its data stays; attach it again if it is \
                     needed."
                ));
            }
        }
    }
}

/// A warning for each disk that a lost VM had outside its recovery point. Another VM may have it by now.
pub(super) fn of_lost_vm(inputs: RestoreInputs<'_>) -> Vec<String> {
    let omitted_disks = inputs.manifest.omitted.iter().filter(|_| inputs.request.is_recovery);
    let warning = |disk: &OmittedDisk| {
        format!(
            "The VM comes back without the disk {}, unless that is read-only: the recovery point \
             does not hold it. Attach it again if it is needed.",
            disk.path
        )
    };

    omitted_disks.filter(|disk| !disk.path.is_empty()).map(warning).collect()
}

/// Follows "its", or "the VM's".
pub(crate) const REPLICATION_ENDS: &str = "replication by Hyper-V Replica ends when the VM is \
    removed; run Remove-VMReplication for its replica, and then Enable-VMReplication for the VM";

fn stale_user(path: &str, why: &str) -> String {
    format!(
        "{path} keeps its present data, because {why}. If that is a second definition of this VM, \
         remove it first, or it will start from the disk that was replaced."
    )
}

/// The fully allocated images of libvirt and QEMU that come back sparse. `places` has the space that
/// each restored disk takes.
pub(super) async fn thinned_images(
    inputs: RestoreInputs<'_>,
    old_disks: &[DiskFiles],
    places: &[DiskPlace],
) -> Result<Vec<DiskConversion>, JobError> {
    let counterparts = counterparts(inputs.manifest, old_disks);
    let mut conversions = Vec::new();

    for disk in inputs.manifest.disks.iter().filter(|disk| disk.format == ImageFormat::Raw) {
        let Some(old_disk) = counterparts.get(disk.slot.as_str()) else { continue };
        let has_holes =
            places.iter().any(|place| place.slot == disk.slot && place.needed_bytes < disk.size);

        let image = old_disk.image.clone();
        if has_holes && blocking(move || used_bytes(&image)).await? >= disk.size {
            conversions.push(DiskConversion {
                disk: old_disk.image.display().to_string(),
                from: "fully allocated image".to_owned(),
                to: "sparse image".to_owned(),
            });
        }
    }
    Ok(conversions)
}

/// A recovery point has all data of a disk, and does not refer to the files below it.
fn flattening(disk: &DiskFiles) -> Option<DiskConversion> {
    let parent = disk.backing.first()?;

    Some(DiskConversion {
        disk: disk.image.display().to_string(),
        from: format!("differencing disk on {}", parent.display()),
        to: "disk that needs no other file".to_owned(),
    })
}
