//! Reads the disk of a VM that is about to be replaced and may still run. Its image can change while it
//! is read, so the reader has to check what it gets.

use std::path::{Path, PathBuf};

use outrider_disk::{DiskError, DiskInfo, RangeSet, RawDisk, ReadDisk};
use outrider_export::nbd::NbdClient;
use outrider_proto::ids::DiskId;
use uuid::Uuid;

use crate::image::nbd_disk::{ExportInfo, NbdDisk, ReadLimits};
use crate::image::source::ImageSource;
use crate::image::writer::QemuNbd;

/// Connections to the server of an image.
const CONNECTIONS: usize = 4;

/// An image, behind a server of its own.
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
    open_image(&ImageSource { path: path.into(), format: "qcow2".into(), passphrase: None }, size)
}

pub(super) fn open_image(image: &ImageSource, size: u64) -> Result<Box<dyn ReadDisk>, DiskError> {
    let path = &image.path;
    let failed = |source| DiskError::Io { path: path.to_owned(), op: "open", source };
    let (server, first) = image.serve_shared(CONNECTIONS, &[]).map_err(failed)?;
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
