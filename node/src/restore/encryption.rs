//! Disks that their hypervisor had encrypted come back encrypted, or not at all, unless the operator
//! has asked for `--decrypt`.

use std::collections::BTreeMap;
use std::path::Path;

use outrider_disk::DiskError;
use outrider_hypervisor::requirements::{PointConfig, SECRET_PREFIX};
use outrider_hypervisor::{
    DOMAIN_XML, DiskEncryption, DiskKey, DiskProtection, Hypervisor, NewDisk, has_encrypted_disk,
};
use outrider_proto::ids::JobId;
use outrider_proto::manifest::{DiskManifest, Manifest};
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
    let Some(file) = manifest.config.iter().find(|file| file.name == DOMAIN_XML) else {
        return Ok(None);
    };
    let xml = read_config(reader, file, manifest.chunk_size).await?;

    let harm = format!(
        "VM {:?} has encrypted disks, and this would write its data in the clear. A restore onto a \
         libvirt host keeps the encryption",
        manifest.vm_name
    );
    Ok(has_encrypted_disk(&xml).then(|| Risk::new(harm, DECRYPT_OPTION)))
}

impl RestoreInputs<'_> {
    /// The keys with which this job writes the VM's disks. Changes nothing.
    pub(super) async fn disk_keys(
        self,
        config: &PointConfig,
        job: JobId,
    ) -> Result<DiskKeys, JobError> {
        let mut keys = DiskKeys::new();
        let encryption = self.hypervisor.disk_encryption().filter(|_| !self.request.decrypts);
        let Some(encryption) = encryption else { return Ok(keys) };

        for disk in &self.manifest.disks {
            let key = match encryption.protection(config, &disk.slot).await? {
                DiskProtection::Plain => None,
                _ if self.request.is_test() => Some(self.test_key(encryption, job)),
                protection => key_of(protection, disk)?,
            };
            keys.extend(key.map(|key| (disk.slot.clone(), key)));
        }
        Ok(keys)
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
        return refuse(decryption_risk(reader, manifest).await?);
    };

    let mut config = PointConfig::default();
    for file in &manifest.config {
        if file.name == DOMAIN_XML || file.name.starts_with(SECRET_PREFIX) {
            let content = read_config(reader, file, manifest.chunk_size).await?;
            config.0.insert(file.name.clone(), Some(content));
        }
    }
    key_of(encryption.protection(&config, &disk.slot).await?, disk)
}

/// The keys of a standby's disks, which no option writes in the clear. Changes nothing.
pub(super) async fn standby_keys(
    hypervisor: &dyn Hypervisor,
    config: &PointConfig,
    slots: Vec<String>,
) -> Result<DiskKeys, JobError> {
    let mut keys = DiskKeys::new();
    let Some(encryption) = hypervisor.disk_encryption() else { return Ok(keys) };

    for slot in slots {
        match encryption.protection(config, &slot).await? {
            DiskProtection::Plain => {}
            DiskProtection::Encrypted(key) => {
                keys.insert(slot, key);
            }
            DiskProtection::KeyUnavailable(why) => {
                return Err(JobError::HostUnsuitable(format!(
                    "the standby of the encrypted disk {slot} cannot be encrypted: {why}"
                )));
            }
        }
    }
    Ok(keys)
}

fn key_of(protection: DiskProtection, disk: &DiskManifest) -> Result<Option<DiskKey>, JobError> {
    match protection {
        DiskProtection::Plain => Ok(None),
        DiskProtection::Encrypted(key) => Ok(Some(key)),
        DiskProtection::KeyUnavailable(why) => {
            let harm =
                format!("the encrypted disk {} would be written in the clear: {why}", disk.slot);
            refuse(Some(Risk::new(harm, DECRYPT_OPTION)))
        }
    }
}

fn refuse(risk: Option<Risk>) -> Result<Option<DiskKey>, JobError> {
    risk.map_or(Ok(()), |risk| risk.unless(false))?;
    Ok(None)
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
