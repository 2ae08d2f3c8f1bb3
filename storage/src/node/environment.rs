//! What a storage node takes from its machine. The simulator replaces all of it.

use std::net::SocketAddr;
use std::sync::Arc;

use outrider_format::Medium;
use outrider_process::identity::Identity;
use outrider_process::identity::sign::SigningKey;
use outrider_process::io::disk::Disk;
use outrider_process::runtime::clock::Clock;
use outrider_proto::ids::NodeIncarnation;
use outrider_storage_client::transport::ChunkTransport;

use crate::health::DiskProbe;
use crate::store::TableSource;

/// The surroundings of one start of a node.
pub struct Environment {
    /// Writes the segments.
    pub disk: Arc<dyn Disk>,
    /// Reads them.
    pub medium: Medium,
    /// Measures the disk.
    pub probe: DiskProbe,
    /// Replaces the databases in the data folder.
    pub tables: Option<TableSource>,
    /// The machine's clocks.
    pub clock: Arc<dyn Clock>,
    /// Reaches the other storage nodes.
    pub transport: Arc<dyn ChunkTransport>,
    /// Address on which the node listens.
    pub address: SocketAddr,
    /// Signs receipts.
    pub signer: Arc<dyn ReceiptSigner>,
    /// The incarnation that the coordinators have for this node; 0 if that is not known. `None`: the node
    /// runs without coordinators.
    pub registered_incarnation: Option<NodeIncarnation>,
}

/// Holds the key that signs receipts.
pub trait ReceiptSigner: Send + Sync + 'static {
    /// The key.
    fn signing_key(&self) -> &SigningKey;
}

impl ReceiptSigner for Identity {
    fn signing_key(&self) -> &SigningKey {
        Self::signing_key(self)
    }
}
