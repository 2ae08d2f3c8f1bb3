//! Configuration of a storage node (`storage.toml`).

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::config::{ByteSize, rate, size, time};
use outrider_process::io::fs::volume_size;
use outrider_process::telemetry::{LogConfig, TraceConfig};
use outrider_proto::ids::FabricId;
use outrider_proto::restore_space::reserve_bytes;
use serde::Deserialize;

use crate::store::DiskType;

/// Room for the compaction of one segment of the default size.
const LEAST_DEFAULT_FREE_BYTES: u64 = 256 << 20;

/// The configuration of a storage node.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Name of the node, as in its certificate.
    pub name: String,
    /// Folder of the identity.
    pub identity_dir: PathBuf,
    /// Address that serves metrics and health; absent: not served.
    #[serde(default)]
    pub observability: Option<SocketAddr>,
    /// Export of traces over OTLP.
    #[serde(default)]
    pub telemetry: TraceConfig,
    /// The log.
    #[serde(default)]
    pub log: LogConfig,
    /// Id of the fabric.
    pub fabric: FabricId,
    /// Data folder, used by this node alone.
    pub data_dir: PathBuf,
    /// Type of the disk with `data_dir`; absent: as measured.
    #[serde(default)]
    pub disk_type: Option<DiskType>,
    /// Whether backups may patch the chunks on this node; absent: not on hard disks.
    #[serde(default)]
    pub patches: Option<bool>,
    /// Folder for the chunk index, used by this node alone; absent: `data_dir`.
    #[serde(default)]
    pub index_dir: Option<PathBuf>,
    /// UDP address of the QUIC listener.
    pub listen: SocketAddr,
    /// "host:port" addresses under which other machines reach the node, preferred first; empty: the
    /// bound address.
    #[serde(default)]
    pub advertise: Vec<String>,
    /// "host:port" addresses of the coordinators.
    #[serde(deserialize_with = "outrider_process::config::addresses")]
    pub coordinators: Vec<String>,
    /// Failure domain; empty: the node's name.
    #[serde(default)]
    pub zone: String,
    /// Capacity, which is the node's weight in the layout.
    #[serde(default = "tebibyte", deserialize_with = "size")]
    pub capacity: ByteSize,
    /// The node accepts no new data when it has stored this much. Absent: only the disk limits it.
    #[serde(default, deserialize_with = "size")]
    pub quota: Option<ByteSize>,
    /// The node serves reads, but neither stores nor removes records.
    #[serde(default)]
    pub read_only: bool,
    /// `/readyz` waits until the node has fetched what it missed while it was stopped.
    #[serde(default)]
    pub ready_after_catch_up: bool,
    /// Segments are sealed at this size.
    #[serde(default = "segment", deserialize_with = "size")]
    pub segment_size: ByteSize,
    /// Interval within which every record is verified again.
    #[serde(default = "month", with = "time")]
    pub scrub_interval: Duration,
    /// Upper bounds on memory and concurrency.
    #[serde(default)]
    pub limits: Limits,
}

/// Limits on a storage node's memory, rates and waiting times.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Total receive window of all connections, bytes.
    #[serde(deserialize_with = "size")]
    pub receive_budget: ByteSize,
    /// Largest receive window of one connection.
    #[serde(deserialize_with = "size")]
    pub connection_window: ByteSize,
    /// Maximum size of the queue for each other replica, bytes.
    #[serde(deserialize_with = "size")]
    pub forward_queue: ByteSize,
    /// Maximum size of the queue for the disk, bytes.
    #[serde(deserialize_with = "size")]
    pub write_queue: ByteSize,
    /// A group commit happens after at most this many bytes.
    #[serde(deserialize_with = "size")]
    pub sync_bytes: ByteSize,
    /// The node accepts no new data with less free space than this; see [`Limits::min_free_bytes`].
    #[serde(deserialize_with = "size")]
    pub min_free: Option<ByteSize>,
    /// Cache size of the tables.
    #[serde(deserialize_with = "size")]
    pub table_cache: ByteSize,
    /// Memory for answering which chunks are stored without reading the index.
    #[serde(deserialize_with = "size")]
    pub index_memory: ByteSize,
    /// Memory for garbage collection. With less than two bytes per chunk, some garbage remains
    /// until a later GC run.
    #[serde(deserialize_with = "size")]
    pub collect_memory: ByteSize,
    /// Memory for records that are read ahead from a hard disk.
    #[serde(deserialize_with = "size")]
    pub read_ahead_memory: ByteSize,
    /// Maximum write rate of compaction and defragmentation, bytes per second.
    #[serde(deserialize_with = "rate")]
    pub compact_rate: ByteSize,
    /// Maximum read rate of scrubs and `outrider storage verify`, bytes per second.
    #[serde(deserialize_with = "rate")]
    pub scrub_rate: ByteSize,
    /// Maximum number of put windows remembered for receipts.
    pub windows: usize,
    /// Maximum wait for a full queue to a slow replica. After that, the replica is skipped and has
    /// to catch up later.
    #[serde(with = "time")]
    pub forward_timeout: Duration,
    /// Maximum time that a barrier waits for other replicas.
    #[serde(with = "time")]
    pub barrier: Duration,
    /// Time limit for a request to other replicas.
    #[serde(with = "time")]
    pub peer_request: Duration,
    /// Maximum rate at which missing records are fetched, bytes per second.
    #[serde(deserialize_with = "rate")]
    pub catch_up_rate: ByteSize,
    /// Interval between checks for missing records.
    #[serde(with = "time")]
    pub catch_up_every: Duration,
    /// Interval between status reports to the leader.
    #[serde(with = "time")]
    pub status_every: Duration,
}

impl Limits {
    /// The space that the node leaves free on the volume of `data_dir`. By default that is the reserve
    /// of restores, because VMs may run from the same volume. Blocks.
    #[must_use]
    pub fn min_free_bytes(&self, data_dir: &Path) -> u64 {
        if let Some(configured) = self.min_free {
            return configured.as_u64();
        }

        // Before the first start, the folder does not exist.
        let data_dir = std::path::absolute(data_dir).unwrap_or_default();
        let volume = data_dir.ancestors().find_map(|folder| volume_size(folder).ok());
        let reserve = volume.map_or(0, |volume| reserve_bytes(volume.capacity_bytes));
        reserve.max(LEAST_DEFAULT_FREE_BYTES)
    }
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            receive_budget: ByteSize::mib(128),
            connection_window: ByteSize::mib(32),
            forward_queue: ByteSize::mib(16),
            write_queue: ByteSize::mib(32),
            sync_bytes: ByteSize::mib(16),
            min_free: None,
            table_cache: ByteSize::mib(32),
            index_memory: ByteSize::mib(256),
            collect_memory: ByteSize::mib(192),
            read_ahead_memory: ByteSize::mib(512),
            compact_rate: ByteSize::mib(100),
            scrub_rate: ByteSize::mib(100),
            windows: 4096,
            forward_timeout: Duration::from_secs(2),
            barrier: Duration::from_secs(15),
            peer_request: Duration::from_secs(5),
            catch_up_rate: ByteSize::mib(200),
            catch_up_every: Duration::from_secs(30),
            status_every: Duration::from_secs(5),
        }
    }
}

fn tebibyte() -> ByteSize {
    ByteSize::tib(1)
}

fn month() -> Duration {
    Duration::from_secs(30 * 24 * 3600)
}

fn segment() -> ByteSize {
    ByteSize::mib(256)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_leaves_the_reserve_of_restores_unless_it_is_configured_otherwise() {
        let dir = tempfile::tempdir().expect("a folder");
        let data_dir = dir.path().join("not/yet/there");
        let reserve = reserve_bytes(volume_size(dir.path()).expect("measured").capacity_bytes);

        let by_default = Limits::default().min_free_bytes(&data_dir);
        assert_eq!(by_default, reserve.max(LEAST_DEFAULT_FREE_BYTES));

        let configured = Limits { min_free: Some(ByteSize::mib(1)), ..Limits::default() };
        assert_eq!(configured.min_free_bytes(&data_dir), 1 << 20);
    }
}
