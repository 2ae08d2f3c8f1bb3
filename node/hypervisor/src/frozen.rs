//! Disks of a checkpoint, open for reading.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::block_file::ByteSource;
use outrider_disk::{DiskChain, DiskError, Layer, RangeSet, ReadDisk, ReadLayer};
use outrider_proto::journal::FileStamp;
use outrider_wmi::files::{HostFile, HostFiles};
use uuid::Uuid;

/// A disk of a checkpoint, open for reading.
pub trait FrozenSource: ReadDisk {
    /// The files that make up the disk, leaf first. The last one names the disk.
    fn files(&self) -> Vec<PathBuf>;

    /// For each of [`FrozenSource::files`], in their order, a stamp that changes when the file is
    /// written to.
    fn stamps(&self) -> Vec<FileStamp> {
        let silent =
            |file: PathBuf| FileStamp { name: name_of(&file), written: Uuid::nil(), sequence: 0 };
        self.files().into_iter().map(silent).collect()
    }

    /// The ranges whose contents come from the first `count` files; elsewhere the disk shows the
    /// other files. The whole disk when this is unknown.
    ///
    /// # Errors
    /// [`DiskError`].
    fn decided(&self, _count: usize) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, self.info().size))
    }
}

impl FrozenSource for DiskChain {
    fn files(&self) -> Vec<PathBuf> {
        DiskChain::files(self)
    }

    fn stamps(&self) -> Vec<FileStamp> {
        let stamp = |layer: &Layer| FileStamp {
            name: name_of(layer.path()),
            written: layer.info().data_write_guid,
            sequence: layer.header_sequence().unwrap_or(0),
        };
        self.layers().map(stamp).collect()
    }

    fn decided(&self, count: usize) -> Result<RangeSet, DiskError> {
        DiskChain::decided(self, count)
    }
}

fn name_of(path: &Path) -> String {
    path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
}

/// Opens a disk with its parents through the files of a host. Blocks.
///
/// # Errors
/// [`DiskError`].
pub fn open_chain(
    files: &Arc<dyn HostFiles>,
    leaf: &Path,
) -> Result<Box<dyn FrozenSource>, DiskError> {
    let chain = DiskChain::open_with(leaf, &|path: &Path| {
        let file = files.open_read(path)?;
        Ok(Arc::new(HostSource { path: path.to_owned(), file }) as Arc<dyn ByteSource>)
    })?;
    Ok(Box::new(chain))
}

struct HostSource {
    path: PathBuf,
    file: Arc<dyn HostFile>,
}

impl ByteSource for HostSource {
    fn size(&self) -> io::Result<u64> {
        self.file.len()
    }

    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        read_exact(&*self.file, offset, buf).map_err(|e| {
            io::Error::new(e.kind(), format!("reading {} at {offset}: {e}", self.path.display()))
        })
    }
}

/// Fills `buf` from `offset` on.
pub fn read_exact(file: &dyn HostFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
    let mut done = 0;
    while done < buf.len() {
        match file.read_at(&mut buf[done..], offset + done as u64) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(n) => done += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(())
}
