//! The task that writes key records and state backups while this member leads.

use std::sync::Arc;
use std::time::Duration;

use outrider_control::state_backups::holdings::Holdings;
use outrider_control::state_backups::{
    BackupRequirements, BackupRound, MAX_RETRY_INTERVAL, StateBackup, next_name,
};
use outrider_process::causes::with_causes;
use outrider_process::runtime::backoff::Backoff;
use outrider_process::runtime::blocking;
use outrider_process::secret::Secret;
use outrider_proto::frame::Space;
use outrider_proto::layout::StorageNode;
use outrider_raft::ProposeError;
use outrider_state::access::keys::WrappedKeys;
use outrider_state::{Change, State};
use outrider_storage_client::TransportError;
use tokio::sync::mpsc;

use super::nodes::{ReadError, StorageConnections};
use super::position;
use super::reconcile::{notice_unreadable_heads, reconcile};
use super::seal::StateBackupSealer;
use crate::leader::Leader;

/// Number of sealed parts that wait for the storage nodes.
const MAX_QUEUED_PARTS: usize = 2;
/// Shortest and longest pause between two checks for changes.
const MIN_PAUSE: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MIN_RETRY_INTERVAL: Duration = Duration::from_millis(250);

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
    #[error("the state cannot be sealed")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

pub(crate) struct StateBackupWriter {
    pub(crate) leader: Arc<Leader>,
    pub(crate) sealer: StateBackupSealer,
}

impl StateBackupWriter {
    /// Runs until it is dropped.
    pub(crate) async fn run(self) {
        if self.is_disabled() {
            tracing::warn!(
                "state backups are switched off: without the coordinators' disks no backup can be read"
            );
        }
        let mut applied = self.leader.member().replica().changes();
        let mut pauses = Backoff::new(MIN_RETRY_INTERVAL, MAX_RETRY_INTERVAL, Backoff::any_seed());
        loop {
            let pause = if Box::pin(self.round()).await {
                pauses.reset();
                MIN_PAUSE
            } else {
                pauses.next_wait()
            };
            let idle = async {
                tokio::time::sleep(pause).await;
                // Applied entries wake this task, so that a change of keys or layout is backed up at
                // once.
                let _ = tokio::time::timeout(POLL_INTERVAL, applied.changed()).await;
            };
            tokio::select! {
                () = idle => {}
                () = self.leader.signals.state_backup.notified() => {}
            }
        }
    }

    /// Does what is due. Returns false if some of it is left to do after a longer pause.
    async fn round(&self) -> bool {
        let (leader, member) = (&self.leader, self.leader.member());
        let (leads, now) = (member.leads(), leader.now());
        let draw = || u64::from_le_bytes(*Secret::<8>::random().expose());
        let round =
            leader.state_backups(|backups, state| backups.begin_round(leads, draw, state, now));
        let Some(round) = round else { return true };
        if member.confirm_leadership().await.ok() != leads {
            return true;
        }
        leader.introduce(round.term).await;
        let attached = leader.storage_statuses();
        let wanted: Vec<StorageNode> = member.replica().read(|state| {
            let known = state.storage.nodes.values();
            known
                .filter(|n| {
                    let is_read = round.reads_all_nodes && !state.storage.awaits_disk(&n.name);
                    is_read || attached.contains_key(&n.name)
                })
                .cloned()
                .collect()
        });
        let mut nodes = StorageConnections::connect(&*leader.transport, &wanted).await;
        let layout = leader.layout();
        nodes.quorum = Some(wanted.len().div_ceil(2).max(layout.min_durable.into()));
        let unhealthy = layout
            .nodes
            .into_iter()
            .filter(|node| !node.online && attached.contains_key(&node.name));
        nodes.unhealthy = unhealthy.map(|node| node.name).collect();
        let failure = self.update(&mut nodes, round).await.err().map(|error| with_causes(&error));
        nodes.close();
        let is_done = leader.state_backups(|backups, _| backups.end_round(round, failure));
        leader.signals.dispatch.notify_one();
        is_done
    }

    /// Reads the nodes, then writes what they lack. Disconnects from each node that fails.
    async fn update(
        &self,
        nodes: &mut StorageConnections,
        round: BackupRound,
    ) -> Result<(), BackupError> {
        let leader = &self.leader;
        let holdings = reconcile(leader, &self.sealer, nodes).await?;
        if round.reads_all_nodes {
            notice_unreadable_heads(leader, nodes, &holdings).await?;
        }

        let required = leader.member().replica().read(BackupRequirements::of);
        let Some(required) = required.filter(|_| !self.is_disabled()) else { return Ok(()) };
        let read = check_enough(nodes, &required);
        if read.is_ok() {
            leader.state_backups(|backups, _| backups.surveyed(round));
        }
        self.write_key_records(&required.keys, nodes, &holdings).await?;
        let (reached, now) = (nodes.names(), leader.now());
        let everywhere = leader.storage_statuses().keys().all(|node| reached.contains(node));
        leader.state_backups(|backups, _| backups.keys_written(everywhere, now));
        read.and_then(|()| check_enough(nodes, &required))?;

        let request = leader.state_backups(|backups, state| {
            backups.plan_backup(&required, &holdings, &reached, state, now)
        });
        let Some(request) = request else { return Ok(()) };
        leader.member().propose(Change::BeginStateBackup { writer: round.writer }).await?;
        let backup = self.write_backup(required, nodes, &holdings).await?;
        leader.state_backups(|backups, _| backups.written(backup, request));
        leader.signals.state_backup_served.send_replace(request);
        Ok(())
    }

    async fn write_key_records(
        &self,
        keys: &WrappedKeys,
        nodes: &mut StorageConnections,
        holdings: &Holdings,
    ) -> Result<(), BackupError> {
        for (name, record) in self.sealer.key_records(keys)? {
            let holders = holdings.keys.get(&name).map(|(_, holders)| holders);
            let mut puts = Vec::new();
            for session in nodes.sessions() {
                let is_there = holders.is_some_and(|on| on.contains(&session.opened().node));
                let (name, record) = (name.clone(), record.clone());
                puts.push(async move {
                    if is_there {
                        return Ok(());
                    }
                    session.put_named(Space::State, name, 0, record).await.map(drop)
                });
            }
            let answers = nodes.answers(puts).await;
            nodes.drop_failed(answers);
        }
        Ok(())
    }

    async fn write_backup(
        &self,
        required: BackupRequirements,
        nodes: &mut StorageConnections,
        holdings: &Holdings,
    ) -> Result<StateBackup, BackupError> {
        // Read this before the state, so that the state is at least as recent as the name says.
        let (position, began) = (position(&self.leader), self.leader.now());
        let state = self.leader.member().replica().read(State::clone);
        let name = next_name(position, holdings, &state, began.unix_ms);
        let (parts, mut sealed) = mpsc::channel(MAX_QUEUED_PARTS);
        let (sealer, ca_pem) = (self.sealer.clone(), self.leader.settings().ca_pem.clone());
        let cutting = blocking::spawn(move || {
            sealer.cut(&name, &state, &ca_pem, |key, record| {
                futures::executor::block_on(parts.send((key, record))).is_ok()
            })
        });
        while let Some((key, record)) = sealed.recv().await {
            let sessions = nodes.sessions().iter();
            let puts = sessions.map(|s| s.put_named(Space::State, key.clone(), 0, record.clone()));
            let answers = nodes.answers(Vec::from_iter(puts)).await;
            nodes.drop_failed(answers);
            if check_enough(nodes, &required).is_err() {
                break;
            }
        }
        drop(sealed);
        let cut = cutting.await?;
        check_enough(nodes, &required)?;
        cut?;
        Ok(StateBackup {
            at_ms: began.unix_ms,
            nodes: nodes.sessions().len(),
            // The state may have gained keys since their records were written. These do not count yet.
            digest: required.digest,
            took: self.leader.now().since(began.monotonic),
        })
    }

    fn is_disabled(&self) -> bool {
        self.leader.state_backups(|backups, _| backups.is_disabled())
    }
}

fn check_enough(
    nodes: &StorageConnections,
    required: &BackupRequirements,
) -> Result<(), BackupError> {
    let (got, needed) = (nodes.sessions().len(), required.min_durable);
    if got < needed {
        return Err(BackupError::TooFewNodes { got, needed, last: nodes.failures.last().cloned() });
    }
    Ok(())
}
