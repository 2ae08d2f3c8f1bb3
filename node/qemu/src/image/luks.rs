//! Creates images that QEMU encrypts with LUKS, with its default cipher and key derivation. Blocks.

use std::io;
use std::path::Path;

use outrider_disk::{DiskError, RangeSet};
use outrider_hypervisor::NewDisk;
use outrider_process::io::private;

use super::source::{ImageSource, Passphrase, tool_command};
use super::writer::{self, format_of};

/// `qemu-img` times the key derivation, and gives up if the kernel reports no CPU time for a round.
const TIMING_FAILURE: &str = "Unable to get accurate CPU usage";
const MAX_ATTEMPTS: u32 = 10;

/// An encrypted image, whose extension shows its format.
#[must_use]
pub fn source(path: &Path, passphrase: Passphrase) -> ImageSource {
    ImageSource { path: path.into(), format: format_of(path).into(), passphrase: Some(passphrase) }
}

/// Whether it is a plain LUKS container. There, what was never written does not read as zeros.
#[must_use]
pub fn is_container(path: &Path) -> bool {
    format_of(path) == "raw"
}

/// Creates an empty disk.
///
/// # Errors
/// [`DiskError`].
pub fn create(
    path: &Path,
    size: u64,
    passphrase: Passphrase,
) -> Result<Box<dyn NewDisk>, DiskError> {
    create_image(path, size, &passphrase, &[]).map_err(failed(path))?;

    let disk = writer::open_in_place(&source(path, passphrase))?;
    if !is_container(path) {
        return Ok(disk);
    }
    Ok(Box::new(ContainerWriter { disk, size, written: RangeSet::new() }))
}

/// Creates a qcow2 image over an encrypted `parent`. Whoever opens it has to name both keys.
///
/// # Errors
/// [`DiskError`].
pub fn create_overlay(
    path: &Path,
    parent: &Path,
    size: u64,
    passphrase: &Passphrase,
) -> Result<(), DiskError> {
    let format = if is_container(parent) { "luks" } else { "qcow2" };
    let backing = ["-u", "-F", format, "-b", &parent.to_string_lossy()];
    create_image(path, size, passphrase, &backing).map_err(failed(path))
}

/// `options` are for `qemu-img create`.
pub(super) fn create_image(
    path: &Path,
    size: u64,
    passphrase: &Passphrase,
    options: &[&str],
) -> io::Result<()> {
    let format = if is_container(path) {
        ["-f", "luks", "-o", "key-secret=key"]
    } else {
        ["-f", "qcow2", "-o", "encrypt.format=luks,encrypt.key-secret=key"]
    };
    let arguments = [&["create", "-q"], &format[..], options].concat();

    let mut attempt = 1;
    loop {
        private::create_file(path)?;
        let mut command = tool_command("qemu-img", &arguments, Some(passphrase))?;
        let Err(error) = writer::run(command.arg(path).arg(size.to_string())) else {
            return Ok(());
        };

        // `qemu-img` may have removed it.
        let _ = std::fs::remove_file(path);
        if attempt == MAX_ATTEMPTS || !error.to_string().contains(TIMING_FAILURE) {
            return Err(error);
        }
        attempt += 1;
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> DiskError {
    move |source| DiskError::Io { path: path.to_owned(), op: "make", source }
}

/// Writes encrypted zeros into the holes of a new container at its end.
struct ContainerWriter {
    disk: Box<dyn NewDisk>,
    size: u64,
    written: RangeSet,
}

impl NewDisk for ContainerWriter {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.written.insert(offset, bytes.len() as u64);
        self.disk.write_at(offset, bytes)
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        let holes = RangeSet::single(0, self.size).subtract(&self.written);
        for hole in holes.iter() {
            self.disk.write_zeroes(hole.start, hole.len)?;
        }
        self.disk.finish()
    }
}
