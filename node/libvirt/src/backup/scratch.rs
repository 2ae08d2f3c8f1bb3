//! The scratch files of a backup job, to which QEMU copies what the guest overwrites.
//!
//! libvirt creates and removes those of most domains. For a domain with an encrypted disk, the agent
//! provides encrypted ones: libvirt would derive their keys slowly, while the guest is frozen. Their
//! names and their secret are removed once QEMU has opened them, so that no end of the job leaves any.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use outrider_process::io::private;
use outrider_proto::ids::{CheckpointId, VmGuid};
use outrider_qemu::image::scratch_key::ScratchKey;
use uuid::Uuid;

use super::chain::Chain;
use crate::client::BackupScratch;
use crate::definition::requirements::SecretId;
use crate::definition::secrets::secret_reference;
use crate::error::LibvirtError;
use crate::xml::escape;
use crate::{Host, blocking};

/// The scratch files of one job, in the order of its disks.
pub(crate) struct ScratchFiles {
    paths: Vec<PathBuf>,
    encrypted: Option<EncryptedFiles>,
}

struct EncryptedFiles {
    secret: Uuid,
    key: ScratchKey,
    /// They stay open, because they lose their names.
    files: Vec<File>,
}

impl Host {
    /// Takes seconds for a domain with an encrypted disk.
    pub(super) async fn prepare_scratch(
        &self,
        vm: VmGuid,
        id: CheckpointId,
        folder: &Path,
        chains: &[Chain],
    ) -> Result<ScratchFiles, LibvirtError> {
        let path =
            |chain: &Chain| folder.join(format!("outrider-{id}-{}.scratch", chain.disk.target));
        let mut scratch =
            ScratchFiles { paths: chains.iter().map(path).collect(), encrypted: None };
        if !chains.iter().any(|chain| chain.disk.is_encrypted) {
            return Ok(scratch);
        }

        let sizes = Vec::from_iter(chains.iter().map(|chain| chain.top.size()));
        let secret = self.scratch_secret(vm);
        let stem = self.domain_dir(vm).join("scratch");
        let owner = self.target_host().await?.qemu_owner;

        let create = move || scratch.encrypt(secret, &stem, &sizes, owner).map(|()| scratch);
        blocking(create)
            .await
            .map_err(LibvirtError::file("create encrypted scratch files in", folder))
    }

    /// Begins a backup job whose XML names these files.
    pub(super) async fn begin_with_scratch(
        &self,
        vm: VmGuid,
        xml: &str,
        scratch: &ScratchFiles,
    ) -> Result<(), LibvirtError> {
        let Some(EncryptedFiles { secret, key, .. }) = &scratch.encrypted else {
            return self.client.begin_backup(vm, xml, BackupScratch::Create).await;
        };

        let definition = format!(
            "<secret ephemeral='yes' private='yes'><uuid>{secret}</uuid>\
             <description>scratch files of a backup by Outrider</description></secret>"
        );
        let defined = self.client.define_secret(&definition, key.passphrase().as_bytes()).await;
        defined.map_err(LibvirtError::host("define a secret"))?;

        let begun = self.client.begin_backup(vm, xml, BackupScratch::Existing).await;
        scratch.remove_names();
        if let Err(error) = self.client.undefine_secret(&SecretId::Uuid(*secret)).await {
            tracing::warn!(%vm, %secret, %error, "the secret of scratch files stays for now");
        }
        begun
    }

    /// The same for each backup of a domain, so that the next one removes a secret that was left.
    fn scratch_secret(&self, vm: VmGuid) -> Uuid {
        let hash = blake3::hash(format!("{}scratch secret {vm}", self.bitmaps.prefix()).as_bytes());
        let bytes = std::array::from_fn(|i| hash.as_bytes()[i]);

        uuid::Builder::from_custom_bytes(bytes).into_uuid()
    }
}

impl ScratchFiles {
    /// The `<scratch>` element for the disk with this index.
    pub(super) fn xml(&self, index: usize) -> String {
        let encryption = self.encrypted.as_ref().map(|files| {
            let secret = secret_reference(&SecretId::Uuid(files.secret));
            format!("<encryption format='luks'>{secret}</encryption>")
        });

        let file = escape(self.paths[index].display());
        format!("<scratch file='{file}'>{}</scratch>", encryption.unwrap_or_default())
    }

    /// The space that they take. Blocks.
    pub(super) fn used_bytes(&self) -> u64 {
        let metadata: Vec<_> = match &self.encrypted {
            Some(encrypted) => encrypted.files.iter().map(File::metadata).collect(),
            None => self.paths.iter().map(std::fs::metadata).collect(),
        };
        metadata.into_iter().flatten().map(|file| file.blocks() * 512).sum()
    }

    /// Creates the files. QEMU's user may write to their folder, so each is opened only once. Blocks.
    fn encrypt(
        &mut self,
        secret: Uuid,
        stem: &Path,
        sizes: &[u64],
        owner: Option<(u32, u32)>,
    ) -> io::Result<()> {
        let key = ScratchKey::random();
        let images = key.qcow2_images(stem, &BTreeSet::from_iter(sizes.iter().copied()))?;
        let encrypted = self.encrypted.insert(EncryptedFiles { secret, key, files: Vec::new() });

        let (user, group) = owner.unzip();
        for (path, size) in self.paths.iter().zip(sizes) {
            let mut file = private::create_file(path)?;
            file.write_all(&images[size])?;

            // A share may refuse this, and then usually maps all users to one.
            let _ = std::os::unix::fs::fchown(&file, user, group);
            encrypted.files.push(file);
        }
        Ok(())
    }

    fn remove_names(&self) {
        if self.encrypted.is_none() {
            return;
        }
        for path in &self.paths {
            let _ = std::fs::remove_file(path);
        }
    }
}

impl Drop for ScratchFiles {
    /// For a job that has not begun.
    fn drop(&mut self) {
        self.remove_names();
    }
}
