//! An NBD export as a disk of an iSCSI target.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

use outrider_disk::DiskError;
use parking_lot::Mutex;

use super::LogicalUnit;
use crate::nbd::NbdClient;

/// Connections to the export, each of which carries one request at a time.
const CONNECTIONS: usize = 4;

/// The default export of a Unix socket. Requests have no timeout: the server may be waiting for its
/// own backing export, and a guest survives a slow disk better than an I/O error.
pub(super) struct NbdUnit {
    socket: PathBuf,
    size: u64,
    sector: u32,
    connections: Vec<Mutex<NbdClient>>,
    /// The connection to queue for when all are in use.
    next: AtomicUsize,
}

impl NbdUnit {
    /// Connects to the export, whose sectors have `sector` bytes. Blocks.
    pub(super) fn connect(socket: &Path, sector: u32) -> io::Result<Self> {
        let clients = (0..CONNECTIONS).map(|_| connect(socket)).collect::<io::Result<Vec<_>>>()?;
        Ok(Self {
            socket: socket.to_owned(),
            size: clients[0].size(),
            sector,
            connections: clients.into_iter().map(Mutex::new).collect(),
            next: AtomicUsize::new(0),
        })
    }

    fn request(
        &self,
        op: &'static str,
        request: impl FnOnce(&mut NbdClient) -> io::Result<()>,
    ) -> Result<(), DiskError> {
        let queue =
            || self.connections[self.next.fetch_add(1, Ordering::Relaxed) % CONNECTIONS].lock();
        let mut client = self.connections.iter().find_map(Mutex::try_lock).unwrap_or_else(queue);
        request(&mut client).map_err(|source| {
            // The server may have been restarted, or the reply was read only in part.
            if let Ok(fresh) = connect(&self.socket) {
                *client = fresh;
            }
            DiskError::Io { path: self.socket.clone(), op, source }
        })
    }
}

impl LogicalUnit for NbdUnit {
    fn size(&self) -> u64 {
        self.size
    }

    fn sectors(&self) -> (u32, u32) {
        (self.sector, self.sector.max(4096))
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        self.request("read", |client| client.read(offset, buf))
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.request("write", |client| client.write(offset, bytes).and_then(|()| client.flush()))
    }
}

fn connect(socket: &Path) -> io::Result<NbdClient> {
    NbdClient::connect(socket, "", None)?.without_timeout()
}
