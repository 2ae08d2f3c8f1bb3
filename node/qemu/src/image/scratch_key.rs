//! Encrypts the scratch files of a checkpoint, which hold what the guest overwrites during a backup.
//! Blocks.
//!
//! The key is random and is never stored, so it needs no secret of the VM and no slow key derivation.
//! `qemu-img` still takes seconds to time that derivation. It therefore runs once for all disks, and
//! before the guest is frozen.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use super::luks;
use super::source::Passphrase;

/// The passphrase of one checkpoint's scratch files.
pub struct ScratchKey(String);

impl ScratchKey {
    /// A key of 256 bits.
    #[must_use]
    pub fn random() -> Self {
        Self(format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>()))
    }

    /// What QEMU gets as the value of a secret.
    #[must_use]
    pub fn passphrase(&self) -> &str {
        &self.0
    }

    /// The header of a LUKS container. The rest of its file is the data, of any size. It is made in a
    /// temporary file that is named after `stem`.
    pub(crate) fn container_header(&self, stem: &Path) -> io::Result<Vec<u8>> {
        self.with_empty_image(&stem.with_extension("raw"), "iter-time=10", |path| {
            std::fs::read(path)
        })
    }

    /// An empty qcow2 image for each of these disk sizes. They are made in a temporary file that is
    /// named after `stem`.
    ///
    /// # Errors
    /// `qemu-img` is missing or fails.
    pub fn qcow2_images(
        &self,
        stem: &Path,
        sizes: &BTreeSet<u64>,
    ) -> io::Result<BTreeMap<u64, Vec<u8>>> {
        self.with_empty_image(&stem.with_extension("qcow2"), "encrypt.iter-time=10", |path| {
            let image = luks::source(path, self.secret());

            let mut images = BTreeMap::new();
            for &size in sizes {
                image.grow(size)?;
                images.insert(size, std::fs::read(path)?);
            }
            Ok(images)
        })
    }

    fn with_empty_image<T>(
        &self,
        path: &Path,
        option: &str,
        read: impl FnOnce(&Path) -> io::Result<T>,
    ) -> io::Result<T> {
        // An agent that was killed may have left it.
        let _ = std::fs::remove_file(path);
        luks::create_image(path, 0, &self.secret(), &["-o", option])?;

        let result = read(path);
        std::fs::remove_file(path)?;
        result
    }

    fn secret(&self) -> Passphrase {
        Passphrase(self.0.clone().into_bytes())
    }
}
