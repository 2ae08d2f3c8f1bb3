//! Broadcasts changes to open pages.

use std::sync::Arc;

use outrider_proto::ids::GroupId;
use tokio::sync::broadcast;

/// Number of checks that a slow page may fall behind before it has to reload everything.
const MAX_BACKLOG: usize = 16;

/// The result of one check for changes.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    /// Jobs that changed, as JSON, each with the group of its VM.
    pub(crate) jobs: Vec<(Option<GroupId>, String)>,
    /// The kinds of objects to reload.
    pub(crate) topics: Vec<&'static str>,
    /// Another coordinator leads now. The page has to reconnect.
    pub(crate) moved: bool,
    /// A quorum has just confirmed that this member leads, so the page misses no change.
    pub(crate) is_current: bool,
}

pub(crate) struct ChangeFeed(pub(crate) broadcast::Sender<Arc<Changes>>);

impl Default for ChangeFeed {
    fn default() -> Self {
        Self(broadcast::Sender::new(MAX_BACKLOG))
    }
}
