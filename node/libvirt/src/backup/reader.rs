//! A disk of a checkpoint, open for reading. Every answer is followed by a check that the checkpoint
//! is still intact, so a job never gets data from after it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_export::nbd::NbdClient;
use outrider_hypervisor::FrozenSource;
use outrider_qemu::disk_id;
use outrider_qemu::image::nbd_disk::{ExportInfo, NbdDisk};
use outrider_qemu::image::writer::QemuNbd;
use tokio::runtime::Handle;

use super::checkpoint::OpenCheckpoint;
use crate::Host;

pub(super) struct CheckpointDisk {
    disk: NbdDisk,
    host: Arc<Host>,
    open: Arc<OpenCheckpoint>,
    runtime: Handle,
    path: PathBuf,
    /// Serves the image of a domain that is off, until its last client has left.
    _server: Option<(QemuNbd, NbdClient)>,
}

impl CheckpointDisk {
    /// Blocks.
    pub(super) fn open(
        host: Arc<Host>,
        runtime: Handle,
        open: Arc<OpenCheckpoint>,
        index: usize,
    ) -> Result<Self, DiskError> {
        let chain = &open.chains[index];
        let (top, path) = (&chain.top, PathBuf::from(&chain.top.path));
        let (socket, name, server) = match &open.job {
            Some(job) => (job.socket.clone(), chain.disk.target.clone(), None),
            None => {
                let served = top.source().serve_shared(open.limits.depth, &[]);
                let served = served.map_err(|source| DiskError::Io {
                    path: path.clone(),
                    op: "open",
                    source,
                })?;
                (served.0.socket(), String::new(), Some(served))
            }
        };
        let extension = if top.format == "raw" { "raw" } else { "qcow2" };
        let export = ExportInfo {
            socket,
            name,
            disk: disk_id(open.vm, &chain.disk.slot),
            size: top.size(),
            file: Path::new(path.file_name().unwrap_or("disk".as_ref())).with_extension(extension),
            cluster: top.cluster_size().unwrap_or(1 << 20),
        };
        let disk = NbdDisk::open(export, open.limits.clone(), Box::new(|| {}))?;
        Ok(Self { disk, host, open, runtime, path, _server: server })
    }

    fn checked<T>(&self, result: Result<T, DiskError>) -> Result<T, DiskError> {
        let source = match self.runtime.block_on(self.host.is_intact(&self.open)) {
            Ok(true) => return result,
            Ok(false) => io::Error::other("the checkpoint has ended"),
            Err(error) => io::Error::other(error),
        };
        Err(DiskError::Io { path: self.path.clone(), op: "read", source })
    }
}

impl ReadDisk for CheckpointDisk {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.checked(self.disk.read_at(offset, buf))
    }

    fn wait_before(&self, bytes: u64) -> Duration {
        self.disk.wait_before(bytes)
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.checked(self.disk.allocated())
    }
}

impl FrozenSource for CheckpointDisk {
    fn files(&self) -> Vec<PathBuf> {
        self.disk.files()
    }
}
