//! Sends a chunk once when several jobs of a host read it at the same time, as those of clones do.
//!
//! Storage confirms a chunk only when it is durable, so it cannot say that one is on its way. The
//! host therefore lists what its jobs are sending. A job skips the chunks of another job's upload,
//! and asks storage for them after that job's barrier, which gives it receipts of its own. It never
//! relies on the other job: what storage does not confirm counts as lost, and is read again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use outrider_proto::frame::Presence;
use outrider_proto::ids::ChunkId;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::Pipeline;
use outrider_repository::{BackendError, BarrierError};

/// The chunks that the jobs of a host are sending.
#[derive(Default)]
pub(super) struct SharedUploads(Mutex<HashMap<ChunkId, Arc<UploadProgress>>>);

impl SharedUploads {
    fn lock(&self) -> MutexGuard<'_, HashMap<ChunkId, Arc<UploadProgress>>> {
        self.0.lock()
    }
}

/// What other jobs see of an upload.
#[derive(Default)]
pub(super) struct UploadProgress {
    ended: CancellationToken,
    /// Another job has nothing left to do but wait for it.
    awaited: AtomicBool,
}

/// Chunks that one job is sending. It is dropped after their barrier, or when the job fails.
pub(super) struct Upload {
    all: Arc<SharedUploads>,
    ids: Vec<ChunkId>,
    progress: Arc<UploadProgress>,
}

impl Upload {
    pub(super) fn is_awaited(&self) -> bool {
        self.progress.awaited.load(Ordering::Relaxed)
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        let mut all = self.all.lock();
        for id in &self.ids {
            all.remove(id);
        }
        self.progress.ended.cancel();
    }
}

impl Pipeline {
    /// Removes the chunks that another job is sending, and announces the others.
    pub(super) fn begin_upload(&self, chunks: &mut Vec<(ChunkId, Bytes)>) -> Upload {
        let (mut ids, progress) = (Vec::new(), Arc::<UploadProgress>::default());
        let mut state = self.state();
        let mut all = self.uploads.lock();
        chunks.retain(|(id, bytes)| match all.get(id) {
            // Waiting for it has failed before.
            Some(_) if state.lost.contains_key(id) => true,
            Some(other) => {
                state.skipped.push((*id, Arc::clone(other)));
                self.count_known(bytes.len());
                false
            }
            None => {
                all.insert(*id, Arc::clone(&progress));
                ids.push(*id);
                true
            }
        });
        Upload { all: Arc::clone(&self.uploads), ids, progress }
    }

    /// Sets a barrier, which ends the job's uploads so far and covers the skipped chunks whose
    /// uploads have ended.
    pub(super) async fn barrier(&self) -> Result<(), BarrierError> {
        self.confirm_skipped(|upload| upload.ended.is_cancelled()).await?;
        let _covered = std::mem::take(&mut self.state().uploads);
        self.store.barrier().await
    }

    /// Waits for the uploads of all skipped chunks, and returns those that storage lacks. The others
    /// get their receipts at the next barrier. The job must have no upload of its own, or two jobs
    /// could wait for each other.
    pub(super) async fn settle_skipped(&self) -> Result<Vec<ChunkId>, BackendError> {
        let others: Vec<_> = self.state().skipped.iter().map(|(_, p)| Arc::clone(p)).collect();
        for upload in &others {
            upload.awaited.store(true, Ordering::Relaxed);
        }
        let ended = async {
            for upload in &others {
                upload.ended.cancelled().await;
            }
        };
        if tokio::time::timeout(self.bounds.barrier_interval * 2, ended).await.is_err() {
            tracing::info!(
                "another job is slow to send chunks that this one needs; this one sends them"
            );
        }
        self.confirm_skipped(|_| true).await?;
        Ok(std::mem::take(&mut self.state().not_uploaded))
    }

    async fn confirm_skipped(
        &self,
        is_due: fn(&UploadProgress) -> bool,
    ) -> Result<(), BackendError> {
        let ids: Vec<ChunkId> =
            self.state().skipped.extract_if(.., |(_, p)| is_due(p)).map(|(id, _)| id).collect();
        if !ids.is_empty() {
            let answers = self.store.have(&ids).await?;
            let missing = ids.into_iter().zip(answers).filter(|(_, a)| *a != Presence::Yes);
            self.state().not_uploaded.extend(missing.map(|(id, _)| id));
        }
        Ok(())
    }
}
