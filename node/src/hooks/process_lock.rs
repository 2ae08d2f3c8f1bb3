//! On Unix, a hook outlives an agent that is killed. The next agent has to wait for it: a database
//! must not be started while it is still being stopped. So a hook's standard input is an empty, locked
//! file. On Windows, its job object ends a hook with the agent.

use std::fs::{File, TryLockError};
use std::path::PathBuf;
use std::process::Stdio;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A lock that lasts until it is dropped, or after a crash until the hook has ended.
pub(super) struct ProcessLock {
    path: PathBuf,
    /// `None`: the hook runs without a lock.
    file: Option<File>,
}

impl ProcessLock {
    /// Waits for the hook of an earlier agent. After `timeout`, only a daemon that it has started can
    /// still have the lock.
    pub(super) async fn acquire(path: PathBuf, timeout: Duration) -> Self {
        let file =
            cfg!(unix).then(|| File::create(&path).and_then(|_| File::open(&path)).ok()).flatten();
        if let Some(file) = &file {
            let locked = async {
                while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            if tokio::time::timeout(timeout, locked).await.is_err() {
                tracing::warn!(lock = %path.display(), "a process of an earlier hook is still running");
            }
        }
        Self { path, file }
    }

    pub(super) fn input(&self) -> Stdio {
        let shared = self.file.as_ref().and_then(|file| file.try_clone().ok());
        shared.map_or_else(Stdio::null, Stdio::from)
    }
}

impl Drop for ProcessLock {
    fn drop(&mut self) {
        // Processes that the hook left running keep their lock, on a file without a name.
        let _ = std::fs::remove_file(&self.path);
    }
}
