//! The mounts that a recovery point records, so that its paths lead to the files that were in use.
//! `/etc/fstab` lacks what was mounted by hand, by a cluster manager or by a container engine.

use std::path::Path;

use outrider_process::io::mounts::{MOUNTINFO, Mount, MountTable};
use outrider_proto::manifest::{MountedData, RecordedMount};

use super::error::MachineError;
use super::inventory::{DeviceInventory, WITHOUT_DATA};
use super::known_volumes::KnownVolume;
use super::volume::Volume;

/// The size of a manifest is limited, so the deepest mounts are left out beyond this much text.
const MAX_RECORDED_BYTES: usize = 512 << 10;
/// Parts of the folders that systemd mounts for the agent's service alone, as on `/usr/lib/modules`.
const SANDBOX_FOLDERS: [&str; 2] = ["/systemd/inaccessible", "/systemd-private-"];

/// `known` are the volumes of this backup, and those of earlier ones that it lacks. Blocks.
pub(super) fn record(
    volumes: &[Volume],
    inventory: &DeviceInventory,
    known: &[KnownVolume],
) -> Result<Vec<RecordedMount>, MachineError> {
    let table = MountTable::read()
        .map_err(|source| MachineError::Open { volume: MOUNTINFO.into(), source })?;

    let slot_of = |mount: &Mount| {
        let is_mounted = |volume: &&Volume| {
            volume.ciphertext.is_none()
                && volume.mount.as_ref().is_some_and(|own| own.number.trim() == mount.device_number)
        };
        Some(volumes.iter().find(is_mounted)?.name.display().to_string())
    };

    // An empty record means that none of the volumes is mounted.
    let mut mounts = select(&table, slot_of);
    if !mounts.is_empty() {
        mounts.extend(absent_mounts(inventory, known));
    }
    Ok(mounts)
}

/// The mount points whose volume should be mounted, and is not. Without them in the record, a
/// restore would take the bare folder for the volume's content.
fn absent_mounts(inventory: &DeviceInventory, known: &[KnownVolume]) -> Vec<RecordedMount> {
    let of_fstab = inventory
        .expected
        .iter()
        .filter_map(|entry| Some((entry.target.as_path(), entry.source.as_deref()?)));
    let of_earlier_backups = known.iter().filter_map(KnownVolume::mount);

    let describe = |(point, device): (&Path, &Path)| {
        let point = point.canonicalize().unwrap_or_else(|_| point.to_owned());
        let is_absent =
            point.is_absolute() && inventory.mounts.iter().all(|mount| mount.target != point);
        is_absent.then(|| RecordedMount {
            point: point.display().to_string(),
            device: device.display().to_string(),
            data: MountedData::OtherDevice,
        })
    };
    of_fstab.chain(of_earlier_backups).filter_map(describe).collect()
}

fn select(table: &MountTable, slot_of: impl Fn(&Mount) -> Option<String>) -> Vec<RecordedMount> {
    let matters = |mount: &&Mount| {
        let outer = mount.point.parent().and_then(|parent| table.holder(parent));
        let touches_volume = slot_of(mount).is_some() || outer.and_then(&slot_of).is_some();
        touches_volume && !is_sandbox(mount) && !outer.is_some_and(|outer| repeats(mount, outer))
    };
    let mut mounts: Vec<&Mount> = table.visible().filter(matters).collect();
    mounts.sort_by_key(|mount| (mount.point.components().count(), &mount.point));

    let mut bytes = 0;
    let fitting = mounts.into_iter().take_while(|mount| {
        bytes +=
            mount.point.as_os_str().len() + mount.folder.as_os_str().len() + mount.source.len();
        bytes <= MAX_RECORDED_BYTES
    });
    fitting.map(|mount| describe(mount, slot_of(mount))).collect()
}

fn is_sandbox(mount: &Mount) -> bool {
    let folder = mount.folder.to_string_lossy();
    SANDBOX_FOLDERS.iter().any(|part| folder.contains(part))
}

/// Whether it binds a folder onto itself, as systemd does to make one read-only.
fn repeats(mount: &Mount, outer: &Mount) -> bool {
    mount.device_number == outer.device_number
        && outer.path_on_volume(&mount.point).is_some_and(|folder| folder == mount.folder)
}

fn describe(mount: &Mount, slot: Option<String>) -> RecordedMount {
    let is_local = mount.source.starts_with("/dev/") || mount.kind == "zfs";
    let data = match slot {
        Some(slot) => MountedData::Volume { slot, folder: mount.folder.display().to_string() },
        None if is_local && !WITHOUT_DATA.contains(&mount.kind.as_str()) => {
            MountedData::OtherDevice
        }
        None => MountedData::NotOnDisk { kind: mount.kind.clone() },
    };
    RecordedMount { point: mount.point.display().to_string(), device: mount.source.clone(), data }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_volume_that_should_be_mounted_and_is_not_is_recorded_as_missing() {
        let folder = tempfile::tempdir().expect("a folder");
        let home = folder.path().canonicalize().expect("it exists");
        let link = home.join("link");
        std::os::unix::fs::symlink(&home, &link).expect("linked");

        let inventory = json!({
            "mounts": [{"target": "/"}, {"target": home}],
            "expected": [
                {"target": "/", "source": "/dev/a"},
                {"target": link, "source": "/dev/b"},
                {"target": "/in-fstab", "source": "/dev/c"},
            ],
        });
        let known = [("/", "/dev/a"), ("/by-hand", "/dev/d"), ("/dev/raw", "/dev/raw")];
        let known =
            known.map(|(name, device)| json!({"name": name, "device": device, "identity": ""}));
        let inventory = serde_json::from_value(inventory).expect("valid");
        let known: Vec<KnownVolume> = serde_json::from_value(json!(known)).expect("valid");

        let absent = absent_mounts(&inventory, &known);
        let found: Vec<_> = absent.iter().map(|mount| (&*mount.point, &*mount.device)).collect();
        assert_eq!(found, [("/in-fstab", "/dev/c"), ("/by-hand", "/dev/d")]);
        assert!(absent.iter().all(|mount| mount.data == MountedData::OtherDevice));
    }

    #[test]
    fn the_mounts_of_the_machine_are_recorded_without_those_of_the_sandbox() {
        let table = MountTable::parse(
            "1 0 0:30 /@ / rw - btrfs /dev/sda1 rw\n\
             2 1 0:30 /@/usr /usr ro - btrfs /dev/sda1 rw\n\
             3 2 0:22 /systemd/inaccessible/dir /usr/lib/modules ro - tmpfs tmpfs rw\n\
             4 1 0:30 /@home /home rw - btrfs /dev/sda1 rw\n\
             5 1 0:22 / /run rw - tmpfs tmpfs rw\n\
             6 5 0:23 / /run/lock rw - tmpfs tmpfs rw\n\
             7 2 8:16 / /usr/local rw - ext4 /dev/sdb rw",
        );
        let recorded = select(&table, |mount| (mount.kind == "btrfs").then(|| "/".to_owned()));
        let found: Vec<_> =
            recorded.iter().map(|mount| (&*mount.point, mount.data.clone())).collect();

        let subvolume =
            |folder: &str| MountedData::Volume { slot: "/".into(), folder: folder.into() };
        let expected = [
            ("/", subvolume("/@")),
            ("/home", subvolume("/@home")),
            ("/run", MountedData::NotOnDisk { kind: "tmpfs".into() }),
            ("/usr/local", MountedData::OtherDevice),
        ];
        assert_eq!(found, expected);
    }
}
