//! QUIC frames between agents, storage nodes and operators' restores. ALPN `outrider-chunk/1`.
//!
//! A frame is `length u32 (of what follows) · type u8 · body`. The first bidirectional stream of a connection carries
//! [`Frame::Hello`] both ways (frozen forever), then [`Frame::Open`] and [`Frame::Opened`]. After that each request has a
//! bidirectional stream of its own: the client sends its request frames and finishes the stream; the server answers and
//! finishes. Many requests may be in flight. See `docs/internals/protocol.md` for the order of frames of each request.
//!
//! | request | frames up | frames down |
//! | --- | --- | --- |
//! | put | `Put`, then `Chunk`... | `PutDone` |
//! | have | `Have` | `HaveAnswer` |
//! | get | `Get` | `Chunk` or `Missing` for each id, in order |
//! | read ahead | `ReadAhead` | `End` |
//! | fingerprints | `AskFingerprints` | `Fingerprints` |
//! | barrier | `Barrier` | `Receipts` |
//! | put named | `PutNamed` | `Named` |
//! | list named | `ListNamed` | `NamedRecord`... then `End` |
//! | list PG (storage nodes only) | `ListPg` | `PgIds`... then `End` |
//! | list names (storage nodes only) | `ListNames` | `Names` |
//! | digests (storage nodes only) | `AskDigests` | `Digests` |
//! | list ids (storage nodes only) | `ListIds` | `PgIds`... then `End` |
//! | verify local | `VerifyLocal` | `HaveAnswer` |
//! | list segment (storage nodes only) | `ListSegment` | `SegmentIds` or `End` |
//! | any | | `Refused` instead of the answer |

mod coding;

use bytes::Bytes;

use crate::digest::{Digest, IdRange};
use crate::ids::{ChunkId, FabricId, JobId, LayoutEpoch, NodeIncarnation, PgId, SessionId, Window};
use crate::record::{HEADER_LEN, MAX_PAYLOAD};
use crate::wire::DecodeError;

/// ALPN protocol id.
pub const ALPN: &[u8] = b"outrider-chunk/1";
/// Protocol version of this release.
pub const PROTOCOL_VERSION: u16 = 8;
/// Oldest version that this release accepts from a peer.
pub const OLDEST_VERSION: u16 = 8;
/// Largest frame: the largest record with its prefix, rounded up. Checked before anything is allocated.
pub const MAX_FRAME_LEN: usize = HEADER_LEN + MAX_PAYLOAD + 1024;
/// Maximum number of ids in one `Have`, `Get` or `PgIds`: 1 MiB of ids.
pub const MAX_IDS: usize = 32_768;
/// Maximum number of names in one `Names`: about 600 KiB with the longest keys.
pub const MAX_NAMES: usize = 8192;
/// Maximum number of ranges in one `AskDigests`.
pub const MAX_RANGES: usize = 1024;
/// Maximum length of a named record's key, bytes.
pub const MAX_KEY_LEN: usize = 64;

/// Close codes of connections and reset codes of streams, one per error class.
pub mod close {
    /// Normal end.
    pub const DONE: u32 = 0;
    /// The peer broke the protocol.
    pub const PROTOCOL: u32 = 1;
    /// Certificate or ticket refused.
    pub const DENIED: u32 = 2;
    /// The node is shutting down: use another replica.
    pub const GOING_AWAY: u32 = 3;
}

/// Why the two sides of a session have no version in common. Each text is about the peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum VersionMismatch {
    /// Its newest version is below [`OLDEST_VERSION`].
    #[error(
        "it speaks version {0} of the chunk protocol, and {OLDEST_VERSION} is needed; upgrade \
         Outrider on that machine"
    )]
    PeerTooOld(u16),
    /// Its oldest version is above [`PROTOCOL_VERSION`].
    #[error(
        "it needs version {0} of the chunk protocol, and is offered {PROTOCOL_VERSION}; upgrade \
         the other side to its release"
    )]
    PeerTooNew(u16),
}

/// Checks the versions in a peer's [`Frame::Hello`].
///
/// # Errors
/// [`VersionMismatch`].
pub const fn check_versions(version: u16, oldest: u16) -> Result<(), VersionMismatch> {
    if version < OLDEST_VERSION {
        Err(VersionMismatch::PeerTooOld(version))
    } else if oldest > PROTOCOL_VERSION {
        Err(VersionMismatch::PeerTooNew(oldest))
    } else {
        Ok(())
    }
}

/// Namespace of a named record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[repr(u8)]
pub enum Space {
    /// Root records, key = point id.
    Root = 1,
    /// Journal entries, key = job id, then sequence as big-endian u32.
    Journal = 2,
    /// Backups of the coordinators' state; the coordinators choose the keys.
    State = 3,
}

/// Answer to `Have` for one id.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Presence {
    /// Not stored here, or marked for deletion: send it.
    No = 0,
    /// Durable on `min_durable` replicas at this layout epoch.
    Yes = 1,
    /// Unknown (the index is being rebuilt, or replicas are unreachable): send it.
    Unknown = 2,
}

/// Why a request was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum Refusal {
    /// The request is malformed or out of order.
    Protocol = 1,
    /// The ticket or certificate does not allow the request.
    Denied = 2,
    /// The request's layout epoch differs from the node's: fetch the layout.
    StaleLayout = 3,
    /// This node does not hold a replica of the PG.
    NotAReplica = 4,
    /// A newer lease has written here: the caller is superseded.
    Fenced = 5,
    /// No space, or read-only.
    Full = 6,
    /// Too few replicas answered: wait and retry.
    TooFewReplicas = 7,
    /// The node cannot serve right now: use another replica.
    Unavailable = 8,
    /// A disk error at the node.
    Io = 9,
    /// The session or window is unknown because the node restarted: ask which chunks it has and
    /// send the missing ones.
    UnknownSession = 10,
}

/// A message between a client and a storage node, or between two storage nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Frame {
    /// First frame both ways; its bytes are frozen.
    Hello {
        /// Preferred protocol version.
        version: u16,
        /// Oldest protocol version that the sender supports.
        oldest: u16,
        /// 1 agent, 2 storage node, 3 operator, 4 coordinator.
        role: u8,
    },
    /// Opens the session of this connection. The ticket is empty for storage nodes.
    Open {
        /// Session chosen by the client.
        session: SessionId,
        /// Layout epoch that the client uses.
        layout_epoch: LayoutEpoch,
        /// Ticket, see [`crate::ticket`].
        ticket: Bytes,
    },
    /// The session is open.
    Opened {
        /// Id of the fabric.
        fabric: FabricId,
        /// Node's name.
        node: String,
        /// The node's incarnation. Its receipts are void when this changes.
        incarnation: NodeIncarnation,
        /// Layout epoch that the node uses.
        layout_epoch: LayoutEpoch,
    },
    /// Announces chunks of a window. `origin` is set by a storage node that forwards.
    Put {
        /// Id of the job.
        job: JobId,
        /// Session that numbered the chunks.
        session: SessionId,
        /// The put window.
        window: Window,
        /// Layout epoch of the numbering.
        layout_epoch: LayoutEpoch,
    },
    /// One record. In a put: its PG and number within the window; in an answer both are zero.
    Chunk {
        /// The placement group.
        pg: PgId,
        /// Number of the chunk within (session, window, PG), from 1.
        sequence: u32,
        /// The sealed record.
        record: Bytes,
    },
    /// The node has accepted the chunks of a put. They are not durable yet: see `Barrier`.
    PutDone {
        /// Number of chunks accepted.
        taken: u32,
    },
    /// Asks whether ids are durable. Ids answered with yes count as `haves` of the window.
    Have {
        /// Id of the job.
        job: JobId,
        /// Id of the session.
        session: SessionId,
        /// The put window.
        window: Window,
        /// Layout epoch.
        layout_epoch: LayoutEpoch,
        /// Ids to look up. The node must hold replicas of all their PGs.
        ids: Vec<ChunkId>,
    },
    /// Answers a `Have` or `HaveLocal`.
    HaveAnswer {
        /// One answer per id, in the order of the request.
        answers: Vec<Presence>,
    },
    /// Asks for records.
    Get {
        /// Ids of records.
        ids: Vec<ChunkId>,
    },
    /// The record with this id is missing or unreadable on this node.
    Missing {
        /// Id of the record.
        id: ChunkId,
    },
    /// Makes a window durable. The answer follows when `min_durable` replicas of every PG have
    /// synced it.
    Barrier {
        /// Id of the job.
        job: JobId,
        /// Id of the session.
        session: SessionId,
        /// Window that this barrier closes.
        window: Window,
        /// Layout epoch.
        layout_epoch: LayoutEpoch,
        /// Number of puts sent per PG; puts are numbered 1..=puts.
        pgs: Vec<(PgId, u32)>,
        /// W3C trace context of the job, so that one trace covers the job down to the fsync; empty:
        /// none.
        traceparent: String,
    },
    /// Signed receipts, one per replica, starting with this node's.
    Receipts {
        /// Encoded [`crate::receipt::Receipt`]s.
        receipts: Vec<Bytes>,
    },
    /// Stores a record under a name. The record is durable when the node answers.
    PutNamed {
        /// Namespace of the named record.
        space: Space,
        /// Key of the record.
        key: Vec<u8>,
        /// Rejected if it is lower than the highest fence seen for the key's first 16 bytes.
        fence: u64,
        /// The sealed record.
        record: Bytes,
    },
    /// Signed receipt of a named record.
    Named {
        /// Encoded [`crate::receipt::NamedReceipt`].
        receipt: Bytes,
    },
    /// Asks for the named records whose key starts with `prefix`, in key order.
    ListNamed {
        /// Namespace of the named record.
        space: Space,
        /// Prefix of the keys to list.
        prefix: Vec<u8>,
    },
    /// A named record.
    NamedRecord {
        /// Key of the record.
        key: Vec<u8>,
        /// Fence under which the record was written.
        fence: u64,
        /// The sealed record.
        record: Bytes,
    },
    /// End of a list.
    End,
    /// Storage nodes only: asks for ids of a PG that follow `after`, in id order.
    ListPg {
        /// The placement group.
        pg: PgId,
        /// Last id already received; the hole id to start.
        after: ChunkId,
    },
    /// Some ids of a PG.
    PgIds {
        /// Ids in order.
        ids: Vec<ChunkId>,
    },
    /// Storage nodes and coordinators: asks whether ids are fsynced on this node
    /// alone. Answered with `HaveAnswer`.
    HaveLocal {
        /// Ids of records.
        ids: Vec<ChunkId>,
    },
    /// Storage nodes only: asks for names in a space that follow `after`, in key
    /// order.
    ListNames {
        /// Namespace of the named record.
        space: Space,
        /// Last key already received; empty to start.
        after: Vec<u8>,
    },
    /// Names in a space, without their records. An empty list marks the end of the space.
    Names {
        /// Keys in order, each with the fence under which it was written. At most [`MAX_NAMES`].
        names: Vec<(Vec<u8>, u64)>,
    },
    /// Storage nodes only: asks for digests of the ids that the node has.
    AskDigests {
        /// At most [`MAX_RANGES`].
        ranges: Vec<IdRange>,
    },
    /// The answer to `AskDigests`.
    Digests {
        /// One for each range, in the same order.
        digests: Vec<Digest>,
    },
    /// Storage nodes only: asks for the next ids of a range, in order.
    ListIds {
        /// The id before the first one.
        after: ChunkId,
        /// The highest id that is wanted.
        last: ChunkId,
    },
    /// Storage nodes only: asks a replica to read records from its disk and verify
    /// them. Answered with `HaveAnswer`.
    VerifyLocal {
        /// Layout epoch at which the node must be a replica of the PGs of all ids.
        layout_epoch: LayoutEpoch,
        /// Ids of records.
        ids: Vec<ChunkId>,
    },
    /// Announces records that the client is about to get. Answered with `End` when
    /// the node has read what it chooses to.
    ReadAhead {
        /// Ids of records, the most urgent first.
        ids: Vec<ChunkId>,
    },
    /// Asks for the fingerprints of the blocks of chunks.
    AskFingerprints {
        /// At most those of one leaf page.
        ids: Vec<ChunkId>,
    },
    /// Answers [`Frame::AskFingerprints`].
    Fingerprints {
        /// For each id; empty if the chunk is not to be patched.
        chunks: Vec<Bytes>,
    },
    /// Storage nodes only: asks for the chunks of the newest sealed segment below a
    /// number. `End` answers if there is none, or if the order of reads does not matter.
    ListSegment {
        /// A segment number.
        below: u64,
    },
    /// Answers [`Frame::ListSegment`].
    SegmentIds {
        /// Its number.
        segment: u64,
        /// In the order of the disk. Some may be left out.
        ids: Vec<ChunkId>,
    },
    /// The request was refused.
    Refused {
        /// Reason, for programs.
        refusal: Refusal,
        /// One sentence for users: what was refused, why, and what to do.
        message: String,
    },
}

/// A frame that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length field exceeds [`MAX_FRAME_LEN`]. Nothing was allocated.
    #[error("frame of {len} bytes announced, at most {MAX_FRAME_LEN} allowed")]
    TooLong {
        /// Announced length.
        len: usize,
    },
    /// The body is malformed.
    #[error("frame of type {kind} is malformed")]
    Malformed {
        /// Frame type.
        kind: u8,
        /// The underlying error.
        #[source]
        source: DecodeError,
    },
}

impl Frame {
    /// Name of the frame type, for logs.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Hello { .. } => "Hello",
            Self::Open { .. } => "Open",
            Self::Opened { .. } => "Opened",
            Self::Put { .. } => "Put",
            Self::Chunk { .. } => "Chunk",
            Self::PutDone { .. } => "PutDone",
            Self::Have { .. } => "Have",
            Self::HaveAnswer { .. } => "HaveAnswer",
            Self::Get { .. } => "Get",
            Self::Missing { .. } => "Missing",
            Self::Barrier { .. } => "Barrier",
            Self::Receipts { .. } => "Receipts",
            Self::PutNamed { .. } => "PutNamed",
            Self::Named { .. } => "Named",
            Self::ListNamed { .. } => "ListNamed",
            Self::NamedRecord { .. } => "NamedRecord",
            Self::End => "End",
            Self::ListPg { .. } => "ListPg",
            Self::PgIds { .. } => "PgIds",
            Self::HaveLocal { .. } => "HaveLocal",
            Self::ListNames { .. } => "ListNames",
            Self::Names { .. } => "Names",
            Self::AskDigests { .. } => "AskDigests",
            Self::Digests { .. } => "Digests",
            Self::ListIds { .. } => "ListIds",
            Self::VerifyLocal { .. } => "VerifyLocal",
            Self::ReadAhead { .. } => "ReadAhead",
            Self::AskFingerprints { .. } => "AskFingerprints",
            Self::Fingerprints { .. } => "Fingerprints",
            Self::ListSegment { .. } => "ListSegment",
            Self::SegmentIds { .. } => "SegmentIds",
            Self::Refused { .. } => "Refused",
        }
    }

    /// Checks the length field of a frame before anything is allocated.
    ///
    /// # Errors
    /// [`FrameError::TooLong`].
    pub fn check_len(len: u32) -> Result<usize, FrameError> {
        let len = len as usize;
        if len == 0 || len > MAX_FRAME_LEN {
            return Err(FrameError::TooLong { len });
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests;
