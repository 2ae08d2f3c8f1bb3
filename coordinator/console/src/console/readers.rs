//! Limits how many calls read guests' files at once, and reuses their access to recovery points.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrider_proto::error_code::BUSY;
use outrider_proto::rpc;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::error::{ApiError, ApiResult};
use crate::guest_files::GuestFiles;

/// Each list, search and download needs memory for the chunks that it reads.
const MAX_READERS: usize = 8;
/// A comparison of whole volumes needs the memory of this many readers.
const READERS_PER_COMPARISON: u32 = 3;
/// How long a user's access to a point is reused.
const ACCESS_REUSE_MS: u64 = 10 * 60 * 1000;

/// The names of a user and of a recovery point.
pub(crate) type AccessKey = (String, String);

pub(crate) struct FileReaders {
    pub(crate) source: Arc<dyn GuestFiles>,
    permits: Arc<Semaphore>,
    /// With the time until which each is reused.
    accesses: Mutex<BTreeMap<AccessKey, (u64, Arc<rpc::ReadAccessReply>)>>,
}

impl FileReaders {
    pub(crate) fn new(source: Arc<dyn GuestFiles>) -> Self {
        Self { source, permits: Arc::new(Semaphore::new(MAX_READERS)), accesses: Mutex::default() }
    }

    pub(crate) fn permit(&self) -> ApiResult<OwnedSemaphorePermit> {
        self.permit_for(1)
    }

    pub(crate) fn comparison_permit(&self) -> ApiResult<OwnedSemaphorePermit> {
        self.permit_for(READERS_PER_COMPARISON)
    }

    fn permit_for(&self, readers: u32) -> ApiResult<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_many_owned(readers).map_err(|_| {
            let text =
                format!("{MAX_READERS} others read files at this moment, which is the limit");
            ApiError::new(&BUSY, text).hint("Try again when a download has ended.").retry_after(5)
        })
    }

    pub(crate) fn recent_access(
        &self,
        key: &AccessKey,
        now_ms: u64,
    ) -> Option<Arc<rpc::ReadAccessReply>> {
        let mut accesses = self.accesses.lock();
        accesses.retain(|_, (until_ms, _)| now_ms < *until_ms);
        accesses.get(key).map(|(_, reply)| Arc::clone(reply))
    }

    pub(crate) fn remember_access(
        &self,
        key: AccessKey,
        reply: Arc<rpc::ReadAccessReply>,
        now_ms: u64,
    ) {
        self.accesses.lock().insert(key, (now_ms + ACCESS_REUSE_MS, reply));
    }
}
