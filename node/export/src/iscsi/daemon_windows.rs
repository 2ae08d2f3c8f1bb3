//! The daemon serves NBD exports on Unix sockets, which Windows lacks.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio::process::Command;

/// Never exists on Windows.
pub enum DaemonHandle {}

impl DaemonHandle {
    /// Refuses to start a daemon.
    ///
    /// # Errors
    /// Always.
    pub async fn attach(_dir: &Path, _address: SocketAddr, _daemon: Command) -> io::Result<Self> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// The file with the CHAP secret.
    #[must_use]
    pub fn secret_file(&self) -> &Path {
        match *self {}
    }

    /// Ends the daemon.
    pub async fn stop(self) -> bool {
        match self {}
    }
}

/// Refuses to run.
///
/// # Errors
/// Always.
pub async fn run(
    _dir: &Path,
    _id: uuid::Uuid,
    _address: SocketAddr,
    _disks: Vec<(PathBuf, u32)>,
) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
