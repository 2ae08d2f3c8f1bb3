//! Which domains of this host use an image file, as a disk or as a backing file.

use std::collections::{BTreeMap, HashMap};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;

use outrider_hypervisor::BackendError;
use outrider_proto::ids::VmGuid;

use crate::backup::chain::layers_in_files;
use crate::domain::{Domain, Image};
use crate::error::LibvirtError;
use crate::image::{ImageHeader, is_open_as_backing};
use crate::{Host, blocking};

/// Bounds the walk along backing files that form a cycle.
const MAX_CHAIN_LENGTH: usize = 1024;

/// The domains that use each file, with their names.
#[derive(Default)]
pub(crate) struct ImageUsers(HashMap<FileKey, BTreeMap<VmGuid, String>>);

/// The same for all names of a file.
#[derive(PartialEq, Eq, Hash)]
enum FileKey {
    File { device: u64, inode: u64 },
    BlockDevice(u64),
}

/// Why a backup must not write to an image.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteProtection {
    #[error("VM {0:?} uses the image, too")]
    OtherDomain(String),
    #[error("another host or program has the image open as a backing file")]
    Locked,
    #[error("the image is read-only")]
    ReadOnly,
}

impl Host {
    /// Reads all definitions anew, because libvirt does not announce every change.
    pub(crate) async fn image_users(&self) -> Result<ImageUsers, LibvirtError> {
        let mut users = ImageUsers::default();
        for vm in self.client.domains().await? {
            let definitions = match self.definitions(vm).await {
                Err(error) if error.is_absent() => continue,
                definitions => definitions?,
            };
            for domain in definitions {
                let files = image_files(&domain).await;
                let keys = move || files.iter().filter_map(|f| FileKey::of(f)).collect::<Vec<_>>();
                for key in blocking(keys).await {
                    users.0.entry(key).or_default().insert(vm, domain.name.clone());
                }
            }
        }
        Ok(users)
    }

    /// A domain as it is, and as it will be at its next start.
    async fn definitions(&self, vm: VmGuid) -> Result<Vec<Domain>, LibvirtError> {
        let current = self.read_domain(vm).await?;
        if current.run_id.is_none() {
            return Ok(vec![current]);
        }
        Ok(vec![current, self.resolve_domain(&self.client.inactive_xml(vm).await?).await?])
    }
}

impl ImageUsers {
    /// The name of another domain that uses the file.
    pub(crate) async fn other_than(&self, vm: VmGuid, path: &str) -> Option<&str> {
        let path = path.to_owned();
        let users = self.0.get(&blocking(move || FileKey::of(&path)).await?)?;
        users.iter().find(|(user, _)| **user != vm).map(|(_, name)| name.as_str())
    }

    /// Why a backup of `vm` must not write to its top image; `None` if it may.
    pub(crate) async fn write_protection(&self, vm: VmGuid, path: &str) -> Option<WriteProtection> {
        if let Some(name) = self.other_than(vm, path).await {
            return Some(WriteProtection::OtherDomain(name.to_owned()));
        }
        let path = path.to_owned();
        blocking(move || {
            // The agent is root, so the mode would not stop it.
            if std::fs::metadata(&path).ok()?.permissions().readonly() {
                return Some(WriteProtection::ReadOnly);
            }
            is_open_as_backing(&path).then_some(WriteProtection::Locked)
        })
        .await
    }
}

impl FileKey {
    /// Blocks.
    fn of(path: &str) -> Option<Self> {
        let file = std::fs::metadata(path).ok()?;
        Some(match file.file_type().is_block_device() {
            true => Self::BlockDevice(file.rdev()),
            false => Self::File { device: file.dev(), inode: file.ino() },
        })
    }
}

/// The images in a domain's XML, and those below them.
async fn image_files(domain: &Domain) -> Vec<String> {
    let mut files = Vec::new();
    for disk in &domain.disks {
        files.extend(disk.images().map(|image| image.path.clone()));
        let last = disk.backing.last().unwrap_or(&disk.top).clone();
        if disk.chain_complete || last.format == "raw" || !last.path.starts_with('/') {
            continue;
        }
        let top = last.clone();
        match blocking(move || qcow2_backing_files(top)).await {
            Some(found) => files.extend(found),
            // A domain whose chain cannot be opened cannot start either.
            None => {
                files.extend(layers_in_files(&last).await.into_iter().flatten().map(|l| l.path));
            }
        }
    }
    files
}

/// Follows the headers, which spares a host with many clones a process for each. `None` if only QEMU
/// can follow the chain. Blocks.
fn qcow2_backing_files(mut image: Image) -> Option<Vec<String>> {
    let mut files = Vec::new();
    while image.format == "qcow2" && files.len() < MAX_CHAIN_LENGTH {
        let Some(name) = ImageHeader::read(&image).backing else { return Some(files) };
        if name.starts_with("json:") || name.starts_with("file:") {
            break;
        }
        image.path = Path::new(&image.path).parent()?.join(name).display().to_string();
        files.push(image.path.clone());
    }
    None
}
