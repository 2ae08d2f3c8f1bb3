//! Settings of a VM other than its disks. A restore uses them to plan before it writes any data.

use serde::{Deserialize, Serialize};

/// A VM at its checkpoint, as far as the hypervisor reported it. All fields are empty if it
/// reported nothing.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    /// Host on which the checkpoint was made.
    pub host: String,
    /// Configuration version, e.g. "10.0".
    pub version: String,
    /// Generation, 1 or 2; 0: unknown.
    pub generation: u32,
    /// Whether the checkpoint holds a saved state, which another host's processor may not be able
    /// to resume.
    pub saved_state: bool,
    /// Network adapters.
    pub nics: Vec<Nic>,
    /// Image files in DVD drives.
    pub images: Vec<Image>,
    /// vTPM and shielding, if the VM uses either.
    pub security: Option<Security>,
    /// Its cluster group, if it had one.
    pub group: Option<ClusterGroup>,
    /// Memory, processors and firmware (section 9).
    #[serde(skip)]
    pub hardware: Hardware,
    /// Name and version of the operating system, if the guest reported them (section 14).
    #[serde(skip)]
    pub guest_os: Option<(String, String)>,
    /// What a Linux machine had mounted, as its own agent saw it (section 22).
    #[serde(skip)]
    pub mounts: Vec<RecordedMount>,
}

/// A mount that shows or hides files of a volume in the recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordedMount {
    /// The mount point, without links.
    pub point: String,
    /// What was mounted, for display.
    pub device: String,
    /// Where its files are.
    pub data: MountedData,
}

/// Where the files of a mount are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountedData {
    /// On a volume that the agent has captured.
    Volume {
        /// The volume's slot.
        slot: String,
        /// The path from the root of its file system, such as that of a subvolume.
        folder: String,
    },
    /// On a local device that is not in the recovery point, or that should have been mounted.
    OtherDevice,
    /// In memory, on the network or in an image.
    NotOnDisk {
        /// The type of the file system.
        kind: String,
    },
}

/// What another hypervisor needs to define the VM. The default means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hardware {
    /// Startup memory.
    pub memory_bytes: u64,
    /// Number of virtual processors.
    pub processors: u32,
    /// Whether the firmware enforces Secure Boot.
    pub secure_boot: bool,
}

/// A network adapter.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Nic {
    /// Stable suffix of the settings' InstanceID.
    pub slot: String,
    /// Display name.
    pub name: String,
    /// MAC address, twelve hexadecimal digits.
    pub mac: String,
    /// Whether the MAC address is static; otherwise a restored VM receives a new one.
    pub static_mac: bool,
    /// The switch to which it was connected.
    pub switch: Option<Switch>,
}

/// A virtual switch.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Switch {
    /// GUID, which differs between hosts.
    pub id: String,
    /// Display name, which administrators keep the same on all hosts of a cluster.
    pub name: String,
}

impl Switch {
    /// Whether `text` is its name or GUID, as Hyper-V compares them.
    #[must_use]
    pub fn is_called(&self, text: &str) -> bool {
        let wanted = crate::windows_names::ResourceName::from(text);
        !text.is_empty() && (wanted.is(&self.id) || wanted.is(&self.name))
    }
}

impl Machine {
    /// Whether a restore with these choices connects an adapter to the switch that it had. `None` if
    /// the point does not list the adapters, which only Hyper-V's points do.
    #[must_use]
    pub fn keeps_a_switch(&self, choices: &[crate::rpc::SwitchChoice]) -> Option<bool> {
        if self.version.is_empty() {
            return None;
        }

        let mut switches = self.nics.iter().filter_map(|nic| nic.switch.as_ref());
        Some(switches.any(|switch| {
            let own_choice = choices.iter().find(|choice| switch.is_called(&choice.from));
            let choice = own_choice.or_else(|| choices.iter().find(|choice| choice.from == "*"));
            choice.is_none_or(|choice| switch.is_called(&choice.to))
        }))
    }
}

/// An image file in a DVD drive.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Stable suffix of the settings' InstanceID.
    pub slot: String,
    /// Path of the file.
    pub path: String,
}

/// vTPM and shielding.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Security {
    /// Whether the VM has a virtual TPM. Its state is in the VM's configuration files.
    pub tpm: bool,
    /// Whether the VM is shielded: only hosts that its guardian attests can start it.
    pub shielded: bool,
    /// The key protector at the same checkpoint, as returned by the hypervisor; empty if it
    /// returned none.
    pub key_protector: Vec<u8>,
    /// Guardians that can open the key protector. A host with the private keys of one of them can
    /// start the VM.
    pub guardians: Vec<Guardian>,
}

/// A guardian listed in a key protector.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Guardian {
    /// Its name on the host that reported it.
    pub name: String,
    /// SHA-1 thumbprint of its signing certificate, hexadecimal, as Windows shows it.
    pub signing: String,
    /// SHA-1 thumbprint of its encryption certificate.
    pub encryption: String,
    /// Whether that host held the guardian's private keys. They can be exported only there.
    pub private_keys: bool,
}

/// The certificates of a guardian with their private keys. Only the manifest's seal protects them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardianKeys {
    /// As in [`Guardian::signing`].
    pub signing: String,
    /// Both certificates and their keys, as PKCS #12.
    pub pfx: Vec<u8>,
}

impl std::fmt::Debug for GuardianKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GuardianKeys").field("signing", &self.signing).finish_non_exhaustive()
    }
}

/// Settings of a cluster group that an administrator can change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterGroup {
    /// Name of the group.
    pub name: String,
    /// Priority: 0 no auto start, 1000 low, 2000 medium, 3000 high.
    pub priority: u32,
    /// Number of failures within the period after which the group stays failed.
    pub failover_threshold: u32,
    /// Length of the failover period, hours.
    pub failover_period: u32,
    /// 0: prevent failback, 1: allow it.
    pub auto_failback: u32,
    /// First hour of the failback window; none: fail back immediately.
    pub failback_start: Option<u32>,
    /// Last hour of the failback window.
    pub failback_end: Option<u32>,
    /// Whether the cluster restarts the group.
    pub persistent: bool,
    /// The cluster keeps groups that share one of these names on different hosts.
    pub anti_affinity: Vec<String>,
    /// Hosts, most preferred first.
    pub preferred_owners: Vec<String>,
}
