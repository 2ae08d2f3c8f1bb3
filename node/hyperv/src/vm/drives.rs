//! Exchanges the disks of a VM that is off. Each step looks at the VM first, so it can be repeated.

use std::path::{Path, PathBuf};

use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::lease::Lease;
use outrider_proto::ids::VmGuid;
use outrider_wmi::{Object, Value};
use serde::{Deserialize, Serialize};

use crate::HyperV;
use crate::instant_recovery::export_error;
use crate::inventory::disks::PASS_THROUGH;
use crate::wql::{self, RESOURCE, SETTINGS, STORAGE, literal};

const START_ACTION: &str = "AutomaticStartupAction";
const DRIVE: &str = "Microsoft:Hyper-V:Synthetic Disk Drive";
const DISK: &str = "Microsoft:Hyper-V:Virtual Hard Disk";

/// A location at a controller.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriveLocation {
    /// InstanceID of the controller.
    controller: String,
    location: String,
}

/// What a place holds.
#[derive(Clone, Copy)]
pub(crate) enum DriveMedium<'a> {
    /// A disk of the host, by the object path of its drive.
    Drive(&'a str),
    File(&'a Path),
}

/// The settings and the devices of a VM.
struct Parts {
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
    outrider_hypervisor::paths::is_same(Path::new(resource_of(disk)), file)
}

impl Parts {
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
    async fn parts_of(&self, vm: VmGuid) -> Result<Parts, HypervisorError> {
        let doing = "read the disks of the VM";
        self.is_here(vm).await?;
        let path = wql::vm_path(vm);
        let found = self.associated(doing, &path, "Msvm_SettingsDefineState", SETTINGS);
        let settings = found.await?.pop().ok_or(HypervisorError::NoSuchVm { vm })?;
        let all =
            self.associated(doing, &settings.path, "Msvm_VirtualSystemSettingDataComponent", "");
        let all = all.await?;
        Ok(Parts { settings, all })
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
        let args = vec![("SystemSettings", Value::Object(Box::new(settings)))];
        self.manage(lease, "set the start action of the VM", "ModifySystemSettings", args)
            .await
            .map(drop)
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
            // The paths of one drive may differ in the server and the namespace before its keys.
            let keys = |path: &str| path.rsplit("Msvm_DiskDrive.").next().map(str::to_lowercase);
            let is_there = match medium {
                Some(DriveMedium::Drive(path)) => keys(resource_of(drive)) == keys(path),
                Some(DriveMedium::File(image)) => disk.is_some_and(|disk| holds(disk, image)),
                None => false,
            };
            if is_there {
                return Ok(());
            }
            for part in disk.into_iter().chain([drive]) {
                self.take_out(lease, "take a disk out of the VM", &[part]).await?;
            }
        }
        let Some(medium) = medium else { return Ok(()) };
        let gone = || export_error(format!("VM {vm} lacks the controller {}", place.controller));
        let controller = parts.with_id(&place.controller).ok_or_else(gone)?;
        let kind = if matches!(medium, DriveMedium::Drive(_)) { PASS_THROUGH } else { DRIVE };
        let drive = (self.template(RESOURCE, kind).await?)
            .with("Parent", controller.path.as_str())
            .with("AddressOnParent", place.location.as_str());
        let image = match medium {
            DriveMedium::Drive(path) => {
                return self.add(lease, &parts, drive.with("HostResource", vec![path])).await;
            }
            DriveMedium::File(image) => image,
        };
        self.add(lease, &parts, drive).await?;
        let parts = self.parts_of(vm).await?;
        let disk = (self.template(STORAGE, DISK).await?)
            .with("Parent", parts.drive_at(place).ok_or_else(gone)?.path.as_str())
            .with("HostResource", vec![image.display().to_string()]);
        self.add(lease, &parts, disk).await
    }

    /// The default settings of a kind of device.
    async fn template(&self, class: &str, kind: &str) -> Result<Object, HypervisorError> {
        let wql = format!("SELECT * FROM {class} WHERE ResourceSubType={}", literal(kind));
        let all = self.query("read the default settings of a disk", &wql).await?;
        let is_default =
            |o: &Object| o.str("InstanceID").is_some_and(|id| id.ends_with("\\Default"));
        let lacks = || export_error(format!("Hyper-V has no default settings for a {kind}"));
        all.into_iter().find(is_default).ok_or_else(lacks)
    }

    async fn add(&self, lease: &Lease, to: &Parts, part: Object) -> Result<(), HypervisorError> {
        let args = vec![
            ("AffectedConfiguration", Value::Ref(to.settings.path.clone())),
            ("ResourceSettings", Value::Array(vec![Value::Object(Box::new(part))])),
        ];
        self.manage(lease, "add a disk to the VM", "AddResourceSettings", args).await.map(drop)
    }
}
