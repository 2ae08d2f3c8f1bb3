//! Closes windows: obtains receipts for durable records, and finds the ids of all others.

use std::sync::Arc;

use futures::future::join_all;
use outrider_process::runtime::backoff::Backoff;
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::layout::Layout;

use crate::error::{BarrierError, ClientError, TransportError};

use super::sessions::NodeSession;
use super::window::{ClosedWindow, OpenWindow, PgClaim, judge};
use super::{JobStore, JobStoreInner};

impl JobStore {
    /// Closes the open windows. When this returns, all records that were put or found before are
    /// durable on `min_durable` replicas, and [`JobStore::claims`] includes their receipts.
    ///
    /// # Errors
    /// [`BarrierError::Lost`]: exactly these ids must be put again. The other ids of the failed
    /// windows were looked up and are counted in a new window. [`BarrierError::Store`]: no node
    /// could be asked or none confirmed the records; call this method again.
    pub async fn barrier(&self) -> Result<(), BarrierError> {
        // Only one barrier runs at a time. Two would share windows, and each would see only some of
        // the receipts.
        let _turn = self.inner.barrier.acquire().await.map_err(|_| ClientError::Closed)?;
        let limits = &self.inner.limits;
        let mut pauses = Backoff::new(limits.first_pause, limits.max_pause, Backoff::any_seed());
        let mut reason = None;
        self.inner.check_unblocked().await?;
        for attempt in 0.. {
            let suspects = self.close_windows(&mut reason).await?;
            if suspects.is_empty() {
                self.inner.fold_claims().await;
                return Ok(());
            }
            if attempt > 0 {
                // A restarting node needs some time, so faster requests would not help.
                tokio::time::sleep(pauses.next_wait()).await;
            }
            let answers = self.have(&suspects).await?;
            let ids: Vec<ChunkId> = suspects
                .into_iter()
                .zip(answers)
                .filter(|(_, answer)| *answer != Presence::Yes)
                .map(|(id, _)| id)
                .collect();
            // Sending them again is of no use while their replicas refuse them.
            self.inner.lock().suspects.clone_from(&ids);
            let pgs = ids.iter().filter_map(|id| self.pg_of(id)).collect();
            self.inner.check_writable(pgs).await?;
            // All ids have been looked up. Each yes is counted in a new window, and the caller
            // handles the rest.
            self.inner.lock().suspects.clear();
            let why = || {
                let reported = reason.as_ref().map(ToString::to_string);
                reported.unwrap_or_else(|| "a replica did not confirm them".to_owned())
            };
            if !ids.is_empty() {
                self.inner.lock().stats.lost += ids.len() as u64;
                return Err(BarrierError::Lost { ids, reason: why() });
            }
            if attempt + 1 >= limits.barrier_attempts {
                // The nodes report that all records exist, but no receipt confirms them. They are
                // in an open window and do not form a claim yet.
                return Err(ClientError::Unconfirmed { reason: why() }.into());
            }
        }
        Ok(())
    }

    /// Lookups also fill windows, for example when the receipts of a large VM became void and all
    /// of its ids are looked up again. This closes windows before they become too large. Ids
    /// without a receipt are left to the next barrier.
    pub(super) async fn close_large_windows(&self) -> Result<(), ClientError> {
        if self.inner.sessions.open_ids() >= self.inner.limits.window_ids
            && let Ok(_turn) = self.inner.barrier.try_acquire()
        {
            self.close_windows(&mut None).await?;
        }
        Ok(())
    }

    /// Closes every open window, keeps the claims and returns the ids without a receipt. These ids
    /// stay in the state until they have been looked up.
    async fn close_windows(
        &self,
        reason: &mut Option<TransportError>,
    ) -> Result<Vec<ChunkId>, ClientError> {
        let layout = self.inner.layout()?;
        let work = self.inner.sessions.take_work();
        let errors = join_all(work.into_iter().map(|s| self.close_one(s, &layout))).await;
        *reason = errors.into_iter().flatten().last().or(reason.take());
        let mut state = self.inner.lock();
        state.suspects.sort_unstable();
        state.suspects.dedup();
        Ok(state.suspects.clone())
    }

    /// Closes one window. Its claim or its unconfirmed ids are added to the state, even if this
    /// future is dropped early.
    async fn close_one(
        &self,
        session: Arc<NodeSession>,
        layout: &Layout,
    ) -> Option<TransportError> {
        let mut closing =
            ClosingWindow { inner: &self.inner, window: session.close_window(), done: None };
        let window = Arc::clone(&closing.window);
        window.requests.close();
        window.requests.wait().await;
        let counts = window.counts();
        if counts.is_empty() {
            closing.done = Some((None, Vec::new()));
            return None;
        }
        if !session.is_usable() {
            return Some(session.failure());
        }
        let pgs = counts.iter().map(|(&pg, &(puts, _))| (pg, puts)).collect();
        let (health, barrier) = (&self.inner.health, session.link().barrier(window.head, pgs));
        let receipts = match health.measure(session.node(), 1, barrier).await {
            Ok(receipts) => receipts,
            Err(error) => {
                session.give_up(&error);
                return Some(error);
            }
        };
        let (claim, lacking) = judge(&window.head, &counts, receipts, layout);
        if !lacking.is_empty() && window.head.layout_epoch == layout.epoch {
            // It may be cut off from the other replicas, so one of them gets the next attempt.
            health.penalise(session.node());
        }
        closing.done = Some((claim, lacking));
        None
    }
}

/// A window that is being turned into a claim. The coordinators check only the claims of a commit,
/// so a window must never be lost: ids without a receipt are marked as suspect.
struct ClosingWindow<'a> {
    inner: &'a JobStoreInner,
    window: Arc<OpenWindow>,
    done: Option<(Option<ClosedWindow>, Vec<PgId>)>,
}

impl Drop for ClosingWindow<'_> {
    fn drop(&mut self) {
        let mut state = self.inner.lock();
        match self.done.take() {
            Some((claim, lacking)) => {
                state.stats.windows += u64::from(claim.is_some());
                let stored = |c: &PgClaim| self.window.bytes_of(c.pg) * u64::from(c.copies);
                state.stats.stored_bytes +=
                    claim.iter().flat_map(|c| &c.pgs).map(stored).sum::<u64>();
                claim.into_iter().for_each(|claim| state.add(claim));
                if !lacking.is_empty() {
                    state.suspects.extend(self.window.ids(Some(&lacking)));
                }
            }
            None => state.suspects.extend(self.window.ids(None)),
        }
    }
}
