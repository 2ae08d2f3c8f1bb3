//! Bounds how long a replica, or a server that shuts down, waits for the fabric. PostgreSQL repeats a
//! failed command at once, and runs one for each file. So all its commands share one budget, and a
//! file in `pg_wal` records how much of it they have spent since the last success.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, timeout};

/// A shutdown also pauses for up to four seconds between its attempts, and must take less than 15.
const MAX_WAIT: Duration = Duration::from_secs(8);
/// The budget is full again this long after the last wait.
const REFILL_DELAY: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Base backups leave out what is in `pg_wal`.
const RECORD: &str = "pg_wal/outrider-waited";

/// The budget is spent.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the agent or the fabric has made no progress for {} seconds, so PostgreSQL goes on, and tries \
     again later; check `outrider status`",
    MAX_WAIT.as_secs()
)]
pub struct WaitExceeded;

/// The time that one server may still wait.
#[derive(Debug)]
pub struct WaitBudget {
    record: PathBuf,
}

impl WaitBudget {
    /// That of the server with this data folder.
    #[must_use]
    pub fn of(folder: &Path) -> Self {
        Self { record: folder.join(RECORD) }
    }

    /// Runs `call` until the budget is spent. Time counts while `is_held_up`, and any other answer
    /// refills the budget.
    ///
    /// # Errors
    /// That of the call, or [`WaitExceeded`].
    pub async fn limit<T, E: From<WaitExceeded>>(
        &self,
        mut is_held_up: impl FnMut() -> bool,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let spent_before = self.spent().unwrap_or_default();
        if spent_before >= MAX_WAIT && is_held_up() {
            return Err(WaitExceeded.into());
        }

        let mut call = std::pin::pin!(call);
        let mut spent = spent_before;
        let result = loop {
            let began = Instant::now();
            if let Ok(result) = timeout(POLL_INTERVAL, &mut call).await {
                break result;
            }
            spent = if is_held_up() { spent + began.elapsed() } else { Duration::ZERO };
            if spent >= MAX_WAIT {
                break Err(WaitExceeded.into());
            }
        };

        // Without the record, each command still has a limit of its own.
        if result.is_ok() {
            let _ = std::fs::remove_file(&self.record);
        } else if spent > spent_before {
            let _ = std::fs::write(&self.record, spent.as_millis().to_string());
        }
        result
    }

    fn spent(&self) -> Option<Duration> {
        let age = self.record.metadata().ok()?.modified().ok()?.elapsed().ok()?;
        let spent_ms = std::fs::read_to_string(&self.record).ok()?.parse().ok()?;
        (age < REFILL_DELAY).then(|| Duration::from_millis(spent_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How long a call that succeeds after an hour is waited for, and whether it succeeds.
    async fn wait(budget: &WaitBudget, is_held_up: bool) -> (u64, bool) {
        let began = Instant::now();
        let call = async {
            tokio::time::sleep(Duration::from_secs(3600)).await;
            Ok::<(), WaitExceeded>(())
        };
        let result = budget.limit(|| is_held_up, call).await;
        (began.elapsed().as_secs(), result.is_ok())
    }

    #[tokio::test(start_paused = true)]
    async fn all_commands_of_a_server_share_one_budget_until_a_success_or_a_pause() {
        let folder = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(folder.path().join("pg_wal")).expect("created");
        let budget = WaitBudget::of(folder.path());

        assert_eq!(wait(&budget, true).await, (8, false));
        assert_eq!(wait(&budget, true).await, (0, false));
        assert_eq!(wait(&budget, false).await, (3600, true));
        assert_eq!(wait(&budget, true).await, (8, false));

        let record = std::fs::File::options().write(true).open(&budget.record).expect("a record");
        record.set_modified(std::time::SystemTime::now() - REFILL_DELAY).expect("dated");
        assert_eq!(wait(&budget, true).await, (8, false));
    }
}
