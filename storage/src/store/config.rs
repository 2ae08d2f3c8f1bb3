//! The settings of a store.

use std::path::PathBuf;
use std::sync::Arc;

use outrider_format::Medium;
use outrider_process::runtime::clock::{Clock, SystemClock};
use outrider_proto::ids::{FabricId, NodeIncarnation};
use serde::Deserialize;

use crate::index::Table;

/// Opens the tables "chunks", "names", "fences", "scanned" and "anchors".
pub type TableSource = Arc<dyn Fn(&'static str) -> Box<dyn Table> + Send + Sync>;

/// Type of the chunk index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexKind {
    /// On disk.
    Disk,
    /// In memory, rebuilt at every start.
    Memory,
}

/// Type of the disk that holds the segments.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DiskType {
    /// Seeks cost little.
    #[default]
    Ssd,
    /// Seeks decide: the store reads ahead for restores, and garbage collection defragments it.
    Hdd,
}

/// Settings of a store.
#[derive(Clone)]
pub struct StoreConfig {
    /// Id of the fabric.
    pub fabric: FabricId,
    /// Name of the node.
    pub node: String,
    /// A segment is sealed before it would exceed this size, bytes.
    pub segment_size: u64,
    /// A group commit happens at the latest when this many bytes wait for it.
    pub sync_bytes: u64,
    /// Maximum size of the queue for the writing thread, bytes.
    pub queue_bytes: usize,
    /// The store accepts no new data with less free space than this, bytes.
    pub min_free: u64,
    /// The part of `min_free` that a file holds against other programs, bytes.
    pub reserve: u64,
    /// The store accepts no new data when it holds this much, bytes.
    pub quota: u64,
    /// Type of the chunk index.
    pub index: IndexKind,
    /// Folder for the chunk index; `None`: the data folder.
    pub index_dir: Option<PathBuf>,
    /// Type of the disk with the data folder; `None`: as measured.
    pub disk_type: Option<DiskType>,
    /// Whether backups get the fingerprints that they need for patches; `None`: on SSDs.
    pub patches: Option<bool>,
    /// Memory for records that are read ahead from a hard disk, bytes.
    pub read_ahead_memory: u64,
    /// Replaces the databases in the data folder.
    pub tables: Option<TableSource>,
    /// Reads the segments.
    pub medium: Medium,
    /// Its time is the lowest incarnation of a start.
    pub clock: Arc<dyn Clock>,
    /// Cache size of the tables, bytes.
    pub table_cache: u64,
    /// Memory for the ids of the chunk index, bytes.
    pub index_memory: u64,
    /// The store neither adds nor removes records.
    pub read_only: bool,
    /// The incarnation that the coordinators have for this node, if known. The store takes a higher
    /// one.
    pub registered_incarnation: NodeIncarnation,
}

impl StoreConfig {
    /// The default settings.
    #[must_use]
    pub fn new(fabric: FabricId, node: impl Into<String>) -> Self {
        Self {
            fabric,
            node: node.into(),
            segment_size: 256 << 20,
            sync_bytes: 16 << 20,
            queue_bytes: 32 << 20,
            min_free: 256 << 20,
            reserve: 0,
            quota: u64::MAX,
            index: IndexKind::Disk,
            index_dir: None,
            disk_type: None,
            patches: None,
            read_ahead_memory: 512 << 20,
            tables: None,
            medium: Medium::default(),
            clock: Arc::new(SystemClock::new()),
            table_cache: 32 << 20,
            index_memory: 256 << 20,
            read_only: false,
            registered_incarnation: NodeIncarnation(0),
        }
    }
}
