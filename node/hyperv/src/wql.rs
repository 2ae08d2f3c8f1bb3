//! Names, paths and literals in WMI.

use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;
use uuid::Uuid;

pub(crate) const SYSTEM: &str = "Msvm_ComputerSystem";
pub(crate) const PLANNED: &str = "Msvm_PlannedComputerSystem";
pub(crate) const SETTINGS: &str = "Msvm_VirtualSystemSettingData";
pub(crate) const STORAGE: &str = "Msvm_StorageAllocationSettingData";
pub(crate) const RESOURCE: &str = "Msvm_ResourceAllocationSettingData";
pub(crate) const REFERENCE_POINT: &str = "Msvm_VirtualSystemReferencePoint";

pub(crate) const RECOVERY: &str = "Microsoft:Hyper-V:Snapshot:Recovery";
pub(crate) const REALIZED: &str = "Microsoft:Hyper-V:System:Realized";

/// Formats a GUID as Hyper-V does.
pub(crate) fn guid(id: Uuid) -> String {
    id.hyphenated().to_string().to_uppercase()
}

/// The object path of a VM.
pub(crate) fn vm_path(vm: VmGuid) -> String {
    format!("{SYSTEM}.CreationClassName=\"{SYSTEM}\",Name=\"{}\"", guid(vm.0))
}

/// A text literal, including its quotes.
pub(crate) fn literal(text: &str) -> String {
    format!("'{}'", text.replace('\\', "\\\\").replace('\'', "\\'"))
}

/// The GUID that an InstanceID of settings starts with (`Microsoft:<GUID>...`).
pub(crate) fn settings_guid(object: &Object) -> Option<Uuid> {
    let id = object.str("InstanceID")?.strip_prefix("Microsoft:")?;
    id.split('\\').next()?.parse().ok()
}

/// The stable last part of a disk's InstanceID, after the configuration's GUID.
pub(crate) fn slot(instance_id: &str) -> Option<&str> {
    instance_id.strip_prefix("Microsoft:")?.split_once('\\').map(|(_, tail)| tail)
}

/// The InstanceID in an object path (`...Class.InstanceID="..."`), with its doubled backslashes
/// undone.
pub(crate) fn instance_id_of(path: &str) -> Option<String> {
    let (_, rest) = path.split_once("InstanceID=\"")?;
    Some(rest.strip_suffix('"')?.replace("\\\\", "\\"))
}

/// Sort key of disks: by controller and location, the order that administrators use.
pub(crate) fn order_of(slot: &str) -> (u32, u32, &str) {
    let mut parts = slot.split('\\').skip(1).map(|p| p.parse().unwrap_or(u32::MAX));
    (parts.next().unwrap_or(u32::MAX), parts.next().unwrap_or(u32::MAX), slot)
}

/// The VM that an object belongs to, by its Name.
pub(crate) fn named_guid(object: &Object) -> Option<VmGuid> {
    object.str("Name")?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backslashes_of_instance_ids_are_doubled_in_literals() {
        assert_eq!(literal(r"Microsoft:A\B"), r"'Microsoft:A\\B'");
    }

    #[test]
    fn the_slot_is_what_vm_and_checkpoint_settings_have_in_common() {
        let of_vm = r"Microsoft:11111111-1111-1111-1111-111111111111\83F8638B\0\1\L";
        let of_checkpoint = r"Microsoft:22222222-2222-2222-2222-222222222222\83F8638B\0\1\L";
        assert_eq!(slot(of_vm), slot(of_checkpoint));
        assert_eq!(slot(of_vm), Some(r"83F8638B\0\1\L"));
    }
}
