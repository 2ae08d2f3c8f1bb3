//! Divides the memory for received but unread data among the open connections.
//!
//! The shares change whenever a connection opens or closes. QUIC cannot withdraw flow-control
//! credit: if a connection's share shrinks, it first uses up its existing credit and gets no more
//! until then. Therefore each connection starts with the minimum.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quinn::Connection;

/// Minimum share of a connection, bytes. With very many connections, the sum of these minimums can
/// exceed the budget.
pub(super) const MIN_SHARE: u32 = 256 << 10;

/// An object with a receive window.
pub(super) trait ReceiveWindow {
    /// Sets the maximum size of data that is in flight or unread, bytes.
    fn set_window(&self, bytes: u32);
}

impl ReceiveWindow for Connection {
    fn set_window(&self, bytes: u32) {
        self.set_receive_window(bytes.into());
    }
}

/// The receive budget of a node.
pub(super) struct ReceiveBudget<C: ReceiveWindow> {
    bytes: u64,
    largest: u32,
    open: Mutex<OpenConnections<C>>,
}

struct OpenConnections<C> {
    next: u64,
    connections: HashMap<u64, C>,
}

impl<C: ReceiveWindow> ReceiveBudget<C> {
    /// Creates a budget of `bytes` for all connections together, and at most `largest` for each
    /// one.
    pub(super) fn new(bytes: u64, largest: u32) -> Arc<Self> {
        let open = OpenConnections { next: 0, connections: HashMap::new() };
        Arc::new(Self { bytes, largest: largest.max(MIN_SHARE), open: Mutex::new(open) })
    }

    /// Adds a connection. It keeps its share until the returned value is dropped.
    pub(super) fn join(self: &Arc<Self>, connection: C) -> BudgetShare<C> {
        let mut open = self.lock();
        let key = open.next;
        open.next += 1;
        open.connections.insert(key, connection);
        self.share_out(&open);
        BudgetShare { budget: Arc::clone(self), key }
    }

    fn share_out(&self, open: &OpenConnections<C>) {
        let each = self.bytes / (open.connections.len() as u64).max(1);
        let each = u32::try_from(each).unwrap_or(u32::MAX).clamp(MIN_SHARE, self.largest);
        for connection in open.connections.values() {
            connection.set_window(each);
        }
    }

    fn lock(&self) -> MutexGuard<'_, OpenConnections<C>> {
        self.open.lock()
    }
}

/// The share of one connection.
pub(super) struct BudgetShare<C: ReceiveWindow> {
    budget: Arc<ReceiveBudget<C>>,
    key: u64,
}

impl<C: ReceiveWindow> Drop for BudgetShare<C> {
    fn drop(&mut self) {
        let mut open = self.budget.lock();
        open.connections.remove(&self.key);
        self.budget.share_out(&open);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    impl ReceiveWindow for Arc<AtomicU32> {
        fn set_window(&self, bytes: u32) {
            self.store(bytes, Ordering::SeqCst);
        }
    }

    #[test]
    fn the_windows_of_all_connections_stay_within_the_budget_and_grow_when_others_leave() {
        let budget = ReceiveBudget::new(128 << 20, 32 << 20);
        let mut open = Vec::new();
        let window = |(w, _): &(Arc<AtomicU32>, _)| u64::from(w.load(Ordering::SeqCst));
        for _ in 0..512 {
            let one = Arc::new(AtomicU32::new(0));
            open.push((Arc::clone(&one), budget.join(one)));
            let sum: u64 = open.iter().map(window).sum();
            assert!(sum <= 128 << 20, "{} connections may fill {sum} bytes", open.len());
            assert!(open.iter().all(|one| window(one) >= u64::from(MIN_SHARE)));
        }
        open.truncate(8);
        assert!(open.iter().all(|one| window(one) == 16 << 20), "what others left is shared out");
        open.truncate(2);
        assert!(open.iter().all(|one| window(one) == 32 << 20), "one has no more than its largest");
    }
}
