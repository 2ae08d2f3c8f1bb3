//! Reads that outlast an outage of storage nodes.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use outrider_proto::record::Record;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::backend::{BackendError, ReadBackend};

const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Many reads wait at a time, and an outage is announced only once in this interval.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(60);

/// Repeats each read that gets no answer, until it has failed for `timeout`.
pub(crate) struct WaitingBackend {
    inner: Arc<dyn ReadBackend>,
    timeout: Duration,
    announce: fn(&BackendError),
    announced_at: Mutex<Option<Instant>>,
}

impl WaitingBackend {
    pub(crate) fn new(
        inner: Arc<dyn ReadBackend>,
        timeout: Duration,
        announce: fn(&BackendError),
    ) -> Self {
        Self { inner, timeout, announce, announced_at: Mutex::default() }
    }

    async fn outlast<T, Call>(&self, call: impl Fn() -> Call) -> Result<T, BackendError>
    where
        Call: Future<Output = Result<T, BackendError>>,
    {
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, Backoff::any_seed());
        let mut first_failure = None;
        loop {
            let outage = match call().await {
                Err(error) if error.is_outage() => error,
                answer => return answer,
            };
            if first_failure.get_or_insert_with(Instant::now).elapsed() >= self.timeout {
                return Err(outage);
            }

            self.announce_if_due(&outage);
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }

    fn announce_if_due(&self, outage: &BackendError) {
        let mut announced_at = self.announced_at.lock();
        if announced_at.is_none_or(|at| at.elapsed() >= ANNOUNCE_INTERVAL) {
            *announced_at = Some(Instant::now());
            (self.announce)(outage);
        }
    }
}

#[async_trait]
impl ReadBackend for WaitingBackend {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        self.outlast(|| self.inner.have(ids)).await
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.outlast(|| self.inner.get(ids)).await
    }

    async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.outlast(|| self.inner.get_unverified(ids)).await
    }

    async fn read_ahead(&self, ids: &[ChunkId]) {
        self.inner.read_ahead(ids).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails with these errors, the last one first, and then returns no records.
    struct FailingBackend(Mutex<Vec<BackendError>>);

    #[async_trait]
    impl ReadBackend for FailingBackend {
        async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
            self.get(ids).await.map(|_| Vec::new())
        }

        async fn get(&self, _ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
            self.0.lock().pop().map_or(Ok(Vec::new()), Err)
        }
    }

    async fn read(errors: &[BackendError], timeout: Duration) -> Result<Vec<Record>, BackendError> {
        let failing = Arc::new(FailingBackend(Mutex::new(errors.to_vec())));
        WaitingBackend::new(failing, timeout, |_| {}).get(&[]).await
    }

    #[tokio::test]
    async fn a_read_waits_for_an_answer_and_a_timeout_is_not_a_loss() {
        let id = ChunkId([1; 32]);
        let outages = [
            BackendError::Unavailable { reason: String::new() },
            BackendError::Unsure { id, reason: String::new() },
        ];
        assert!(read(&outages, Duration::MAX).await.is_ok());
        assert!(read(&outages, Duration::ZERO).await.is_err_and(|error| !error.is_lost()));

        let lost = read(&[BackendError::Missing { id }], Duration::MAX).await;
        assert!(lost.is_err_and(|error| error.is_lost()));
    }
}
