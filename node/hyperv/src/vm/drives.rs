//! Adds and exchanges the disks of a VM. Each step looks at the VM first, so it can be repeated.

use crate::backup::machine::{adapters, hardware};
use crate::provider::is_same_path;
use std::path::{Path, PathBuf};

use async_trait::async_trait;
use outrider_hypervisor::facts::DiskFileFormat;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskAttachment, HostInventory, HypervisorError, PowerState, SharedDisk, VmDisk,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::Hardware;
use outrider_wmi::{Object, Value};
use serde::{Deserialize, Serialize};

use crate::HyperV;
use crate::error::unexpected;
use crate::instant_recovery::export_error;
use crate::inventory::disks::{PASS_THROUGH, SCSI, described};
use crate::wql::{self, RESOURCE, SETTINGS, STORAGE};

pub(crate) const START_ACTION: &str = "AutomaticStartupAction";
const DRIVE: &str = "Microsoft:Hyper-V:Synthetic Disk Drive";
const DISK: &str = "Microsoft:Hyper-V:Virtual Hard Disk";
const RESERVATIONS: &str = "PersistentReservationsSupported";
/// Locations at one SCSI controller.
const SCSI_LOCATIONS: u8 = 64;

/// A location at a controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriveLocation {
    /// InstanceID of the controller.
    pub(crate) controller: String,
    pub(crate) location: String,
}

/// What a place holds.
#[derive(Clone, Copy)]
pub(crate) enum DriveMedium<'a> {
    /// A disk of the host, by the object path of its drive.
    Drive(&'a str),
    File(&'a Path),
    /// A file that several VMs share, and whether they make persistent reservations on it.
    SharedFile(&'a Path, bool),
}

/// Where and how a VM has a disk that no recovery point holds.
#[derive(Serialize, Deserialize)]
struct SharedAttachment {
    /// The controller's InstanceID without the GUID of its VM.
    controller: String,
    location: String,
    is_pass_through: bool,
    has_reservations: bool,
}

/// The settings and the devices of a VM.
struct VmDevices {
    settings: Object,
    all: Vec<Object>,
}

fn parent_of(part: &Object) -> Option<String> {
    wql::instance_id_of(part.str("Parent")?)
}

fn slot_of(part: &Object) -> Option<&str> {
    wql::slot(part.str("InstanceID")?)
}

fn is_child(part: &Object, of: Option<&str>) -> bool {
    parent_of(part).zip(of).is_some_and(|(parent, id)| parent.eq_ignore_ascii_case(id))
}

pub(crate) fn resource_of(part: &Object) -> &str {
    part.array("HostResource").first().and_then(Value::as_str).unwrap_or_default()
}

fn holds(disk: &Object, file: &Path) -> bool {
    is_same_path(resource_of(disk), &file.to_string_lossy())
}

impl VmDevices {
    fn with_id(&self, id: &str) -> Option<&Object> {
        self.all
            .iter()
            .find(|o| o.str("InstanceID").is_some_and(|own| own.eq_ignore_ascii_case(id)))
    }

    fn drive_at(&self, place: &DriveLocation) -> Option<&Object> {
        self.all.iter().find(|o| {
            is_child(o, Some(&place.controller))
                && o.str("AddressOnParent") == Some(&place.location)
        })
    }

    /// Whether the VM uses the file, or a checkpoint's child of it (`NAME_GUID.avhdx` beside it).
    fn uses(&self, file: &Path) -> bool {
        let prefix = format!("{}_", file.with_extension("").display()).to_lowercase();
        let is_child = |path: String| path.starts_with(&prefix) && path.contains(".avhd");
        self.all.iter().any(|disk| holds(disk, file) || is_child(resource_of(disk).to_lowercase()))
    }

    /// A disk drive without a disk, as a restore leaves it where its recovery point lacks one.
    fn empty_drive(&self) -> Option<&Object> {
        self.all.iter().filter(|drive| self.is_empty_drive(drive)).min_by_key(|drive| {
            (
                parent_of(drive),
                drive.str("AddressOnParent").and_then(|text| text.parse::<u8>().ok()),
            )
        })
    }

    /// The first SCSI controller with a free location, and that location.
    fn free_location(&self, vm: VmGuid) -> Result<(&Object, String), HypervisorError> {
        let mut controllers = self.all.iter().filter(|o| o.str("ResourceSubType") == Some(SCSI));
        let found = controllers.find_map(|controller| {
            let id = controller.str("InstanceID")?;
            let place =
                |n: u8| DriveLocation { controller: id.to_owned(), location: n.to_string() };
            let free =
                (0..SCSI_LOCATIONS).map(place).find(|place| self.drive_at(place).is_none())?;
            Some((controller, free.location))
        });
        found.ok_or_else(|| HypervisorError::Unsupported {
            doing: format!(
                "attach a disk to VM {vm}, which has no free location at a SCSI controller"
            ),
            remedy: "add a SCSI controller to the VM",
        })
    }

    /// `None` for what cannot be given to another VM: an adapter, or a disk in persistent memory.
    fn attachment_of(&self, disk: &VmDisk) -> Option<SharedAttachment> {
        let part = self.all.iter().find(|part| slot_of(part) == Some(&disk.slot))?;
        let is_pass_through = part.str("ResourceSubType") == Some(PASS_THROUGH);
        let has_reservations = part.bool(RESERVATIONS) == Some(true);
        if !is_pass_through && !has_reservations && disk.format != DiskFileFormat::VhdSet {
            return None;
        }

        let drive = if is_pass_through { part } else { self.with_id(&parent_of(part)?)? };
        Some(SharedAttachment {
            controller: slot_of(self.with_id(&parent_of(drive)?)?)?.to_owned(),
            location: drive.str("AddressOnParent")?.to_owned(),
            is_pass_through,
            has_reservations,
        })
    }

    /// The place that a disk had in another VM, unless this one lacks it or has a disk there.
    fn former_place(&self, attachment: &SharedAttachment) -> Option<DriveLocation> {
        let is_its_controller = |part: &&Object| {
            slot_of(part).is_some_and(|slot| slot.eq_ignore_ascii_case(&attachment.controller))
        };
        let controller = self.all.iter().find(is_its_controller)?.str("InstanceID")?.to_owned();
        let place = DriveLocation { controller, location: attachment.location.clone() };

        self.drive_at(&place).is_none_or(|drive| self.is_empty_drive(drive)).then_some(place)
    }

    fn is_empty_drive(&self, drive: &Object) -> bool {
        drive.str("ResourceSubType") == Some(DRIVE)
            && !self.all.iter().any(|disk| is_child(disk, drive.str("InstanceID")))
    }

    fn place_of(&self, image: &Path) -> Option<DriveLocation> {
        let disk = self.all.iter().find(|disk| holds(disk, image))?;
        let drive = self.with_id(&parent_of(disk)?)?;
        Some(DriveLocation {
            controller: parent_of(drive)?,
            location: drive.str("AddressOnParent")?.into(),
        })
    }
}

impl HyperV {
    async fn parts_of(&self, vm: VmGuid) -> Result<VmDevices, HypervisorError> {
        let doing = "read the disks of the VM";
        self.is_here(vm).await?;
        let path = wql::vm_path(vm);
        let found = self.provider.associated(doing, &path, "Msvm_SettingsDefineState", SETTINGS);
        let settings = found.await?.pop().ok_or(HypervisorError::NoSuchVm { vm })?;
        let all = self.provider.components(doing, &settings.path).await?;
        Ok(VmDevices { settings, all })
    }

    /// Its memory, processors and adapters, without MAC addresses, which Hyper-V assigns.
    pub(crate) async fn fingerprint_of(&self, vm: VmGuid) -> Result<String, HypervisorError> {
        let parts = self.parts_of(vm).await?;
        let Hardware { memory_bytes, processors, .. } = hardware(&parts.settings, &parts.all);
        let mut nics: Vec<String> = adapters(&parts.all, &self.switches().await?)
            .into_iter()
            .map(|nic| format!("{}={}", nic.slot, nic.switch.is_some()))
            .collect();
        nics.sort();
        Ok(format!("{memory_bytes} {processors} {}", nics.join(" ")))
    }

    /// What the VM does when its host starts.
    pub(crate) async fn start_action(&self, vm: VmGuid) -> Result<Option<u16>, HypervisorError> {
        Ok(self.parts_of(vm).await?.settings.u64(START_ACTION).and_then(|n| n.try_into().ok()))
    }

    pub(crate) async fn set_start_action(
        &self,
        lease: &Lease,
        vm: VmGuid,
        action: u16,
    ) -> Result<(), HypervisorError> {
        let settings = self.parts_of(vm).await?.settings.with(START_ACTION, action);
        self.provider
            .modify_system(lease, "set the start action of the VM", &settings, &[START_ACTION])
            .await
    }

    /// Where the VM has each image.
    ///
    /// # Errors
    /// Also when it lacks one.
    pub(crate) async fn places_of(
        &self,
        vm: VmGuid,
        images: &[PathBuf],
    ) -> Result<Vec<DriveLocation>, HypervisorError> {
        let parts = self.parts_of(vm).await?;
        let lacks = |image: &Path| {
            export_error(format!("VM {vm} lacks its disk {}; turn the VM off", image.display()))
        };
        images.iter().map(|image| parts.place_of(image).ok_or_else(|| lacks(image))).collect()
    }

    /// Replaces what is at a place. `None` leaves it empty.
    pub(crate) async fn put_into(
        &self,
        lease: &Lease,
        vm: VmGuid,
        place: &DriveLocation,
        medium: Option<DriveMedium<'_>>,
    ) -> Result<(), HypervisorError> {
        let parts = self.parts_of(vm).await?;
        if let Some(drive) = parts.drive_at(place) {
            let disk = parts.all.iter().find(|o| is_child(o, drive.str("InstanceID")));
            let is_there = match medium {
                Some(DriveMedium::Drive(path)) => is_same_path(resource_of(drive), path),
                Some(DriveMedium::File(image) | DriveMedium::SharedFile(image, _)) => {
                    disk.is_some_and(|disk| holds(disk, image))
                }
                None => false,
            };
            if is_there {
                return Ok(());
            }
            for part in disk.into_iter().chain([drive]) {
                self.provider.remove_devices(lease, "take a disk out of the VM", &[part]).await?;
            }
        }
        let Some(medium) = medium else { return Ok(()) };
        let gone = || export_error(format!("VM {vm} lacks the controller {}", place.controller));
        let controller = parts.with_id(&place.controller).ok_or_else(gone)?;
        let settings = &parts.settings.path;
        let mut drive = vec![
            ("Parent", Value::Ref(controller.path.clone())),
            ("AddressOnParent", place.location.as_str().into()),
        ];
        match medium {
            DriveMedium::Drive(path) => {
                drive.push(("HostResource", vec![Value::Ref(path.to_owned())].into()));
                self.provider
                    .add_device(lease, settings, (RESOURCE, PASS_THROUGH), &drive)
                    .await
                    .map(drop)
            }
            DriveMedium::File(image) | DriveMedium::SharedFile(image, _) => {
                let has_reservations = matches!(medium, DriveMedium::SharedFile(_, true));
                let drive =
                    self.provider.add_device(lease, settings, (RESOURCE, DRIVE), &drive).await?;
                self.insert_disk(lease, settings, drive.path, image, has_reservations).await
            }
        }
    }

    /// The shared and pass-through disks of a VM.
    pub(crate) async fn shared_disks_of(
        &self,
        vm: VmGuid,
    ) -> Result<Vec<SharedDisk>, HypervisorError> {
        let parts = self.parts_of(vm).await?;
        let with_settings = |disk: VmDisk| {
            let settings = serde_json::to_string(&parts.attachment_of(&disk)?).ok()?;
            Some(SharedDisk { slot: disk.slot, path: disk.path, settings })
        };

        Ok(described(&parts.all).into_iter().filter_map(with_settings).collect())
    }

    /// Attaches one of [`Self::shared_disks_of`] to another VM, where it was if that place is free.
    pub(crate) async fn attach_shared(
        &self,
        lease: &Lease,
        vm: VmGuid,
        disk: &SharedDisk,
    ) -> Result<(), HypervisorError> {
        let attachment: SharedAttachment =
            serde_json::from_str(&disk.settings).map_err(|error| {
                unexpected("read how a shared disk was attached", error.to_string())
            })?;
        let file = Path::new(&disk.path);

        let parts = self.parts_of(vm).await?;
        if parts.all.iter().any(|part| holds(part, file)) {
            return Ok(());
        }

        let place = if let Some(place) = parts.former_place(&attachment) {
            place
        } else {
            let (controller, location) = parts.free_location(vm)?;
            DriveLocation {
                controller: controller.str("InstanceID").unwrap_or_default().to_owned(),
                location,
            }
        };
        let medium = if attachment.is_pass_through {
            DriveMedium::Drive(&disk.path)
        } else {
            DriveMedium::SharedFile(file, attachment.has_reservations)
        };
        self.put_into(lease, vm, &place, Some(medium)).await
    }

    /// Puts a file into the drive with this object path. Hyper-V grants the VM access to the file.
    async fn insert_disk(
        &self,
        lease: &Lease,
        settings: &str,
        drive: String,
        file: &Path,
        has_reservations: bool,
    ) -> Result<(), HypervisorError> {
        let mut disk = vec![
            ("Parent", Value::Ref(drive)),
            ("HostResource", vec![file.display().to_string()].into()),
        ];
        if has_reservations {
            disk.push((RESERVATIONS, true.into()));
        }
        self.provider.add_device(lease, settings, (STORAGE, DISK), &disk).await.map(drop)
    }
}

#[async_trait]
impl DiskAttachment for HyperV {
    async fn check_attachment(&self, vm: VmGuid) -> Result<(), HypervisorError> {
        self.parts_of(vm).await?.free_location(vm).map(drop)
    }

    async fn attach_disk(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        _sector_bytes: Option<u32>,
    ) -> Result<(), HypervisorError> {
        let parts = self.parts_of(vm).await?;
        if parts.uses(file) {
            return Ok(());
        }
        let settings = &parts.settings.path;
        // An empty drive may be at an IDE controller, which takes no disk while the VM runs.
        let is_off = self.local_vm(vm).await?.power == PowerState::Off;
        let drive = match parts.empty_drive().filter(|_| is_off) {
            Some(drive) => drive.path.clone(),
            None => {
                let (controller, location) = parts.free_location(vm)?;
                let drive = [
                    ("Parent", Value::Ref(controller.path.clone())),
                    ("AddressOnParent", location.as_str().into()),
                ];
                self.provider.add_device(lease, settings, (RESOURCE, DRIVE), &drive).await?.path
            }
        };
        self.insert_disk(lease, settings, drive, file, false).await
    }
}
