//! Records what this member knows others to have acknowledged. A member that was rolled back (by a
//! reverted VM snapshot or an old copy of its folder) has lost that knowledge and asks the others.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use openraft::{BasicNode, RaftMetrics};
use outrider_process::io::fs::FsError;
use serde::{Deserialize, Serialize};

use crate::{LogId, frame};

const FILE_NAME: &str = "others";

/// The least that a member has on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AcknowledgedPosition {
    /// A term that the member took part in.
    pub(super) term: u64,
    /// An entry that the member acknowledged.
    pub(super) last: Option<LogId>,
}

impl AcknowledgedPosition {
    /// Whether a member that holds `self` still holds everything in `known`.
    pub(super) fn covers(&self, known: &Self) -> bool {
        self.term >= known.term && self.last >= known.last
    }
}

/// What other members acknowledged, by id.
#[derive(Debug)]
pub(super) struct PeerAcknowledgements {
    path: PathBuf,
    now: Mutex<AcknowledgementState>,
}

#[derive(Debug, Default)]
struct AcknowledgementState {
    others: BTreeMap<u64, AcknowledgedPosition>,
    saved: bool,
}

impl PeerAcknowledgements {
    /// Opens the record in a member's folder. It only helps others, so a damaged one is replaced by
    /// an empty one.
    pub(super) fn open(dir: &Path) -> Self {
        let path = dir.join(FILE_NAME);
        let others = frame::load(&path).unwrap_or_else(|error| {
            tracing::warn!(%error, path = %path.display(), "cannot read what other coordinators acknowledged; recording it again");
            None
        });
        let now = AcknowledgementState { others: others.unwrap_or_default(), saved: true };
        Self { path, now: Mutex::new(now) }
    }

    /// Adds what Raft's metrics show now.
    pub(super) fn note(&self, metrics: &RaftMetrics<u64, BasicNode>) {
        let mut now = self.lock();
        for (id, seen) in seen(metrics) {
            let known = now.others.entry(id).or_default();
            let newer = AcknowledgedPosition {
                term: known.term.max(seen.term),
                last: known.last.max(seen.last),
            };
            if *known != newer {
                *known = newer;
                now.saved = false;
            }
        }
    }

    pub(super) fn others(&self) -> BTreeMap<u64, AcknowledgedPosition> {
        self.lock().others.clone()
    }

    /// Writes the record if it has changed. Blocks.
    ///
    /// # Errors
    /// [`FsError`].
    pub(super) fn save(&self) -> Result<(), FsError> {
        let others = {
            let mut now = self.lock();
            if std::mem::replace(&mut now.saved, true) {
                return Ok(());
            }
            now.others.clone()
        };
        frame::save(&self.path, &others)
    }

    fn lock(&self) -> MutexGuard<'_, AcknowledgementState> {
        self.now.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A leader learns from its followers what they hold. A follower knows that its leader holds what
/// it commits.
fn seen(metrics: &RaftMetrics<u64, BasicNode>) -> Vec<(u64, AcknowledgedPosition)> {
    let acknowledged = |last| AcknowledgedPosition { term: metrics.current_term, last };
    let mut seen: Vec<_> = match &metrics.replication {
        Some(followers) => {
            followers.iter().map(|(id, matching)| (*id, acknowledged(*matching))).collect()
        }
        None => {
            let leader = metrics.current_leader;
            leader.map(|id| (id, acknowledged(metrics.last_applied))).into_iter().collect()
        }
    };
    seen.retain(|(id, known)| *id != metrics.id && known.last.is_some());
    seen
}
