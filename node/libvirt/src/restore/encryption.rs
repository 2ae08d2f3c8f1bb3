//! Restores disks with LUKS, under the secret that their definition names, or under a substitute
//! if its value is out of reach.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use async_trait::async_trait;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::requirements::PointConfig;
use outrider_hypervisor::{
    DOMAIN_XML, DerivePassphrase, DiskAccess, DiskEncryption, DiskKey, DiskProtection,
    HypervisorError, NewDisk,
};
use outrider_proto::ids::{JobId, VmGuid};
use outrider_proto::manifest::DiskManifest;
use outrider_qemu::image::luks;
use roxmltree::{Document, Node};
use uuid::Uuid;

use crate::client::resources::NO_SECRET;
use crate::definition::requirements::{SecretId, secret_id};
use crate::definition::secrets::{name_of, secret_reference, stored_names};
use crate::domain::{Disk, Domain};
use crate::error::LibvirtError;
use crate::xml::{child, children, escape};
use crate::{Host, Libvirt};

/// A substitute that an administrator has made private gets a substitute itself, this often.
const MAX_SUBSTITUTES: usize = 8;

#[async_trait]
impl DiskEncryption for Libvirt {
    async fn protection(
        &self,
        config: &PointConfig,
        slot: &str,
    ) -> Result<DiskProtection, HypervisorError> {
        let Some(xml) = config.content(DOMAIN_XML) else { return Ok(DiskProtection::Plain) };

        Ok(match disk_secret(&String::from_utf8_lossy(xml), slot)? {
            DiskSecret::Unneeded => DiskProtection::Plain,
            DiskSecret::Unnamed => DiskProtection::KeyUnavailable,
            DiskSecret::Named(id) => self.host.find_key(&id, config).await?,
        })
    }

    async fn substitute_key(
        &self,
        config: &PointConfig,
        slot: &str,
        derive: Option<DerivePassphrase<'_>>,
    ) -> Result<DiskKey, HypervisorError> {
        let xml = String::from_utf8_lossy(config.content(DOMAIN_XML).unwrap_or_default());
        let original = match disk_secret(&xml, slot)? {
            DiskSecret::Named(id) => name_of(&id),
            DiskSecret::Unneeded | DiskSecret::Unnamed => {
                format!("of {}", Domain::parse(&xml)?.vm)
            }
        };

        let mut uuid = substitute_uuid(&original);
        for _ in 0..MAX_SUBSTITUTES {
            let error = match self.host.client.secret_value(&SecretId::Uuid(uuid)).await {
                Ok(value) => return Ok(substitute(uuid, &original, value, true)),
                Err(error) => error,
            };

            match (error.code(), derive) {
                (Some(NO_SECRET), Some(derive)) => {
                    return Ok(substitute(uuid, &original, derive(&uuid.to_string()), false));
                }
                (Some(NO_SECRET) | None, _) => {
                    return Err(LibvirtError::host("read a secret")(error).into());
                }
                (Some(_), _) => uuid = substitute_uuid(&uuid.to_string()),
            }
        }

        Err(HypervisorError::Unsupported {
            doing: format!("encrypt disk {slot}, because libvirt gives out no secret for it"),
            remedy: "check that libvirt's secret driver runs, and that the agent may read secrets",
        })
    }

    async fn encrypted_slots(&self, vm: VmGuid) -> Result<BTreeMap<String, bool>, HypervisorError> {
        let client = &self.host.client;
        let mut slots = encrypted_slots(&client.inactive_xml(vm).await?)?;

        // Only the running domain lists its backing files, and a disk of this run.
        for (slot, is_encrypted) in encrypted_slots(&client.xml(vm).await?)? {
            *slots.entry(slot).or_default() |= is_encrypted;
        }
        Ok(slots)
    }

    fn temporary_key(&self, job: JobId, passphrase: Vec<u8>) -> DiskKey {
        let definition = format!(
            "<secret ephemeral='yes' private='yes'><uuid>{job}</uuid>\
             <description>test restore of Outrider</description></secret>"
        );
        DiskKey {
            passphrase,
            reference: secret_reference(&SecretId::Uuid(job.0)),
            definition: Some(definition),
            redundant_files: Vec::new(),
            substitution: None,
        }
    }

    async fn install_key(&self, lease: &Lease, key: &DiskKey) -> Result<(), HypervisorError> {
        let Some(xml) = &key.definition else { return Ok(()) };

        lease.may_mutate()?;
        let defined = self.host.client.define_secret(xml, &key.passphrase).await;
        Ok(defined.map_err(LibvirtError::host("define a secret"))?)
    }

    fn is_preallocated(&self, path: &Path) -> bool {
        luks::is_container(path)
    }

    fn create_encrypted(
        &self,
        path: &Path,
        disk: &DiskManifest,
        key: &DiskKey,
    ) -> Result<Box<dyn NewDisk>, DiskError> {
        luks::create(path, disk.size, key.into())
    }

    fn open_encrypted(&self, path: &Path, key: &DiskKey) -> Arc<dyn DiskAccess> {
        Arc::new(luks::source(path, key.into()))
    }

    fn create_encrypted_overlay(
        &self,
        stem: &Path,
        parent: &Path,
        size: u64,
        key: &DiskKey,
    ) -> Result<PathBuf, DiskError> {
        let path = stem.with_extension("qcow2");
        luks::create_overlay(&path, parent, size, &key.into()).map(|()| path)
    }

    async fn attach_encrypted(
        &self,
        lease: &Lease,
        vm: VmGuid,
        file: &Path,
        sector_bytes: u32,
        key: &DiskKey,
    ) -> Result<(), HypervisorError> {
        self.host.attach_disk(lease, vm, file, Some(sector_bytes), Some(key)).await
    }
}

impl Host {
    /// The host's value comes first, because QEMU will get that one, also if it has changed since the
    /// backup.
    async fn find_key(
        &self,
        id: &SecretId,
        config: &PointConfig,
    ) -> Result<DiskProtection, LibvirtError> {
        let files = stored_names(id);
        let stored_xml = config.content(&files[0]).map(String::from_utf8_lossy);
        let stored_value = config.content(&files[1]);

        // libvirt forgets an ephemeral secret when it restarts.
        let is_lasting = !stored_xml.as_ref().is_some_and(|xml| xml.contains("ephemeral='yes'"));
        let key = |passphrase, definition, host_gives_it_out: bool| {
            let redundant_files =
                if host_gives_it_out && is_lasting { files.to_vec() } else { Vec::new() };
            let reference = secret_reference(id);
            DiskProtection::Encrypted(DiskKey {
                passphrase,
                reference,
                definition,
                redundant_files,
                substitution: None,
            })
        };

        let error = match self.client.secret_value(id).await {
            Ok(value) => return Ok(key(value, None, true)),
            Err(error) if error.code().is_some() => error,
            Err(error) => return Err(LibvirtError::host("read a secret")(error)),
        };
        let is_missing = error.code() == Some(NO_SECRET);

        Ok(match stored_xml.zip(stored_value) {
            Some((xml, value)) if is_missing => key(value.to_vec(), Some(xml.into_owned()), true),
            Some((_, value)) => key(value.to_vec(), None, false),
            None => DiskProtection::KeyUnavailable,
        })
    }

    /// Removes the secret of [`DiskEncryption::temporary_key`], if this job has one.
    pub(super) async fn remove_temporary_key(&self, job: JobId) -> Result<(), LibvirtError> {
        match self.client.undefine_secret(&SecretId::Uuid(job.0)).await {
            // Most jobs have none, and a host may run without the secret driver.
            Err(error) if error.code().is_some() => Ok(()),
            removed => removed.map_err(LibvirtError::host("remove a secret")),
        }
    }
}

/// The same on all hosts, so that each attempt of a job and each update of a standby finds it.
fn substitute_uuid(original: &str) -> Uuid {
    let hash = blake3::hash(format!("outrider substitute for secret\0{original}").as_bytes());
    let bytes = std::array::from_fn(|i| hash.as_bytes()[i]);

    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

/// It is not private, so that recovery points hold it, and the operator can read its passphrase. It
/// has no usage, which the original's secret may occupy.
fn substitute(uuid: Uuid, original: &str, passphrase: Vec<u8>, is_defined: bool) -> DiskKey {
    let definition = format!(
        "<secret ephemeral='no' private='no'><uuid>{uuid}</uuid>\
         <description>for disks that Outrider has restored, instead of secret {}</description>\
         </secret>",
        escape(original)
    );
    let substitution = format!(
        "neither the host nor the recovery point gives out the value of secret {original}, which \
         stays as it is, so the new secret {uuid} encrypts the disks instead; it is not private, \
         and `virsh secret-get-value {uuid}` shows its passphrase"
    );

    DiskKey {
        passphrase,
        reference: secret_reference(&SecretId::Uuid(uuid)),
        definition: (!is_defined).then_some(definition),
        redundant_files: Vec::new(),
        substitution: Some(substitution),
    }
}

fn encrypted_slots(xml: &str) -> Result<BTreeMap<String, bool>, LibvirtError> {
    let document = Document::parse(xml)?;
    let devices = child(document.root_element(), "devices").ok_or(LibvirtError::NotADomain)?;

    let slot = |node: Node<'_, '_>| {
        let disk = Disk::parse(node).filter(|disk| !disk.shared)?;
        Some((disk.slot, disk.is_encrypted))
    };
    Ok(children(devices, "disk").filter_map(slot).collect())
}

#[derive(Debug, PartialEq, Eq)]
enum DiskSecret {
    Unneeded,
    Unnamed,
    Named(SecretId),
}

/// A restored disk is one image, so it is encrypted if any image of its chain was.
fn disk_secret(xml: &str, slot: &str) -> Result<DiskSecret, LibvirtError> {
    let document = Document::parse(xml)?;
    let devices = child(document.root_element(), "devices").ok_or(LibvirtError::NotADomain)?;
    let disk = children(devices, "disk")
        .find(|node| Disk::parse(*node).is_some_and(|disk| disk.slot == slot));

    let mut parts = disk.into_iter().flat_map(|disk| disk.descendants());
    let Some(encryption) = parts.find(|part| part.has_tag_name("encryption")) else {
        return Ok(DiskSecret::Unneeded);
    };
    Ok(child(encryption, "secret")
        .and_then(secret_id)
        .map_or(DiskSecret::Unnamed, DiskSecret::Named))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_needs_the_secret_of_any_image_in_its_chain() {
        let luks = "<encryption format='luks'><secret type='passphrase' usage='/a'/></encryption>";
        let named = || DiskSecret::Named(SecretId::Usage(1, "/a".into()));

        for (parts, expected) in [
            ("<source file='/a'/>".to_owned(), DiskSecret::Unneeded),
            (format!("<source file='/a'/>{luks}"), named()),
            (format!("<source file='/a'>{luks}</source>"), named()),
            (format!("<backingStore type='file'><source>{luks}</source></backingStore>"), named()),
            ("<encryption format='luks'/>".to_owned(), DiskSecret::Unnamed),
        ] {
            let xml = format!(
                "<domain><devices><disk>{parts}<target dev='vda' bus='virtio'/></disk>\
                 <disk><target dev='vdb' bus='virtio'/></disk></devices></domain>"
            );
            assert_eq!(disk_secret(&xml, "virtio-disk0").expect("parsed"), expected, "{parts}");
            assert_eq!(disk_secret(&xml, "virtio-disk1").expect("parsed"), DiskSecret::Unneeded);
        }
    }
}
