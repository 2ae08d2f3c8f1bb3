//! Removes recovery points by replacing their root records with removal records, unless a point is
//! locked.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use outrider_format::entry::{Name, Provenance};
use outrider_process::causes::with_causes;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, JobId, LayoutEpoch, PgId, PointId};
use outrider_proto::record::{Kind, Record};
use outrider_proto::removal::{REMOVAL_FENCE, Removal};
use outrider_proto::rpc;
use outrider_proto::wire::DecodeError;
use tokio::sync::watch;

use crate::error::StoreError;
use crate::store::Store;

use super::{GcOrder, GcProgress, GcStep};
use crate::locks::PointLocks;

/// Why a root record was not removed.
#[derive(Debug, thiserror::Error)]
pub enum RootStays {
    /// The point is locked.
    #[error("recovery point {point} is locked for another {}", humantime(.left))]
    Locked {
        /// The point.
        point: PointId,
        /// Remaining time of the lock, as running time of this node.
        left: Duration,
    },
    /// A GC run is running, and the set of references must not change meanwhile.
    #[error("garbage collection is running; the removal is retried afterwards")]
    Collecting,
    /// The removal record is malformed.
    #[error("the removal record is malformed")]
    Malformed(#[from] DecodeError),
    /// The store returned an error.
    #[error(transparent)]
    Store(#[from] StoreError),
}

fn humantime(left: &Duration) -> String {
    let hours = left.as_secs().div_ceil(3600);
    if hours > 48 { format!("{} days", hours.div_ceil(24)) } else { format!("{hours} hours") }
}

/// Replaces root records with removal records.
pub struct RootRemover {
    /// The node's segments and tables.
    pub store: Arc<Store>,
    /// Locks of recovery points.
    pub locks: Arc<PointLocks>,
    /// The leader's instructions for garbage collection.
    pub orders: watch::Receiver<GcOrder>,
    /// Progress of garbage collection.
    pub progress: watch::Receiver<GcProgress>,
}

impl RootRemover {
    /// Removes the points of these removal records. Returns which points were removed, and why
    /// others were not.
    pub async fn remove(&self, records: Vec<Bytes>) -> rpc::RemovedRoots {
        let remove = |bytes: Bytes| async move {
            let read = Record::decode(bytes)
                .and_then(|record| Removal::decode(record.clear()).map(|r| (r.point, record)));
            match read {
                Ok((point, record)) => (Some(point), self.replace(point, record).await),
                Err(error) => (None, Err(error.into())),
            }
        };
        let mut answer = rpc::RemovedRoots::default();
        // Together, so that they share their flushes.
        for (point, removed) in join_all(records.into_iter().map(remove)).await {
            let point_id = point.map(|point| point.to_string()).unwrap_or_default();
            match removed {
                Ok(()) => answer.point_ids.push(point_id),
                Err(why) => {
                    let lock = point.and_then(|point| self.locks.get(&point)).map(Into::into);
                    answer.kept.push(rpc::RootKept { point_id, why: with_causes(&why), lock });
                }
            }
        }
        answer
    }

    async fn replace(&self, point: PointId, record: Record) -> Result<(), RootStays> {
        let at_work = {
            let (order, progress) = (self.orders.borrow(), self.progress.borrow());
            order.step != GcStep::None && progress.reached != GcStep::Sweep
        };
        if at_work {
            return Err(RootStays::Collecting);
        }
        if let Some(left) = self.locks.left(&point) {
            return Err(RootStays::Locked { point, left });
        }
        let provenance = Provenance {
            layout_epoch: LayoutEpoch(0),
            incarnation: self.store.incarnation(),
            job: JobId::from_bytes([0; 16]),
            pg: PgId(0),
        };
        let key = point.to_bytes().to_vec();
        let name = Name { space: Space::Root as u8, key, fence: REMOVAL_FENCE };
        self.store.put_named(name, provenance, record).await?;
        tracing::info!(point_id = %point, "a recovery point was removed");
        Ok(())
    }
}

/// Checks whether a named record may replace the existing one. The root record of a locked point
/// cannot be replaced, regardless of the sender.
///
/// # Errors
/// [`RootStays::Locked`].
pub(crate) fn permit(
    store: &Store,
    locks: &PointLocks,
    space: Space,
    key: &[u8],
    record: &Record,
) -> Result<(), RootStays> {
    let Ok(point) = <[u8; 16]>::try_from(key).map(PointId::from_bytes) else { return Ok(()) };
    if space != Space::Root || record.header().kind != Kind::Root {
        return Ok(());
    }
    let Some(left) = locks.left(&point) else { return Ok(()) };
    let known: Option<ChunkId> = store.find_named(space, key)?.map(|entry| entry.id);
    if known.is_some_and(|id| id != record.id()) || Removal::decode(record.clear()).is_ok() {
        return Err(RootStays::Locked { point, left });
    }
    Ok(())
}
