//! Disks that their hypervisor had encrypted come back encrypted, or not at all, unless the operator
//! has asked for `--decrypt`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use outrider_disk::DiskError;
use outrider_hypervisor::requirements::{PointConfig, SECRET_PREFIX};
use outrider_hypervisor::{
    DOMAIN_XML, DiskEncryption, DiskKey, DiskProtection, Hypervisor, NewDisk, QEMU_DEFINITION,
    has_encrypted_disk,
};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::{DiskManifest, Manifest};
use outrider_proto::record::Kind;
use outrider_proto::risk::Risk;

use super::check::inputs::RestoreInputs;
use super::space::reserve;
use super::without_vm::export::read_config;
use super::{RestoreError, RestoreReader};
use crate::job::JobError;

const DECRYPT_OPTION: &str = "--decrypt";

/// The keys of the encrypted disks, by slot.
pub(super) type DiskKeys = BTreeMap<String, DiskKey>;

/// The risk of writing the disks of a recovery point with a program that cannot encrypt them.
///
/// # Errors
/// The VM's definition cannot be read.
pub async fn decryption_risk(
    reader: &RestoreReader,
    manifest: &Manifest,
) -> Result<Option<Risk>, RestoreError> {
    let is_definition = |name: &str| name == DOMAIN_XML || name == QEMU_DEFINITION;
    let Some(file) = manifest.config.iter().find(|file| is_definition(&file.name)) else {
        return Ok(None);
    };
    let definition = read_config(reader, file, manifest.chunk_size).await?;

    let alternative = if file.name == DOMAIN_XML {
        "A restore onto a libvirt host keeps the encryption"
    } else {
        "Outrider cannot encrypt the disks of a QEMU VM that libvirt does not manage"
    };
    let harm = format!(
        "VM {:?} has encrypted disks, and this would write its data in the clear. {alternative}",
        manifest.vm_name
    );
    Ok(has_encrypted_disk(&definition).then(|| Risk::new(harm, DECRYPT_OPTION)))
}

impl RestoreInputs<'_> {
    /// The keys with which this job writes the VM's disks. Changes nothing.
    pub(super) async fn disk_keys(
        self,
        config: &PointConfig,
        job: JobId,
    ) -> Result<DiskKeys, JobError> {
        let mut keys = DiskKeys::new();
        if self.request.decrypts {
            return Ok(keys);
        }
        let Some(encryption) = self.hypervisor.disk_encryption() else {
            return refuse(decryption_risk(self.reader, self.manifest).await?).map(|()| keys);
        };

        for disk in &self.manifest.disks {
            let key = if self.request.is_test() {
                let protection = encryption.protection(config, &disk.slot).await?;
                let is_plain = matches!(protection, DiskProtection::Plain);
                (!is_plain).then(|| self.test_key(encryption, job))
            } else {
                key_of(encryption, self.reader, config, &disk.slot).await?
            };
            keys.extend(key.map(|key| (disk.slot.clone(), key)));
        }
        Ok(keys)
    }

    /// Refuses to put disks in the clear into the place of encrypted ones, as from a recovery point
    /// that is older than the VM's encryption.
    pub(super) async fn check_encryption_stays(
        self,
        old_vm: VmGuid,
        keys: &DiskKeys,
    ) -> Result<(), JobError> {
        let encryption = self.hypervisor.disk_encryption().filter(|_| !self.request.decrypts);
        let Some(encryption) = encryption else { return Ok(()) };

        let restored = self.manifest.disks.iter().map(|disk| disk.slot.as_str());
        let plain = restored.filter(|slot| !keys.contains_key(*slot));
        let exposed = exposed_slots(plain, &encryption.encrypted_slots(old_vm).await?);

        let harm = format!(
            "the VM has encrypted disks now, but this recovery point has {} without encryption, \
             so its data would be written in the clear: choose a point from after the encryption, \
             or use `outrider rollback`, which writes into the encrypted disks",
            exposed.join(" and ")
        );
        refuse((!exposed.is_empty()).then(|| Risk::new(harm, DECRYPT_OPTION)))
    }

    /// A test leaves none of the VM's secrets on its host. Its own key is the same in each attempt,
    /// and only the holders of the point's keys can derive it.
    fn test_key(self, encryption: &dyn DiskEncryption, job: JobId) -> DiskKey {
        let digest = self.reader.sealer.chunk_id(format!("disk key of test {job}").as_bytes());
        encryption.temporary_key(job, digest.to_string().into_bytes())
    }
}

/// The key for a disk that is restored without its VM. Changes nothing.
pub(super) async fn single_disk_key(
    hypervisor: &dyn Hypervisor,
    reader: &RestoreReader,
    manifest: &Manifest,
    disk: &DiskManifest,
) -> Result<Option<DiskKey>, JobError> {
    let Some(encryption) = hypervisor.disk_encryption() else {
        return refuse(decryption_risk(reader, manifest).await?).map(|()| None);
    };

    let mut config = PointConfig::default();
    for file in &manifest.config {
        if file.name == DOMAIN_XML || file.name.starts_with(SECRET_PREFIX) {
            let content = read_config(reader, file, manifest.chunk_size).await?;
            config.0.insert(file.name.clone(), Some(content));
        }
    }
    key_of(encryption, reader, &config, &disk.slot).await
}

/// The keys of a standby's disks, which no option writes in the clear. Each slot comes with whether
/// its file has a substitute key, which it then keeps. Changes nothing.
pub(super) async fn standby_keys(
    hypervisor: &dyn Hypervisor,
    reader: Option<&RestoreReader>,
    config: &PointConfig,
    slots: Vec<(String, bool)>,
) -> Result<DiskKeys, JobError> {
    let mut keys = DiskKeys::new();
    let Some(encryption) = hypervisor.disk_encryption() else { return Ok(keys) };

    for (slot, has_substitute) in slots {
        let key = match encryption.protection(config, &slot).await? {
            DiskProtection::Plain => continue,
            DiskProtection::Encrypted(key) if !has_substitute => key,
            _ => substitute_key(encryption, reader, config, &slot).await?,
        };
        keys.insert(slot, key);
    }
    Ok(keys)
}

/// What a job says about the keys that it has chosen.
pub(super) fn notes(keys: &DiskKeys) -> BTreeSet<String> {
    keys.values().filter_map(|key| key.substitution.clone()).collect()
}

async fn key_of(
    encryption: &dyn DiskEncryption,
    reader: &RestoreReader,
    config: &PointConfig,
    slot: &str,
) -> Result<Option<DiskKey>, JobError> {
    match encryption.protection(config, slot).await? {
        DiskProtection::Plain => Ok(None),
        DiskProtection::Encrypted(key) => Ok(Some(key)),
        DiskProtection::KeyUnavailable => {
            substitute_key(encryption, Some(reader), config, slot).await.map(Some)
        }
    }
}

/// A random passphrase would differ between the attempts of a job, and between jobs that run at
/// once. Only the holders of the point's keys can derive this one, and no record has it as its id.
async fn substitute_key(
    encryption: &dyn DiskEncryption,
    reader: Option<&RestoreReader>,
    config: &PointConfig,
    slot: &str,
) -> Result<DiskKey, JobError> {
    let Some(reader) = reader else {
        return Ok(encryption.substitute_key(config, slot, None).await?);
    };

    let derive = |name: &str| {
        let digest = reader.sealer.id_of(Kind::Root, b"passphrase of a disk", name.as_bytes());
        digest.to_string().into_bytes()
    };
    Ok(encryption.substitute_key(config, slot, Some(&derive)).await?)
}

/// A disk may have changed its slot when it was encrypted, so only one that is still in the clear
/// is harmless.
fn exposed_slots<'a>(
    plain: impl Iterator<Item = &'a str>,
    encrypted_now: &BTreeMap<String, bool>,
) -> Vec<&'a str> {
    let has_encryption = encrypted_now.values().any(|is_encrypted| *is_encrypted);

    plain.filter(|slot| encrypted_now.get(*slot).copied().unwrap_or(has_encryption)).collect()
}

fn refuse(risk: Option<Risk>) -> Result<(), JobError> {
    Ok(risk.map_or(Ok(()), |risk| risk.unless(false))?)
}

/// Creates the empty disk that a restore writes, encrypted if it has a key. Blocks.
pub(super) fn create_disk(
    hypervisor: &dyn Hypervisor,
    path: &Path,
    like: &DiskManifest,
    keeps_disk_id: bool,
    key: Option<&DiskKey>,
) -> Result<Box<dyn NewDisk>, DiskError> {
    let Some((encryption, key)) = hypervisor.disk_encryption().zip(key) else {
        return hypervisor.create_disk(path, like, keeps_disk_id);
    };

    if encryption.is_preallocated(path) {
        reserve::check(path, like.size).map_err(|shortage| {
            let why = format!("{shortage}; an encrypted raw disk takes its full size");
            let source = std::io::Error::new(std::io::ErrorKind::StorageFull, why);
            DiskError::Io { path: path.to_owned(), op: "make", source }
        })?;
    }
    encryption.create_encrypted(path, like, key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_disk_exposes_data_unless_the_vm_still_has_it_in_the_clear() {
        let exposed = |now: &[(&str, bool)]| {
            let now = now.iter().map(|(slot, is_encrypted)| ((*slot).to_owned(), *is_encrypted));
            exposed_slots(["a", "b"].into_iter(), &now.collect())
        };

        assert_eq!(exposed(&[("a", true), ("b", false)]), ["a"]);
        assert_eq!(exposed(&[("a", false), ("moved", true)]), ["b"]);
        assert!(exposed(&[("a", false), ("b", false), ("added", true)]).is_empty());
        assert!(exposed(&[("a", false)]).is_empty());
    }
}
