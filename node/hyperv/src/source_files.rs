//! Reads the files of VMs through the host's sharing rules.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::block_file::ByteSource;
use outrider_disk::{DiskChain, DiskError};
use outrider_hypervisor::FrozenSource;
use outrider_wmi::files::{HostFile, HostFiles};

/// Opens a disk with its parents. Blocks.
pub(crate) fn open_chain(
    files: &Arc<dyn HostFiles>,
    leaf: &Path,
) -> Result<Box<dyn FrozenSource>, DiskError> {
    Ok(Box::new(DiskChain::open_with(leaf, &|path: &Path| open(&**files, path))?))
}

pub(crate) fn open(files: &dyn HostFiles, path: &Path) -> io::Result<Arc<dyn ByteSource>> {
    Ok(Arc::new(HostSource { path: path.to_owned(), file: files.open_read(path)? }))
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
fn read_exact(file: &dyn HostFile, offset: u64, buf: &mut [u8]) -> io::Result<()> {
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
