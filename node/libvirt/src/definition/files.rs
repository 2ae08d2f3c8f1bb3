//! The files that define a domain in a recovery point: its XML, UEFI variables and TPM state.

use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use outrider_proto::ids::VmGuid;

use crate::domain::Domain;
use crate::error::LibvirtError;
use crate::{Host, STATE_DIR, blocking};

pub(crate) use outrider_hypervisor::DOMAIN_XML;
pub(crate) const NVRAM: &str = "nvram.fd";
/// Exists if the domain starts with its host.
pub(crate) const AUTOSTART: &str = "autostart";
/// Precedes the names of swtpm's files.
const TPM_PREFIX: &str = "swtpm-";

impl Host {
    /// Only the agent may enter the folder: the files hold passwords and keys.
    pub(crate) fn create_domain_dir(&self, vm: VmGuid) -> Result<PathBuf, LibvirtError> {
        let folder = self.domain_dir(vm);
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&folder);
        created.map_err(LibvirtError::file("create", &folder))?;
        Ok(folder)
    }

    /// Copies a domain's files into the agent's folder.
    pub(crate) async fn save_definition(
        &self,
        domain: &Domain,
    ) -> Result<Vec<PathBuf>, LibvirtError> {
        let vm = domain.vm;
        let mut xml = self.client.inactive_xml(vm).await?;
        let slots = |domain: &Domain| -> Vec<String> {
            domain.disks.iter().map(|disk| disk.slot.clone()).collect()
        };
        if slots(&Domain::parse(&xml)?) != slots(domain) {
            // Disks were attached or detached for this run only, or for the next one only.
            xml = self.client.migratable_xml(vm).await?;
        }
        let mut contents = vec![(DOMAIN_XML.to_owned(), xml.into_bytes())];
        if self.client.autostart(vm).await? {
            contents.push((AUTOSTART.to_owned(), b"yes\n".to_vec()));
        }
        let (folder, domain) = (self.create_domain_dir(vm)?, domain.clone());
        blocking(move || {
            // libvirt creates both at the domain's first start.
            if let Some(nvram) = &domain.nvram {
                contents.extend(read_if_exists(nvram)?.map(|bytes| (NVRAM.to_owned(), bytes)));
            }
            for (name, file) in tpm_files(&domain)? {
                contents.extend(read_if_exists(&file)?.map(|bytes| (name, bytes)));
            }
            let write = |(name, bytes): (String, Vec<u8>)| {
                let path = folder.join(name);
                write_private(&path, &bytes).map(|()| path)
            };
            contents.into_iter().map(write).collect()
        })
        .await
    }
}

/// Copies the UEFI variables and the TPM state in `folder` to where a domain has them. libvirt sets
/// their owners when the domain starts. Blocks.
pub(crate) fn install_state(folder: &Path, domain: &Domain) -> Result<(), LibvirtError> {
    if let Some(nvram) = domain.nvram.as_ref().filter(|nvram| **nvram != folder.join(NVRAM))
        && let Some(bytes) = read_if_exists(&folder.join(NVRAM))?
    {
        write_private(nvram, &bytes)?;
    }
    let Some(tpm_dir) = tpm_dir(domain) else { return Ok(()) };
    for (name, file) in list(folder)? {
        let Some(name) = name.strip_prefix(TPM_PREFIX) else { continue };
        // Without this folder, libvirt creates a new TPM.
        let created = DirBuilder::new().recursive(true).mode(0o711).create(&tpm_dir);
        created.map_err(LibvirtError::file("create", &tpm_dir))?;
        for parent in tpm_dir.ancestors().skip(1).take(2) {
            crate::restore::allow_traversal(parent)?;
        }
        write_private(
            &tpm_dir.join(name),
            &fs::read(&file).map_err(LibvirtError::file("read", &file))?,
        )?;
    }
    let nvram_dir = domain.nvram.as_deref().and_then(Path::parent);
    for dir in tpm_dir.ancestors().take(4).chain(nvram_dir).filter(|dir| dir.exists()) {
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(LibvirtError::file("sync", dir))?;
    }
    Ok(())
}

/// Renames TPM state that an undefined domain has left under this UUID, unless it is that in `folder`.
/// It may have keys that no recovery point has. Returns its new place. Blocks.
pub(crate) fn set_tpm_state_aside(
    folder: &Path,
    domain: &Domain,
) -> Result<Option<PathBuf>, LibvirtError> {
    let mut differs = false;
    for (name, file) in tpm_files(domain)? {
        let restored = read_if_exists(&folder.join(name))?;
        differs |= restored.is_some() && restored != read_if_exists(&file)?;
    }
    let Some(state) = tpm_dir(domain).filter(|_| differs) else { return Ok(None) };
    // Outside the domain's own folder, which libvirt removes with the domain.
    let aside = Path::new(STATE_DIR).join(format!(
        "swtpm/{}.replaced-{}",
        domain.vm,
        uuid::Uuid::new_v4().simple()
    ));
    fs::rename(&state, &aside).map_err(LibvirtError::file("rename", &state))?;
    Ok(Some(aside))
}

/// Where a domain has the file of a recovery point with UEFI variables or TPM state.
pub(crate) fn firmware_file(domain: &Domain, name: &str) -> Option<PathBuf> {
    match name.strip_prefix(TPM_PREFIX) {
        Some(name) => Some(tpm_dir(domain)?.join(Path::new(name).file_name()?)),
        None => domain.nvram.clone().filter(|_| name == NVRAM),
    }
}

/// The files of a domain's TPM, by their names in a recovery point. Blocks.
pub(crate) fn tpm_files(domain: &Domain) -> Result<Vec<(String, PathBuf)>, LibvirtError> {
    let files = tpm_dir(domain).as_deref().map(list).transpose()?.unwrap_or_default();
    Ok(files.into_iter().map(|(name, file)| (format!("{TPM_PREFIX}{name}"), file)).collect())
}

fn tpm_dir(domain: &Domain) -> Option<PathBuf> {
    let name = if domain.tpm_version.as_ref()? == "1.2" { "tpm1.2" } else { "tpm2" };
    Some(Path::new(STATE_DIR).join("swtpm").join(domain.vm.to_string()).join(name))
}

/// The files of a folder that are not hidden, by name. Empty if the folder does not exist.
fn list(folder: &Path) -> Result<Vec<(String, PathBuf)>, LibvirtError> {
    let entries = match fs::read_dir(folder).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(LibvirtError::file("list", folder))?,
    };
    let named = entries
        .iter()
        .map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()));
    Ok(named.filter(|(name, _)| !name.starts_with('.')).collect())
}

fn read_if_exists(path: &Path) -> Result<Option<Vec<u8>>, LibvirtError> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some).map_err(LibvirtError::file("read", path)),
    }
}

fn write_private(path: &Path, bytes: &[u8]) -> Result<(), LibvirtError> {
    let file = File::options().write(true).create(true).truncate(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.map_err(LibvirtError::file("write", path))
}
