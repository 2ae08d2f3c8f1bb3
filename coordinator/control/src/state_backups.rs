//! State backups and key records on the storage nodes: with them, the keys and the catalogue survive
//! the loss of all coordinators.
//!
//! The leader reads what a node holds before it writes there, and takes over what its state lacks. It
//! writes a backup at every change of keys or layout, for each node that lacks the newest one, on
//! request, and at intervals. Backups of VMs are leased only while their keys are on enough nodes.
//!
//! Reading and writing take many round trips, so the runner drives this controller through a round
//! instead of carrying out a list of actions: [`StateBackupController::begin_round`], the
//! comparison of [`holdings`] by [`history`], [`StateBackupController::plan_backup`], and
//! [`StateBackupController::end_round`].

pub mod history;
pub mod holdings;
mod objection;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub use objection::Objection;
use outrider_proto::ids::LayoutEpoch;
use outrider_proto::state_backup::StateBackupName;
use outrider_state::State;
use outrider_state::access::keys::WrappedKeys;
use outrider_state::coordinators::state_backups::BackupPosition;
use outrider_state::coordinators::takeover::MissedChanges;

use self::holdings::{Holdings, keys_digest};
use crate::alarm::{Alarm, AlarmCode};
use crate::time::Now;

/// Regular backups take at most one part in this many of the time.
const TIME_SHARE: u32 = 20;
/// Longest pause after a failure.
pub const MAX_RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub struct StateBackupController {
    /// The configured interval between two backups. Zero disables them, and key records with them.
    every: Duration,
    /// Number of the last request for a backup, and of the last one that a written backup has met.
    requested: u64,
    served: u64,
    /// The revision of the workloads for which a backup was last requested.
    workloads: u64,
    /// How often a storage node has attached, and that count when all were last given what they lacked.
    attachments: u64,
    supplied: u64,
    /// When to try again with attached nodes that did not take the keys.
    retry_at: Option<Duration>,
    /// The term in which this member leads, and the number under which it writes in that term.
    writer: Option<(u64, u64)>,
    /// Empty while this member does not lead.
    term: TermMemory,
}

#[derive(Debug, Default)]
struct TermMemory {
    newest: Option<StateBackup>,
    /// Why the last round failed, if it did.
    failure: Option<String>,
    /// The term in which enough nodes were read.
    surveyed: Option<u64>,
    /// Backups whose content showed that the state includes them.
    included: BTreeSet<StateBackupName>,
    /// The storage nodes that are not admitted.
    objections: BTreeMap<String, Objection>,
}

/// A state backup that enough nodes hold.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateBackup {
    pub at_ms: u64,
    /// Number of nodes that hold the backup.
    pub nodes: usize,
    pub digest: StateDigest,
    /// How long it took to write the backup. Zero if an earlier leader wrote it.
    pub took: Duration,
}

/// The properties of a state whose change needs a new backup at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateDigest {
    generation: u64,
    keys: String,
    layout: LayoutEpoch,
}

/// What the storage nodes must hold.
#[derive(Debug)]
pub struct BackupRequirements {
    pub digest: StateDigest,
    pub keys: WrappedKeys,
    pub min_durable: usize,
}

/// A round that is due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BackupRound {
    pub term: u64,
    /// The number under which this leader writes.
    pub writer: u64,
    /// Whether to read all nodes, so that a newer backup is found before this leader writes one.
    /// Otherwise the leader does not wait for nodes that are down.
    pub reads_all_nodes: bool,
    attachments: u64,
}

impl BackupRequirements {
    /// `None` until there are keys and a layout to back up.
    pub fn of(state: &State) -> Option<Self> {
        let layout = &state.storage.layout;
        let keys = state.keys.as_ref().filter(|_| !layout.pgs.is_empty())?;
        let digest = StateDigest {
            generation: state.generation,
            keys: keys_digest(keys),
            layout: layout.epoch,
        };
        // Steps of the layout wait for a state backup. So a fabric that shrinks after the loss of a
        // node must not need that node for one.
        let min_durable = layout.min_durable.min(state.storage.replicas().1);
        Some(Self { digest, keys: keys.clone(), min_durable: usize::from(min_durable.max(1)) })
    }
}

impl StateBackup {
    /// Time until the next backup. A large state is backed up less often.
    fn lifetime(&self, interval: Duration) -> Duration {
        interval.max(self.took * TIME_SHARE)
    }

    fn age(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.at_ms))
    }
}

impl StateBackupController {
    pub fn new(every: Duration) -> Self {
        Self { every, ..Self::default() }
    }

    pub fn set_interval(&mut self, every: Duration) {
        self.every = every;
    }

    /// The round that is due, if any. `draw` returns a random number.
    pub fn begin_round(
        &mut self,
        raft_term: Option<u64>,
        draw: impl FnOnce() -> u64,
        state: &State,
        now: Now,
    ) -> Option<BackupRound> {
        if self.writer.take_if(|(term, _)| Some(*term) != raft_term).is_some() {
            self.term = TermMemory::default();
        }
        let term = raft_term?;
        let (_, writer) = *self.writer.get_or_insert_with(|| (term, draw()));
        let required = BackupRequirements::of(state)?;
        if std::mem::replace(&mut self.workloads, state.workloads.revision) != self.workloads {
            self.request();
        }
        let reads_all_nodes = !self.has_surveyed(raft_term) || self.is_behind_a_node();
        let writes = self.is_due(&required, now)
            || self.attachments != self.supplied
            || self.retry_at.is_some_and(|at| at <= now.monotonic);
        let round = BackupRound { term, writer, reads_all_nodes, attachments: self.attachments };
        (reads_all_nodes || writes && !self.is_disabled()).then_some(round)
    }

    /// The backups that the state, which is at `position` in its log, is not known to include. Oldest
    /// first.
    pub fn unknown_backups(
        &self,
        holdings: &Holdings,
        state: &State,
        position: BackupPosition,
    ) -> Vec<StateBackupName> {
        let unknown = holdings.backups.iter().filter(|(name, (head, _))| {
            !self.term.included.contains(*name) && !history::includes(state, position, name, head)
        });
        unknown.map(|(name, _)| *name).collect()
    }

    /// What remains to be taken over after all readable backups: the keys that only key records hold,
    /// and what the heads of the `damaged` backups show.
    pub fn missed(
        holdings: &Holdings,
        damaged: &[StateBackupName],
        state: &State,
    ) -> Option<MissedChanges> {
        let heads = || damaged.iter().map(|name| &holdings.backups[name].0);
        let domains = holdings.unknown_keys(state);
        let first = state.keys.as_ref().map(|keys| keys.default_domain);
        let is_foreign = holdings.keys.values().any(|(keys, _)| {
            Some(keys.default_domain) != first && domains.contains_key(&keys.default_domain)
        });
        let epoch = heads().map(|head| LayoutEpoch(head.layout)).max().unwrap_or_default();
        let missed = MissedChanges {
            stamps: heads().filter_map(|head| head.stamp).collect(),
            position: damaged.last().map(BackupPosition::of).unwrap_or_default(),
            layout: (is_foreign || epoch > state.storage.layout.epoch).then_some(epoch),
            domains,
            has_unreadable_head: false,
        };
        (missed != MissedChanges::default()).then_some(missed)
    }

    /// Records backups that the state includes, or has taken over.
    pub fn include(&mut self, names: impl IntoIterator<Item = StateBackupName>) {
        self.term.included.extend(names);
    }

    /// Records that the state was compared with `min_durable` nodes.
    pub fn surveyed(&mut self, round: BackupRound) {
        self.term.surveyed = Some(round.term);
    }

    /// Records whether all attached nodes have the key records now.
    pub fn keys_written(&mut self, everywhere: bool, now: Now) {
        self.retry_at = (!everywhere).then(|| now.monotonic + MAX_RETRY_INTERVAL);
    }

    /// Decides whether to write a backup to `nodes`, and returns the last request that it will meet.
    pub fn plan_backup(
        &mut self,
        required: &BackupRequirements,
        holdings: &Holdings,
        nodes: &BTreeSet<String>,
        state: &State,
        now: Now,
    ) -> Option<u64> {
        // A backup by an earlier leader is as good as one that this leader would write, if it has a stamp.
        let durable = holdings.backups.values().rfind(|(_, on)| on.len() >= required.min_durable);
        let durable = durable.filter(|(head, _)| head.stamp.is_some());
        if let (None, Some((head, holders))) = (&self.term.newest, durable) {
            let digest = StateDigest {
                generation: head.generation,
                keys: head.keys.clone(),
                layout: LayoutEpoch(head.layout),
            };
            let (at_ms, nodes) = (head.at_ms, holders.len());
            self.term.newest = Some(StateBackup { at_ms, nodes, digest, took: Duration::ZERO });
        }
        let is_everywhere = holdings.backups.values().next_back().is_some_and(|(head, holders)| {
            head.stamp == state.state_backups.latest && nodes.is_subset(holders)
        });
        (!is_everywhere || self.is_due(required, now)).then_some(self.requested)
    }

    /// Records a backup that enough nodes have stored.
    pub fn written(&mut self, backup: StateBackup, request: u64) {
        tracing::info!(nodes = backup.nodes, "state backup written");
        (self.term.newest, self.served) = (Some(backup), request);
    }

    /// Returns false if something is left to do after a longer pause.
    pub fn end_round(&mut self, round: BackupRound, failure: Option<String>) -> bool {
        match &failure {
            None => self.supplied = round.attachments,
            Some(why) if self.term.failure.is_none() => {
                tracing::warn!(why, "the state backup failed; will retry");
            }
            Some(_) => {}
        }
        self.term.failure = failure;
        self.term.failure.is_none() && !self.is_behind_a_node()
    }

    /// Asks for a backup, and returns the number of the request.
    pub fn request(&mut self) -> u64 {
        self.requested += 1;
        self.requested
    }

    /// Has the keys and the newest backup written to a node that has just attached.
    pub fn node_attached(&mut self) {
        self.attachments += 1;
    }

    /// How often a storage node has attached to this process.
    pub fn attachments(&self) -> u64 {
        self.attachments
    }

    /// Whether data that is written with these keys can be read after the loss of all coordinators.
    pub fn cover_keys(&self, keys: &WrappedKeys) -> bool {
        self.is_disabled() || self.newest().is_some_and(|b| b.digest.keys == keys_digest(keys))
    }

    /// Whether rebuilt coordinators would know this layout.
    pub(crate) fn cover_layout(&self, epoch: LayoutEpoch) -> bool {
        self.is_disabled() || self.newest().is_some_and(|backup| backup.digest.layout >= epoch)
    }

    /// Whether the leader of this term has compared its state with enough storage nodes.
    pub(crate) fn has_surveyed(&self, term: Option<u64>) -> bool {
        self.is_disabled() || term.is_some() && self.term.surveyed == term
    }

    pub fn newest(&self) -> Option<&StateBackup> {
        self.term.newest.as_ref()
    }

    /// Why the last round failed, if it did.
    pub fn failure(&self) -> Option<&str> {
        self.term.failure.as_deref()
    }

    pub fn is_disabled(&self) -> bool {
        self.every.is_zero()
    }

    /// An alarm if there is no backup, or if the newest one is old because new ones fail.
    pub(crate) fn alarm(&self, now_ms: u64) -> Option<Alarm> {
        let failure = self.failure()?;
        let what = match self.newest() {
            Some(backup) if backup.age(now_ms) <= backup.lifetime(self.every) * 2 => return None,
            Some(backup) => {
                let minutes = Duration::from_secs(backup.age(now_ms).as_secs() / 60 * 60);
                let age = humantime::format_duration(minutes);
                format!("the newest state backup on the storage nodes is {age} old: {failure}")
            }
            None => format!(
                "too few storage nodes hold a state backup, and backups of VMs wait for one: {failure}"
            ),
        };
        Some(Alarm::new(
            AlarmCode::StateCopyOld,
            "fabric",
            what,
            "start the storage nodes that are down",
        ))
    }

    /// Whether a backup was requested, or the newest one is outdated.
    fn is_due(&self, required: &BackupRequirements, now: Now) -> bool {
        self.requested > self.served
            || self.newest().is_none_or(|backup| {
                backup.digest != required.digest
                    || backup.age(now.unix_ms) >= backup.lifetime(self.every)
            })
    }
}

/// The name of the next backup of a state that is at least at `position` in its log.
pub fn next_name(
    position: BackupPosition,
    holdings: &Holdings,
    state: &State,
    at_ms: u64,
) -> StateBackupName {
    // After a takeover, the log is shorter than the names of the backups that it includes.
    let highest = holdings
        .backups
        .keys()
        .map(BackupPosition::of)
        .fold(state.state_backups.floor, BackupPosition::max);
    let BackupPosition { generation, term, index } = if highest > position {
        BackupPosition { index: highest.index + 1, ..highest }
    } else {
        position
    };
    StateBackupName { generation, term, index, at_unix_ms: at_ms }
}
