//! Reads the disks in a VM's settings, and detects those that a checkpoint cannot contain.

use crate::error::unexpected;
use outrider_hypervisor::HypervisorError;
use outrider_hypervisor::VmDisk;
use outrider_hypervisor::facts::DiskFileFormat;
use outrider_proto::ids::DiskId;
use outrider_wmi::{Object, Value};
use parking_lot::Mutex;

use crate::backup::checkpoint::is_virtual_disk;
use crate::provider::Call;
use crate::{HyperV, wql};

pub(crate) const PASS_THROUGH: &str = "Microsoft:Hyper-V:Physical Disk Drive";
pub(crate) const FIBRE_CHANNEL: &str = "Microsoft:Hyper-V:Synthetic FibreChannel Port";
const PERSISTENT_MEMORY: &str = "Microsoft:Hyper-V:Persistent Memory Controller";
pub(crate) const SCSI: &str = "Microsoft:Hyper-V:Synthetic SCSI Controller";

/// Caches the id and size of each disk file, so that a full inventory does not query them again.
/// Replacing or resizing a disk changes its VM, and the disks of a changed VM are queried again.
#[derive(Default)]
pub(crate) struct DiskCache(Mutex<std::collections::HashMap<String, (Option<DiskId>, u64)>>);

/// Maximum number of cached files; beyond it, the cache is cleared.
const MAX_CACHED_FILES: usize = 1 << 16;

impl DiskCache {
    /// For a plan, whose answers grow old.
    pub(crate) fn copy(&self) -> Self {
        Self(Mutex::new(self.0.lock().clone()))
    }

    fn get(&self, path: &str) -> Option<(Option<DiskId>, u64)> {
        self.0.lock().get(path).copied()
    }

    fn learn(&self, path: &str, facts: (Option<DiskId>, u64)) {
        let mut known = self.0.lock();
        if known.len() >= MAX_CACHED_FILES {
            known.clear();
        }
        known.insert(path.to_owned(), facts);
    }
}

impl HyperV {
    /// The disks among a VM's components, in slot order.
    pub(crate) async fn disks(&self, parts: &[Object], remembered: bool) -> Vec<VmDisk> {
        let mut disks = described(parts);
        for disk in disks.iter_mut().filter(|disk| is_image(disk)) {
            let known = if remembered { self.disk_cache.get(&disk.path) } else { None };
            let facts = match known {
                Some(facts) => Some(facts),
                None => self.disk_facts(&disk.path).await,
            };
            if let Some(facts) = facts {
                self.disk_cache.learn(&disk.path, facts);
                (disk.disk_id, disk.size) = facts;
            }
        }
        disks
    }

    /// The disks of a VM. A merge may remove a file after the settings have named it; the VM then has
    /// another file, which is read instead.
    pub(crate) async fn current_disks(
        &self,
        settings: &Object,
    ) -> Result<Vec<VmDisk>, HypervisorError> {
        let disks = self.disks(&self.components(settings).await?, false).await;
        if disks.iter().all(|disk| disk.disk_id.is_some() || !is_image(disk)) {
            return Ok(disks);
        }
        let parts = self.components(settings).await?;
        let is_new = |now: &VmDisk| disks.iter().all(|disk| disk.path != now.path);
        Ok(if described(&parts).iter().any(is_new) {
            self.disks(&parts, false).await
        } else {
            disks
        })
    }

    /// What the image service reports of a disk file.
    pub(crate) async fn disk_settings(&self, path: &str) -> Result<Object, HypervisorError> {
        let doing = format!("read the settings of {path}");
        let call =
            Call::service(&doing, "Msvm_ImageManagementService", "GetVirtualHardDiskSettingData")
                .arg("Path", path);
        self.provider
            .read(call)
            .await?
            .get("SettingData")
            .to_instance()
            .ok_or_else(|| unexpected(&doing, "the answer has no SettingData"))
    }

    /// VirtualDiskId and size, if the image service reports them.
    async fn disk_facts(&self, path: &str) -> Option<(Option<DiskId>, u64)> {
        let facts = self.with_provider(self.provider.briefly()).disk_settings(path).await.ok()?;
        let id = facts.str("VirtualDiskId").and_then(|t| t.trim_matches(['{', '}']).parse().ok());
        Some((id, facts.u64("MaxInternalSize").unwrap_or(0)))
    }
}

pub(crate) fn is_image(disk: &VmDisk) -> bool {
    matches!(disk.format, DiskFileFormat::Vhdx | DiskFileFormat::Vhd)
}

/// Whether a VM's components include a SCSI controller.
pub(crate) fn has_scsi(parts: &[Object]) -> bool {
    parts.iter().any(|o| o.str("ResourceSubType") == Some(SCSI))
}

/// The disks, with the facts that the settings themselves contain.
pub(crate) fn described(parts: &[Object]) -> Vec<VmDisk> {
    let mut disks = Vec::new();
    for object in parts {
        let device = |why| {
            let (slot, path) = slot_and_path(object)?;
            let format = DiskFileFormat::Device;
            Some(VmDisk { disk_id: None, size: 0, slot, path, format, uncapturable: Some(why) })
        };
        let seen = match object.str("ResourceSubType") {
            _ if is_virtual_disk(object) => virtual_disk(object, parts),
            Some(PASS_THROUGH) => device("it is a pass-through disk"),
            Some(FIBRE_CHANNEL) => {
                device("it is a virtual Fibre Channel adapter, its disks are not the host's")
            }
            _ => None,
        };
        disks.extend(seen);
    }
    disks.sort_by(|a, b| wql::order_of(&a.slot).cmp(&wql::order_of(&b.slot)));
    disks
}

fn virtual_disk(object: &Object, parts: &[Object]) -> Option<VmDisk> {
    let (slot, path) = slot_and_path(object)?;
    let format = DiskFileFormat::of(&path);
    let shared = object.bool("PersistentReservationsSupported") == Some(true);
    let uncapturable =
        if on_persistent_memory(object, parts) || path.to_ascii_lowercase().ends_with(".vhdpmem") {
            Some("it is on a persistent memory controller, which no checkpoint holds")
        } else if shared || format == DiskFileFormat::VhdSet {
            Some("it is shared between VMs")
        } else {
            None
        };
    Some(VmDisk { disk_id: None, size: 0, slot, path, format, uncapturable })
}

/// Follows disk -> drive -> controller, by the paths in `Parent`.
fn on_persistent_memory(disk: &Object, parts: &[Object]) -> bool {
    let parent = |object: &Object| {
        let id = wql::instance_id_of(object.str("Parent")?)?;
        parts.iter().find(|o| o.str("InstanceID").is_some_and(|i| i.eq_ignore_ascii_case(&id)))
    };
    let drive = parent(disk);
    let controller = drive.and_then(parent);
    [drive, controller]
        .into_iter()
        .flatten()
        .any(|o| o.str("ResourceSubType") == Some(PERSISTENT_MEMORY))
}

fn slot_and_path(object: &Object) -> Option<(String, String)> {
    let slot = wql::slot(object.str("InstanceID")?)?.to_owned();
    let path = object.array("HostResource").first().and_then(Value::as_str).unwrap_or_default();
    Some((slot, path.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wql::{RESOURCE, STORAGE};

    fn part(class: &str, tail: &str, kind: &str, parent: &str) -> Object {
        let path = |tail: &str| {
            format!(r#"\\HV1\root\virtualization\v2:{RESOURCE}.InstanceID="Microsoft:VM\\{tail}""#)
        };
        Object::new(class, path(tail))
            .with("InstanceID", format!(r"Microsoft:VM\{}", tail.replace(r"\\", r"\")))
            .with("ResourceSubType", kind)
            .with("Parent", Value::Ref(path(parent)))
    }

    fn disk(tail: &str, drive: &str, file: &str) -> Object {
        part(STORAGE, tail, "Microsoft:Hyper-V:Virtual Hard Disk", drive)
            .with("ResourceType", 31_u16)
            .with("HostResource", vec![file])
    }

    /// Each kind of disk that the host cannot capture gets its own reason.
    #[test]
    fn what_no_checkpoint_holds_follows_from_its_settings() {
        let drive = |tail: &str, controller: &str| {
            part(RESOURCE, tail, "Microsoft:Hyper-V:Synthetic Disk Drive", controller)
        };
        let parts = [
            part(RESOURCE, "C0", SCSI, ""),
            part(RESOURCE, "P0", PERSISTENT_MEMORY, ""),
            drive(r"C0\\0\\0\\D", "C0"),
            drive(r"P0\\1\\0\\D", "P0"),
            disk(r"C0\\0\\0\\L", r"C0\\0\\0\\D", r"C:\a.vhdx"),
            disk(r"C0\\0\\1\\L", r"C0\\0\\0\\D", r"C:\q.vhdx")
                .with("PersistentReservationsSupported", true),
            disk(r"C0\\0\\2\\L", r"C0\\0\\0\\D", r"C:\s.vhds"),
            disk(r"P0\\1\\0\\L", r"P0\\1\\0\\D", r"C:\m.vhdx"),
            part(RESOURCE, r"C0\\0\\3\\D", PASS_THROUGH, "C0")
                .with("HostResource", vec!["PhysicalDrive2"]),
            part("Msvm_SyntheticFcPortSettingData", r"F0\\2\\0", FIBRE_CHANNEL, ""),
        ];
        let found = described(&parts);
        let reported: Vec<_> =
            found.iter().map(|d| (d.path.as_str(), d.uncapturable.map(|w| w.len() > 10))).collect();
        assert_eq!(
            found.iter().find(|d| d.path == r"C:\a.vhdx").and_then(|d| d.uncapturable),
            None
        );
        assert_eq!(reported.len(), 6, "{reported:?}");
        assert_eq!(
            reported.iter().filter(|(_, why)| *why == Some(true)).count(),
            5,
            "{reported:?}"
        );
        let of = |path: &str| found.iter().find(|d| d.path == path).expect("a disk");
        assert!(of(r"C:\m.vhdx").uncapturable.is_some_and(|w| w.contains("persistent memory")));
        assert_eq!(of(r"C:\s.vhds").format, DiskFileFormat::VhdSet);
        assert!(has_scsi(&parts) && !has_scsi(&parts[1..]));
    }
}
