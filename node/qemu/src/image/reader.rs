//! Reads the disk of a VM that is about to be replaced and may still run. Its image can change while it
//! is read, so the reader has to check what it gets.

use std::path::{Path, PathBuf};

use outrider_disk::{DiskError, DiskInfo, RangeSet, RawDisk, ReadDisk};
use outrider_export::nbd::NbdClient;
use outrider_proto::ids::DiskId;
use uuid::Uuid;

use crate::image::nbd_disk::{ExportInfo, NbdDisk, ReadLimits};
use crate::image::writer::QemuNbd;

/// Connections to the server of an image.
const CONNECTIONS: usize = 4;

/// A qcow2 image, behind a server of its own.
struct ImageReader {
    disk: NbdDisk,
    _server: (QemuNbd, NbdClient),
}

/// Opens a disk beside the VM that uses it. Blocks.
///
/// # Errors
/// [`DiskError`].
pub fn open(path: &Path, size: u64) -> Result<Box<dyn ReadDisk>, DiskError> {
    if path.extension().is_none_or(|extension| extension != "qcow2") {
        return Ok(Box::new(RawDisk::open(path)?));
    }
    let failed = |source| DiskError::Io { path: path.to_owned(), op: "open", source };
    let (server, first) = serve_shared(path, "qcow2", CONNECTIONS, &[]).map_err(failed)?;
    let size = if size == 0 { first.size() } else { size };
    let export = ExportInfo {
        socket: server.socket(),
        name: String::new(),
        disk: DiskId(Uuid::nil()),
        size,
        file: PathBuf::from(path),
        cluster: 64 << 10,
    };
    let disk =
        NbdDisk::open(export, ReadLimits { depth: CONNECTIONS, rate: None }, Box::new(|| {}))?;
    Ok(Box::new(ImageReader { disk, _server: (server, first) }))
}

/// Serves an image for reading without taking its lock, to the returned connection and `connections`
/// more. The server ends with the last of them, also if the agent is killed. Blocks.
///
/// # Errors
/// `qemu-nbd` is missing, or cannot open the image.
pub fn serve_shared(
    path: &Path,
    format: &str,
    connections: usize,
    options: &[&str],
) -> std::io::Result<(QemuNbd, NbdClient)> {
    let image = format!("driver={format},force-share=on,file.filename={}", quoted(path));
    let shared = format!("--shared={}", connections + 1);
    QemuNbd::start(&[&["--read-only", &shared, "--image-opts"], options].concat(), image.as_ref())
}

/// A path in QEMU's list of options, where a comma ends a value.
fn quoted(path: &Path) -> String {
    path.to_string_lossy().replace(',', ",,")
}

impl ReadDisk for ImageReader {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.disk.read_at(offset, buf)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.disk.allocated()
    }
}
