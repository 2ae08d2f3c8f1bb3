//! State backups and key records on the storage nodes: with them, the keys and the catalogue survive
//! the loss of all coordinators.
//!
//! The leader reads what a node holds before it writes there, and takes over what its state lacks
//! ([`reconcile`]). It writes a backup at every change of keys or layout, for each node that lacks
//! the newest one, on request, and at intervals ([`writer`]). Backups of VMs are leased only while
//! their keys are on enough nodes. This file holds what the rest of the leader knows of that.

pub(crate) mod nodes;
mod reconcile;
pub(crate) mod seal;
mod writer;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use outrider_control::alarm::{Alarm, Code};
use outrider_proto::ids::LayoutEpoch;
use outrider_proto::state_backup::StateBackupName;
use outrider_state::access::keys::Keys;
use outrider_storage_client::transport::ChunkTransport;
use tokio::sync::{Notify, watch};
pub(crate) use writer::Copier;

use crate::leader::Leader;
use crate::leader::admission::Objection;
use crate::state_backups::seal::{CopySealer, keys_digest};

/// Regular backups take at most this fraction of the time (one in `SHARE`).
const SHARE: u32 = 20;
/// How long an import waits until its keys are on the storage nodes.
const KEYS_TIMEOUT: Duration = Duration::from_secs(10);

/// How the leader reads and writes state backups.
#[derive(Clone)]
pub(crate) struct StorageAccess {
    pub(crate) transport: Arc<dyn ChunkTransport>,
    pub(crate) sealer: CopySealer,
}

/// The leader's record of the state backups.
#[derive(Default)]
pub(crate) struct Copies {
    known: Mutex<Known>,
    /// Interval between two backups. Zero disables them.
    every: OnceLock<Duration>,
    access: OnceLock<StorageAccess>,
    /// The last request that a written backup has met.
    served: watch::Sender<u64>,
    /// Ends the pause of the [`Copier`].
    wake: Notify,
}

#[derive(Debug, Default)]
struct Known {
    /// Number of the last request for a backup.
    requested: u64,
    /// How often a storage node has attached.
    attachments: u64,
    /// Empty while this member does not lead.
    term: TermFacts,
}

#[derive(Debug, Default)]
struct TermFacts {
    newest: Option<Copy>,
    /// Why the last attempt failed, if it did.
    trouble: Option<String>,
    /// The term in which enough nodes were read.
    surveyed: Option<u64>,
    /// Backups of older releases whose content showed that the state includes them.
    included: BTreeSet<StateBackupName>,
    /// The storage nodes that are not admitted.
    objections: BTreeMap<String, Objection>,
}

/// A state backup that enough nodes hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Copy {
    pub(crate) at_ms: u64,
    /// Number of nodes that hold the backup.
    pub(crate) nodes: usize,
    content: Content,
    /// How long it took to write the backup. Zero if an earlier leader wrote it.
    took: Duration,
}

/// The properties of a state whose change needs a new backup at once.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Content {
    generation: u64,
    keys: String,
    layout: LayoutEpoch,
    is_numbered: bool,
}

impl Copy {
    /// Time until the next backup. A large state is backed up less often.
    fn lasts(&self, every: Duration) -> Duration {
        every.max(self.took * SHARE)
    }

    fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.at_ms))
    }
}

impl Leader {
    /// Has a state backup written, and waits until enough storage nodes hold one with everything
    /// that was applied before the call. The request remains after the timeout.
    ///
    /// # Errors
    /// Why there is no such backup yet.
    pub(crate) async fn back_up_state(&self, timeout: Duration) -> Result<(), String> {
        let copies = self.copies();
        if copies.are_disabled() {
            return Err("state backups are switched off by `[copies] every`".to_owned());
        }
        let request = copies.request();
        let mut served = copies.served.subscribe();
        let written = served.wait_for(|served| *served >= request);
        if tokio::time::timeout(timeout, written).await.is_ok() {
            return Ok(());
        }
        let trouble = copies.lock().term.trouble.clone();
        Err(trouble.unwrap_or_else(|| "the state backup is still being written".to_owned()))
    }

    /// Waits until all keys are durable on the storage nodes.
    ///
    /// # Errors
    /// Why they are not.
    pub(crate) async fn secure_keys(&self) -> Result<(), String> {
        let keys = self.member().replica().read(|state| state.keys.clone());
        if keys.is_some_and(|keys| self.copies().hold(&keys)) {
            return Ok(());
        }
        self.back_up_state(KEYS_TIMEOUT).await
    }
}

impl Copies {
    /// Whether data that is written with these keys can be read after the loss of all coordinators.
    pub(crate) fn hold(&self, keys: &Keys) -> bool {
        self.are_disabled()
            || self.newest().is_some_and(|copy| copy.content.keys == keys_digest(keys))
    }

    /// Whether rebuilt coordinators would know this layout.
    pub(crate) fn hold_layout(&self, epoch: LayoutEpoch) -> bool {
        self.are_disabled() || self.newest().is_some_and(|copy| copy.content.layout >= epoch)
    }

    /// Whether the leader of this term has compared its state with enough storage nodes.
    pub(crate) fn has_surveyed(&self, term: Option<u64>) -> bool {
        self.are_disabled() || term.is_some() && self.lock().term.surveyed == term
    }

    /// The newest backup.
    pub(crate) fn newest(&self) -> Option<Copy> {
        self.lock().term.newest.clone()
    }

    /// `None` until the process has opened its sockets.
    pub(crate) fn access(&self) -> Option<&StorageAccess> {
        self.access.get()
    }

    /// Has the keys and the newest backup written to a node that has just attached.
    pub(crate) fn node_attached(&self) {
        self.lock().attachments += 1;
        self.wake.notify_one();
    }

    /// How often a storage node has attached to this process.
    pub(crate) fn attachments(&self) -> u64 {
        self.lock().attachments
    }

    /// Records why a node is not admitted, and returns the objection that now applies. A node's
    /// backups are judged once, not each time that it tries to attach.
    pub(crate) fn object(&self, node: &str, new: Objection) -> Objection {
        let mut known = self.lock();
        let objections = &mut known.term.objections;
        match (objections.get(node), &new) {
            (
                Some(old @ (Objection::Ahead | Objection::Foreign | Objection::Recovered)),
                Objection::Ahead | Objection::Unreachable(_),
            ) => return old.clone(),
            (_, Objection::Ahead) => self.wake.notify_one(),
            _ => {}
        }
        objections.insert(node.to_owned(), new.clone());
        new
    }

    pub(crate) fn withdraw_objection(&self, node: &str) {
        self.lock().term.objections.remove(node);
    }

    /// The storage nodes that are not admitted.
    pub(crate) fn objections(&self) -> BTreeMap<String, Objection> {
        self.lock().term.objections.clone()
    }

    /// An alarm if there is no backup, or if the newest one is old because new ones fail.
    pub(crate) fn alarm(&self, now_ms: u64) -> Option<Alarm> {
        let every = *self.every.get()?;
        let trouble = self.lock().term.trouble.clone()?;
        let what = match self.newest() {
            Some(copy) if copy.age(now_ms) <= copy.lasts(every) * 2 => return None,
            Some(copy) => {
                let minutes = Duration::from_secs(copy.age(now_ms).as_secs() / 60 * 60);
                let age = humantime::format_duration(minutes);
                format!("the newest state backup on the storage nodes is {age} old: {trouble}")
            }
            None => format!(
                "too few storage nodes hold a state backup, and backups of VMs wait for one: {trouble}"
            ),
        };
        Some(Alarm::new(
            Code::StateCopyOld,
            "fabric",
            what,
            "start the storage nodes that are down",
        ))
    }

    /// Asks for a backup, and returns the number of the request.
    fn request(&self) -> u64 {
        let mut known = self.lock();
        known.requested += 1;
        self.wake.notify_one();
        known.requested
    }

    fn are_disabled(&self) -> bool {
        self.every.get().is_some_and(Duration::is_zero)
    }

    fn lock(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
