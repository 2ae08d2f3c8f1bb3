//! A store with retries: a job pauses while storage is unavailable, and continues afterwards.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outrider_hypervisor::lease::Lease;
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::frame::{Presence, Space};
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_repository::{BackendError, BarrierError, ReadBackend, WriteBackend};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::{ChunkStore, NamedList};

/// First and longest pause.
const MIN_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// How long a backup waits for a storage node that may have a page: long enough for a restart.
const NODE_RESTART_TIMEOUT: Duration = Duration::from_secs(20);
/// After a node did not come back, it is not waited for again until no read has needed it for this
/// long.
const NODE_DOWN_COOLDOWN: Duration = Duration::from_secs(300);
/// An attempt waits at least this part of the time for which it has run, as a divisor. Its failure
/// could cost all of that time again.
const ATTEMPT_AGE_DIVISOR: u32 = 12;

/// Retries requests that fail with [`BackendError::Unavailable`] or [`BackendError::Full`], until they
/// succeed or have failed for `timeout`. A read also waits that long for a node that may have a chunk
/// which the others lack.
pub struct RetryingStore {
    inner: Arc<dyn ChunkStore>,
    timeout: Duration,
    lease: Lease,
    began: Instant,
    /// How long a read waits for a node that may have a chunk. `None`: as long as any request.
    restart: Option<Duration>,
    /// Until this time, a node that does not answer counts as gone.
    gone_until: Mutex<Option<Instant>>,
}

impl RetryingStore {
    /// Wraps a store. The reasons for waiting are reported through the lease.
    #[must_use]
    pub fn new(inner: Arc<dyn ChunkStore>, timeout: Duration, lease: Lease) -> Self {
        Self {
            inner,
            timeout,
            lease,
            began: Instant::now(),
            restart: None,
            gone_until: Mutex::default(),
        }
    }

    /// Waits only briefly for a single node, because a backup can read its source instead.
    #[must_use]
    pub fn for_backup(self) -> Self {
        Self { restart: Some(NODE_RESTART_TIMEOUT), ..self }
    }

    fn current_timeout(&self) -> Duration {
        self.timeout.max(self.began.elapsed() / ATTEMPT_AGE_DIVISOR)
    }

    fn node_timeout(&self) -> Duration {
        self.restart.unwrap_or_else(|| self.current_timeout())
    }

    fn gone_until(&self) -> MutexGuard<'_, Option<Instant>> {
        self.gone_until.lock()
    }

    async fn again<T, F, Fut>(&self, call: F) -> Result<T, BackendError>
    where
        F: Fn() -> Fut,
        Fut: Future<Output = Result<T, BackendError>>,
    {
        // The first call may have worked for longer than the timeout before it failed.
        let mut deadline = None;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, Backoff::any_seed());
        let mut waited = false;
        loop {
            let failure = match call().await {
                Err(failure @ (BackendError::Unavailable { .. } | BackendError::Full { .. })) => {
                    failure
                }
                done => {
                    if waited {
                        self.lease.report_wait("");
                    }
                    return done;
                }
            };
            let pause = backoff.next_wait();
            let now = Instant::now();
            if now + pause >= *deadline.get_or_insert(now + self.current_timeout()) {
                return Err(failure);
            }
            tracing::warn!(error = %failure, ?pause, "waiting for storage");
            waited = true;
            self.lease.report_wait(&format!("{failure}; {}", remedy(&failure)));
            tokio::time::sleep(pause).await;
        }
    }

    /// Like [`Self::again`], and waits for a node that may have a chunk.
    async fn fetch<Fut>(&self, get: impl Fn() -> Fut) -> Result<Vec<Record>, BackendError>
    where
        Fut: Future<Output = Result<Vec<Record>, BackendError>>,
    {
        let mut deadline = None;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, Backoff::any_seed());
        loop {
            let (id, reason) = match self.again(&get).await {
                Err(BackendError::Unsure { id, reason }) => (id, reason),
                done => {
                    if deadline.is_some() {
                        self.lease.report_wait("");
                    }
                    return done;
                }
            };

            let now = Instant::now();
            let is_gone = self.gone_until().is_some_and(|until| now < until);
            if is_gone || now >= *deadline.get_or_insert(now + self.node_timeout()) {
                *self.gone_until() = Some(now + NODE_DOWN_COOLDOWN);
                self.lease.report_wait("");
                let failure = BackendError::Unsure { id, reason };
                tracing::warn!(error = %failure, "a storage node did not come back");
                return Err(failure);
            }

            // Many reads wait at once, so the job's reason names no chunk.
            self.lease.report_wait(&format!("a storage node does not answer: {reason}"));
            tokio::time::sleep(backoff.next_wait()).await;
        }
    }
}

fn remedy(failure: &BackendError) -> &'static str {
    match failure {
        BackendError::Full { .. } => {
            "give that node more disk space or a larger `quota`, or delete recovery points; the job then continues by itself"
        }
        _ => "start the storage nodes that are down",
    }
}

#[async_trait]
impl ReadBackend for RetryingStore {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        self.again(|| self.inner.have(ids)).await
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.fetch(|| self.inner.get(ids)).await
    }

    async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.fetch(|| self.inner.get_unverified(ids)).await
    }

    async fn read_ahead(&self, ids: &[ChunkId]) {
        self.inner.read_ahead(ids).await;
    }
}

#[async_trait]
impl WriteBackend for RetryingStore {
    async fn unreadable(&self, ids: &[ChunkId]) -> Result<HashSet<ChunkId>, BackendError> {
        self.again(|| self.inner.unreadable(ids)).await
    }

    async fn put(&self, record: Record) -> Result<(), BackendError> {
        self.again(|| self.inner.put(record.clone())).await
    }

    async fn barrier(&self) -> Result<(), BarrierError> {
        let lost = self
            .again(|| async {
                match self.inner.barrier().await {
                    Ok(()) => Ok(Vec::new()),
                    // An empty list of lost ids is invalid, and never counts as a successful
                    // barrier.
                    Err(BarrierError::Lost { ids }) if ids.is_empty() => {
                        Err(BackendError::Unavailable {
                            reason: "a barrier was not confirmed".to_owned(),
                        })
                    }
                    Err(BarrierError::Lost { ids }) => Ok(ids),
                    Err(BarrierError::Store(e)) => Err(e),
                }
            })
            .await?;
        if lost.is_empty() { Ok(()) } else { Err(BarrierError::Lost { ids: lost }) }
    }
}

#[async_trait]
impl ChunkStore for RetryingStore {
    async fn fingerprints(&self, ids: &[ChunkId]) -> HashMap<ChunkId, Bytes> {
        self.inner.fingerprints(ids).await
    }

    fn claims(&self) -> Vec<rpc::WindowClaim> {
        self.inner.claims()
    }

    fn drop_claims(&self, pgs: &[PgId]) {
        self.inner.drop_claims(pgs);
    }

    fn stored_bytes(&self) -> u64 {
        self.inner.stored_bytes()
    }

    fn pg_of(&self, id: &ChunkId) -> Option<PgId> {
        self.inner.pg_of(id)
    }

    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Vec<Bytes>, BackendError> {
        self.again(|| self.inner.put_named(space, key.clone(), fence, record.clone())).await
    }

    async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<NamedList, BackendError> {
        self.again(|| self.inner.list_named(space, prefix)).await
    }
}

#[cfg(test)]
mod tests {
    use outrider_process::runtime::clock::SystemClock;
    use outrider_proto::ids::{JobId, LeaseEpoch};

    use super::*;
    use crate::fakes::MemoryStore;

    #[tokio::test]
    async fn a_replica_that_restarts_is_waited_for_and_one_that_is_gone_only_once() {
        let (clock, hour) = (Arc::new(SystemClock::new()), Duration::from_secs(3600));
        let lease = Lease::granted(JobId::random(), LeaseEpoch(1), hour, false, clock);
        let inner = Arc::new(MemoryStore::new());
        let mut store = RetryingStore::new(inner.clone(), hour, lease);
        let id = ChunkId([7; 32]);
        let unsure = |result| matches!(result, Err(BackendError::Unsure { .. }));
        let missing =
            |result| matches!(result, Err(BackendError::Missing { id: found }) if found == id);

        assert_eq!(store.node_timeout(), hour, "a restore waits for the whole timeout");
        inner.restart_a_replica(3);
        assert!(missing(store.get(&[id]).await), "the replica is back and has no copy either");

        inner.restart_a_replica(usize::MAX);
        store.restart = Some(Duration::ZERO);
        assert!(unsure(store.get(&[id]).await), "the wait is over, and proves no loss");
        // This would take an hour if the client waited for the missing node again.
        store.restart = Some(hour);
        assert!(unsure(store.get(&[id]).await), "it is known to be gone");
    }
}
