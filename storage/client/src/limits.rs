//! Limits on a client's memory and waiting times.

use std::time::Duration;

/// Limits of a client. They apply to every buffer and every wait in this crate.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum size of records that `put` has accepted and no storage node has yet, over all jobs of
    /// the client, bytes.
    pub in_flight: usize,
    /// Maximum size of the records in one put request, bytes.
    pub batch: usize,
    /// Maximum number of concurrent put requests to one storage node.
    pub lanes: usize,
    /// Number of UDP sockets. One task receives the packets of each.
    pub sockets: usize,
    /// Flow-control window of one connection, bytes: transfer rate x round-trip time.
    pub connection_window: u32,
    /// Maximum number of ids in one `Have` request.
    pub ids_per_have: usize,
    /// Maximum number of ids in one `Get` request.
    pub ids_per_get: usize,
    /// Time limit for a connection attempt.
    pub connect: Duration,
    /// How long a request waits without progress on its connection. The node then counts as lost.
    pub request: Duration,
    /// The same for a barrier. It is longer than the node's own limit for its replicas.
    pub barrier: Duration,
    /// Number of times that a barrier looks up ids without sufficient receipts before it gives up.
    pub barrier_attempts: u32,
    /// Growth of the claims after which they are folded, bytes.
    pub fold_claims: usize,
    /// Maximum number of ids in open windows. A lookup closes the windows when they exceed it.
    pub window_ids: usize,
    /// How long writes of named records wait for more than `min_durable` nodes.
    pub laggards: Duration,
    /// First pause before a lost node is tried again. It doubles up to `max_pause`.
    pub first_pause: Duration,
    /// Maximum pause before a lost node is tried again.
    pub max_pause: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        let processors = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        Self {
            in_flight: 32 << 20,
            batch: 2 << 20,
            lanes: 32,
            sockets: processors.div_ceil(4).clamp(2, 8),
            connection_window: 64 << 20,
            ids_per_have: 8192,
            ids_per_get: 32,
            connect: Duration::from_secs(3),
            request: Duration::from_secs(30),
            barrier: Duration::from_secs(40),
            barrier_attempts: 4,
            fold_claims: 1 << 20,
            window_ids: 1 << 18,
            laggards: Duration::from_millis(300),
            first_pause: Duration::from_millis(50),
            max_pause: Duration::from_secs(2),
        }
    }
}
