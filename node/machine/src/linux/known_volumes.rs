//! Remembers the volumes of earlier backups, because a detached disk that is not in `/etc/fstab`
//! leaves no other sign. Blocks.

use std::io;
use std::path::{Path, PathBuf};

use outrider_process::io::fs::write_atomic;
use serde::{Deserialize, Serialize};

use super::disks::Node;
use super::inventory::{DeviceInventory, read_if_present};
use super::volume::Volume;
use crate::frozen::{OmittedVolume, Settings};

/// In the agent's state folder.
const FILE: &str = "volumes.json";

const VANISHED: &str = "an earlier backup saw it, and its device is missing or empty; attach and \
    mount it, or add its mount point to `[machine] exclude`";
const UNREADABLE: &str = "this list of the machine's volumes is damaged or unreadable, so a \
    detached one would go unnoticed; check that all volumes are mounted, then delete the file";

/// The first fields are those of [`Volume`]. The names of all are the file's format.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct KnownVolume {
    name: PathBuf,
    device: PathBuf,
    identity: String,
    /// The excluded devices, none of which meant this volume when it was backed up.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    not_excluded_by: Vec<PathBuf>,
}

impl KnownVolume {
    /// Its mount point and its device. `None` if it is named by its device.
    pub(super) fn mount(&self) -> Option<(&Path, &Path)> {
        (!self.name.starts_with("/dev")).then_some((&self.name, &self.device))
    }
}

impl DeviceInventory {
    /// `[machine] exclude`, without the names of devices that have passed to a volume in the backups.
    /// The kernel may name the disks in another order at each boot.
    pub(super) fn exclusions(&self, settings: &Settings) -> Vec<PathBuf> {
        let known = load(settings).unwrap_or_default();
        let has_strayed = |name: &PathBuf| {
            let mut others = known.iter().filter(|volume| volume.not_excluded_by.contains(name));
            others.any(|volume| self.is_only_on(&volume.identity, name))
        };
        settings.config.exclude.iter().filter(|name| !has_strayed(name)).cloned().collect()
    }

    /// Whether this device carries a file system, and no other one has a clone of it.
    fn is_only_on(&self, identity: &str, device: &Path) -> bool {
        let is_named = |node: &&Node| {
            Path::new(&node.name) == device
                || node.number().is_some_and(|own| self.device_at(device) == Some(own))
        };
        let Some(carrier) = self.nodes().find(is_named) else { return false };

        let copies = self.nodes().filter(|node| node.identity(node.name.as_ref()) == identity);
        let copies = Vec::from_iter(copies.filter_map(Node::number));
        !copies.is_empty() && copies.into_iter().all(|copy| carrier.carries(copy))
    }

    /// The known volumes that are not excluded, and of which nothing is left. A list that cannot be
    /// read stands for the volumes that it may name.
    pub(super) fn vanished_volumes(&self, settings: &Settings) -> Vec<OmittedVolume> {
        let omit = |path: &Path, why| OmittedVolume { name: path.display().to_string(), why };
        let Ok(known) = self.expected_volumes(settings) else {
            return Vec::from_iter(file(settings).map(|file| omit(&file, UNREADABLE)));
        };

        let vanished = known.iter().filter(|volume| {
            self.mounts.iter().all(|mount| mount.target != volume.name || mount.device.is_none())
                && !self.may_be_on_logical_volume(volume)
                && self.find_known(volume, &known).is_none()
        });
        vanished.map(|volume| omit(&volume.name, VANISHED)).collect()
    }

    /// An inactive logical volume shows no UUID.
    fn may_be_on_logical_volume(&self, volume: &KnownVolume) -> bool {
        self.logical.iter().filter(|lv| lv.is_named(&volume.device)).any(|lv| {
            !self.nodes().any(|node| node.is_blank && lv.lv_dm_path == Path::new(&node.name))
        })
    }

    /// The present `volumes`, and the known ones that were neither replaced, moved nor excluded.
    /// `None` if the list cannot be read. It then stays, until an administrator deletes it.
    pub(super) fn volumes_to_remember(
        &self,
        settings: &Settings,
        volumes: &[Volume],
    ) -> Option<Vec<KnownVolume>> {
        let covered_devices = self.scope(settings, volumes).devices;
        let is_covered = |device| {
            let mut carriers = covered_devices.iter().filter_map(|covered| self.node(*covered));
            carriers.any(|carrier| carrier.carries(device))
        };
        let known = self.expected_volumes(settings).ok()?;
        let lacking = known.iter().filter(|old| {
            volumes.iter().all(|volume| volume.name != old.name)
                && !self.find_known(old, &known).and_then(Node::number).is_some_and(is_covered)
        });

        // A volume may also be backed up although one of several devices below it is excluded.
        let exclusions = self.exclusions(settings);
        let not_excluded_by = |volume: &Volume| {
            let devices = settings.config.exclude.iter().filter(|name| name.starts_with("/dev"));
            let means_it = |name: &PathBuf| {
                exclusions.contains(name) && self.is_only_on(&volume.identity, name)
            };
            devices.filter(|name| !means_it(name)).cloned().collect()
        };

        // The data of an image stays in its file.
        let lasting =
            volumes.iter().filter(|volume| volume.loop_depth == 0 && volume.ciphertext.is_none());
        let current = lasting.map(|volume| KnownVolume {
            name: volume.name.clone(),
            device: volume.device.clone(),
            identity: volume.identity.clone(),
            not_excluded_by: not_excluded_by(volume),
        });
        Some(current.chain(lacking.cloned()).collect())
    }

    /// The known volumes that the configuration does not exclude.
    fn expected_volumes(&self, settings: &Settings) -> io::Result<Vec<KnownVolume>> {
        let config = &settings.config;
        let mut known = load(settings)?;
        for name in config.exclude.iter().chain(config.shared.values().flatten()) {
            // Another disk may have the name of its device by now.
            known.retain(|volume| {
                let is_gone = volume.device == *name && self.device_at(name).is_none();
                volume.not_excluded_by.contains(name) || volume.name != *name && !is_gone
            });
        }
        Ok(known)
    }

    /// A clone has the same UUID, so one that is mounted where it was before does not count.
    fn find_known(&self, volume: &KnownVolume, known: &[KnownVolume]) -> Option<&Node> {
        let is_clone = |node: &Node| {
            let mount = node.number().and_then(|device| self.first_mount(device));
            let name = mount.map(|mount| self.name_of(mount)).filter(|name| *name != volume.name);
            known.iter().any(|other| other.identity == volume.identity && name == Some(&other.name))
        };
        self.nodes()
            .find(|node| node.identity(node.name.as_ref()) == volume.identity && !is_clone(node))
    }
}

pub(super) fn save(settings: &Settings, volumes: &[KnownVolume]) -> io::Result<()> {
    let Some(file) = file(settings) else { return Ok(()) };
    if load(settings)? == volumes {
        return Ok(());
    }
    write_atomic(&file, &serde_json::to_vec(volumes)?).map_err(io::Error::other)
}

fn load(settings: &Settings) -> io::Result<Vec<KnownVolume>> {
    let Some(file) = file(settings) else { return Ok(Vec::new()) };
    let Some(content) = read_if_present(&file)? else { return Ok(Vec::new()) };
    Ok(serde_json::from_slice(&content)?)
}

/// `None` if the configuration lists the volumes, since a missing one then fails the backup.
fn file(settings: &Settings) -> Option<PathBuf> {
    let folder = settings.state_dir.as_ref().filter(|_| settings.config.volumes.is_none())?;
    Some(folder.join(FILE))
}

#[cfg(test)]
mod tests {
    use outrider_hypervisor::config::MachineConfig;
    use serde_json::json;

    use super::*;

    #[test]
    fn the_golden_file_is_read_and_written_unchanged() {
        let golden = include_str!("../../tests/golden/volumes-v1.json");
        let known: Vec<KnownVolume> = serde_json::from_str(golden).expect("readable");
        assert_eq!(serde_json::to_string(&known).expect("written"), golden.trim_end());
    }

    #[test]
    fn a_volume_has_vanished_unless_it_was_moved_replaced_or_excluded() {
        let folder = tempfile::tempdir().expect("a folder");
        let config =
            MachineConfig { exclude: vec!["/excluded".into()], ..MachineConfig::default() };
        let mut settings = Settings::for_trial(config, folder.path());
        settings.state_dir = Some(folder.path().to_owned());

        let known = [
            ("/kept", "a"),
            ("/clone", "a"),
            ("/moved", "b"),
            ("/replaced", "c"),
            ("/excluded", "d"),
            ("/gone", "e"),
            ("/inactive", "f"),
            ("/wiped", "g"),
        ];
        let known = known.map(|(name, id)| json!({"name": name, "device": id, "identity": id}));
        std::fs::write(folder.path().join(FILE), json!(known).to_string()).expect("written");

        let inventory = json!({
            "tree": [
                {"maj:min": "0:1", "uuid": "a"},
                {"maj:min": "0:2", "uuid": "b"},
                {"name": "g", "uuid": "", "is_blank": true},
            ],
            "logical": [{"lv_dm_path": "f"}, {"lv_dm_path": "g"}],
            "mounts": [{"target": "/kept", "device": 1}, {"target": "/replaced", "device": 2}],
        });
        let inventory: DeviceInventory = serde_json::from_value(inventory).expect("valid");
        let vanished = inventory.vanished_volumes(&settings).into_iter().map(|volume| volume.name);
        assert_eq!(Vec::from_iter(vanished), ["/clone", "/gone", "/wiped"]);
    }

    #[test]
    fn the_name_of_an_excluded_device_does_not_pass_to_a_volume_in_the_backups() {
        let folder = tempfile::tempdir().expect("a folder");
        let exclude = vec!["/dev/old".into(), "/dev/new".into()];
        let config = MachineConfig { exclude, ..MachineConfig::default() };
        let mut settings = Settings::for_trial(config, folder.path());
        settings.state_dir = Some(folder.path().to_owned());

        let known = json!([
            {"name": "/data", "device": "/dev/a", "identity": "u", "not_excluded_by": ["/dev/old"]},
        ]);
        std::fs::write(folder.path().join(FILE), known.to_string()).expect("written");
        let exclusions_with_data_on = |disks: &[&str]| {
            let tree = Vec::from_iter((1..).zip(disks).map(|(number, name)| {
                let partition = json!({"maj:min": format!("1:{number}"), "uuid": "u"});
                json!({"name": name, "maj:min": format!("0:{number}"), "children": [partition]})
            }));
            let inventory: DeviceInventory =
                serde_json::from_value(json!({"tree": tree})).expect("valid");
            inventory.exclusions(&settings)
        };

        let both = &settings.config.exclude;
        assert_eq!(exclusions_with_data_on(&["/dev/old"]), [Path::new("/dev/new")]);
        assert_eq!(&exclusions_with_data_on(&["/dev/a"]), both);
        assert_eq!(&exclusions_with_data_on(&["/dev/new"]), both, "it was excluded on purpose");
        assert_eq!(&exclusions_with_data_on(&["/dev/a", "/dev/old"]), both, "that is a clone");
    }

    #[test]
    fn a_damaged_list_is_reported_until_it_is_deleted() {
        let folder = tempfile::tempdir().expect("a folder");
        let file = folder.path().join(FILE);
        let mut settings = Settings::for_trial(MachineConfig::default(), folder.path());
        settings.state_dir = Some(folder.path().to_owned());
        let inventory = DeviceInventory::default();
        let omitted = || inventory.coverage(&inventory.scope(&settings, &[])).omitted;

        for content in ["", "[{"] {
            std::fs::write(&file, content).expect("written");
            save(&settings, &[]).expect_err("it is kept");
            assert_eq!(omitted()[0].why, UNREADABLE);
        }

        std::fs::remove_file(&file).expect("removed");
        assert!(omitted().is_empty());
        std::fs::create_dir(&file).expect("made");
        assert_eq!(omitted()[0].why, UNREADABLE);
    }
}
