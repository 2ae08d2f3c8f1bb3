//! The store of one job: puts, presence checks, barriers and claims.

mod barrier;
mod folding;
mod named;
mod read;
mod replica_count;
mod sessions;
mod window;
mod writable;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::layout::Layout;
use outrider_proto::record::Record;
use outrider_proto::rpc;
use outrider_proto::seal::Sealer;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_util::sync::CancellationToken;

use crate::client::{JobAccess, StoreClient};
use crate::error::{ClientError, TransportError};
use crate::health::NodeHealth;
use crate::limits::Limits;
use crate::put_queue::QueuedPut;
use crate::transport::NumberedRecord;

use self::sessions::{JobSessions, NodeSession};
use self::window::ClosedWindow;

pub use self::folding::ClaimFolder;
pub use self::named::NamedList;

/// Statistics of a job's store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct JobStoreStats {
    /// Number of records put.
    pub put_records: u64,
    /// Sealed size of those records, bytes.
    pub put_bytes: u64,
    /// Number of ids looked up.
    pub asked: u64,
    /// Ids for which the answer was yes.
    pub known: u64,
    /// Ids for which the answer was unknown.
    pub unknown: u64,
    /// Number of records read.
    pub got_records: u64,
    /// Sealed size of those records, bytes.
    pub got_bytes: u64,
    /// Sealed size of all records, multiplied by the number of replicas whose receipts cover them,
    /// bytes.
    pub stored_bytes: u64,
    /// Number of windows closed with enough receipts.
    pub windows: u64,
    /// Number of ids that barriers returned to be sent again.
    pub lost: u64,
    /// Number of times that another replica was used because the preferred one failed.
    pub failovers: u64,
}

/// The store of one job. Many tasks may call its methods at the same time. Cheap to clone.
#[derive(Clone)]
pub struct JobStore {
    inner: Arc<JobStoreInner>,
    keys: Option<Arc<Sealer>>,
}

struct JobStoreInner {
    access: JobAccess,
    layout: watch::Receiver<Layout>,
    limits: Limits,
    folder: Option<Arc<dyn ClaimFolder>>,
    /// Shared with the other jobs of the client.
    in_flight: Arc<Semaphore>,
    health: Arc<NodeHealth>,
    closed: CancellationToken,
    sessions: JobSessions,
    state: Mutex<JobState>,
    barrier: Semaphore,
}

#[derive(Default)]
struct JobState {
    claims: Vec<ClosedWindow>,
    claims_made: u64,
    /// Size of the claims at which they are folded next, bytes.
    fold_at: usize,
    /// Ids without sufficient receipts that have not been looked up again yet.
    suspects: Vec<ChunkId>,
    /// A PG with too few writable replicas. Nothing is sent until it has enough.
    blocked: Option<PgId>,
    stats: JobStoreStats,
}

impl JobStore {
    pub(crate) fn new(
        client: &StoreClient,
        access: JobAccess,
        folder: Option<Arc<dyn ClaimFolder>>,
    ) -> Self {
        let state = JobState { fold_at: client.limits.fold_claims, ..JobState::default() };
        let sessions = JobSessions::new(client, access.clone());
        let inner = JobStoreInner {
            access,
            layout: client.layout.clone(),
            limits: client.limits.clone(),
            folder,
            in_flight: Arc::clone(&client.in_flight),
            health: Arc::clone(&client.health),
            closed: CancellationToken::new(),
            sessions,
            state: Mutex::new(state),
            barrier: Semaphore::new(1),
        };
        Self { inner: Arc::new(inner), keys: None }
    }

    /// The credentials that the job presents to storage nodes.
    #[must_use]
    pub fn access(&self) -> &JobAccess {
        &self.inner.access
    }

    /// The PG of an id in the current layout; `None` if there is no layout.
    #[must_use]
    pub fn pg_of(&self, id: &ChunkId) -> Option<PgId> {
        self.inner.layout.borrow().pg_of(id)
    }

    /// Checks whether ids are durable. Answers have the order of `ids`. Every yes is counted in the
    /// open window, so that the next barrier obtains a receipt for it. For `No` and `Unknown`, send
    /// the record.
    ///
    /// # Errors
    /// [`ClientError::NoReplica`] if no replica of a PG can be reached.
    pub async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, ClientError> {
        let layout = self.inner.layout()?;
        let mut by_pg: BTreeMap<PgId, Vec<usize>> = BTreeMap::new();
        for (index, id) in ids.iter().enumerate() {
            let pg = layout.pg_of(id).ok_or(ClientError::NoLayout)?;
            by_pg.entry(pg).or_default().push(index);
        }
        let mut answers = vec![Presence::Unknown; ids.len()];
        let mut rounds: HashMap<PgId, Vec<String>> = HashMap::new();
        let mut last = None;
        while !by_pg.is_empty() {
            // Groups the ids by the node that currently serves their PG.
            let mut by_node: HashMap<String, (Arc<NodeSession>, Vec<usize>)> = HashMap::new();
            for (&pg, indexes) in &by_pg {
                let tried = rounds.entry(pg).or_default();
                let session = self.inner.any_session(&layout, pg, tried, &mut last).await?;
                let (_, of_node) = by_node
                    .entry(session.node().to_owned())
                    .or_insert_with(|| (session, Vec::new()));
                of_node.extend_from_slice(indexes);
            }
            let mut questions = FuturesUnordered::new();
            for (session, indexes) in by_node.into_values() {
                for part in indexes.chunks(self.inner.limits.ids_per_have.max(1)) {
                    let part = part.to_vec();
                    let asked: Vec<_> =
                        part.iter().map(|&i| (layout.pg_of(&ids[i]), ids[i])).collect();
                    let session = Arc::clone(&session);
                    questions.push(async move {
                        let answer =
                            self.inner.health.measure(session.node(), 1, session.have(asked)).await;
                        (answer, session, part)
                    });
                }
            }
            let mut again: BTreeMap<PgId, Vec<usize>> = BTreeMap::new();
            while let Some((answer, session, part)) = questions.next().await {
                match answer {
                    Ok(given) => {
                        for (&index, presence) in part.iter().zip(given) {
                            answers[index] = presence;
                        }
                    }
                    Err(error) => {
                        self.inner.failed_over(&session, &error)?;
                        for index in part {
                            let pg = layout.pg_of(&ids[index]).ok_or(ClientError::NoLayout)?;
                            session.add_to(rounds.entry(pg).or_default());
                            again.entry(pg).or_default().push(index);
                        }
                        last = Some(error);
                    }
                }
            }
            by_pg = again;
        }
        {
            let mut state = self.inner.lock();
            let count = |p: Presence| answers.iter().filter(|&&a| a == p).count() as u64;
            state.stats.asked += ids.len() as u64;
            state.stats.known += count(Presence::Yes);
            state.stats.unknown += count(Presence::Unknown);
        }
        self.close_large_windows().await?;
        Ok(answers)
    }

    /// Sends a record to one replica of its PG. Returns when the record is queued, and waits while
    /// too many bytes are in flight. Only [`JobStore::barrier`] shows whether the record arrived.
    ///
    /// # Errors
    /// [`ClientError::NoReplica`] if no replica accepts it; [`ClientError::TooFewWritable`] while a
    /// barrier waits for a replica that is full, read-only or offline.
    pub async fn put(&self, record: Record) -> Result<(), ClientError> {
        self.inner.check_unblocked().await?;
        let bytes = record.bytes().len();
        let mut permit = Some(self.permit(bytes).await?);
        let layout = self.inner.layout()?;
        let pg = layout.pg_of(&record.id()).ok_or(ClientError::NoLayout)?;
        let mut tried = Vec::new();
        let mut last = None;
        loop {
            let session = self.inner.any_session(&layout, pg, &mut tried, &mut last).await?;
            if let Some(number) = session.number(pg, record.id(), record.bytes().len() as u64) {
                let permit = match permit.take() {
                    Some(permit) => permit,
                    None => self.permit(bytes).await?,
                };
                let record = record.clone();
                let numbered = NumberedRecord { pg, sequence: number.sequence, record };
                let (head, token) = (number.head, number.token);
                let queued = QueuedPut { head, numbered, permit, token };
                if session.queue().send(queued).await.is_ok() {
                    let mut state = self.inner.lock();
                    state.stats.put_records += 1;
                    state.stats.put_bytes += bytes as u64;
                    return Ok(());
                }
            }
            // The record stays in the failed session's window. The barrier will look it up and find
            // the copy that was sent to the next replica.
            let error = session.failure();
            self.inner.failed_over(&session, &error)?;
            session.add_to(&mut tried);
            last = Some(error);
        }
    }

    /// Waits until this many bytes may be in flight.
    async fn permit(&self, bytes: usize) -> Result<OwnedSemaphorePermit, ClientError> {
        let wanted = bytes.clamp(1, self.inner.limits.in_flight.max(1));
        let wanted = u32::try_from(wanted).unwrap_or(u32::MAX);
        let permits = Arc::clone(&self.inner.in_flight);
        let acquired = self.inner.closed.run_until_cancelled(permits.acquire_many_owned(wanted));
        acquired.await.and_then(Result::ok).ok_or(ClientError::Closed)
    }

    /// The claims for a commit: every window closed so far, with its receipts or folded.
    #[must_use]
    pub fn claims(&self) -> Vec<rpc::WindowClaim> {
        self.inner.lock().claims.iter().map(ClosedWindow::to_rpc).collect()
    }

    /// Removes the claims of these PGs, because their ids have been looked up again.
    pub fn drop_claims(&self, pgs: &[PgId]) {
        let mut state = self.inner.lock();
        for claim in &mut state.claims {
            claim.pgs.retain(|c| !pgs.contains(&c.pg));
        }
        state.claims.retain(|claim| !claim.pgs.is_empty());
    }

    /// Current statistics.
    #[must_use]
    pub fn stats(&self) -> JobStoreStats {
        self.inner.lock().stats
    }

    /// Ends the sessions. Records since the last barrier are not confirmed.
    pub fn close(&self) {
        self.inner.closed.cancel();
        self.inner.sessions.close();
    }
}

impl std::fmt::Debug for JobStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobStore").field("job", &self.inner.access.job).finish_non_exhaustive()
    }
}

impl JobStoreInner {
    fn layout(&self) -> Result<Layout, ClientError> {
        let layout = self.layout.borrow().clone();
        if layout.pgs.is_empty() { Err(ClientError::NoLayout) } else { Ok(layout) }
    }

    /// A session with the most preferred replica of a PG that has not been tried.
    async fn any_session(
        &self,
        layout: &Layout,
        pg: PgId,
        tried: &mut Vec<String>,
        last: &mut Option<TransportError>,
    ) -> Result<Arc<NodeSession>, ClientError> {
        for node in self.health.order(layout.replicas_of(pg)) {
            if tried.contains(&node.name) {
                continue;
            }
            match self.sessions.with(node, layout.epoch).await {
                Ok(session) => {
                    session.chosen(self.health.is_preferred(node));
                    return Ok(session);
                }
                Err(error) => {
                    if let Some(refused) = ClientError::final_refusal(&error) {
                        return Err(refused);
                    }
                    tracing::debug!(%error, node = %node.name, "storage node passed over");
                    tried.push(node.name.clone());
                    *last = Some(error);
                }
            }
        }
        Err(ClientError::NoReplica { pg, last: last.take() })
    }

    /// Handles a failed request. Abandons the session, or returns an error if every other replica
    /// would refuse as well.
    fn failed_over(
        &self,
        session: &NodeSession,
        error: &TransportError,
    ) -> Result<(), ClientError> {
        if let Some(refused) = ClientError::final_refusal(error) {
            return Err(refused);
        }
        tracing::info!(%error, node = session.node(), "another replica is used");
        if error.ends_session() {
            session.give_up(error);
        }
        self.lock().stats.failovers += 1;
        Ok(())
    }

    fn lock(&self) -> MutexGuard<'_, JobState> {
        self.state.lock()
    }
}
