//! Errors of storage requests.

use outrider_proto::frame::{Refusal, Space};
use outrider_proto::ids::{ChunkId, PgId};

/// A failed request to one storage node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The node cannot be reached.
    #[error(
        "{} cannot be reached at {address}: {why}; check that it runs and that UDP to this port is not blocked",
        if node.is_empty() { "a storage node".to_owned() } else { format!("storage node {node}") }
    )]
    Unreachable {
        /// Name of the storage node; empty if only its address is known.
        node: String,
        /// Addresses that were tried.
        address: String,
        /// The last error.
        why: String,
    },
    /// Another server than the node answered at its address.
    #[error(
        "at {address} answers {found}, not storage node {node}: correct the node's advertised address, or its certificate"
    )]
    WrongPeer {
        /// Name of the expected node.
        node: String,
        /// Address that was tried.
        address: String,
        /// The server that answered.
        found: String,
    },
    /// The connection was lost, or the node stopped responding.
    #[error("the connection to storage node {node} was lost: {why}")]
    Lost {
        /// Name of the storage node.
        node: String,
        /// The reason, as text for users.
        why: String,
    },
    /// The node refused the request.
    #[error("storage node {node} refused: {message}")]
    Refused {
        /// Name of the storage node.
        node: String,
        /// The reason, for programs.
        refusal: Refusal,
        /// The node's message.
        message: String,
    },
    /// The node's answer violates the protocol.
    #[error("storage node {node} does not follow the protocol: {what}")]
    Protocol {
        /// Name of the storage node.
        node: String,
        /// Description of the violation.
        what: String,
    },
}

impl TransportError {
    /// Name of the storage node; empty if only its address is known.
    #[must_use]
    pub fn node(&self) -> &str {
        match self {
            Self::Unreachable { node, .. }
            | Self::WrongPeer { node, .. }
            | Self::Lost { node, .. }
            | Self::Refused { node, .. }
            | Self::Protocol { node, .. } => node,
        }
    }

    /// The refusal, if the node refused the request.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Refused { refusal, .. } => Some(*refusal),
            _ => None,
        }
    }

    /// Whether the session can no longer be used.
    #[must_use]
    pub fn ends_session(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => matches!(
                refusal,
                Refusal::StaleLayout | Refusal::UnknownSession | Refusal::Unavailable | Refusal::Io
            ),
            _ => true,
        }
    }
}

/// A request that the storage nodes could not fulfil.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// The coordinators have not created a layout yet.
    #[error(
        "there is no storage layout yet: start enough storage nodes and wait until they have joined"
    )]
    NoLayout,
    /// No replica of a PG can be reached. A retry may succeed.
    #[error(
        "no storage node that keeps the data can be used: {last}",
        last = .last.as_ref().map_or_else(|| "none is known".to_owned(), ToString::to_string)
    )]
    NoReplica {
        /// The placement group.
        pg: PgId,
        /// The error of the last node that was tried.
        last: Option<TransportError>,
    },
    /// Too few replicas of a PG accept writes. A retry may succeed.
    #[error("too few replicas accept new data ({got} of {needed}): {last}")]
    TooFewWritable {
        /// The placement group.
        pg: PgId,
        /// Number of replicas that accept writes.
        got: usize,
        /// Number of replicas needed.
        needed: usize,
        /// The refusal of a replica.
        last: TransportError,
    },
    /// Too few nodes stored or listed a named record. A retry may succeed.
    #[error("{got} of the {needed} storage nodes needed for {space:?} records answered: {last}", last = .last.as_ref().map_or_else(|| "no more nodes are known".to_owned(), ToString::to_string))]
    TooFewNodes {
        /// Namespace of the named record.
        space: Space,
        /// Number of nodes that answered.
        got: usize,
        /// Number of nodes needed.
        needed: usize,
        /// The error of the last node that failed.
        last: Option<TransportError>,
    },
    /// The records are stored, but the nodes that have them do not confirm that they are durable. A
    /// retry may succeed.
    #[error("storage nodes do not confirm that what was sent is durable: {reason}")]
    Unconfirmed {
        /// The last reason.
        reason: String,
    },
    /// A newer lease has written to storage: stop.
    #[error("storage node {node} refused a write of this job, since {message}")]
    Fenced {
        /// Name of the storage node.
        node: String,
        /// The node's message.
        message: String,
    },
    /// Refused on purpose; a retry would be refused again.
    #[error("storage node {node} refused: {message}")]
    Refused {
        /// Name of the storage node.
        node: String,
        /// The reason, for programs.
        refusal: Refusal,
        /// The node's message.
        message: String,
    },
    /// No replica has a readable copy.
    #[error("no replica of placement group {pg} has a readable copy of chunk {id:?}{}: start the storage nodes that are down", .last.as_ref().map_or_else(String::new, |l| format!(" ({l})")))]
    Missing {
        /// Id of the chunk.
        id: ChunkId,
        /// Its PG.
        pg: PgId,
        /// The error of a node that may have a copy, but did not answer. `None`: all have answered.
        last: Option<TransportError>,
    },
    /// The job's store is closed.
    #[error("the job's connection to storage was closed")]
    Closed,
}

impl ClientError {
    /// Whether a retry may succeed once more nodes are available.
    #[must_use]
    pub fn may_succeed_later(&self) -> bool {
        matches!(
            self,
            Self::NoLayout
                | Self::NoReplica { .. }
                | Self::TooFewWritable { .. }
                | Self::TooFewNodes { .. }
                | Self::Unconfirmed { .. }
        )
    }

    /// The refusal of the last node that was asked, if it refused.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        match self {
            Self::Refused { refusal, .. } => Some(*refusal),
            Self::NoReplica { last, .. }
            | Self::TooFewNodes { last, .. }
            | Self::Missing { last, .. } => last.as_ref().and_then(TransportError::refusal),
            Self::TooFewWritable { last, .. } => last.refusal(),
            Self::NoLayout | Self::Unconfirmed { .. } | Self::Fenced { .. } | Self::Closed => None,
        }
    }

    /// Converts a refusal that all other replicas would repeat into an error of the store.
    pub(crate) fn final_refusal(error: &TransportError) -> Option<Self> {
        let TransportError::Refused { node, refusal, message } = error else { return None };
        let (node, message, refusal) = (node.clone(), message.clone(), *refusal);
        match refusal {
            Refusal::Fenced => Some(Self::Fenced { node, message }),
            Refusal::Denied | Refusal::Protocol => Some(Self::Refused { node, refusal, message }),
            _ => None,
        }
    }
}

/// Why a window could not be closed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BarrierError {
    /// These ids are not durable and must be sent again. All other ids of the window are durable.
    #[error("{} records sent since the last barrier are not durable and have to be sent again: {reason}", ids.len())]
    Lost {
        /// The ids, each once.
        ids: Vec<ChunkId>,
        /// The reason.
        reason: String,
    },
    /// No node could be asked about the records. The state is kept, so a retry may succeed.
    #[error(transparent)]
    Store(#[from] ClientError),
}
