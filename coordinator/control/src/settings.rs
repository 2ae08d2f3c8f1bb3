//! The parts of a coordinator's configuration that decisions depend on.

use std::time::Duration;

use outrider_process::config::{ByteSize, time};
use serde::Deserialize;

/// `[lease]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LeaseConfig {
    /// The coordinator ends a lease that was not renewed for this long, by the leader's clock.
    #[serde(with = "time")]
    pub duration: Duration,
    /// How often agents renew their leases.
    #[serde(with = "time")]
    pub renew: Duration,
    /// An agent stops all work on a lease that it could not renew for this long, by its own clock.
    #[serde(with = "time")]
    pub cutoff: Duration,
}

impl Default for LeaseConfig {
    fn default() -> Self {
        Self {
            duration: Duration::from_secs(30),
            renew: Duration::from_secs(10),
            cutoff: Duration::from_secs(20),
        }
    }
}

/// `[storage]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct StorageConfig {
    /// Number of storage nodes to wait for before the first layout is created.
    pub nodes: u16,
    /// Number of placement groups.
    pub pg_count: u16,
    /// Number of copies of each chunk.
    pub replicas: u8,
    /// Number of copies that make a chunk durable.
    pub min_durable: u8,
    /// When a storage node is silent for longer than this, its copies are recreated on other nodes.
    #[serde(with = "time")]
    pub repair_delay: Duration,
}

impl Default for StorageConfig {
    fn default() -> Self {
        let repair_delay = Duration::from_secs(1800);
        Self { nodes: 3, pg_count: 64, replicas: 3, min_durable: 2, repair_delay }
    }
}

/// `[retention]`: deletion of recovery points and collection of their space.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RetentionConfig {
    /// How long a deleted recovery point can be undeleted.
    #[serde(with = "time")]
    pub delete_delay: Duration,
    /// Shortest time between two space collections.
    #[serde(with = "time")]
    pub collect_every: Duration,
    /// How long an operator's machine may read a recovery point that it opened, even if the point
    /// is deleted meanwhile.
    #[serde(with = "time")]
    pub read_time: Duration,
    /// A space collection needs an operator's confirmation if it would remove more than this
    /// percentage of a placement group and more than `confirm_bytes`.
    pub confirm_percent: u8,
    /// Amount of removed space above which `confirm_percent` applies.
    pub confirm_bytes: ByteSize,
    /// Whether a second operator has to agree before recovery points are deleted or a keep rule
    /// keeps less.
    pub second_approver: bool,
}

impl Default for RetentionConfig {
    fn default() -> Self {
        Self {
            delete_delay: Duration::from_secs(72 * 3600),
            collect_every: Duration::from_secs(3600),
            read_time: Duration::from_secs(24 * 3600),
            confirm_percent: 10,
            confirm_bytes: ByteSize::gib(1),
            second_approver: false,
        }
    }
}
