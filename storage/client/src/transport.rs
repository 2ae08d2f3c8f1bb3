//! The interface between the storage client and its transport, with one method per kind of request.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::TryStreamExt;
use futures::stream::BoxStream;
use outrider_proto::digest::{Digest, IdRange};
use outrider_proto::frame::{Presence, Space};
use outrider_proto::ids::{
    ChunkId, FabricId, JobId, LayoutEpoch, NodeIncarnation, PgId, SessionId, Window,
};
use outrider_proto::layout::StorageNode;
use outrider_proto::record::Record;
use outrider_proto::role::Role;

use crate::error::TransportError;

/// Role of a client. It is sent in `Hello` and proven by the certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum ClientRole {
    /// The agent on a host.
    Agent = 1,
    /// Another storage node.
    Storage = 2,
    /// The restore of an operator.
    Operator = 3,
    /// A coordinator that stores state backups.
    Coordinator = 4,
}

impl From<Role> for ClientRole {
    fn from(certified: Role) -> Self {
        match certified {
            Role::Node => Self::Agent,
            Role::Storage => Self::Storage,
            Role::Operator | Role::Reader => Self::Operator,
            Role::Coordinator => Self::Coordinator,
        }
    }
}

/// Parameters for opening a session.
#[derive(Debug, Clone)]
pub struct SessionRequest {
    /// Chosen by the client, different for every connection.
    pub session: SessionId,
    /// Layout epoch that the client uses.
    pub layout_epoch: LayoutEpoch,
    /// The job's ticket; empty for storage nodes.
    pub ticket: Bytes,
}

/// The node's description of itself when the session was opened.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionInfo {
    /// Id of the fabric.
    pub fabric: FabricId,
    /// Name of the storage node.
    pub node: String,
    /// Its incarnation.
    pub incarnation: NodeIncarnation,
    /// Layout epoch that the node uses.
    pub layout_epoch: LayoutEpoch,
}

/// The window that a request belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct WindowHead {
    /// Id of the job.
    pub job: JobId,
    /// Session that numbered the puts.
    pub session: SessionId,
    /// The put window.
    pub window: Window,
    /// Layout epoch of the numbering.
    pub layout_epoch: LayoutEpoch,
}

/// A record with its position in a window.
#[derive(Debug, Clone)]
pub struct NumberedRecord {
    /// PG of its id.
    pub pg: PgId,
    /// Number within (session, window, PG), from 1.
    pub sequence: u32,
    /// The sealed record.
    pub record: Record,
}

/// A record that is stored under a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedRecord {
    /// Key of the record.
    pub key: Vec<u8>,
    /// Fence under which the record was written.
    pub fence: u64,
    /// The sealed record.
    pub record: Record,
}

/// Named records in the order in which they arrive.
pub type NamedStream<'a> = BoxStream<'a, Result<NamedRecord, TransportError>>;

/// Opens sessions with storage nodes.
#[async_trait]
pub trait ChunkTransport: Send + Sync + 'static {
    /// Connects to a node and opens a session.
    async fn open(
        &self,
        node: &StorageNode,
        opening: SessionRequest,
    ) -> Result<Arc<dyn ChunkSession>, TransportError>;
}

/// A session with one storage node. Several requests may be in flight at the same time. The caller
/// must not rely on any effect of a failed request.
#[async_trait]
pub trait ChunkSession: Send + Sync + 'static {
    /// The node's description of itself.
    fn opened(&self) -> &SessionInfo;

    /// Sends records of a window. Returns how many the node accepted; they are not durable yet.
    async fn put(
        &self,
        head: WindowHead,
        records: Vec<NumberedRecord>,
    ) -> Result<u32, TransportError>;

    /// Checks whether ids are durable on `min_durable` replicas. Returns one answer per id, in
    /// order.
    async fn have(
        &self,
        head: WindowHead,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError>;

    /// Checks whether ids are durable on this node alone. Storage nodes and coordinators only.
    async fn have_local(&self, ids: Vec<ChunkId>) -> Result<Vec<Presence>, TransportError>;

    /// Checks whether this node is a replica of the ids at a layout epoch, and can read them from
    /// its disk. Storage nodes, and jobs that may put.
    async fn verify_local(
        &self,
        layout_epoch: LayoutEpoch,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError>;

    /// Reads records; `None` if this node has no readable copy. The caller has to verify them.
    async fn get(&self, ids: Vec<ChunkId>) -> Result<Vec<Option<Record>>, TransportError>;

    /// Announces records that will be read, and waits until the node is prepared.
    async fn read_ahead(&self, _ids: Vec<ChunkId>) -> Result<(), TransportError> {
        Ok(())
    }

    /// The fingerprints of each chunk. The list may end early, and an entry may be empty.
    async fn fingerprints(&self, _ids: Vec<ChunkId>) -> Result<Vec<Bytes>, TransportError> {
        Ok(Vec::new())
    }

    /// Closes a window. Returns signed receipts, starting with the node's own.
    async fn barrier(
        &self,
        head: WindowHead,
        pgs: Vec<(PgId, u32)>,
    ) -> Result<Vec<Bytes>, TransportError>;

    /// Stores a record under a name and returns the signed receipt.
    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Bytes, TransportError>;

    /// Streams the named records whose keys start with `prefix`, in key order. Flow control limits
    /// the memory that they use, regardless of their number and of the caller's speed.
    fn stream_named(&self, space: Space, prefix: Vec<u8>) -> NamedStream<'_>;

    /// The named records whose keys start with `prefix`, in key order. All of them are held in
    /// memory, so use this only for the prefix of one job or point.
    async fn list_named(
        &self,
        space: Space,
        prefix: Vec<u8>,
    ) -> Result<Vec<NamedRecord>, TransportError> {
        self.stream_named(space, prefix).try_collect().await
    }

    /// The names of a space that follow `after`, in key order, each with its fence; empty at the
    /// end. Storage nodes only.
    async fn list_names(
        &self,
        space: Space,
        after: Vec<u8>,
    ) -> Result<Vec<(Vec<u8>, u64)>, TransportError>;

    /// Ids of a PG on this node that follow `after`, in order; empty at the end (storage nodes
    /// only).
    async fn list_pg(&self, pg: PgId, after: ChunkId) -> Result<Vec<ChunkId>, TransportError>;

    /// The digest of this node's ids in each range. Storage nodes only.
    async fn digests(&self, ranges: Vec<IdRange>) -> Result<Vec<Digest>, TransportError>;

    /// The next ids on this node that follow `after`, up to `last`; empty at the end. Storage nodes
    /// only.
    async fn list_ids(&self, after: ChunkId, last: ChunkId)
    -> Result<Vec<ChunkId>, TransportError>;

    /// The newest sealed segment below a number, with its ids in the order of the disk. Storage
    /// nodes only. `None` at the end, and from a node on SSDs.
    async fn list_segment(
        &self,
        _below: u64,
    ) -> Result<Option<(u64, Vec<ChunkId>)>, TransportError> {
        Ok(None)
    }

    /// Bytes that the connection has carried in both directions; 0 if it does not count them.
    fn traffic(&self) -> u64 {
        0
    }

    /// Whether the connection is closed.
    fn is_closed(&self) -> bool;

    /// Ends the session.
    fn close(&self);
}
