//! Compares the files of an unusual backup with those of an earlier point, while its commit waits.
//!
//! The leader reads them itself. A host must not gain access to stored data by reporting unusual figures.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use outrider_proto::ids::PointId;
use outrider_proto::rpc;
use outrider_state::points::{CommitProposal, Point};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::api::operator::read_access;
use crate::frontend::FileComparer;
use crate::leader::Leader;

/// A call waits this long for the result.
const POLL_TIME: Duration = Duration::from_secs(2);
/// Including the wait for other comparisons. The VM keeps its checkpoint meanwhile.
const TIMEOUT: Duration = Duration::from_secs(300);
const MAX_COMPARISONS: usize = 4096;
/// A comparison takes up to about 200 MB.
static PERMIT: Semaphore = Semaphore::const_new(1);

type Comparison = Shared<BoxFuture<'static, Option<rpc::FileChanges>>>;

/// The recent comparisons with their starts, by earlier point and new manifest.
#[derive(Default)]
pub(crate) struct FileComparisons {
    pub(crate) comparer: OnceLock<Arc<FileComparer>>,
    recent: Mutex<BTreeMap<(PointId, String), (Instant, Comparison)>>,
}

/// Starts or joins a comparison. Its result is `None` if the files cannot be read in time.
pub(super) async fn poll(
    leader: &Leader,
    earlier: PointId,
    new: &CommitProposal,
) -> Poll<Option<rpc::FileChanges>> {
    match join(leader, earlier, new) {
        Some(comparison) => timeout(POLL_TIME, comparison).await.map_or(Poll::Pending, Poll::Ready),
        None => Poll::Ready(None),
    }
}

fn join(leader: &Leader, earlier: PointId, new: &CommitProposal) -> Option<Comparison> {
    let key = (earlier, new.manifest.to_string());
    let mut recent = leader.file_comparisons.recent.lock();
    recent.retain(|_, (start, _)| start.elapsed() < 2 * TIMEOUT);
    if let Some((_, comparison)) = recent.get(&key) {
        return Some(comparison.clone());
    }
    (recent.len() < MAX_COMPARISONS).then_some(())?;
    let comparer = Arc::clone(leader.file_comparisons.comparer.get()?);
    let before = leader.member().replica().read(|state| state.points.get(&earlier).cloned())?;
    let after = Point { id: new.point, manifest: new.manifest, ..before.clone() };
    let access = |point| read_access(leader, point, &comparer.reader).ok();
    let points = [access(&before)?, access(&after)?];
    let task = AbortOnDropHandle::new(tokio::spawn(timeout(TIMEOUT, async move {
        let _permit = PERMIT.acquire().await;
        let changes = (comparer.compare)(points).await;
        tracing::info!(
            vm = before.vm_name,
            ?changes,
            "compared the files with an earlier recovery point"
        );
        changes
    })));
    let comparison = task.map(|ended| ended.ok()?.ok()?).boxed().shared();
    recent.insert(key, (Instant::now(), comparison.clone()));
    Some(comparison)
}
