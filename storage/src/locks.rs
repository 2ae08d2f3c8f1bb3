//! Locks of recovery points. Each storage node enforces them by itself.
//!
//! A lock expires after a certain running time of this node, counted from when the node received
//! the lock. Changes of the wall clock and downtime do not shorten it, and no coordinator can
//! remove it. The leading coordinator reads the locks back, so they survive the loss of its state.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use outrider_process::io::fs::{self, FsError};
use outrider_process::runtime::blocking;
use outrider_process::runtime::clock::Clock;
use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::error::OpenError;

/// File in the data folder.
const FILE: &str = "point-locks";
/// Interval at which the running time is saved. A crash extends locks by at most this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// A lock with its remaining time, as coordinators and storage nodes exchange it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewLock {
    /// The point.
    pub point: PointId,
    /// Expiry time by the coordinator's clock, which identifies the lock.
    pub until_unix_ms: u64,
    /// Remaining time of the lock.
    pub duration_ms: u64,
}

impl From<NewLock> for rpc::PointLock {
    fn from(NewLock { point, until_unix_ms, duration_ms }: NewLock) -> Self {
        Self { point_id: point.to_string(), until_unix_ms, duration_ms }
    }
}

/// Content of the file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
struct LockFile {
    /// Total running time of this node, milliseconds.
    ran_ms: u64,
    revision: u64,
    locks: BTreeMap<PointId, Lock>,
    /// The revision of the locks in memory. It is ahead of `revision` while they cannot be saved.
    #[serde(skip)]
    received: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Lock {
    until_unix_ms: u64,
    /// Expiry, as a running time of this node.
    ends_ms: u64,
}

impl Lock {
    /// `None` if the lock has expired at the running time `ran_ms`.
    fn remaining(self, point: PointId, ran_ms: u64) -> Option<NewLock> {
        let duration_ms = self.ends_ms.checked_sub(ran_ms).filter(|left| *left > 0)?;
        Some(NewLock { point, until_unix_ms: self.until_unix_ms, duration_ms })
    }
}

/// The locks of a storage node.
pub struct PointLocks {
    path: PathBuf,
    clock: Arc<dyn Clock>,
    started: Duration,
    /// In this value, `ran_ms` is the running time before the current start.
    state: Mutex<LockFile>,
    /// Held from a change until it is saved. Readers of `state` do not wait for the disk.
    saving: Mutex<()>,
}

impl PointLocks {
    /// Loads the locks from a data folder.
    ///
    /// # Errors
    /// [`OpenError`]. A damaged file is never treated as an empty one.
    pub fn open(data_dir: &Path, clock: Arc<dyn Clock>) -> Result<Self, OpenError> {
        let path = data_dir.join(FILE);
        let damaged = |found| OpenError::State {
            path: path.clone(),
            found,
            expected: "the locks of recovery points",
            without: "the node then enforces only the locks that the coordinators send it",
        };
        let kept = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes).ok_or_else(|| damaged(format!("{} bytes", bytes.len())))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => LockFile::default(),
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {
                return Err(FsError::io("read", &path)(error).into());
            }
            Err(error) => return Err(damaged(format!("bytes that cannot be read: {error}"))),
        };
        let started = clock.monotonic();
        Ok(Self { path, clock, started, state: Mutex::new(kept), saving: Mutex::default() })
    }

    /// Adds locks. A known lock does not change, but a later expiry time extends it. The locks are
    /// durable when this returns. Blocks.
    ///
    /// # Errors
    /// [`FsError`]: the locks are in force, but not durable until a later attempt to save them succeeds.
    pub fn take(&self, revision: u64, locks: &[NewLock]) -> Result<(), FsError> {
        let _saving = self.saving.lock();
        let mut state = self.lock();
        let now = self.ran(&state);
        for new in locks {
            let ends_ms = now.saturating_add(new.duration_ms);
            let fresh = Lock { until_unix_ms: new.until_unix_ms, ends_ms };
            let lock = state.locks.entry(new.point).or_insert(fresh);
            // After the clock was set back, a new lock may have an earlier date than one that has ended.
            let follows = lock.ends_ms <= now && lock.until_unix_ms != new.until_unix_ms;
            if follows || lock.until_unix_ms < new.until_unix_ms {
                *lock = Lock { ends_ms: lock.ends_ms.max(ends_ms), ..fresh };
            }
        }
        state.received = revision;
        self.save(&mut state)
    }

    /// The revision of the last locks that were saved.
    #[must_use]
    pub fn revision(&self) -> u64 {
        self.lock().revision
    }

    /// Resets the revision for a new leader. A recovered coordinator uses the same numbers again.
    pub fn reset_revision(&self) {
        let mut state = self.lock();
        (state.revision, state.received) = (0, 0);
    }

    /// The lock of a point; `None` if the point is not locked.
    #[must_use]
    pub fn get(&self, point: &PointId) -> Option<NewLock> {
        let state = self.lock();
        state.locks.get(point)?.remaining(*point, self.ran(&state))
    }

    /// All locks that have not expired.
    #[must_use]
    pub fn list(&self) -> Vec<NewLock> {
        let state = self.lock();
        let now = self.ran(&state);
        state.locks.iter().filter_map(|(point, lock)| lock.remaining(*point, now)).collect()
    }

    /// Remaining time of a point's lock; `None` if the point is not locked.
    #[must_use]
    pub fn left(&self, point: &PointId) -> Option<Duration> {
        self.get(point).map(|lock| Duration::from_millis(lock.duration_ms))
    }

    /// Saves the running time regularly until cancelled.
    pub async fn count(self: Arc<Self>, token: CancellationToken) {
        loop {
            let stop = tokio::select! {
                () = tokio::time::sleep(SAVE_INTERVAL) => false,
                () = token.cancelled() => true,
            };
            let this = Arc::clone(&self);
            let kept = blocking::spawn(move || this.keep()).await;
            if let Ok(Err(error)) = kept {
                tracing::warn!(%error, "cannot save the running time: locks of recovery points last longer");
            }
            if stop {
                return;
            }
        }
    }

    fn keep(&self) -> Result<(), FsError> {
        let _saving = self.saving.lock();
        let mut state = self.lock();
        let now = self.ran(&state);
        // The file may be that of a disk that was mounted over an empty data folder.
        if state.locks.is_empty() && state.revision == state.received {
            return Ok(());
        }
        state.locks.retain(|_, lock| lock.ends_ms > now);
        self.save(&mut state)
    }

    fn ran(&self, state: &LockFile) -> u64 {
        let since = self.clock.monotonic().saturating_sub(self.started);
        state.ran_ms.saturating_add(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
    }

    fn save(&self, state: &mut MutexGuard<'_, LockFile>) -> Result<(), FsError> {
        let now =
            LockFile { ran_ms: self.ran(state), locks: state.locks.clone(), ..LockFile::default() };
        let mut bytes = postcard::to_vec(&now).expect("numbers always encode");
        let sum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        MutexGuard::unlocked(state, || fs::write_atomic(&self.path, &bytes))?;
        state.revision = state.received;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, LockFile> {
        self.state.lock()
    }
}

fn decode(bytes: &[u8]) -> Option<LockFile> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    (crc32c::crc32c(body) == u32::from_le_bytes(*sum)).then(|| postcard::from_bytes(body).ok())?
}

#[cfg(test)]
mod tests {
    use outrider_process::runtime::clock::ManualClock;
    use outrider_proto::time::HOUR;

    use super::*;

    fn open(dir: &Path, clock: &Arc<ManualClock>) -> PointLocks {
        PointLocks::open(dir, Arc::clone(clock) as Arc<dyn Clock>).expect("opens")
    }

    fn lock(point: PointId, until_unix_ms: u64, lasts: Duration) -> NewLock {
        let duration_ms = u64::try_from(lasts.as_millis()).expect("small");
        NewLock { point, until_unix_ms, duration_ms }
    }

    #[test]
    fn neither_a_clock_nor_time_switched_off_shortens_a_lock() {
        let dir = tempfile::tempdir().expect("a folder");
        let clock = Arc::new(ManualClock::at(1_000));
        let point = PointId::random();
        let locks = open(dir.path(), &clock);
        locks.take(1, &[lock(point, 10, 10 * HOUR)]).expect("kept");
        clock.set_unix_millis(u64::MAX / 2);
        assert_eq!(locks.left(&point), Some(10 * HOUR), "the wall clock jumped");
        clock.advance(4 * HOUR);
        // The same lock is sent again at each connection. It must neither restart nor end earlier.
        locks.take(1, &[lock(point, 10, 10 * HOUR)]).expect("kept");
        assert_eq!(locks.left(&point), Some(6 * HOUR));
        locks.keep().expect("kept");
        drop(locks);
        clock.advance(1000 * HOUR);
        let locks = open(dir.path(), &clock);
        assert_eq!(locks.left(&point), Some(6 * HOUR), "it was switched off meanwhile");
        locks.take(2, &[lock(point, 5, HOUR)]).expect("kept");
        assert_eq!(locks.left(&point), Some(6 * HOUR), "an earlier end changes nothing");
        locks.take(3, &[lock(point, 20, 8 * HOUR)]).expect("kept");
        assert_eq!((locks.left(&point), locks.revision()), (Some(8 * HOUR), 3));
        clock.advance(HOUR);
        assert_eq!(locks.list(), [lock(point, 20, 7 * HOUR)], "it reports the remaining time");
        clock.advance(7 * HOUR);
        assert_eq!((locks.left(&point), locks.list()), (None, Vec::new()));
        locks.take(3, &[lock(point, 20, HOUR)]).expect("kept");
        assert_eq!(locks.left(&point), None, "a lock does not begin again");
        locks.take(4, &[lock(point, 5, HOUR)]).expect("kept");
        assert_eq!(locks.left(&point), Some(HOUR), "a new lock, dated by a clock that is behind");
    }

    #[test]
    fn locks_that_could_not_be_saved_are_enforced_and_confirmed_later() {
        let dir = tempfile::tempdir().expect("a folder");
        let (folder, point) = (dir.path().join("later"), PointId::random());
        let locks = open(&folder, &Arc::new(ManualClock::at(1_000)));
        locks.take(4, &[lock(point, 10, HOUR)]).expect_err("the folder is missing");
        assert_eq!((locks.left(&point), locks.revision()), (Some(HOUR), 0));
        std::fs::create_dir(&folder).expect("created");
        locks.keep().expect("kept");
        assert_eq!(locks.revision(), 4);
    }

    #[test]
    fn damaged_locks_are_not_taken_for_none() {
        let dir = tempfile::tempdir().expect("a folder");
        let clock = Arc::new(ManualClock::at(1_000));
        let locks = open(dir.path(), &clock);
        locks.take(1, &[lock(PointId::random(), 10, HOUR)]).expect("kept");
        let path = dir.path().join(FILE);
        let mut bytes = std::fs::read(&path).expect("read");
        bytes[3] ^= 1;
        std::fs::write(&path, bytes).expect("written");
        let refused = PointLocks::open(dir.path(), clock).err().expect("refused");
        assert!(refused.to_string().contains("point-locks"), "{refused}");
    }
}
