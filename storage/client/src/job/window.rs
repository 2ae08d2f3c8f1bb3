//! The puts and lookups of a session between two barriers, and their conversion to claims.

use std::collections::BTreeMap;

use bytes::Bytes;
use outrider_proto::ids::{ChunkId, PgId, SessionId, Window};
use outrider_proto::layout::Layout;
use outrider_proto::receipt::Receipt;
use outrider_proto::rpc;
use parking_lot::{Mutex, MutexGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::transport::WindowHead;

/// A window that accepts puts and answers.
#[derive(Debug)]
pub(super) struct OpenWindow {
    pub(super) head: WindowHead,
    /// Requests of this window that are still running.
    pub(super) requests: TaskTracker,
    contents: Mutex<WindowContents>,
}

#[derive(Debug, Default)]
struct WindowContents {
    puts: BTreeMap<PgId, Vec<ChunkId>>,
    put_bytes: BTreeMap<PgId, u64>,
    haves: BTreeMap<PgId, Vec<ChunkId>>,
}

/// The position of a put in its window.
#[derive(Debug)]
pub(super) struct PutPosition {
    pub(super) head: WindowHead,
    pub(super) sequence: u32,
    pub(super) token: TaskTrackerToken,
}

impl OpenWindow {
    pub(super) fn new(head: WindowHead) -> Self {
        Self { head, requests: TaskTracker::new(), contents: Mutex::default() }
    }

    pub(super) fn number(&self, pg: PgId, id: ChunkId, sealed_bytes: u64) -> PutPosition {
        let mut contents = self.lock();
        *contents.put_bytes.entry(pg).or_default() += sealed_bytes;
        let puts = contents.puts.entry(pg).or_default();
        puts.push(id);
        let sequence = u32::try_from(puts.len()).unwrap_or(u32::MAX);
        PutPosition { head: self.head, sequence, token: self.requests.token() }
    }

    pub(super) fn add_have(&self, pg: PgId, id: ChunkId) {
        self.lock().haves.entry(pg).or_default().push(id);
    }

    pub(super) fn is_empty(&self) -> bool {
        let contents = self.lock();
        contents.puts.is_empty() && contents.haves.is_empty()
    }

    /// Number of ids that are remembered until the window is closed.
    pub(super) fn len(&self) -> usize {
        let contents = self.lock();
        contents.puts.values().chain(contents.haves.values()).map(Vec::len).sum()
    }

    /// Per PG: (number of puts, number of haves).
    pub(super) fn counts(&self) -> BTreeMap<PgId, (u32, u32)> {
        let contents = self.lock();
        let mut counts: BTreeMap<PgId, (u32, u32)> = BTreeMap::new();
        for (&pg, ids) in &contents.puts {
            counts.entry(pg).or_default().0 = u32::try_from(ids.len()).unwrap_or(u32::MAX);
        }
        for (&pg, ids) in &contents.haves {
            counts.entry(pg).or_default().1 = u32::try_from(ids.len()).unwrap_or(u32::MAX);
        }
        counts
    }

    /// Sealed size of the puts to a PG, bytes.
    pub(super) fn bytes_of(&self, pg: PgId) -> u64 {
        self.lock().put_bytes.get(&pg).copied().unwrap_or(0)
    }

    /// The ids of some PGs, or of all PGs.
    pub(super) fn ids(&self, of: Option<&[PgId]>) -> Vec<ChunkId> {
        let contents = self.lock();
        contents
            .puts
            .iter()
            .chain(&contents.haves)
            .filter(|(pg, _)| of.is_none_or(|of| of.contains(pg)))
            .flat_map(|(_, ids)| ids.iter().copied())
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, WindowContents> {
        self.contents.lock()
    }
}

/// The part of a claim that covers one PG.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct PgClaim {
    pub(super) pg: PgId,
    pub(super) puts: u32,
    pub(super) haves: u32,
    /// Number of replicas whose receipts cover the puts.
    pub(super) copies: u32,
}

/// A closed window with its receipts.
#[derive(Debug, Clone)]
pub(super) struct ClosedWindow {
    /// Increases with each claim of the job.
    pub(super) number: u64,
    pub(super) session: SessionId,
    pub(super) window: Window,
    pub(super) pgs: Vec<PgClaim>,
    pub(super) receipts: Vec<Bytes>,
}

impl ClosedWindow {
    pub(super) fn to_rpc(&self) -> rpc::WindowClaim {
        rpc::WindowClaim {
            session: self.session.to_string(),
            window: self.window.0,
            pg: self.pgs.iter().map(|c| u32::from(c.pg.0)).collect(),
            puts: self.pgs.iter().map(|c| c.puts).collect(),
            haves: self.pgs.iter().map(|c| c.haves).collect(),
            receipt: self.receipts.iter().map(|r| r.to_vec()).collect(),
        }
    }

    /// Converts a folded claim; `None` if it is malformed.
    pub(super) fn from_rpc(claim: &rpc::WindowClaim) -> Option<Self> {
        let counts = claim.puts.iter().zip(&claim.haves);
        let pgs: Option<Vec<PgClaim>> = claim
            .pg
            .iter()
            .zip(counts)
            .map(|(&pg, (&puts, &haves))| {
                Some(PgClaim { pg: PgId(u16::try_from(pg).ok()?), puts, haves, copies: 0 })
            })
            .collect();
        Some(Self {
            number: 0,
            session: claim.session.parse().ok()?,
            window: Window(claim.window),
            pgs: pgs?,
            receipts: claim.receipt.iter().cloned().map(Bytes::from).collect(),
        })
    }

    /// Approximate size in memory and in a commit, bytes.
    pub(super) fn size(&self) -> usize {
        64 + 16 * self.pgs.len() + self.receipts.iter().map(Bytes::len).sum::<usize>()
    }
}

/// Evaluates the receipts of a window with the rules of the coordinators. Returns the claim and the
/// PGs that are not covered.
pub(super) fn judge(
    head: &WindowHead,
    counts: &BTreeMap<PgId, (u32, u32)>,
    receipts: Vec<Bytes>,
    layout: &Layout,
) -> (Option<ClosedWindow>, Vec<PgId>) {
    let read: Vec<Receipt> = receipts
        .iter()
        .filter_map(|bytes| Receipt::decode(bytes).ok())
        .filter(|r| {
            r.session == head.session
                && r.window == head.window
                && r.job == head.job
                && r.layout_epoch == layout.epoch
        })
        .collect();
    let mut covered = Vec::new();
    let mut lacking = Vec::new();
    for (&pg, &(puts, haves)) in counts {
        let reported = |r: &Receipt| r.pgs.iter().find(|p| p.pg == pg).copied();
        let mut nodes: Vec<&str> = read
            .iter()
            .filter(|r| layout.keeps(&r.node, pg))
            .filter(|r| reported(r).is_some_and(|p| p.puts_through >= puts))
            .map(|r| r.node.as_str())
            .collect();
        nodes.sort_unstable();
        nodes.dedup();
        let puts_covered = puts == 0 || nodes.len() >= usize::from(layout.min_durable.max(1));
        let haves_covered =
            haves == 0 || read.iter().any(|r| reported(r).is_some_and(|p| p.haves >= haves));
        if puts_covered && haves_covered {
            let copies = u32::try_from(nodes.len()).unwrap_or(u32::MAX);
            covered.push(PgClaim { pg, puts, haves, copies });
        } else {
            lacking.push(pg);
        }
    }
    let claim = (!covered.is_empty()).then(|| ClosedWindow {
        number: 0,
        session: head.session,
        window: head.window,
        pgs: covered,
        receipts,
    });
    (claim, lacking)
}
