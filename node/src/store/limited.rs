//! A store that keeps within the bandwidth limits of the host.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use outrider_hypervisor::lease::Lease;
use outrider_proto::frame::{Presence, Space};
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::record::{Kind, Record};
use outrider_proto::rpc;
use outrider_repository::{BackendError, BarrierError, ReadBackend, WriteBackend};

use super::{ChunkStore, NamedList};
use crate::bandwidth::{Bandwidth, LimitedLink};

/// Bytes of an id in a question to storage.
const ID_BYTES: usize = size_of::<ChunkId>();
/// Expected size of a record before the first one was fetched.
const INITIAL_RECORD_ESTIMATE: u64 = 64 << 10;

/// Lets the data of disks wait while the host's limit is reached. Everything else is counted, but
/// does not wait: a backup whose data is sent can always commit and release its checkpoint.
///
/// It belongs outside of [`RetryingStore`](super::RetryingStore), whose timeout must not expire
/// during a pause.
pub struct LimitedStore {
    inner: Arc<dyn ChunkStore>,
    bandwidth: Arc<Bandwidth>,
    /// The job's share of its group's limit.
    share: LimitedLink,
    lease: Lease,
    /// Whether the job is a restore. Others fetch only pages and manifests.
    restores: bool,
    /// Whether a VM is off until this backup ends. Its data is then only counted.
    is_urgent: bool,
    /// Average size of the last records fetched: their size is known only afterwards.
    record_size: AtomicU64,
}

impl LimitedStore {
    /// Wraps a store. A pause is reported through the lease.
    #[must_use]
    pub fn new(
        inner: Arc<dyn ChunkStore>,
        bandwidth: Arc<Bandwidth>,
        lease: Lease,
        restores: bool,
    ) -> Self {
        Self {
            inner,
            share: bandwidth.share_of(lease.job()),
            bandwidth,
            lease,
            restores,
            is_urgent: false,
            record_size: AtomicU64::new(INITIAL_RECORD_ESTIMATE),
        }
    }

    /// Exempts the last backup of a failover or failback from limits and pauses.
    #[must_use]
    pub fn with_urgency(self, is_urgent: bool) -> Self {
        Self { is_urgent, ..self }
    }

    /// Runs a request for this many records within the limit.
    async fn limited(
        &self,
        count: usize,
        get: impl Future<Output = Result<Vec<Record>, BackendError>>,
    ) -> Result<Vec<Record>, BackendError> {
        let link = &self.bandwidth.restores;
        if !self.restores {
            let records = get.await?;
            link.count(size(&records) as f64);
            return Ok(records);
        }
        let expected = self.record_size.load(Ordering::Relaxed) * count as u64;
        link.pass(expected, &self.lease).await;
        let records = get.await?;
        let found = size(&records);
        link.count(found as f64 - expected as f64);
        if let Some(average) = found.checked_div(records.len()) {
            self.record_size.store(average as u64, Ordering::Relaxed);
        }
        Ok(records)
    }
}

fn size<'a>(records: impl IntoIterator<Item = &'a Record>) -> usize {
    records.into_iter().map(|record| record.bytes().len()).sum()
}

#[async_trait]
impl ReadBackend for LimitedStore {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        self.bandwidth.backups.count((ids.len() * ID_BYTES) as f64);
        self.inner.have(ids).await
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.limited(ids.len(), self.inner.get(ids)).await
    }

    async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        self.limited(ids.len(), self.inner.get_unverified(ids)).await
    }

    async fn read_ahead(&self, ids: &[ChunkId]) {
        self.inner.read_ahead(ids).await;
    }
}

#[async_trait]
impl WriteBackend for LimitedStore {
    async fn unreadable(&self, ids: &[ChunkId]) -> Result<HashSet<ChunkId>, BackendError> {
        self.inner.unreadable(ids).await
    }

    async fn put(&self, record: Record) -> Result<(), BackendError> {
        let bytes = record.bytes().len() as u64;
        if record.header().kind == Kind::Data && !self.is_urgent {
            self.share.pass(bytes, &self.lease).await;
            self.bandwidth.backups.pass(bytes, &self.lease).await;
        } else {
            self.share.count(bytes as f64);
            self.bandwidth.backups.count(bytes as f64);
        }
        self.inner.put(record).await
    }

    async fn barrier(&self) -> Result<(), BarrierError> {
        self.inner.barrier().await
    }
}

#[async_trait]
impl ChunkStore for LimitedStore {
    async fn fingerprints(&self, ids: &[ChunkId]) -> HashMap<ChunkId, Bytes> {
        self.inner.fingerprints(ids).await
    }

    async fn resumed(&self) -> bool {
        !self.is_urgent && self.bandwidth.backups.resumed(&self.lease).await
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
        let bytes = record.bytes().len();
        let receipts = self.inner.put_named(space, key, fence, record).await?;
        // Every node that gave a receipt was sent a copy.
        self.bandwidth.backups.count((bytes * receipts.len()) as f64);
        Ok(receipts)
    }

    async fn list_named(&self, space: Space, prefix: &[u8]) -> Result<NamedList, BackendError> {
        let found = self.inner.list_named(space, prefix).await?;
        self.bandwidth.restores.count(size(found.records.iter().map(|named| &named.record)) as f64);
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use outrider_process::runtime::clock::ManualClock;
    use outrider_proto::ids::{JobId, LeaseEpoch};
    use outrider_proto::page::Links;
    use outrider_proto::time::HOUR;

    use super::*;
    use crate::fakes::{MemoryStore, sealer};
    use crate::metrics::NodeMetrics;

    const DEADLINE: Duration = Duration::from_secs(60);

    /// A host whose limits are paused on Thursdays, on a Thursday at 23:00.
    struct Host {
        clock: Arc<ManualClock>,
        memory: MemoryStore,
        bandwidth: Arc<Bandwidth>,
        metrics: NodeMetrics,
    }

    impl Host {
        fn new(config: &str) -> Self {
            let path = std::path::Path::new("node.toml");
            let config = outrider_process::config::parse(path, config, |_| None).expect("valid");
            let thursday: jiff::Timestamp = "2026-01-01T23:00:00Z".parse().expect("a time");
            let ms = u64::try_from(thursday.as_millisecond()).expect("after 1970");
            let (clock, metrics) = (Arc::new(ManualClock::at(ms)), NodeMetrics::default());
            let bandwidth = Arc::new(Bandwidth::new(&config, clock.clone(), &metrics));
            Self { clock, memory: MemoryStore::new(), bandwidth, metrics }
        }

        fn store(&self, restores: bool) -> (Arc<LimitedStore>, Lease) {
            let cutoff = 24 * HOUR;
            let lease =
                Lease::granted(JobId::random(), LeaseEpoch(1), cutoff, false, self.clock.clone());
            let (inner, bandwidth) = (Arc::new(self.memory.clone()), self.bandwidth.clone());
            (Arc::new(LimitedStore::new(inner, bandwidth, lease.clone(), restores)), lease)
        }
    }

    fn data(byte: u8) -> Record {
        let sealer = sealer();
        let bytes = [byte; 1000];
        sealer.seal(Kind::Data, sealer.chunk_id(&bytes), &[], &bytes).expect("sealed")
    }

    fn page() -> Record {
        let sealer = sealer();
        let clear = Links::Page { level: 1, children: vec![data(1).id()] }.encode();
        let id = sealer.id_of(Kind::Page, &clear, &[]);
        sealer.seal(Kind::Page, id, &clear, &[]).expect("sealed")
    }

    /// Waits until the job shows a pause, and returns the text.
    async fn pause(lease: &Lease) -> String {
        let mut waits = lease.waits();
        let waiting = waits.wait_for(|text| !text.is_empty());
        let text = tokio::time::timeout(DEADLINE, waiting).await.expect("in time").expect("alive");
        text.clone()
    }

    #[tokio::test]
    async fn the_last_backup_of_a_switch_passes_a_pause() {
        let host = Host::new("time_zone = \"UTC\"\nwindows = [{ hours = \"thu\", limit = 0 }]");
        let (store, _lease) = host.store(false);
        let store = Arc::into_inner(store).expect("the only owner").with_urgency(true);

        let backup = async {
            assert!(!store.resumed().await);
            store.put(data(1)).await.expect("stored");
            store.barrier().await.expect("durable");
        };
        tokio::time::timeout(DEADLINE, backup).await.expect("it does not wait for Friday");
        assert!(host.memory.holds(&data(1).id()));
    }

    #[tokio::test]
    async fn in_a_pause_data_waits_with_a_reason_and_all_that_ends_a_backup_passes() {
        let host = Host::new(
            "time_zone = \"UTC\"\nwindows = [{ hours = \"thu\", limit = 0, restore_limit = \"none\" }]",
        );
        let (store, lease) = host.store(false);
        let (other, of_other) = host.store(false);
        let sending = [(store.clone(), 1), (other, 2)]
            .map(|(store, byte)| tokio::spawn(async move { store.put(data(byte)).await }));
        for lease in [&lease, &of_other] {
            let reason = pause(lease).await;
            assert!(reason.contains("pauses backups until Fri 2026-01-02 00:00;"), "{reason}");
        }
        store.put(page()).await.expect("a page passes");
        store.barrier().await.expect("a barrier passes");
        assert!(host.memory.holds(&page().id()) && host.memory.puts().2 == 0);
        let (restoring, _) = host.store(true);
        restoring.get(&[page().id()]).await.expect("restores have a limit of their own");

        host.clock.advance(HOUR);
        for sending in sending {
            let sent = tokio::time::timeout(DEADLINE, sending).await.expect("it continues");
            sent.expect("no panic").expect("sent");
        }
        assert_eq!(host.memory.puts().2, 2);
        assert_eq!((lease.waits().borrow().as_str(), of_other.waits().borrow().as_str()), ("", ""));
        assert!(host.metrics.backups.waited.get() > 0.0);
    }

    #[tokio::test]
    async fn a_pause_holds_restores_and_jobs_that_have_not_begun() {
        let host = Host::new("time_zone = \"UTC\"\nwindows = [{ hours = \"thu\", limit = 0 }]");
        host.memory.put(page()).await.expect("put");
        host.memory.barrier().await.expect("durable");
        let ((restoring, of_restore), (backup, of_backup)) = (host.store(true), host.store(false));
        let fetching = tokio::spawn(async move { restoring.get(&[page().id()]).await });
        let beginning =
            tokio::spawn(async move { (backup.resumed().await, backup.resumed().await) });
        assert!(pause(&of_restore).await.contains("pauses restores until"));
        assert!(pause(&of_backup).await.contains("pauses backups until"));
        host.clock.advance(HOUR);
        let fetched = tokio::time::timeout(DEADLINE, fetching).await.expect("it continues");
        assert_eq!(fetched.expect("no panic").expect("fetched").len(), 1);
        let begun = tokio::time::timeout(DEADLINE, beginning).await.expect("it begins");
        assert_eq!(begun.expect("no panic"), (true, false), "only the first one had to wait");
    }
}
