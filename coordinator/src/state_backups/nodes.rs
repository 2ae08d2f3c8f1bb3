//! Connections to storage nodes, for reading state backups, key records and root records.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join};
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use outrider_control::state_backups::holdings::{Holdings, StateBackupHead};
use outrider_process::causes::with_causes;
use outrider_proto::frame::Space;
use outrider_proto::ids::{LayoutEpoch, NodeIncarnation, PointId, SessionId};
use outrider_proto::layout::{Layout, StorageNode};
use outrider_proto::record::Record;
use outrider_proto::removal::REMOVAL_FENCE;
use outrider_proto::state_backup::{HEAD_PREFIX, KEY_RECORDS, StateBackupName, StateBackupPiece};
use outrider_raft::raise_to_floor;
use outrider_state::State;
use outrider_storage_client::TransportError;
use outrider_storage_client::transport::{ChunkSession, ChunkTransport, SessionRequest};
use tokio::time::{Instant, timeout_at};

use super::seal::{OpenError, StateBackupSealer};

/// A generation is a date in Unix seconds; this is the year 10000. Nodes cannot prove theirs, and a
/// false one must not use up the Raft terms.
const MAX_GENERATION: u64 = 253_402_300_800;
/// Once a quorum has answered, the others get ten times as long. Healthy ones get at least this.
const MIN_LAGGARD_TIMEOUT: Duration = Duration::from_secs(5);

/// Open sessions with storage nodes.
pub(crate) struct StorageConnections {
    sessions: Vec<Arc<dyn ChunkSession>>,
    /// Addresses under which nodes answered, by node name. For nodes that were known by address
    /// only.
    found_at: BTreeMap<String, String>,
    /// Errors of the nodes that do not answer.
    pub(crate) failures: Vec<TransportError>,
    /// Names of the nodes that have answered [`Self::unknown_roots`].
    pub(crate) listed_roots: Vec<String>,
    /// The number of answers after which a node that lags counts as failed; `None`: all are needed.
    pub(crate) quorum: Option<usize>,
    /// Names of the nodes that the leader has found unhealthy.
    pub(crate) unhealthy: BTreeSet<String>,
}

/// Why a state backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("part {number} of {parts} is corrupt or missing on all storage nodes that answer")]
    Damaged { number: u32, parts: u32 },
    /// A retry may succeed.
    #[error("a part of it cannot be read")]
    Transport(#[source] TransportError),
    #[error("its text is not a state of the coordinators")]
    Content(#[source] serde_json::Error),
}

/// Differences between the root records on the storage nodes and the catalogue.
#[derive(Debug, Default)]
pub(crate) struct RootDifferences {
    /// Root records of points that are missing from the catalogue.
    pub(crate) unknown: BTreeMap<PointId, Record>,
    /// The same for points that some nodes have removed.
    pub(crate) partly_removed: BTreeMap<PointId, Record>,
    /// The nodes that still have the root record of a point that others have removed.
    pub(crate) holders: BTreeMap<PointId, BTreeSet<String>>,
    /// Points in the catalogue that every storage node has removed.
    pub(crate) removed: Vec<PointId>,
    /// All points of which any node has a removal record.
    pub(crate) removal_records: BTreeSet<PointId>,
    /// Points that are missing from the catalogue, and whose root record a node has listed but no
    /// node has delivered.
    pub(crate) unread: BTreeSet<PointId>,
}

#[derive(Debug, Default)]
struct RootListing {
    records: BTreeMap<PointId, (u64, Record)>,
    removed: BTreeSet<PointId>,
    /// The points of which each node has a root record.
    held: BTreeMap<String, Vec<PointId>>,
}

impl RootListing {
    /// Points that only some nodes have removed are neither unknown nor removed: their removal is
    /// still running.
    fn judged(self, known: impl Fn(&PointId) -> bool) -> RootDifferences {
        let mut unread: BTreeSet<PointId> = self.held.values().flatten().copied().collect();
        unread.retain(|id| {
            !known(id) && !self.records.contains_key(id) && !self.removed.contains(id)
        });

        let records = self.records.into_iter().map(|(id, (_, record))| (id, record));
        let (partly_removed, unknown) = records.partition(|(id, _)| self.removed.contains(id));
        let mut holders = BTreeMap::<_, BTreeSet<_>>::new();
        for (node, points) in &self.held {
            for id in points.iter().filter(|id| self.removed.contains(id)) {
                holders.entry(*id).or_default().insert(node.clone());
            }
        }
        let removed = self.removed.iter().filter(|id| !holders.contains_key(id) && known(id));
        let removed = removed.copied().collect();
        let removal_records = self.removed;
        RootDifferences { unknown, partly_removed, holders, removed, removal_records, unread }
    }
}

/// A storage node of which only the address is known.
pub(crate) fn nameless(address: &str) -> StorageNode {
    StorageNode {
        name: String::new(),
        addresses: vec![address.to_owned()],
        zone: String::new(),
        capacity_bytes: 0,
        receipt_key: Vec::new(),
        incarnation: NodeIncarnation(0),
        online: true,
    }
}

impl StorageConnections {
    /// Connects to all nodes that answer.
    pub(crate) async fn connect(transport: &dyn ChunkTransport, nodes: &[StorageNode]) -> Self {
        let opening = || SessionRequest {
            session: SessionId::random(),
            layout_epoch: LayoutEpoch(0),
            ticket: bytes::Bytes::new(),
        };
        let opened = join_all(nodes.iter().map(|node| transport.open(node, opening()))).await;
        let (mut sessions, mut silent) = (Vec::<Arc<dyn ChunkSession>>::new(), Vec::new());
        let mut found_at = BTreeMap::new();
        for (node, session) in nodes.iter().zip(opened) {
            if let Ok(session) = &session
                && node.name.is_empty()
            {
                let name = session.opened().node.clone();
                found_at.entry(name).or_insert_with(|| node.addresses[0].clone());
            }
            match session {
                // Two addresses may belong to the same node.
                Ok(session)
                    if sessions.iter().any(|s| s.opened().node == session.opened().node) => {}
                Ok(session) => sessions.push(session),
                Err(error) => silent.push(error),
            }
        }
        Self {
            sessions,
            found_at,
            failures: silent,
            listed_roots: Vec::new(),
            quorum: None,
            unhealthy: BTreeSet::new(),
        }
    }

    /// Adds the sessions of `others`.
    pub(crate) fn add(&mut self, mut others: Self) {
        self.sessions.append(&mut others.sessions);
        self.failures.append(&mut others.failures);
    }

    /// The layout, with the addresses under which nodes answered listed first, because nodes may
    /// have moved.
    pub(crate) fn reached(&self, mut layout: Layout) -> Layout {
        for node in &mut layout.nodes {
            if let Some(address) = self.found_at.get(&node.name) {
                node.addresses.retain(|other| other != address);
                node.addresses.insert(0, address.clone());
            }
        }
        layout
    }

    /// The nodes that were known by address only, and that answer.
    pub(crate) fn found(&self) -> impl Iterator<Item = StorageNode> {
        let named = |(name, address): (&String, &String)| StorageNode {
            name: name.clone(),
            ..nameless(address)
        };
        self.found_at.iter().map(named)
    }

    /// Names of the nodes that answer.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.sessions.iter().map(|s| s.opened().node.clone()).collect()
    }

    pub(crate) fn sessions(&self) -> &[Arc<dyn ChunkSession>] {
        &self.sessions
    }

    /// Runs one request for each session, and returns the answers in their order.
    pub(crate) async fn answers<T>(
        &self,
        requests: Vec<impl Future<Output = Result<T, TransportError>>>,
    ) -> Vec<Result<T, TransportError>> {
        let (mut answers, mut open) = (Vec::new(), FuturesUnordered::new());
        for (place, request) in requests.into_iter().enumerate() {
            let node = self.sessions[place].opened().node.clone();
            let why = "it answers far slower than the other nodes".to_owned();
            answers.push(Err(TransportError::Lost { node, why }));
            open.push(async move { (place, request.await) });
        }
        let (began, mut deadline) = (Instant::now(), None);
        while let Some((place, answer)) = match deadline {
            Some(deadline) => timeout_at(deadline, open.next()).await.ok().flatten(),
            None => open.next().await,
        } {
            answers[place] = answer;
            if self.quorum.is_some_and(|quorum| answers.iter().flatten().count() >= quorum) {
                let mut missing = self.sessions.iter().zip(&answers).filter(|(_, it)| it.is_err());
                let is_expected =
                    missing.any(|(it, _)| !self.unhealthy.contains(&it.opened().node));
                let least = if is_expected { MIN_LAGGARD_TIMEOUT } else { Duration::ZERO };
                deadline = Some(Instant::now() + least.max(began.elapsed() * 10));
            }
        }
        answers
    }

    /// Lists the state backups and key records. A node that fails counts as unreachable from then on, so
    /// nothing is written to a node that has not been read.
    pub(crate) async fn holdings(&mut self, sealer: &StateBackupSealer) -> Holdings {
        let lists = self.sessions.iter().map(|session| {
            let list = |prefix: &[u8]| session.list_named(Space::State, prefix.to_vec());
            try_join(list(HEAD_PREFIX), list(KEY_RECORDS))
        });
        let lists = self.answers(Vec::from_iter(lists)).await;
        let (mut found, mut failed) = (Holdings::default(), BTreeSet::new());
        for (session, list) in self.sessions.iter().zip(lists) {
            let node = &session.opened().node;
            let (heads, key_records) = match list {
                Ok(list) => list,
                Err(error) => {
                    self.failures.push(error);
                    failed.insert(node.clone());
                    continue;
                }
            };
            for named in heads {
                let Some((name, StateBackupPiece::Head)) = StateBackupName::parse(&named.key)
                else {
                    continue;
                };
                match sealer.open_head(&name, &named.record) {
                    Ok(head) => {
                        let known = found.backups.entry(name);
                        known.or_insert_with(|| (head, BTreeSet::new())).1.insert(node.clone());
                    }
                    Err(error) => {
                        found.has_newer_key |= matches!(error, OpenError::NewerKey);
                        found.unreadable.push((name, node.clone(), with_causes(&error)));
                    }
                }
            }
            for named in key_records {
                // A record under another key-encryption key is of no use here, and stays as it is.
                let Ok(keys) = sealer.open_key_record(&named.key, &named.record) else { continue };
                let known = found.keys.entry(named.key);
                known.or_insert_with(|| (keys, BTreeSet::new())).1.insert(node.clone());
            }
        }
        self.disconnect(&failed);
        found
    }

    /// The highest generation that these nodes have followed, with or without a state backup of it.
    /// A node that fails is added to the failures.
    pub(crate) async fn highest_generation(&mut self) -> u64 {
        let lists = self.sessions.iter().map(|s| s.list_names(Space::State, Vec::new()));
        let mut highest = 0;
        for list in self.answers(Vec::from_iter(lists)).await {
            match list {
                Ok(names) => {
                    let generations = names.into_iter().map(|(_, fence)| fence);
                    highest = generations.filter(|g| *g < MAX_GENERATION).fold(highest, u64::max);
                }
                Err(error) => self.failures.push(error),
            }
        }
        highest
    }

    /// The state backups after `newest` whose head a node lists, but does not deliver; each with that node.
    /// A node that fails counts as unreachable from then on.
    pub(crate) async fn unreadable_heads(
        &mut self,
        newest: &StateBackupName,
    ) -> Vec<(StateBackupName, String)> {
        let searches = self.sessions.iter().map(|session| async move {
            let mut heads = Vec::new();
            for (key, _) in session.list_names(Space::State, Vec::new()).await? {
                if let Some((name, StateBackupPiece::Head)) = StateBackupName::parse(&key)
                    && name > *newest
                    && session.list_named(Space::State, key).await?.is_empty()
                {
                    heads.push((name, session.opened().node.clone()));
                }
            }
            Ok(heads)
        });
        let answers = self.answers(Vec::from_iter(searches)).await;
        self.drop_failed(answers).concat()
    }

    /// Disconnects from the nodes whose answers, in the order of the sessions, are errors. Returns the
    /// other answers.
    pub(crate) fn drop_failed<T>(&mut self, answers: Vec<Result<T, TransportError>>) -> Vec<T> {
        let mut values = Vec::new();
        let mut failed_nodes = BTreeSet::new();
        for (session, answer) in self.sessions.iter().zip(answers) {
            match answer {
                Ok(value) => values.push(value),
                Err(error) => {
                    self.failures.push(error);
                    failed_nodes.insert(session.opened().node.clone());
                }
            }
        }

        self.disconnect(&failed_nodes);
        values
    }

    /// Closes the sessions with these nodes.
    pub(crate) fn disconnect(&mut self, nodes: &BTreeSet<String>) {
        for session in self.sessions.extract_if(.., |s| nodes.contains(&s.opened().node)) {
            session.close();
        }
    }

    /// Reads a state backup, and raises it to the level that live code needs. Each part may come
    /// from any node with an intact one.
    pub(crate) async fn read(
        &self,
        sealer: &StateBackupSealer,
        name: &StateBackupName,
        head: &StateBackupHead,
    ) -> Result<State, ReadError> {
        let mut text = Vec::new();
        for number in 0..head.parts() {
            let mut part = Err(ReadError::Damaged { number: number + 1, parts: head.parts() });
            for session in &self.sessions {
                match session
                    .list_named(Space::State, name.key(StateBackupPiece::Part(number)))
                    .await
                {
                    Ok(found) => {
                        let mut records = found.iter().map(|named| &named.record);
                        let open = |record| sealer.open_part(name, head, number, record).ok();
                        if let Some(plain) = records.find_map(open) {
                            part = Ok(plain);
                            break;
                        }
                    }
                    Err(error) => part = Err(ReadError::Transport(error)),
                }
            }
            text.extend_from_slice(&part?);
        }

        let mut state = State::read_json(&mut text.as_slice()).map_err(ReadError::Content)?;
        raise_to_floor(&mut state);
        Ok(state)
    }

    /// Root records of points that `known` does not contain, and known points that were removed,
    /// from all nodes. Compares names first, so that only missing records are transferred. A node
    /// that fails counts as unreachable from then on.
    pub(crate) async fn unknown_roots(
        &mut self,
        known: impl Fn(&PointId) -> bool,
    ) -> Result<RootDifferences, TransportError> {
        let mut roots = RootListing::default();
        self.listed_roots.clear();
        for session in &self.sessions {
            match roots_of(&**session, &known, &mut roots).await {
                Ok(()) => self.listed_roots.push(session.opened().node.clone()),
                Err(error) => self.failures.push(error),
            }
        }
        match self.failures.last() {
            Some(error) if self.listed_roots.is_empty() => Err(error.clone()),
            _ => Ok(roots.judged(known)),
        }
    }

    /// Closes the sessions.
    pub(crate) fn close(&self) {
        for session in &self.sessions {
            session.close();
        }
    }
}

async fn roots_of(
    session: &dyn ChunkSession,
    known: &impl Fn(&PointId) -> bool,
    roots: &mut RootListing,
) -> Result<(), TransportError> {
    let held = roots.held.entry(session.opened().node.clone()).or_default();
    let mut after = Vec::new();
    loop {
        let names = session.list_names(Space::Root, after).await?;
        let Some((last, _)) = names.last() else { return Ok(()) };
        after = last.clone();
        for (key, fence) in names {
            let Ok(id) = <[u8; 16]>::try_from(key.as_slice()) else { continue };
            let id = PointId::from_bytes(id);
            if fence == REMOVAL_FENCE {
                roots.removed.insert(id);
                continue;
            }
            if known(&id) || roots.records.get(&id).is_some_and(|(seen, _)| *seen >= fence) {
                held.push(id);
                continue;
            }
            let mut records = session.stream_named(Space::Root, key);
            while let Some(named) = records.try_next().await? {
                if named.record.verify().is_ok() {
                    roots.records.insert(id, (named.fence, named.record));
                }
            }
            // Only now, because a connection that breaks says nothing about the record.
            held.push(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_root_record_that_is_listed_but_not_delivered_is_not_taken_for_none() {
        let [known, unread, removed] = [(); 3].map(|()| PointId::random());
        let listing = RootListing {
            records: BTreeMap::new(),
            removed: [removed].into(),
            held: [("s1".to_owned(), vec![known, unread, removed])].into(),
        };
        assert_eq!(listing.judged(|id| *id == known).unread, [unread].into());
    }
}
