//! Fixes common problems that prevent a restored VM from starting, while it is still a planned VM.
//! Each fix adds one sentence to the report.

use std::path::Path;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{HypervisorError, NetworkMapping, NewVm, RestoredCheckpoint};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::Switch;
use outrider_proto::shell::quote;
use outrider_wmi::{Object, Value};

use super::import::unexpected;
use super::slots;
use crate::HyperV;
use crate::backup::machine::{CONNECTION, DISABLED, PORT, asked_switch, is_image, switch_path};
use crate::inventory::disks::FIBRE_CHANNEL;
use crate::wql::{self, SETTINGS, literal};

const COMPONENT: &str = "Msvm_VirtualSystemSettingDataComponent";
const MISSING: &str = "Microsoft:Hyper-V:Snapshot:Missing";
/// Folders of a VM: the property, and its purpose.
const ROOTS: [(&str, &str); 5] = [
    ("ConfigurationDataRoot", "configuration folder"),
    ("SnapshotDataRoot", "checkpoint folder"),
    ("SwapFileDataRoot", "Smart Paging folder"),
    ("SuspendDataRoot", "saved state folder"),
    ("GuestStateDataRoot", "guest state folder"),
];

impl HyperV {
    /// Adjusts a planned VM to this host; returns the changes.
    pub(crate) async fn mend(
        &self,
        lease: &Lease,
        planned: VmGuid,
        new: &NewVm,
    ) -> Result<Vec<String>, HypervisorError> {
        let reading = "read the planned VM";
        let path = self.planned_path(planned).await?;
        let settings = self
            .associated(reading, &path, "Msvm_SettingsDefineState", SETTINGS)
            .await?
            .into_iter()
            .next()
            .ok_or_else(|| unexpected(reading, "it has no settings"))?;
        let parts = self.associated(reading, &settings.path, COMPONENT, "").await?;
        let mut adjustments = Vec::new();
        let beside = self.is_beside_original(new).await?;

        let disks = slots::assign(&parts, &new.disks, new.from_own_files)?;
        self.modify(lease, "set the disks of the planned VM", &disks.set).await?;
        self.take_out(lease, "take disks out of the planned VM", &disks.out).await?;
        adjustments.extend(disks.out.iter().map(|disk| slots::describe(disk, "the VM")));
        self.mend_checkpoints(lease, planned, new, beside, &mut adjustments).await?;
        self.fit_devices(lease, &parts, new, beside, &mut adjustments).await?;
        let roots: Vec<&str> = ROOTS.iter().filter_map(|(root, _)| settings.str(root)).collect();
        let absent = absent(roots.into_iter()).await;
        let settings = rooted(settings, new, &absent, &mut adjustments);
        let args = vec![("SystemSettings", Value::Object(Box::new(settings)))];
        self.manage(lease, "name the planned VM", "ModifySystemSettings", args).await?;
        Ok(adjustments)
    }

    /// Whether the new VM is a copy of one that exists. The name of a definition is the VM's GUID.
    async fn is_beside_original(&self, new: &NewVm) -> Result<bool, HypervisorError> {
        let name = new.definition.file_stem().unwrap_or_default().to_string_lossy();
        let Ok(original) = name.parse::<VmGuid>() else { return Ok(false) };
        if new.keep_guid || new.replaces == Some(original) {
            return Ok(false);
        }
        match self.is_here(original).await {
            Ok(()) => Ok(true),
            Err(HypervisorError::NoSuchVm { .. }) => {
                Ok(self.cluster_owner(original).await?.is_some())
            }
            Err(e) => Err(e),
        }
    }

    /// Connects adapters to switches of this host, and ejects missing images. A copy `beside` its
    /// original gets nothing that the original uses.
    async fn fit_devices(
        &self,
        lease: &Lease,
        parts: &[Object],
        new: &NewVm,
        beside: bool,
        adjustments: &mut Vec<String>,
    ) -> Result<(), HypervisorError> {
        let is_shared =
            |part: &&Object| beside && part.str("ResourceSubType") == Some(FIBRE_CHANNEL);
        let shared: Vec<&Object> = parts.iter().filter(is_shared).collect();
        for adapter in &shared {
            adjustments.push(format!(
                "the virtual Fibre Channel adapter {:?} reaches the disks of the original, which exists: it was taken out",
                adapter.str("ElementName").unwrap_or_default()
            ));
        }
        self.take_out(lease, "take out adapters of the original", &shared).await?;
        let connections = connections(parts, &self.switches().await?, new, beside, adjustments)?;
        self.modify(lease, "connect the adapters of the planned VM", &connections).await?;
        let absent = absent(parts.iter().filter_map(image_of)).await;
        let is_missing =
            |o: &&Object| image_of(o).is_some_and(|file| absent.iter().any(|gone| gone == file));
        let missing: Vec<&Object> = parts.iter().filter(is_missing).collect();
        for image in &missing {
            adjustments.push(format!(
                "the image {:?} is not there for this host: it was ejected",
                image_of(image).unwrap_or_default()
            ));
        }
        self.take_out(lease, "eject missing images", &missing).await
    }

    async fn modify(
        &self,
        lease: &Lease,
        doing: &str,
        settings: &[Object],
    ) -> Result<(), HypervisorError> {
        if settings.is_empty() {
            return Ok(());
        }
        let objects = settings.iter().map(|o| Value::Object(Box::new(o.clone()))).collect();
        let args = vec![("ResourceSettings", Value::Array(objects))];
        self.manage(lease, doing, "ModifyResourceSettings", args).await?;
        Ok(())
    }

    async fn checkpoints_of_planned(
        &self,
        planned: VmGuid,
    ) -> Result<Vec<Object>, HypervisorError> {
        let wql = format!(
            "SELECT * FROM {SETTINGS} WHERE VirtualSystemIdentifier={}",
            literal(&wql::guid(planned.0))
        );
        let mut found = self.query("list the checkpoints of the planned VM", &wql).await?;
        found.retain(|o| o.str("VirtualSystemType").is_some_and(|t| t.contains(":Snapshot:")));
        Ok(found)
    }

    /// Removes checkpoints that are not restored: realizing the VM fails if one is missing.
    async fn mend_checkpoints(
        &self,
        lease: &Lease,
        planned: VmGuid,
        new: &NewVm,
        beside: bool,
        adjustments: &mut Vec<String>,
    ) -> Result<(), HypervisorError> {
        let mut found = self.checkpoints_of_planned(planned).await?;
        let is_missing = |o: &Object| o.str("VirtualSystemType") == Some(MISSING);
        if let Some(folder) = &new.checkpoints
            && found.iter().any(is_missing)
        {
            let args = vec![
                ("PlannedSystem", Value::Ref(self.planned_path(planned).await?)),
                ("SnapshotFolder", folder.display().to_string().into()),
            ];
            let doing = "import the checkpoints of the planned VM";
            self.manage(lease, doing, "ImportSnapshotDefinitions", args).await?;
            found = self.checkpoints_of_planned(planned).await?;
        }
        for settings in found {
            let name = settings.str("ElementName").unwrap_or_default();
            if !is_missing(&settings)
                && let Some(restored) = restored_as(&settings, &new.restored_checkpoints)
            {
                self.fix_checkpoint(lease, &settings, restored, (new, beside), adjustments).await?;
                continue;
            }
            let doing = format!("take the checkpoint {name:?} out of the planned VM");
            self.destroy_snapshot(lease, &doing, &settings.path).await?;
            adjustments.push(match new.checkpoints {
                None => format!(
                    "the checkpoint {name:?} was not restored: the VM has the state of the recovery point"
                ),
                Some(_) => format!(
                    "the checkpoint {name:?} cannot be matched with one of the recovery point: it was removed"
                ),
            });
        }
        Ok(())
    }

    /// Adjusts a checkpoint's own settings like those of the VM, because they take effect when the
    /// checkpoint is applied. Failures with adapters and images do not prevent the restore, so they
    /// are only reported.
    async fn fix_checkpoint(
        &self,
        lease: &Lease,
        settings: &Object,
        restored: &RestoredCheckpoint,
        (new, beside): (&NewVm, bool),
        adjustments: &mut Vec<String>,
    ) -> Result<(), HypervisorError> {
        let reading = "read a checkpoint of the planned VM";
        let parts = self.associated(reading, &settings.path, COMPONENT, "").await?;
        let disks = slots::assign(&parts, &restored.disks, false)?;
        self.modify(lease, "set the disks of a checkpoint of the planned VM", &disks.set).await?;
        let doing = "take disks out of a checkpoint of the planned VM";
        self.take_out(lease, doing, &disks.out).await?;
        let of = format!("the checkpoint {:?}", restored.name);
        adjustments.extend(disks.out.iter().map(|disk| slots::describe(disk, &of)));
        let mut of_it = Vec::new();
        // The report on the VM itself already covers the adapters' addresses.
        let as_asked = NewVm { keep_guid: true, ..new.clone() };
        match self.fit_devices(lease, &parts, &as_asked, beside, &mut of_it).await {
            Ok(()) => {}
            Err(HypervisorError::Lease(lost)) => return Err(lost.into()),
            Err(e) => {
                let what = format!("its adapters and images could not be fitted to this host: {e}");
                of_it = vec![what];
            }
        }
        let name = &restored.name;
        adjustments
            .extend(of_it.into_iter().map(|what| format!("in the checkpoint {name:?}: {what}")));
        Ok(())
    }
}

/// Finds the restored checkpoint that the settings belong to: by GUID, otherwise by a unique name.
/// If the VM gets a new GUID, its checkpoints may get new ones, too.
fn restored_as<'a>(
    settings: &Object,
    restored: &'a [RestoredCheckpoint],
) -> Option<&'a RestoredCheckpoint> {
    let id = wql::settings_guid(settings);
    let same = restored.iter().find(|r| Some(r.id) == id);
    same.or_else(|| {
        let mut named = restored.iter().filter(|r| settings.str("ElementName") == Some(&r.name));
        named.next().filter(|_| named.next().is_none())
    })
}

/// The image in a drive.
fn image_of(settings: &Object) -> Option<&str> {
    let file = settings.array("HostResource").first().and_then(Value::as_str);
    file.filter(|file| is_image(settings) && !file.is_empty())
}

/// The files and folders that do not exist. Runs on another thread, because an image may be on a
/// server that does not answer.
async fn absent<'a>(paths: impl Iterator<Item = &'a str>) -> Vec<String> {
    let mut paths: Vec<String> = paths.map(str::to_owned).collect();
    let look = move || {
        paths.retain(|path| !Path::new(path).exists());
        paths
    };
    tokio::task::spawn_blocking(look).await.unwrap_or_default()
}

/// In the operator's choice: every switch that is not named.
const ANY: &str = "*";

/// How an adapter is connected.
#[derive(Debug, PartialEq, Eq)]
enum Connection<'a> {
    /// Unchanged: the switch exists.
    Same,
    /// To this switch.
    To(&'a Switch),
    /// Disconnected.
    Off,
}

fn find<'a>(switches: &'a [Switch], wanted: &str) -> Option<&'a Switch> {
    let by_id = switches.iter().find(|s| s.id.eq_ignore_ascii_case(wanted));
    by_id.or_else(|| switches.iter().find(|s| s.name == wanted))
}

/// Uses the operator's choice, otherwise the switch with the same GUID, otherwise the one with the
/// same name, otherwise none.
fn way<'a>(
    asked: &Switch,
    switches: &'a [Switch],
    networks: &NetworkMapping,
) -> Result<Connection<'a>, HypervisorError> {
    if networks.disconnect {
        return Ok(Connection::Off);
    }
    let choices = || networks.choices.iter();
    let chosen = choices()
        .find(|(from, _)| from.eq_ignore_ascii_case(&asked.id) || *from == asked.name)
        .or_else(|| choices().find(|(from, _)| from == ANY));
    if let Some((from, to)) = chosen {
        let found = find(switches, to).ok_or_else(|| {
            unexpected(
                "connect the adapters",
                &format!("no switch {to:?} here to take {from:?}'s place"),
            )
        })?;
        return Ok(Connection::To(found));
    }
    if switches.iter().any(|s| s.id.eq_ignore_ascii_case(&asked.id)) {
        return Ok(Connection::Same);
    }
    let named = switches.iter().find(|s| !asked.name.is_empty() && s.name == asked.name);
    Ok(named.map_or(Connection::Off, Connection::To))
}

/// The connections that have to be changed.
fn connections(
    parts: &[Object],
    switches: &[Switch],
    new: &NewVm,
    beside: bool,
    adjustments: &mut Vec<String>,
) -> Result<Vec<Object>, HypervisorError> {
    let mut out = Vec::new();
    for port in parts.iter().filter(|o| o.str("ResourceSubType").is_some_and(is_adapter)) {
        let name = port.str("ElementName").unwrap_or_default();
        let mac = port.str("Address").unwrap_or_default();
        if !new.keep_guid && port.bool("StaticMacAddress") == Some(false) && !mac.is_empty() {
            adjustments.push(format!(
                "the adapter {name:?} had the dynamic address {mac}: it gets another one"
            ));
        }
        let has_address_of_original = beside && port.bool("StaticMacAddress") == Some(true);
        let slot = port.str("InstanceID").and_then(wql::slot).unwrap_or_default();
        let of_port = |o: &&Object| {
            o.class == CONNECTION
                && o.str("InstanceID").and_then(wql::slot).is_some_and(|s| s.starts_with(slot))
        };
        for connection in parts.iter().filter(of_port) {
            let Some(asked) = asked_switch(connection, switches) else { continue };
            let mut changed = connection.clone();
            if has_address_of_original && !new.networks.disconnect {
                adjustments.push(format!(
                    "the adapter {name:?} has the static address {mac} of the original, which exists: it was left unconnected; give it \
                     another address before you connect it"
                ));
                changed.set("EnabledState", u32::try_from(DISABLED).unwrap_or(3));
                out.push(changed);
                continue;
            }
            match way(&asked, switches, &new.networks)? {
                Connection::Same => continue,
                Connection::To(switch) => {
                    adjustments.push(format!(
                        "the adapter {name:?} was connected to the switch {:?}: here it is connected to {:?}",
                        asked.name, switch.name
                    ));
                    // A path given as text; the transport completes it.
                    let path = Value::Ref(switch_path(&switch.id));
                    changed.set("HostResource", Value::Array(vec![path]));
                }
                Connection::Off => {
                    adjustments.push(if new.networks.disconnect {
                        format!("the adapter {name:?} was left unconnected, as asked")
                    } else {
                        format!(
                            "the adapter {name:?} was connected to the switch {:?}, which this host does not have: it was \
                             left unconnected; connect it, or restore with --switch {}",
                            asked.name, quote(format!("{}=NEW", asked.name))
                        )
                    });
                    changed.set("EnabledState", u32::try_from(DISABLED).unwrap_or(3));
                }
            }
            out.push(changed);
        }
    }
    Ok(out)
}

fn is_adapter(kind: &str) -> bool {
    kind.ends_with("Ethernet Port") || kind == PORT
}

/// Sets the VM's name and folders; reports folders that do not exist here.
fn rooted(
    mut settings: Object,
    new: &NewVm,
    absent: &[String],
    adjustments: &mut Vec<String>,
) -> Object {
    let folder = new.folder.display().to_string();
    for (property, what) in ROOTS {
        // Hosts before version 1709 (such as Server 2016) have no folder for guest state, and
        // reject settings that contain it.
        if settings.iter().all(|(name, _)| !name.eq_ignore_ascii_case(property)) {
            continue;
        }
        let before = settings.str(property).unwrap_or_default().to_owned();
        if !before.is_empty() && before != folder && absent.contains(&before) {
            adjustments.push(format!(
                "the {what} {before:?} does not exist here: it was reset to the VM's own folder"
            ));
        }
        settings.set(property, folder.as_str());
    }
    settings.set("ElementName", new.name.as_str());
    settings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_is_chosen_else_found_by_id_else_by_name_else_left_off() {
        let switch = |id: &str, name: &str| Switch { id: id.into(), name: name.into() };
        let here = [switch("A1", "LAN"), switch("B2", "Storage")];
        let none = NetworkMapping::default();
        let chosen = |asked: &Switch, networks: &NetworkMapping| {
            way(asked, &here, networks).map_err(|e| e.to_string())
        };
        assert_eq!(chosen(&switch("a1", "old"), &none), Ok(Connection::Same));
        assert_eq!(chosen(&switch("X", "LAN"), &none), Ok(Connection::To(&here[0])));
        assert_eq!(chosen(&switch("X", "DMZ"), &none), Ok(Connection::Off));
        assert_eq!(chosen(&switch("X", ""), &none), Ok(Connection::Off), "no name is no name");
        let choices = NetworkMapping {
            choices: vec![("DMZ".into(), "b2".into()), ("A1".into(), "Nowhere".into())],
            disconnect: false,
        };
        assert_eq!(chosen(&switch("X", "DMZ"), &choices), Ok(Connection::To(&here[1])));
        chosen(&switch("A1", "LAN"), &choices).expect_err("no such switch here");
        let rest = NetworkMapping {
            choices: vec![("*".into(), "LAN".into()), ("DMZ".into(), "B2".into())],
            disconnect: false,
        };
        assert_eq!(chosen(&switch("X", "Storage"), &rest), Ok(Connection::To(&here[0])));
        assert_eq!(chosen(&switch("X", "DMZ"), &rest), Ok(Connection::To(&here[1])));
        let off = NetworkMapping { disconnect: true, ..NetworkMapping::default() };
        assert_eq!(chosen(&switch("A1", "LAN"), &off), Ok(Connection::Off));
    }

    #[test]
    fn a_copy_beside_its_original_is_not_connected_with_the_address_of_the_original() {
        let port = Object::new(PORT, "p")
            .with("ResourceSubType", "Microsoft:Hyper-V:Synthetic Ethernet Port")
            .with("InstanceID", r"Microsoft:VM\NIC")
            .with("ElementName", "LAN")
            .with("Address", "00155D000001")
            .with("StaticMacAddress", true);
        let switch = Switch { id: "A1".into(), name: "LAN".into() };
        let connection = Object::new(CONNECTION, "c")
            .with("InstanceID", r"Microsoft:VM\NIC\C")
            .with("HostResource", vec![switch_path(&switch.id)]);
        let parts = [port, connection];
        let new = NewVm::default();
        let changed = |beside| {
            let mut adjustments = Vec::new();
            let out =
                connections(&parts, std::slice::from_ref(&switch), &new, beside, &mut adjustments);
            (out.expect("connected").len(), adjustments.join(" "))
        };
        assert_eq!(changed(false), (0, String::new()), "the original is gone");
        let (count, reported) = changed(true);
        assert!(count == 1 && reported.contains("00155D000001 of the original"), "{reported}");
    }

    #[test]
    fn a_folder_that_does_not_exist_is_reset_and_reported_once() {
        let new = NewVm { folder: "/restored".into(), name: "web".into(), ..NewVm::default() };
        let before = Object::new(SETTINGS, "s")
            .with("SnapshotDataRoot", "/nowhere/to/be/found")
            .with("SwapFileDataRoot", "/");
        let mut adjustments = Vec::new();
        let absent = ["/nowhere/to/be/found".to_owned()];
        let after = rooted(before, &new, &absent, &mut adjustments);
        assert_eq!(after.str("SnapshotDataRoot"), Some("/restored"));
        assert_eq!(after.str("SwapFileDataRoot"), Some("/restored"));
        assert_eq!(after.get("GuestStateDataRoot"), &Value::Null, "this host has none");
        assert_eq!(adjustments.len(), 1, "{adjustments:?}");
        assert!(adjustments[0].contains("checkpoint folder"), "{adjustments:?}");
    }
}
