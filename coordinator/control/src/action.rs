//! What controllers ask the runner to do.

use std::time::Duration;

use outrider_proto::ids::{ChunkId, JobId, LayoutEpoch, LeaseEpoch, PointId};
use outrider_proto::rpc::{agent_down, storage_down};
use outrider_state::Change;

use crate::events::FollowEvent;
use crate::ids::SessionId;
use crate::retention::wal::RunQuery;

/// One effect of a decision.
///
/// The runner sends all messages of a decision before any other decision is made, so they arrive in
/// the order in which they were decided. A session whose queue is full is closed, so a controller may
/// treat a message as sent for as long as the session lasts.
///
/// Actions that wait run afterwards, one at a time, each followed by the actions that its result
/// leads to. If a proposal or a leadership check fails, the rest of the round is dropped.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Sends a message to the agent of a host.
    ToAgent(String, Box<agent_down::What>),
    /// Closes the stream to the agent of a host.
    CloseAgent(String),
    /// Sends a message to a storage node.
    ToStorage(String, Box<storage_down::What>),
    /// Has each storage node that is not busy read back a sample of the tree of this manifest.
    Sample(ChunkId),
    /// Queues an event for the follow controller, and waits while the queue is full.
    Report(Box<FollowEvent>),
    /// Queues an event unless the queue is full. The controllers are notified if it was queued.
    TryReport(Box<FollowEvent>),
    /// Proposes a change to Raft.
    Propose(Box<Change>, Option<FollowUp>),
    /// Continues only if a quorum confirms that this member still leads in the controllers' term.
    CheckLeadership(FollowUp),
    /// Searches a copy of the state, while other decisions go on.
    Scan(Scan),
    /// Reads runs of WAL files from the storage nodes, for a bounded time.
    ReadRuns(RunQuery),
    /// Determines how each VM is protected. A recent result may be reused.
    JudgeProtection,
    /// Requests a state backup, without waiting for it.
    BackUpState,
    /// Starts the next dispatch round now.
    Wake,
    /// Wakes the clients that watch jobs.
    ProgressChanged,
    /// Increments a metric.
    Count(Counter),
}

impl Action {
    pub(crate) fn to_agent(host: &str, message: agent_down::What) -> Self {
        Self::ToAgent(host.to_owned(), Box::new(message))
    }

    pub(crate) fn to_storage(node: &str, message: storage_down::What) -> Self {
        Self::ToStorage(node.to_owned(), Box::new(message))
    }

    pub(crate) fn propose(change: Change) -> Self {
        Self::Propose(Box::new(change), None)
    }

    pub(crate) fn propose_then(change: Change, follow_up: FollowUp) -> Self {
        Self::Propose(Box::new(change), Some(follow_up))
    }
}

/// What a proposal or a leadership check was for. The runner hands it back with the result.
#[derive(Debug, Clone, PartialEq)]
pub enum FollowUp {
    /// Renews the leases of an agent whose heartbeat arrived at `received`.
    Heartbeat {
        session: SessionId,
        beat: u64,
        received: Duration,
    },
    LeaseExpired(JobId, LeaseEpoch),
    /// Placements were recorded, of which this many moved a VM to another host.
    Followed {
        migrations: u64,
    },
    /// A decision of the scheduler was carried out. `lease` names the job and the host of a lease.
    Scheduled {
        lease: Option<(JobId, String)>,
    },
    /// A change of the layout that needs no further action.
    LayoutChanged,
    /// A step towards the desired layout, with the number of open moves before and after it.
    LayoutStepped {
        at: Duration,
        epoch: LayoutEpoch,
        moves_before: usize,
        moves_after: usize,
    },
    /// One batch of the locks that the state lacked. `undeleted` of them belong to deleted points.
    LocksAdopted {
        locks: usize,
        undeleted: usize,
        is_last: bool,
    },
    LocksEnded {
        locks: usize,
    },
    /// All storage nodes have removed these points. `by_operator`: not all of them had expired.
    PointsRemoved {
        points: Vec<PointId>,
        by_operator: bool,
    },
    /// All storage nodes have condemned the unreferenced records.
    GcCondemned,
    GcImportsFenced,
    /// No backup that may rely on condemned records is running any more.
    GcBackupsEnded,
    /// `more`: the batch was full.
    Pruned {
        jobs: usize,
        more: bool,
    },
}

/// A search whose cost grows with the state. Wall clock times are those of the decision, at which
/// the clock was checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scan {
    /// All recovery points, for storage nodes that may lack root records.
    Catalogue,
    /// Points that keep the retention policy of a former group.
    FormerPolicies {
        began: Duration,
        now_ms: u64,
    },
    DateConflicts {
        began: crate::time::Now,
    },
    ExpiredLocks {
        began: Duration,
        now_ms: u64,
    },
    ExpiredPoints {
        now_ms: u64,
    },
    /// Runs of WAL files that are superseded or damaged.
    WalRuns {
        began: Duration,
        now_ms: u64,
    },
    /// Points that copy policies ask for, and have not queued.
    UnqueuedPoints {
        began: Duration,
    },
    /// The trees to mark, for a garbage collection under this layout.
    GcMark {
        layout: LayoutEpoch,
    },
    /// The trees to mark again before the sweep.
    GcSweep,
    /// Jobs and other entries that ended before this time.
    Outdated {
        before_ms: u64,
    },
}

/// An event that a metric counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Counter {
    LeaseGranted,
    LeaseRenewed,
    LeaseLost,
    /// This many VMs were placed on another host.
    Migrations(u64),
}
