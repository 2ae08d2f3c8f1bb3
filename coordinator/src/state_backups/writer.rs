//! The task that writes key records and state backups while this member leads.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use outrider_process::causes::with_causes;
use outrider_process::runtime::backoff::Backoff;
use outrider_process::secret::Secret;
use outrider_proto::frame::{Refusal, Space};
use outrider_proto::ids::LayoutEpoch;
use outrider_proto::layout::StorageNode;
use outrider_proto::seal::SealError;
use outrider_proto::state_backup::StateBackupName;
use outrider_raft::ProposeError;
use outrider_state::access::keys::Keys;
use outrider_state::coordinators::state_backups::Position;
use outrider_state::{Change, State, levels};
use outrider_storage_client::TransportError;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

use super::{Content, Copy, StorageAccess, TermFacts};
use crate::leader::Leader;
use crate::leader::admission::Objection;
use crate::state_backups::nodes::{Holdings, Nodes, ReadError};
use crate::state_backups::seal::keys_digest;

/// Storage nodes with an older protocol never remove a backup. They get one at changes, and
/// otherwise only once in this time.
const RARELY: Duration = Duration::from_secs(24 * 3600);
/// The first protocol version whose nodes remove old backups.
const REMOVES: u16 = 3;
/// Number of sealed parts that wait for the storage nodes.
const PARTS: usize = 2;
/// Shortest and longest pause between two checks for changes.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Longest pause after a failure.
const MAX_PAUSE: Duration = Duration::from_secs(30);

/// Why no state backup was written.
#[derive(Debug, thiserror::Error)]
pub(super) enum BackupError {
    #[error("{got} of the {needed} storage nodes needed took it")]
    TooFewNodes {
        got: usize,
        needed: usize,
        #[source]
        last: Option<TransportError>,
    },
    #[error("a newer state backup on the storage nodes has to be taken over first")]
    Read(#[source] ReadError),
    #[error("the takeover of a newer state backup was interrupted")]
    Interrupted,
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("a key record cannot be sealed")]
    Seal(#[from] SealError),
    #[error("the state cannot be sealed")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// Writes key records and state backups while this member leads.
pub(crate) struct Copier {
    leader: Arc<Leader>,
    access: StorageAccess,
    /// Interval between two backups. Zero disables them, and key records with them.
    every: Duration,
    /// `every`, or [`RARELY`] while some nodes never remove a backup.
    interval: Duration,
    /// The term in which this member leads, and the number under which it writes in that term.
    writer: Option<(u64, u64)>,
    /// The count of attachments when the attached nodes were last given what they lacked.
    supplied: u64,
    /// When to try again with attached nodes that did not take the keys, by the monotonic clock.
    retry_at: Option<Duration>,
}

/// What the storage nodes must hold.
struct Needs {
    content: Content,
    keys: Keys,
    min_durable: usize,
}

impl Needs {
    /// `None` until there are keys and a layout to back up.
    fn of(state: &State) -> Option<Self> {
        let layout = &state.storage.layout;
        let keys = state.keys.as_ref().filter(|_| !layout.pgs.is_empty())?;
        let content = Content {
            generation: state.generation,
            keys: keys_digest(keys),
            layout: layout.epoch,
            is_numbered: state.members.level >= levels::STATE_BACKUPS,
        };
        let min_durable = usize::from(layout.min_durable.max(1));
        Some(Self { content, keys: keys.clone(), min_durable })
    }

    fn check(&self, nodes: &Nodes) -> Result<(), BackupError> {
        let (got, needed) = (nodes.sessions().len(), self.min_durable);
        if got < needed {
            let last = nodes.silent.last().cloned();
            return Err(BackupError::TooFewNodes { got, needed, last });
        }
        Ok(())
    }
}

impl Copier {
    pub(crate) fn new(leader: Arc<Leader>, access: StorageAccess, every: Duration) -> Self {
        let _ = leader.copies().every.set(every);
        let _ = leader.copies().access.set(access.clone());
        Self { leader, access, every, interval: every, writer: None, supplied: 0, retry_at: None }
    }

    /// Runs until the token is cancelled.
    pub(crate) async fn run(mut self, token: CancellationToken) {
        if self.every.is_zero() {
            tracing::warn!(
                "state backups are switched off: without the coordinators' disks no backup can be read"
            );
        }
        let leader = Arc::clone(&self.leader);
        let mut applied = leader.member().replica().changes();
        let mut pauses = Backoff::new(Duration::from_millis(250), MAX_PAUSE, Backoff::any_seed());
        loop {
            let round = async {
                let pause = if Box::pin(self.round()).await {
                    pauses.reset();
                    MIN_PAUSE
                } else {
                    pauses.next_wait()
                };
                let idle = async {
                    tokio::time::sleep(pause).await;
                    // Applied entries wake this task, so that a change of keys or layout is backed
                    // up at once.
                    let _ = tokio::time::timeout(POLL_INTERVAL, applied.changed()).await;
                };
                tokio::select! {
                    () = idle => {}
                    () = leader.copies().wake.notified() => {}
                }
            };
            tokio::select! {
                () = token.cancelled() => return,
                () = round => {}
            }
        }
    }

    /// Does what is due. Returns false if some of it is left to do after a longer pause.
    async fn round(&mut self) -> bool {
        let leader = Arc::clone(&self.leader);
        let (member, copies) = (leader.member(), leader.copies());
        let leads = member.leads();
        if self.writer.take_if(|(term, _)| Some(*term) != leads).is_some() {
            copies.lock().term = TermFacts::default();
        }
        let Some(term) = leads else { return true };
        let draw = || (term, u64::from_le_bytes(*Secret::<8>::random().expose()));
        let (_, writer) = *self.writer.get_or_insert_with(draw);
        let Some(needs) = member.replica().read(Needs::of) else { return true };
        let is_ahead = |objection: &Objection| *objection == Objection::Ahead;
        let survey = !copies.has_surveyed(leads) || copies.objections().values().any(is_ahead);
        let attachments = copies.attachments();
        let retry = self.retry_at.is_some_and(|at| at <= member.clock().monotonic());
        let write = self.is_due(&needs) || attachments != self.supplied || retry;
        if !survey && (!write || self.every.is_zero()) {
            return true;
        }
        if member.prove().await.ok() != leads {
            return true;
        }
        leader.introduce(term).await;
        // A survey reads all nodes, so that a newer backup is found before this leader writes one.
        // Otherwise the leader does not wait for nodes that are down.
        let attached = leader.storage_statuses();
        let wanted: Vec<StorageNode> = member.replica().read(|state| {
            let known = state.storage.nodes.values();
            known.filter(|node| survey || attached.contains_key(&node.name)).cloned().collect()
        });
        let mut nodes = Nodes::connect(&*self.access.transport, &wanted).await;
        let result = self.update(&mut nodes, term, writer).await;
        nodes.close();
        let trouble = result.err().map(|error| with_causes(&error));
        if trouble.is_none() {
            self.supplied = attachments;
        }
        let before = std::mem::replace(&mut copies.lock().term.trouble, trouble.clone());
        if let (None, Some(why)) = (before, &trouble) {
            tracing::warn!(why, "the state backup failed; will retry");
        }
        leader.wake();
        trouble.is_none() && !copies.objections().values().any(is_ahead)
    }

    /// Whether a backup was requested, or the newest one is outdated.
    fn is_due(&self, needs: &Needs) -> bool {
        let copies = self.leader.copies();
        let now_ms = self.leader.member().clock().unix_millis();
        let requested = copies.lock().requested;
        requested > *copies.served.borrow()
            || copies.newest().is_none_or(|copy| {
                copy.content != needs.content || copy.age(now_ms) >= copy.lasts(self.interval)
            })
    }

    /// Reads the nodes, then writes what they lack. Disconnects from each node that fails.
    async fn update(
        &mut self,
        nodes: &mut Nodes,
        term: u64,
        writer: u64,
    ) -> Result<(), BackupError> {
        let leader = Arc::clone(&self.leader);
        let (member, copies) = (leader.member(), leader.copies());
        let holdings = self.leader.reconcile(&self.access, nodes).await?;
        let needs = member.replica().read(Needs::of).filter(|_| !self.every.is_zero());
        let Some(needs) = needs else { return Ok(()) };
        let read = needs.check(nodes);
        if read.is_ok() {
            copies.lock().term.surveyed = Some(term);
        }
        self.write_key_records(&needs.keys, nodes, &holdings).await?;
        let reached = nodes.names();
        let is_missed = leader.storage_statuses().keys().any(|node| !reached.contains(node));
        self.retry_at = is_missed.then(|| member.clock().monotonic() + MAX_PAUSE);
        read.and_then(|()| needs.check(nodes))?;

        // A backup by an earlier leader is as good as one that this leader would write.
        let durable = holdings.backups.values().rfind(|(_, on)| on.len() >= needs.min_durable);
        if let (None, Some((head, holders))) = (copies.newest(), durable) {
            let content = Content {
                generation: head.generation,
                keys: head.keys.clone(),
                layout: LayoutEpoch(head.layout),
                is_numbered: head.stamp.is_some(),
            };
            let (at_ms, nodes) = (head.at_ms, holders.len());
            copies.lock().term.newest = Some(Copy { at_ms, nodes, content, took: Duration::ZERO });
        }
        let latest = member.replica().read(|state| state.backups.latest);
        let is_everywhere = holdings.backups.values().next_back().is_some_and(|(head, holders)| {
            head.stamp == latest && nodes.names().is_subset(holders)
        });
        let never_removes = nodes.sessions().iter().any(|s| s.opened().version < REMOVES);
        self.interval = if never_removes { self.every.max(RARELY) } else { self.every };
        if is_everywhere && !self.is_due(&needs) {
            return Ok(());
        }
        let requested = copies.lock().requested;
        if needs.content.is_numbered {
            member.propose(Change::BeginStateBackup { writer }).await?;
        }
        let copy = self.write_backup(needs, nodes, &holdings).await?;
        tracing::info!(nodes = copy.nodes, "state backup written");
        copies.lock().term.newest = Some(copy);
        copies.served.send_replace(requested);
        Ok(())
    }

    async fn write_key_records(
        &self,
        keys: &Keys,
        nodes: &mut Nodes,
        holdings: &Holdings,
    ) -> Result<(), BackupError> {
        for (name, record) in self.access.sealer.key_records(keys)? {
            let holders = holdings.keys.get(&name).map(|(_, holders)| holders);
            let mut puts = Vec::new();
            for session in nodes.sessions() {
                let is_there = holders.is_some_and(|on| on.contains(&session.opened().node));
                let (name, record) = (name.clone(), record.clone());
                puts.push(async move {
                    if is_there {
                        return Ok(());
                    }
                    match session.put_named(Space::State, name, 0, record).await {
                        // A node of an older release has the keys in its state backups only. It
                        // gets the record when it attaches after its upgrade.
                        Err(error) if error.refusal() == Some(Refusal::Protocol) => Ok(()),
                        answer => answer.map(drop),
                    }
                });
            }
            let answers = join_all(puts).await;
            drop_failed(nodes, answers);
        }
        Ok(())
    }

    async fn write_backup(
        &self,
        needs: Needs,
        nodes: &mut Nodes,
        holdings: &Holdings,
    ) -> Result<Copy, BackupError> {
        let member = self.leader.member();
        let began = member.clock().monotonic();
        // Read this before the state, so that the state is at least as recent as the name says.
        let own = self.leader.position();
        let at_ms = member.clock().unix_millis();
        let state = member.replica().read(State::clone);
        // After a takeover, the log is shorter than the names of the backups that it includes.
        let names = holdings.backups.keys().map(Position::of);
        let highest = names.fold(state.backups.floor, Position::max);
        let Position { generation, term, index } =
            if highest > own { Position { index: highest.index + 1, ..highest } } else { own };
        let name = StateBackupName { generation, term, index, at_unix_ms: at_ms };
        let (parts, mut sealed) = mpsc::channel(PARTS);
        let sealer = self.access.sealer.clone();
        let ca_pem = self.leader.settings().ca_pem.clone();
        let cutting = tokio::task::spawn_blocking(move || {
            sealer.cut(&name, &state, &ca_pem, |key, record| {
                parts.blocking_send((key, record)).is_ok()
            })
        });
        while let Some((key, record)) = sealed.recv().await {
            let sessions = nodes.sessions().iter();
            let puts = sessions.map(|s| s.put_named(Space::State, key.clone(), 0, record.clone()));
            let answers = join_all(puts).await;
            drop_failed(nodes, answers);
            if needs.check(nodes).is_err() {
                break;
            }
        }
        drop(sealed);
        let cut = cutting.await?;
        needs.check(nodes)?;
        cut?;
        let took = member.clock().monotonic().saturating_sub(began);
        // The state may have gained keys since their records were written. These do not count yet.
        Ok(Copy { at_ms, nodes: nodes.sessions().len(), content: needs.content, took })
    }
}

/// Disconnects from the nodes whose answers, in the order of the sessions, are errors.
fn drop_failed<T>(nodes: &mut Nodes, answers: Vec<Result<T, TransportError>>) {
    let names: Vec<String> = nodes.sessions().iter().map(|s| s.opened().node.clone()).collect();
    let mut failed = BTreeSet::new();
    for (name, answer) in names.into_iter().zip(answers) {
        if let Err(error) = answer {
            nodes.silent.push(error);
            failed.insert(name);
        }
    }
    nodes.disconnect(&failed);
}
