//! An existing image, as QEMU's tools open it. Blocks.

use std::io::{self, Write};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use outrider_disk::{DiskError, RangeSet, ReadDisk};
use outrider_export::nbd::NbdClient;
use outrider_hypervisor::{DiskAccess, DiskKey, FileGrowth, NewDisk, Soundness};

use super::writer::{self, QemuNbd};

/// A pipe takes so much without a reader.
const MAX_PASSPHRASE_BYTES: usize = 4096;

/// A local file or device.
#[derive(Debug, Clone)]
pub struct ImageSource {
    /// Its absolute path.
    pub path: PathBuf,
    /// QEMU's name of its format. A LUKS container is `raw`.
    pub format: String,
    /// Opens it, if it is encrypted with LUKS.
    pub passphrase: Option<Passphrase>,
}

/// Reaches the tools through a pipe, and so is in no file and on no command line.
#[derive(Clone)]
pub struct Passphrase(pub Vec<u8>);

impl From<&DiskKey> for Passphrase {
    fn from(key: &DiskKey) -> Self {
        Self(key.passphrase.clone())
    }
}

impl std::fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Passphrase")
    }
}

impl ImageSource {
    /// Serves it for reading without taking its lock, to the returned connection and `connections`
    /// more. The server ends with the last of them, also if the agent is killed.
    ///
    /// # Errors
    /// `qemu-nbd` is missing, or cannot open the image.
    pub fn serve_shared(
        &self,
        connections: usize,
        options: &[&str],
    ) -> io::Result<(QemuNbd, NbdClient)> {
        let shared = format!("--shared={}", connections + 1);
        let start = |cache: &str| {
            let options = [&["--read-only", &shared, cache], options].concat();
            QemuNbd::start(self.command("qemu-nbd", &options, ",force-share=on")?)
        };

        // QEMU refuses direct I/O if the file system of any file of the chain has none.
        match start("--cache=none") {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => start("--cache=writeback"),
            result => result,
        }
    }

    /// Runs `qemu-img bitmap`.
    ///
    /// # Errors
    /// It is not installed, or fails.
    pub fn change_bitmap(&self, action: &[&str], bitmap: &str) -> io::Result<()> {
        writer::run(self.command("qemu-img", &[&["bitmap"], action].concat(), "")?.arg(bitmap))
    }

    /// Runs `qemu-img resize`, which refuses to shrink it.
    ///
    /// # Errors
    /// It is not installed, or fails.
    pub fn grow(&self, size: u64) -> io::Result<()> {
        writer::run(self.command("qemu-img", &["resize"], "")?.arg(size.to_string()))
    }

    pub(super) fn command(&self, tool: &str, options: &[&str], more: &str) -> io::Result<Command> {
        let mut command = tool_command(tool, options, self.passphrase.as_ref())?;
        let driver = match (self.format.as_str(), &self.passphrase) {
            (format, None) => format.to_owned(),
            ("raw", Some(_)) => "luks,key-secret=key".to_owned(),
            (format, Some(_)) => format!("{format},encrypt.key-secret=key"),
        };

        // A comma ends a value.
        let file = self.path.to_string_lossy().replace(',', ",,");
        command.arg("--image-opts").arg(format!("driver={driver}{more},file.filename={file}"));
        Ok(command)
    }
}

/// A command of QEMU's tools that has the passphrase as the secret `key`.
pub(super) fn tool_command(
    tool: &str,
    options: &[&str],
    passphrase: Option<&Passphrase>,
) -> io::Result<Command> {
    let mut command = Command::new(tool);
    command.args(options).stdin(Stdio::null());
    let Some(Passphrase(bytes)) = passphrase else { return Ok(command) };

    if bytes.len() > MAX_PASSPHRASE_BYTES {
        return Err(io::Error::other("its passphrase is too long"));
    }
    let (input, mut output) = io::pipe()?;
    output.write_all(bytes)?;
    command.args(["--object", "secret,id=key,file=/dev/stdin"]).stdin(input);
    Ok(command)
}

impl DiskAccess for ImageSource {
    fn read(&self) -> Result<Box<dyn ReadDisk>, DiskError> {
        super::reader::open_image(self, 0)
    }

    fn write(&self) -> Result<Box<dyn NewDisk>, DiskError> {
        writer::open_in_place(self)
    }

    fn check(&self) -> Result<Soundness, DiskError> {
        super::soundness::check(self)
    }

    fn growth(&self, data: &RangeSet, zeros: &RangeSet) -> Result<FileGrowth, DiskError> {
        super::growth::growth(self, data, zeros)
    }

    fn passphrase(&self) -> Option<&[u8]> {
        self.passphrase.as_ref().map(|Passphrase(bytes)| bytes.as_slice())
    }
}
