//! Windows has no `qemu-nbd`, so it cannot serve recovery points to NBD clients.

use std::io;
use std::path::{Path, PathBuf};

use outrider_files::PointDisk;

/// Never exists on Windows.
pub enum Gateway {}

impl Gateway {
    /// Refuses to serve the disks.
    ///
    /// # Errors
    /// Always.
    pub async fn start(_dir: &Path, _point: &str, _disks: Vec<PointDisk>) -> io::Result<Self> {
        Err(io::Error::other("this needs Linux; on Windows, `outrider export` writes the disks"))
    }

    /// The socket of each disk.
    #[must_use]
    pub fn sockets(&self) -> Vec<PathBuf> {
        match *self {}
    }

    /// Ends the gateway.
    pub async fn stop(self) {
        match self {}
    }
}
