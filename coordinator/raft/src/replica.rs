//! This member's copy of the replicated state.

use std::cell::Cell;
use std::sync::{Arc, PoisonError, RwLock};

use openraft::{BasicNode, EntryPayload, StoredMembership};
use outrider_state::{Outcome, State};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::{Entry, LogId};

/// This member's copy of the replicated state. Cheap to clone; reading never waits for I/O.
#[derive(Clone)]
pub struct Replica {
    applied: Arc<RwLock<AppliedState>>,
    changed: watch::Sender<u64>,
}

thread_local! {
    static READING: Cell<bool> = const { Cell::new(false) };
}

/// Exists while this thread reads the state. It must not wait for another lock then: an entry that
/// waits to be applied keeps all later readers out, also one that holds that lock.
struct ReadGuard;

impl ReadGuard {
    fn begin() -> Self {
        assert_not_reading();
        READING.set(true);
        Self
    }
}

impl Drop for ReadGuard {
    fn drop(&mut self) {
        READING.set(false);
    }
}

/// Panics in debug builds if this thread reads the state, because what follows could then wait for
/// ever.
pub fn assert_not_reading() {
    debug_assert!(!READING.get(), "this thread reads the state, and must not wait for a lock");
}

/// The state with its position in the log. This is the content of a snapshot.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct AppliedState {
    /// The last entry that the state includes.
    pub last: Option<LogId>,
    /// The membership as of that entry.
    pub membership: StoredMembership<u64, BasicNode>,
    /// The replicated state.
    pub state: State,
    /// The first entry of each leader, oldest first, as far as known.
    #[serde(default)]
    pub leaders: Vec<LogId>,
}

/// Maximum number of recorded leaders. A fabric changes its leader with each maintenance.
const MAX_LEADERS: usize = 1_000;

impl AppliedState {
    /// Applies the next entry.
    pub fn apply(&mut self, entry: Entry) -> Outcome {
        self.last = Some(entry.log_id);
        if self.leaders.last().is_none_or(|last| last.leader_id != entry.log_id.leader_id) {
            self.leaders.push(entry.log_id);
            let old = self.leaders.len().saturating_sub(MAX_LEADERS);
            self.leaders.drain(..old);
        }
        match entry.payload {
            EntryPayload::Blank => Outcome::Done,
            EntryPayload::Normal(command) => self.state.apply(command),
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership);
                Outcome::Done
            }
        }
    }
}

impl AppliedState {
    /// Whether this state includes the entry `earlier`. Also true if that is unknown.
    pub(super) fn follows(&self, earlier: Option<LogId>) -> bool {
        let Some(earlier) = earlier else { return true };
        let by = self.leaders.iter().rfind(|first| first.index <= earlier.index);
        by.is_none_or(|first| first.leader_id == earlier.leader_id)
    }
}

impl Replica {
    pub fn new(applied: AppliedState) -> Self {
        let changed = watch::Sender::new(applied.last.map_or(0, |id| id.index));
        Self { applied: Arc::new(RwLock::new(applied)), changed }
    }

    /// Reads the state. Keep it short, because nothing can be applied meanwhile.
    pub fn read<T>(&self, look: impl FnOnce(&State) -> T) -> T {
        let _reading = ReadGuard::begin();
        look(&self.applied.read().unwrap_or_else(PoisonError::into_inner).state)
    }

    /// Notifies about each applied entry, by index.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub fn with_applied<T>(&self, look: impl FnOnce(&AppliedState) -> T) -> T {
        look(&self.applied.read().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn update<T>(&self, change: impl FnOnce(&mut AppliedState) -> T) -> T {
        let (result, index) = {
            let mut applied = self.applied.write().unwrap_or_else(PoisonError::into_inner);
            (change(&mut applied), applied.last.map_or(0, |id| id.index))
        };
        self.changed.send_replace(index);
        result
    }
}
