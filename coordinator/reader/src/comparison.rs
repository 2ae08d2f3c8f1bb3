//! Compares the files of two recovery points for the check for unusual change.
//!
//! The readers of file systems take what they cannot read for damaged or gone. So the disks are
//! watched, and a comparison during which any read has failed has no result.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use outrider_console::guest_files::PointAccess;
use outrider_coordinator::frontend::ComparedFiles;
use outrider_disk::{DiskError, DiskInfo, RangeSet, ReadDisk};
use outrider_files::{GuestSource, Volumes, changes};
use outrider_process::causes::with_causes;
use outrider_process::runtime::blocking;
use outrider_proto::answer::Answer;
use outrider_repository::OpenPoint;

/// An attempt ends when it has made no progress for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// What the threads of one comparison have met.
#[derive(Default)]
struct ReadLog {
    /// Number of reads, files and samples that are done.
    steps: AtomicU64,
    /// Of the first read that has failed.
    failure: OnceLock<String>,
}

struct WatchedDisk {
    disk: Arc<dyn ReadDisk>,
    log: Arc<ReadLog>,
}

/// Each point caches up to `memory` bytes.
pub(crate) async fn compare(points: [PointAccess; 2], memory: usize) -> ComparedFiles {
    let opened = points.map(|access| OpenPoint::in_cluster(&access.reply, &access.identity));
    let (before, after) = match opened {
        [Ok(before), Ok(after)] => (before, after),
        [Err(error), _] | [_, Err(error)] => return Answer::unknown(with_causes(&error)),
    };

    let log = Arc::new(ReadLog::default());
    let progress =
        || log.steps.load(Ordering::Relaxed) + before.fetched_bytes() + after.fetched_bytes();
    let comparison = Box::pin(compare_open([&before, &after], &log, memory));
    let changes = while_progressing(comparison, progress).await;
    futures::join!(before.close(), after.close());
    changes
}

async fn while_progressing(
    comparison: impl Future<Output = ComparedFiles>,
    progress: impl Fn() -> u64,
) -> ComparedFiles {
    let mut comparison = std::pin::pin!(comparison);
    loop {
        let earlier = progress();
        match tokio::time::timeout(STALL_TIMEOUT, &mut comparison).await {
            Ok(changes) => return changes,
            Err(_) if progress() > earlier => {}
            Err(_) => {
                let seconds = STALL_TIMEOUT.as_secs();
                return Answer::unknown(format!("storage has sent nothing for {seconds} seconds"));
            }
        }
    }
}

async fn compare_open(
    [before, after]: [&OpenPoint; 2],
    log: &Arc<ReadLog>,
    memory: usize,
) -> ComparedFiles {
    let points = match futures::try_join!(before.manifest(), after.manifest()) {
        Ok((old, new)) => [(before, old), (after, new)],
        Err(error) => return Answer::unknown(with_causes(&error)),
    };
    let [old, new] = points.each_ref().map(|(point, manifest)| {
        outrider_files::disks(point.backend(), point.sealer.clone(), manifest, 0)
    });
    let is_unchanged = move |disk: usize, range| {
        old.iter().zip(&new).nth(disk - 1).is_some_and(|(old, new)| old.has_same_chunks(new, range))
    };
    let disks = points.map(|(point, manifest)| {
        let sources =
            outrider_files::sources(point.backend(), point.sealer.clone(), &manifest, memory);
        Vec::from_iter(sources.into_iter().map(|source| log.watch(source)))
    });

    let (result, received) = tokio::sync::oneshot::channel();
    let log = Arc::clone(log);
    blocking::spawn(move || {
        let [before, after] = disks.map(Volumes::open);
        let changes = changes::compare(&before, &after, &is_unchanged, &|| {
            log.steps.fetch_add(1, Ordering::Relaxed);
            log.failure.get().is_none() && !result.is_closed()
        });
        let answer = match (log.failure.get(), changes) {
            (Some(failure), _) => Answer::unknown(failure),
            (None, Some(changes)) => Answer::Yes(changes),
            (None, None) => Answer::No,
        };
        result.send(answer).is_ok()
    });
    received.await.unwrap_or_else(|_| Answer::unknown("internal error; see the leader's log"))
}

impl ReadLog {
    fn watch(self: &Arc<Self>, source: GuestSource) -> GuestSource {
        let disk = Arc::new(WatchedDisk { disk: Arc::clone(&source.disk), log: Arc::clone(self) });
        GuestSource { disk, ..source }
    }
}

impl ReadDisk for WatchedDisk {
    fn info(&self) -> &DiskInfo {
        self.disk.info()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> Result<(), DiskError> {
        let result = self.disk.read_at(offset, buf);
        match &result {
            // A file system that points beyond its disk does so at every attempt.
            Ok(()) | Err(DiskError::OutOfBounds { .. }) => {
                self.log.steps.fetch_add(1, Ordering::Relaxed);
            }
            Err(error) => _ = self.log.failure.get_or_init(|| with_causes(error)),
        }
        result
    }

    fn allocated(&self) -> Result<RangeSet, DiskError> {
        self.disk.allocated()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_comparison_may_take_any_time_but_must_make_progress() {
        for (step_time, is_finished) in [(STALL_TIMEOUT / 2, true), (STALL_TIMEOUT * 3, false)] {
            let steps = AtomicU64::new(0);
            let comparison = async {
                for _ in 0..100 {
                    tokio::time::sleep(step_time).await;
                    steps.fetch_add(1, Ordering::Relaxed);
                }
                Answer::No
            };
            let answer = while_progressing(comparison, || steps.load(Ordering::Relaxed)).await;
            assert_eq!(matches!(answer, Answer::Unknown { .. }), !is_finished, "{answer:?}");
        }
    }
}
