//! Tracks the puts of each window that have arrived, so that receipts confirm exactly those.
//!
//! Puts arrive in any order, because several requests are sent concurrently. A receipt covers only
//! the unbroken sequence from 1. Puts far beyond a gap are not remembered: the receipt then
//! confirms fewer puts, and the client sends the others again.

use std::collections::{BTreeSet, HashMap};

use outrider_proto::ids::PgId;
use outrider_proto::receipt::PgReceipt;
use outrider_storage_client::transport::WindowHead;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::TaskTracker;

/// Maximum number of puts remembered beyond a gap, per PG of a window.
const MAX_OUT_OF_ORDER: usize = 8192;

/// The windows of all sessions. Their number is limited: the least recently used ones are forgotten
/// first.
#[derive(Debug)]
pub struct PutWindows {
    limit: usize,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    windows: HashMap<WindowHead, OneWindow>,
    clock: u64,
}

#[derive(Debug, Default)]
struct OneWindow {
    pgs: HashMap<PgId, ReceivedPuts>,
    /// Tracks the puts that are being forwarded to each replica.
    forwarded: HashMap<String, TaskTracker>,
    touched: u64,
}

#[derive(Debug, Default)]
struct ReceivedPuts {
    through: u32,
    ahead: BTreeSet<u32>,
    haves: u32,
}

impl ReceivedPuts {
    fn note(&mut self, sequence: u32) {
        if sequence <= self.through {
            return;
        }
        if sequence == self.through + 1 {
            self.through = sequence;
            while self.ahead.remove(&(self.through + 1)) {
                self.through += 1;
            }
        } else if self.ahead.len() < MAX_OUT_OF_ORDER {
            self.ahead.insert(sequence);
        }
    }
}

impl PutWindows {
    /// Creates a tracker that remembers at most `limit` windows.
    #[must_use]
    pub fn new(limit: usize) -> Self {
        Self { limit: limit.max(1), state: Mutex::default() }
    }

    /// Records that a put was written, but not yet synced.
    pub fn note_put(&self, head: WindowHead, pg: PgId, sequence: u32) {
        self.with(head, |w| w.pgs.entry(pg).or_default().note(sequence));
    }

    /// Records that a `Have` for an id was answered with yes.
    pub fn note_have(&self, head: WindowHead, pg: PgId) {
        self.with(head, |w| w.pgs.entry(pg).or_default().haves += 1);
    }

    /// The content of a receipt once everything written so far has been synced.
    #[must_use]
    pub fn receipt(&self, head: WindowHead, pgs: &[PgId]) -> Vec<PgReceipt> {
        self.with(head, |w| {
            let reported = |&pg: &PgId| {
                let numbers = w.pgs.get(&pg);
                PgReceipt {
                    pg,
                    puts_through: numbers.map_or(0, |n| n.through),
                    haves: numbers.map_or(0, |n| n.haves),
                }
            };
            pgs.iter().map(reported).collect()
        })
    }

    /// The tracker of puts that are being forwarded to a replica.
    #[must_use]
    pub fn forwarded(&self, head: WindowHead, replica: &str) -> TaskTracker {
        self.with(head, |w| match w.forwarded.get(replica) {
            Some(tracker) => tracker.clone(),
            None => {
                let tracker = TaskTracker::new();
                tracker.close();
                w.forwarded.insert(replica.to_owned(), tracker.clone());
                tracker
            }
        })
    }

    fn with<T>(&self, head: WindowHead, work: impl FnOnce(&mut OneWindow) -> T) -> T {
        let mut state = self.lock();
        state.clock += 1;
        let now = state.clock;
        if state.windows.len() >= self.limit && !state.windows.contains_key(&head) {
            // An eighth of the windows is forgotten at once, so that the search for the oldest ones
            // is rare.
            let mut ages: Vec<u64> = state.windows.values().map(|w| w.touched).collect();
            ages.sort_unstable();
            let oldest = ages[ages.len() / 8];
            state.windows.retain(|_, w| w.touched > oldest);
        }
        let window = state.windows.entry(head).or_default();
        window.touched = now;
        work(window)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{JobId, LayoutEpoch, SessionId, Window};

    use super::*;

    fn head(window: u32) -> WindowHead {
        WindowHead {
            job: JobId::from_bytes([1; 16]),
            session: SessionId::from_bytes([2; 16]),
            window: Window(window),
            layout_epoch: LayoutEpoch(1),
        }
    }

    #[test]
    fn a_receipt_ends_before_the_first_gap() {
        let windows = PutWindows::new(10);
        for sequence in [2, 3, 1, 5] {
            windows.note_put(head(1), PgId(4), sequence);
        }
        assert_eq!(windows.receipt(head(1), &[PgId(4)])[0].puts_through, 3);
        windows.note_put(head(1), PgId(4), 4);
        assert_eq!(windows.receipt(head(1), &[PgId(4), PgId(5)])[0].puts_through, 5);
        assert_eq!(windows.receipt(head(2), &[PgId(4)])[0].puts_through, 0);
    }

    #[test]
    fn memory_is_bounded_and_forgetting_never_says_more() {
        let windows = PutWindows::new(8);
        for n in 0..100 {
            windows.note_put(head(n), PgId(0), 1);
        }
        assert!(windows.lock().windows.len() <= 8);
        assert_eq!(windows.receipt(head(0), &[PgId(0)])[0].puts_through, 0);
        assert_eq!(windows.receipt(head(99), &[PgId(0)])[0].puts_through, 1);
        for sequence in 2..20_000 {
            windows.note_put(head(1), PgId(0), sequence + 1);
        }
        assert_eq!(windows.receipt(head(1), &[PgId(0)])[0].puts_through, 0);
    }
}
