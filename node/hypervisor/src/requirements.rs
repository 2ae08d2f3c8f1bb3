//! What a VM needs to start besides its disks: what a backup stores of it, and what a host lacks.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};

use outrider_proto::rpc::MissingResource;

/// Begins the names of a recovery point's copies of kernels and firmware.
pub const BOOT_PREFIX: &str = "boot-";
/// Begins the names of a recovery point's secrets. A restore never writes these into a folder.
pub const SECRET_PREFIX: &str = "secret-";
/// Larger than any kernel or initramfs, and small against the chunks that a manifest can list.
const MAX_BOOT_FILE_BYTES: u64 = 1 << 30;

/// What a backup stores or names beside a VM's disks and definition.
#[derive(Default)]
pub struct StartRequirements {
    /// Files of the host, by their names in the recovery point.
    pub files: Vec<(String, PathBuf)>,
    /// Secrets, by their names in the recovery point.
    pub secrets: BTreeMap<String, Vec<u8>>,
    /// What any host of the VM has to provide.
    pub external: Vec<String>,
    /// What belongs to the VM and cannot be stored, with the remedy.
    pub warnings: Vec<String>,
    /// Whether the VM has a TPM that no other host can open. One of the warnings says why.
    pub lacks_tpm_keys: bool,
}

/// A file of the host that a VM boots from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootFile {
    /// Such as `kernel` or `firmware`. A VM has one of each; the word is part of the stored name.
    pub role: &'static str,
    /// Its path in the VM's definition.
    pub path: PathBuf,
}

/// The configuration files of a recovery point by name, with the contents of its definition and its
/// secrets.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PointConfig(pub BTreeMap<String, Option<Vec<u8>>>);

impl StartRequirements {
    /// Stores a boot file, or names it if it is the firmware of a package or cannot be read. Blocks.
    pub fn add_boot_file(&mut self, file: &BootFile) {
        let described = format!("{} {}", file.role, file.path.display());
        if file.role == "firmware" && file.path.starts_with("/usr/share") {
            self.external.push(described);
            return;
        }
        // Opening a pipe would wait for its writer.
        let is_regular =
            file.path.metadata().is_ok_and(|m| m.is_file() && m.len() <= MAX_BOOT_FILE_BYTES);
        if is_regular && File::open(&file.path).is_ok() {
            self.files.push((file.stored_name(), file.path.clone()));
        } else {
            self.warnings.push(format!(
                "the recovery point lacks the {described}, which is missing, unreadable or larger than 1 GiB; the VM does not \
                 start without it: put it back, or keep a copy yourself"
            ));
        }
    }
}

impl BootFile {
    /// The name of its copy in a recovery point.
    #[must_use]
    pub fn stored_name(&self) -> String {
        format!("{BOOT_PREFIX}{}", self.role)
    }

    /// The recovery point's copy beside `definition`, if the restored VM has to use it: the host's file
    /// is missing, or differs from the copy once that is written. Blocks.
    #[must_use]
    pub fn substitute(&self, config: &PointConfig, definition: &Path) -> Option<PathBuf> {
        let name = self.stored_name();
        let copy = definition.with_file_name(&name);
        let differs = || copy.exists() && !is_equal(&copy, &self.path).unwrap_or(false);
        (config.0.contains_key(&name) && (!self.path.is_file() || differs())).then_some(copy)
    }

    /// The report of a file that [`Self::substitute`] replaces.
    #[must_use]
    pub fn substituted(&self) -> MissingResource {
        adapted(self.role, self.path.display(), "the VM uses the recovery point's copy")
    }
}

impl PointConfig {
    /// The content of the definition or of a secret.
    #[must_use]
    pub fn content(&self, name: &str) -> Option<&[u8]> {
        self.0.get(name)?.as_deref()
    }
}

impl std::fmt::Debug for PointConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// Something that the host lacks, and without which the VM does not start.
#[must_use]
pub fn required(kind: &str, name: impl std::fmt::Display, remedy: &str) -> MissingResource {
    MissingResource { prevents_start: true, ..adapted(kind, name, remedy) }
}

/// Something that the host lacks, and that the restore makes up for.
#[must_use]
pub fn adapted(kind: &str, name: impl std::fmt::Display, remedy: &str) -> MissingResource {
    MissingResource {
        kind: kind.into(),
        name: name.to_string(),
        prevents_start: false,
        remedy: remedy.into(),
    }
}

fn is_equal(a: &Path, b: &Path) -> std::io::Result<bool> {
    let (mut a, mut b) = (BufReader::new(File::open(a)?), BufReader::new(File::open(b)?));
    loop {
        let (left, right) = (a.fill_buf()?, b.fill_buf()?);
        let length = left.len().min(right.len());
        if length == 0 || left[..length] != right[..length] {
            return Ok(left.is_empty() && right.is_empty());
        }
        a.consume(length);
        b.consume(length);
    }
}
