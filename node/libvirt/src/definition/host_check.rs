//! Compares a domain's requirements with this host: what a backup stores of them, and what a restore
//! has to do without.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};

use outrider_hypervisor::NewVm;
use outrider_hypervisor::requirements::{StartRequirements, adapted, required};
use outrider_proto::rpc::MissingResource;

use super::files::DOMAIN_XML;
use super::requirements::{Requirement, SecretPurpose, lacks_capability, requirements};
use super::secrets::secret_reference;
use crate::domain::Disk;
use crate::error::LibvirtError;
use crate::{Host, blocking};

impl Host {
    /// `files` are those of [`Self::save_definition`].
    pub(crate) async fn start_requirements(
        &self,
        files: &[PathBuf],
        with_secrets: bool,
    ) -> Result<StartRequirements, LibvirtError> {
        let file =
            files.iter().find(|file| file.ends_with(DOMAIN_XML)).ok_or(LibvirtError::NotADomain)?;
        let xml =
            tokio::fs::read_to_string(file).await.map_err(LibvirtError::file("read", file))?;
        let (mut needs, mut boot_files) = (StartRequirements::default(), Vec::new());
        for requirement in requirements(&xml, |disk| disk.uncapturable.is_none())? {
            let (kind, name) = requirement.label();
            let is_handled = match requirement {
                Requirement::Boot(file) => {
                    boot_files.push(file);
                    true
                }
                Requirement::Secret(id, purpose)
                    if with_secrets && purpose != SecretPurpose::StorageLogin =>
                {
                    self.store_secret(&id, purpose, &mut needs).await?
                }
                _ => false,
            };
            if !is_handled {
                needs.external.push(format!("{kind} {name}"));
            }
        }
        Ok(blocking(move || {
            for file in &boot_files {
                needs.add_boot_file(file);
            }
            needs
        })
        .await)
    }

    /// The files, volumes, addresses and tunings of the original's XML that this host lacks.
    pub(crate) async fn absent_sources(
        &self,
        xml: &str,
        new: &NewVm,
    ) -> Result<Vec<Requirement>, LibvirtError> {
        let mut absent = Vec::new();
        for requirement in requirements(xml, is_restored(new))? {
            if matches!(
                requirement,
                Requirement::Path { .. }
                    | Requirement::Volume { .. }
                    | Requirement::ConsoleAddress(_)
                    | Requirement::Tuning(_)
            ) && self.check(&requirement, new).await?.is_some()
            {
                absent.push(requirement);
            }
        }
        Ok(absent)
    }

    /// What this host lacks for the XML of a restored domain.
    pub(crate) async fn missing_resources(
        &self,
        xml: &str,
        new: &NewVm,
    ) -> Result<Vec<MissingResource>, LibvirtError> {
        let mut missing = Vec::new();
        for requirement in requirements(xml, is_restored(new))? {
            missing.extend(self.check(&requirement, new).await?);
        }
        Ok(missing)
    }

    async fn check(
        &self,
        requirement: &Requirement,
        new: &NewVm,
    ) -> Result<Option<MissingResource>, LibvirtError> {
        let (kind, name) = requirement.label();
        let path = match requirement {
            Requirement::Secret(id, _) => {
                // A restored disk is encrypted with the value that QEMU will get.
                let reference = secret_reference(id);
                let is_disk_key = new.disk_keys.values().any(|key| key.reference == reference);
                let missing = self.check_secret(id, &new.config).await?;
                return Ok(missing.filter(|secret| !(is_disk_key && secret.prevents_start)));
            }
            // An adapter without its network was disconnected.
            Requirement::Network(_) | Requirement::Remote(_) => return Ok(None),
            Requirement::ConsoleAddress(address) => {
                let address = address.clone();
                let is_local = blocking(move || UdpSocket::bind((address, 0)).is_ok()).await;
                let remedy = "change the address in the domain's <graphics>";
                return Ok((!is_local).then(|| required(kind, name, remedy)));
            }
            // Only the original keeps such a setting. A hook may allocate huge pages at its start.
            Requirement::Tuning(tuning) => {
                let tuning = tuning.clone();
                let is_available = blocking(move || tuning.is_available(Path::new("/sys"))).await;
                let remedy = "the VM may not start until you change that setting";
                return Ok((!is_available).then(|| adapted(kind, &name, remedy)));
            }
            Requirement::Boot(file) => Ok(Some(file.path.clone())),
            Requirement::Path { path, .. } => Ok(Some(path.clone())),
            // A pool lists a deleted file until it is refreshed.
            Requirement::Volume { pool, volume, .. } => {
                self.client.volume_path(pool, volume).await.map(Some)
            }
            Requirement::Filter(name) => self.client.find_filter(name).await.map(|()| None),
            Requirement::Machine(machine) => {
                self.client.domain_capabilities(machine).await.map(|_| None)
            }
            Requirement::Capability { machine, list, value, .. } => {
                match self.client.domain_capabilities(machine).await {
                    Ok(xml) if lacks_capability(&xml, list, value)? => {
                        return Ok(Some(required(
                            kind,
                            name,
                            "install its package (ovmf, swtpm) on that host",
                        )));
                    }
                    // The machine type is checked by itself.
                    _ => Ok(None),
                }
            }
        };
        match path {
            Ok(Some(path)) if path.has_root() && !new.owns(&path) => {
                let remedy = if path.parent() == Some(Path::new("/sys/class/net")) {
                    "--switch cannot map a macvtap adapter: give that host an interface of this \
                     name, or connect the VM to a bridge or network instead"
                } else {
                    "provide it on that host"
                };
                let exists = blocking(move || path.exists()).await;
                Ok((!exists).then(|| required(kind, name, remedy)))
            }
            Ok(_) => Ok(None),
            Err(error) if error.code().is_some() => {
                Ok(Some(required(kind, name, &format!("provide it on that host ({error})"))))
            }
            Err(error) => Err(LibvirtError::host("look up the resources")(error)),
        }
    }
}

fn is_restored(new: &NewVm) -> impl Fn(&Disk) -> bool {
    move |disk| new.disks.iter().any(|(slot, _)| *slot == disk.slot)
}
