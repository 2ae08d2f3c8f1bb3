//! Holds back a node that has started without segment files.
//!
//! It may be new, or its disk may not be mounted, and only the coordinators know which. Until a leader
//! accepts it, it stores nothing and is offline to agents and to other storage nodes. So no backup ends up
//! below a mount point, and no record counts as lost because this node lacks it.

use std::path::{Path, PathBuf};

use outrider_format::segment;
use outrider_process::io::fs;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// File in the data folder with the leader's refusal, for `outrider storage doctor`.
const REFUSAL_FILE: &str = "awaiting-disk";

/// Whether a node waits for a leader to accept its empty data folder. Cheap to clone.
#[derive(Clone)]
pub struct EmptyFolderGate {
    dir: PathBuf,
    is_closed: watch::Sender<bool>,
}

impl EmptyFolderGate {
    pub(crate) fn new(dir: &Path, is_closed: bool) -> Self {
        Self { dir: dir.to_owned(), is_closed: watch::Sender::new(is_closed) }
    }

    pub(crate) fn is_closed(&self) -> bool {
        *self.is_closed.borrow()
    }

    /// Why this node refuses requests while the gate is closed.
    pub(crate) fn reason(&self, node: &str) -> String {
        if refusal(&self.dir).is_some() {
            format!(
                "the data folder of {node} is empty: is its disk mounted? See `outrider status`"
            )
        } else {
            format!(
                "the data folder of {node} is empty, and no coordinator has accepted that yet: check that it reaches the coordinators"
            )
        }
    }

    /// Called when a leader has accepted the node.
    pub(crate) fn open(&self) {
        self.is_closed.send_replace(false);
        // There usually is no such file, and it means nothing beside segments.
        std::fs::remove_file(self.dir.join(REFUSAL_FILE)).ok();
    }

    /// Called when a leader has refused the node because it held data.
    pub(crate) fn record_refusal(&self, message: &str) {
        if refusal(&self.dir).is_none()
            && let Err(error) = fs::write_atomic(&self.dir.join(REFUSAL_FILE), message.as_bytes())
        {
            tracing::debug!(%error, "the refusal was not saved");
        }
    }

    pub(crate) async fn opened(&self) {
        drop(self.is_closed.subscribe().wait_for(|is_closed| !is_closed).await);
    }

    /// Runs a task once the gate is open, unless the node stops first.
    pub(crate) async fn then(self, token: CancellationToken, task: impl Future<Output = ()>) {
        if token.run_until_cancelled(self.opened()).await.is_some() {
            task.await;
        }
    }
}

/// Why the leader has refused the node of a data folder.
pub(crate) fn refusal(dir: &Path) -> Option<String> {
    std::fs::read_to_string(dir.join(REFUSAL_FILE)).ok()
}

/// Whether a data folder has no segment file. False if that cannot be read.
pub(crate) fn lacks_segments(dir: &Path) -> bool {
    match std::fs::read_dir(dir.join("segments")) {
        Ok(mut files) => {
            files.all(|file| file.is_ok_and(|file| segment::parse_name(&file.path()).is_none()))
        }
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}
