//! Deadlines for the file operations of folders and disks.
//!
//! A system call on a hung mount cannot be cancelled. Its caller abandons the operation, which then
//! stops at its next step. Until it has, no other operation starts in that folder. So retries add
//! no threads, and nothing is decided from a listing that a late rename or removal would falsify.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, LazyLock, OnceLock};

use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::{OffsiteError, TargetConfig};

/// The target of each abandoned operation that still runs, and the time of its last step. Like the
/// threads, this belongs to the process, and outlives jobs and their repositories.
static ABANDONED: LazyLock<watch::Sender<Vec<(String, Instant)>>> =
    LazyLock::new(watch::Sender::default);

/// Runs blocking `work` on a thread of its own, because a storage node needs the runtime's for its
/// disks. Fails when a step takes longer than `stall_timeout`.
pub(crate) async fn with_deadline<T: Send + 'static>(
    config: &TargetConfig,
    work: impl FnOnce(&FileOperation) -> Result<T, OffsiteError> + Send + 'static,
) -> Result<T, OffsiteError> {
    with_deadline_in(config.url.to_string(), config, work).await
}

/// Like [`with_deadline`], for one folder of a target. Its other disks are not held back.
pub(super) async fn with_deadline_in<T: Send + 'static>(
    target: String,
    config: &TargetConfig,
    work: impl FnOnce(&FileOperation) -> Result<T, OffsiteError> + Send + 'static,
) -> Result<T, OffsiteError> {
    let timeout = config.tuning.stall_timeout;
    let stalled = || OffsiteError::Stalled { target: target.clone() };
    let mut abandoned = ABANDONED.subscribe();
    loop {
        let oldest =
            abandoned.borrow_and_update().iter().filter(|it| it.0 == target).map(|it| it.1).min();
        let Some(last_step) = oldest else { break };
        let _ =
            timeout_at(last_step + timeout, abandoned.changed()).await.map_err(|_| stalled())?;
    }

    let operation = Arc::new(FileOperation::default());
    let mut caller =
        Caller { operation: Arc::clone(&operation), target: &target, last_step: Instant::now() };
    let (sender, mut result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("target-io".into()).spawn(move || {
        let outcome = catch_unwind(AssertUnwindSafe(|| work(&operation)));
        drop(operation);
        let _ = sender.send(outcome);
    });
    thread.map_err(|error| OffsiteError::Unavailable {
        target: target.clone(),
        reason: format!("no thread can be started: {error}"),
    })?;
    loop {
        tokio::select! {
            biased;
            outcome = &mut result => {
                return outcome.map_err(|_| stalled())?.unwrap_or_else(|it| resume_unwind(it));
            }
            step = timeout_at(caller.last_step + timeout, caller.operation.stepped.notified()) => {
                step.map_err(|_| stalled())?;
                caller.last_step = Instant::now();
            }
        }
    }
}

/// What a thread and its caller share.
#[derive(Default)]
pub(crate) struct FileOperation {
    stepped: Notify,
    /// Its entry in [`ABANDONED`].
    abandoned: OnceLock<(String, Instant)>,
}

impl FileOperation {
    /// Reports progress, and fails if the operation is abandoned. Call it before each change.
    pub(super) fn step(&self) -> io::Result<()> {
        self.stepped.notify_one();
        self.abandoned.get().map_or(Ok(()), |_| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl Drop for FileOperation {
    fn drop(&mut self) {
        let Some(entry) = self.abandoned.get() else { return };
        ABANDONED.send_modify(|all| {
            if let Some(position) = all.iter().position(|it| it == entry) {
                all.swap_remove(position);
            }
        });
    }
}

/// Abandons an operation that still runs, after a timeout or when its job is cancelled.
struct Caller<'a> {
    operation: Arc<FileOperation>,
    target: &'a str,
    last_step: Instant,
}

impl Drop for Caller<'_> {
    fn drop(&mut self) {
        if Arc::strong_count(&self.operation) > 1 {
            let entry = || (self.target.to_owned(), self.last_step);
            let entry = self.operation.abandoned.get_or_init(entry);
            ABANDONED.send_modify(|all| all.push(entry.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::sync_channel;

    use futures::{FutureExt, poll};
    use outrider_proto::ids::FabricId;
    use outrider_proto::target::TargetUrl;

    use super::*;

    fn config(folder: &str) -> TargetConfig {
        TargetConfig::new(TargetUrl::Folder(folder.into()), FabricId::random())
    }

    #[tokio::test]
    async fn an_abandoned_operation_takes_no_further_step_and_holds_back_only_its_target() {
        let hung = config("/hung");
        let ((release, released), (report, stepped)) = (sync_channel(1), sync_channel(1));
        let cancelled = with_deadline(&hung, move |operation| {
            released.recv().unwrap();
            report.send(operation.step().is_ok()).unwrap();
            Ok(())
        });
        assert!(cancelled.now_or_never().is_none());

        let mut impatient = hung.clone();
        impatient.tuning.stall_timeout /= 10_000;
        let retry = with_deadline::<()>(&impatient, |_| unreachable!("it does not start")).await;
        assert!(matches!(retry, Err(OffsiteError::Stalled { .. })), "{retry:?}");
        with_deadline(&config("/other"), |_| Ok(())).await.unwrap();

        let mut next = Box::pin(with_deadline(&hung, move |_| Ok(stepped.try_recv())));
        assert!(poll!(&mut next).is_pending());
        release.send(()).unwrap();
        assert_eq!(next.await.unwrap(), Ok(false));
    }

    /// The operation is polled only after a step, so a busy machine changes nothing.
    #[tokio::test]
    async fn the_deadline_is_for_each_step() {
        let mut slow = config("/slow");
        slow.tuning.stall_timeout /= 10_000;
        let ((allow, allowed), (report, stepped)) = (sync_channel(1), sync_channel(1));
        let mut running = Box::pin(with_deadline(&slow, move |operation| {
            for () in allowed {
                report.send(operation.step()).unwrap();
            }
            Ok(())
        }));
        for _ in 0..10 {
            assert!(poll!(&mut running).is_pending());
            tokio::time::sleep(slow.tuning.stall_timeout / 2).await;
            allow.send(()).unwrap();
            stepped.recv().unwrap().unwrap();
        }
        assert!(matches!(running.await, Err(OffsiteError::Stalled { .. })));
    }
}
