//! Stops the writing of a disk between two leaf pages, so that another host can continue there.

use std::sync::OnceLock;

/// A request to stop, and where the writer has stopped.
#[derive(Debug, Default)]
pub(crate) struct Pause {
    /// The host that continues.
    next_host: OnceLock<String>,
    next_leaf: OnceLock<u64>,
}

impl Pause {
    pub(crate) fn request(&self, next_host: String) {
        self.next_host.get_or_init(|| next_host);
    }

    pub(crate) fn next_host(&self) -> Option<&String> {
        self.next_host.get()
    }

    /// The first leaf page that was not written, if the writer has stopped inside a disk.
    pub(crate) fn next_leaf(&self) -> Option<u64> {
        self.next_leaf.get().copied()
    }

    /// Whether the writer has to stop before this leaf page. It must then do so.
    pub(super) fn stops_at(&self, leaf: u64) -> bool {
        let is_requested = self.next_host().is_some();
        if is_requested {
            self.next_leaf.get_or_init(|| leaf);
        }
        is_requested
    }
}
