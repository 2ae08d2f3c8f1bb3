//! The interface for disks that the hypervisor encrypts. A recovery point holds them as their guest
//! sees them, so a restore has to encrypt them again.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::DiskManifest;

use crate::lease::Lease;
use crate::requirements::PointConfig;
use crate::{DiskAccess, HypervisorError, NewDisk};

/// The name of a libvirt domain's definition in a recovery point.
pub const DOMAIN_XML: &str = "domain.xml";

/// The name of a plain QEMU VM's definition in a recovery point. It has the command line.
pub const QEMU_DEFINITION: &str = "vm.json";

/// Whether the definition of a libvirt domain or a QEMU VM has an encrypted disk. This serves
/// programs that cannot encrypt its disks.
#[must_use]
pub fn has_encrypted_disk(definition: &[u8]) -> bool {
    // The element of a TPM has no format. `key-secret` alone is also Ceph's password. The last one is
    // in an option that is JSON itself.
    const MARKERS: [&str; 5] =
        ["<encryption format=", "encrypt.key-secret=", "driver=luks", "format=luks", r#"\"luks\""#];

    let text = String::from_utf8_lossy(definition);
    MARKERS.iter().any(|marker| text.contains(marker))
}

/// Makes a secret passphrase that is always the same for one name.
pub type DerivePassphrase<'a> = &'a (dyn Fn(&str) -> Vec<u8> + Sync);

/// Creates, opens and attaches encrypted disks.
#[async_trait]
pub trait DiskEncryption: Send + Sync {
    /// How the disk in this slot of a recovery point was protected. Changes nothing.
    async fn protection(
        &self,
        config: &PointConfig,
        slot: &str,
    ) -> Result<DiskProtection, HypervisorError>;

    /// The key that takes the place of one that is [unavailable](DiskProtection::KeyUnavailable).
    /// If the hypervisor does not have it yet, `derive` makes its passphrase from its name. Changes
    /// nothing.
    async fn substitute_key(
        &self,
        config: &PointConfig,
        slot: &str,
        derive: Option<DerivePassphrase<'_>>,
    ) -> Result<DiskKey, HypervisorError>;

    /// Whether each disk of an existing VM is encrypted, by slot.
    async fn encrypted_slots(&self, vm: VmGuid) -> Result<BTreeMap<String, bool>, HypervisorError>;

    /// A key for the disks of a test VM, which [`crate::RestoreTarget::discard_vm`] removes with it.
    fn temporary_key(&self, job: JobId, passphrase: Vec<u8>) -> DiskKey;

    /// Gives the key to the hypervisor, unless that has it.
    async fn install_key(&self, lease: &Lease, key: &DiskKey) -> Result<(), HypervisorError>;

    /// Whether an encrypted disk at this path takes its full size, because it cannot have holes.
    fn is_preallocated(&self, path: &Path) -> bool;

    /// Like [`crate::RestoreTarget::create_disk`]. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn create_encrypted(
        &self,
        path: &Path,
        disk: &DiskManifest,
        key: &DiskKey,
    ) -> Result<Box<dyn NewDisk>, DiskError>;

    /// Opens a disk of [`Self::create_encrypted`].
    fn open_encrypted(&self, path: &Path, key: &DiskKey) -> Arc<dyn DiskAccess>;

    /// Like [`crate::StandbyHost::create_overlay`], for a parent of `size` bytes. Blocks.
    ///
    /// # Errors
    /// [`DiskError`].
    fn create_encrypted_overlay(
        &self,
        stem: &Path,
        parent: &Path,
        size: u64,
        key: &DiskKey,
    ) -> Result<PathBuf, DiskError>;

    /// Like [`crate::DiskAttachment::attach_disk`]. The key has to be installed.
    async fn attach_encrypted(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        sector_bytes: u32,
        key: &DiskKey,
    ) -> Result<(), HypervisorError>;
}

/// How a disk of a recovery point was stored on its host.
#[derive(Debug)]
pub enum DiskProtection {
    /// In the clear.
    Plain,
    /// Encrypted with this key.
    Encrypted(DiskKey),
    /// Encrypted with a key that neither the point nor this host gives out.
    KeyUnavailable,
}

/// What encrypts a disk.
#[derive(Clone, PartialEq, Eq)]
pub struct DiskKey {
    /// The secret itself.
    pub passphrase: Vec<u8>,
    /// How a VM's definition names it, in a form of the backend's choice.
    pub reference: String,
    /// What the hypervisor needs to learn it, likewise. `None` if it has the key.
    pub definition: Option<String>,
    /// The files of the recovery point that this host does not need once the key is installed.
    pub redundant_files: Vec<String>,
    /// If it is a [substitute](DiskEncryption::substitute_key): what operators are told of it.
    pub substitution: Option<String>,
}

impl std::fmt::Debug for DiskKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskKey").field("reference", &self.reference).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::has_encrypted_disk;

    #[test]
    fn each_spelling_of_an_encrypted_image_in_a_command_line_is_found() {
        for (option, is_encrypted) in [
            ("driver=luks,key-secret=k,file.filename=a", true),
            ("file=a,format=luks,key-secret=k", true),
            ("file=a.qcow2,encrypt.key-secret=k", true),
            (r#"{"driver":"qcow2","encrypt":{"format":"luks","key-secret":"k"}}"#, true),
            ("driver=rbd,pool=luks,key-secret=k", false),
            ("luks", false),
        ] {
            let definition = format!(r#"{{"argv":[{option:?}]}}"#);
            assert_eq!(has_encrypted_disk(definition.as_bytes()), is_encrypted, "{option}");
        }
    }
}
