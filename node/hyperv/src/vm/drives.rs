//! Exchanges the disks of a VM that is off. Each step looks at the VM first, so it can be repeated.

use crate::provider::is_same_path;
use std::path::{Path, PathBuf};

use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::lease::Lease;
use outrider_proto::ids::VmGuid;
use outrider_wmi::{Object, Value};
use serde::{Deserialize, Serialize};

use crate::HyperV;
use crate::instant_recovery::export_error;
use crate::inventory::disks::PASS_THROUGH;
use crate::wql::{self, RESOURCE, SETTINGS, STORAGE};

const START_ACTION: &str = "AutomaticStartupAction";
const DRIVE: &str = "Microsoft:Hyper-V:Synthetic Disk Drive";
const DISK: &str = "Microsoft:Hyper-V:Virtual Hard Disk";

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
}

/// The settings and the devices of a VM.
struct VmDevices {
    settings: Object,
    all: Vec<Object>,
}

fn parent_of(part: &Object) -> Option<String> {
    wql::instance_id_of(part.str("Parent")?)
}

fn is_child(part: &Object, of: Option<&str>) -> bool {
    parent_of(part).zip(of).is_some_and(|(parent, id)| parent.eq_ignore_ascii_case(id))
}

fn resource_of(part: &Object) -> &str {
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
                Some(DriveMedium::File(image)) => disk.is_some_and(|disk| holds(disk, image)),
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
            DriveMedium::File(image) => {
                let drive =
                    self.provider.add_device(lease, settings, (RESOURCE, DRIVE), &drive).await?;
                let disk = [
                    ("Parent", Value::Ref(drive.path)),
                    ("HostResource", vec![image.display().to_string()].into()),
                ];
                self.provider.add_device(lease, settings, (STORAGE, DISK), &disk).await.map(drop)
            }
        }
    }
}
