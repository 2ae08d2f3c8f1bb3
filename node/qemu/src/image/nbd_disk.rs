//! A frozen disk of a checkpoint, read through QEMU's NBD export. Concurrent reads use separate
//! connections. Their number is limited by the configuration, because the guest's own requests wait
//! behind them.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use outrider_disk::{DiskError, DiskInfo, DiskKind, RangeSet, ReadDisk};
use outrider_export::nbd::{self, NbdClient};
use outrider_hypervisor::FrozenSource;
use outrider_hypervisor::config::QemuConfig;
use outrider_process::runtime::rate::RateLimiter;
use outrider_proto::ids::DiskId;
use parking_lot::{Condvar, Mutex};

/// Number of bytes that one query for extents covers.
const STATUS_SPAN: u64 = 1 << 30;

/// The facts about an export before it is opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExportInfo {
    /// The NBD server.
    pub socket: PathBuf,
    /// The export name.
    pub name: String,
    /// The id of the disk in recovery points.
    pub disk: DiskId,
    /// Size in bytes.
    pub size: u64,
    /// The image, with an extension that shows its format.
    pub file: PathBuf,
    /// Allocation unit in bytes.
    pub cluster: u32,
}

/// Limits for reading a VM's disks.
#[derive(Debug, Clone)]
pub struct ReadLimits {
    /// Concurrent reads of one disk.
    pub depth: usize,
    /// The rate limit, shared by all disks of a VM.
    pub(crate) rate: Option<Arc<RateLimiter>>,
}

impl ReadLimits {
    /// The configured limits, with a rate of their own.
    #[must_use]
    pub fn of(config: &QemuConfig) -> Self {
        let rate =
            config.max_read_rate.map(|rate| Arc::new(RateLimiter::new(rate.0, Duration::ZERO)));
        Self { depth: config.read_depth.max(1), rate }
    }
}

/// Bytes whose wait is over but that have not been read yet.
#[derive(Debug, Default)]
struct PrepaidBytes(AtomicU64);

impl PrepaidBytes {
    /// Uses up to `wanted` of these bytes; returns how many.
    fn spend(&self, wanted: u64) -> u64 {
        let left = |paid: u64| Some(paid.saturating_sub(wanted));
        let before = self.0.try_update(Ordering::AcqRel, Ordering::Acquire, left);
        before.unwrap_or_else(|paid| paid).min(wanted)
    }
}

/// An open export.
pub struct NbdDisk {
    export: ExportInfo,
    info: DiskInfo,
    pace: ReadLimits,
    pool: Mutex<Connections>,
    returned: Condvar,
    paid: PrepaidBytes,
    /// Called when a read has failed.
    unreadable: Box<dyn Fn() + Send + Sync>,
}

struct Connections {
    idle: Vec<NbdClient>,
    /// Number of connections that may still be opened.
    unopened: usize,
}

impl NbdDisk {
    /// Opens the first connection.
    ///
    /// # Errors
    /// [`DiskError`].
    pub fn open(
        export: ExportInfo,
        pace: ReadLimits,
        unreadable: Box<dyn Fn() + Send + Sync>,
    ) -> Result<Self, DiskError> {
        let first = NbdClient::connect(&export.socket, &export.name, Some(nbd::ALLOCATION))
            .map_err(|e| failed(&export.file, "open", e))?;
        if first.size() != export.size {
            return Err(failed(
                &export.file,
                "open",
                io::Error::other(format!(
                    "QEMU exports {} bytes of a disk of {}",
                    first.size(),
                    export.size
                )),
            ));
        }
        let info = DiskInfo {
            block_size: export.cluster,
            kind: DiskKind::Dynamic,
            disk_id: export.disk.0,
            ..DiskInfo::raw(export.size)
        };
        let unopened = pace.depth.saturating_sub(1);
        let pool = Mutex::new(Connections { idle: vec![first], unopened });
        let (returned, paid) = (Condvar::new(), PrepaidBytes::default());
        Ok(Self { export, info, pace, pool, returned, paid, unreadable })
    }

    /// Runs an operation on a connection of its own. A connection that failed is not used again.
    fn with<T>(
        &self,
        op: &'static str,
        work: impl FnOnce(&mut NbdClient) -> io::Result<T>,
    ) -> Result<T, DiskError> {
        let mut connection = self.connection().map_err(|e| failed(&self.export.file, op, e))?;
        let result = work(&mut connection);
        let mut pool = self.pool.lock();
        match &result {
            Ok(_) => pool.idle.push(connection),
            Err(_) => pool.unopened += 1,
        }
        drop(pool);
        self.returned.notify_one();
        if result.is_err() {
            (self.unreadable)();
        }
        result.map_err(|e| failed(&self.export.file, op, explained(e)))
    }

    fn connection(&self) -> io::Result<NbdClient> {
        let mut pool = self.pool.lock();
        loop {
            if let Some(idle) = pool.idle.pop() {
                return Ok(idle);
            }
            if pool.unopened > 0 {
                pool.unopened -= 1;
                drop(pool);
                let opened = NbdClient::connect(
                    &self.export.socket,
                    &self.export.name,
                    Some(nbd::ALLOCATION),
                );
                if opened.is_err() {
                    self.pool.lock().unopened += 1;
                    self.returned.notify_one();
                }
                return opened;
            }
            self.returned.wait(&mut pool);
        }
    }
}

impl ReadDisk for NbdDisk {
    fn info(&self) -> &DiskInfo {
        &self.info
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let len = buf.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > self.info.size) {
            let (path, size) = (self.export.file.clone(), self.info.size);
            return Err(DiskError::OutOfBounds { path, offset, len, size });
        }
        if let Some(rate) = &self.pace.rate {
            let unpaid = len - self.paid.spend(len);
            std::thread::sleep(rate.reserve(unpaid).start);
        }
        self.with("read", |nbd| nbd.read(offset, buf))
    }

    fn wait_before(&self, bytes: u64) -> Duration {
        let Some(rate) = &self.pace.rate else { return Duration::ZERO };
        self.paid.0.fetch_add(bytes, Ordering::AcqRel);
        rate.reserve(bytes).start
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.with("ask for the allocation of", |nbd| extents(nbd, |flags| flags & nbd::ZERO == 0))
    }
}

impl FrozenSource for NbdDisk {
    fn files(&self) -> Vec<PathBuf> {
        vec![self.export.file.clone()]
    }
}

/// The ranges of an export with the requested flags.
///
/// # Errors
/// The connection fails.
pub fn extents(nbd: &mut NbdClient, wanted: impl Fn(u32) -> bool) -> io::Result<RangeSet> {
    let size = nbd.size();
    let mut found = RangeSet::new();
    let mut offset = 0;
    while offset < size {
        for (len, flags) in nbd.block_status(offset, STATUS_SPAN.min(size - offset))? {
            let len = len.min(size - offset);
            if wanted(flags) && len > 0 {
                found.insert(offset, len);
            }
            offset += len;
        }
    }
    Ok(found)
}

/// Explains the error of a closed connection, whose own text does not name the cause.
fn explained(e: io::Error) -> io::Error {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionRefused, ConnectionReset, NotFound, UnexpectedEof,
    };
    match e.kind() {
        BrokenPipe | ConnectionAborted | ConnectionRefused | ConnectionReset | NotFound
        | UnexpectedEof => io::Error::new(
            e.kind(),
            format!(
                "its QEMU closed the export: the VM ended, or the checkpoint was removed ({e})"
            ),
        ),
        _ => e,
    }
}

fn failed(path: &Path, op: &'static str, source: io::Error) -> DiskError {
    DiskError::Io { path: path.to_owned(), op, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_waited_for_is_not_waited_for_again() {
        let paid = PrepaidBytes(AtomicU64::new(100));
        assert_eq!((paid.spend(60), paid.spend(60), paid.spend(60)), (60, 40, 0));
    }
}
