//! Reads and verifies records. If a replica's copy is missing or damaged, the next replica is
//! tried, and at last the other nodes, drained ones too, which may still hold a copy from an
//! earlier layout.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use outrider_proto::frame::{MAX_IDS, Presence};
use outrider_proto::ids::{ChunkId, PgId};
use outrider_proto::layout::Layout;
use outrider_proto::record::Record;
use outrider_proto::seal::Sealer;

use crate::TransportError;
use crate::error::ClientError;

use super::JobStore;
use super::sessions::NodeSession;

/// Why the nodes that one read has asked did not return its records.
#[derive(Default)]
struct ReadReplies {
    /// The nodes that have answered without a good copy.
    lacking: HashMap<ChunkId, Vec<String>>,
    /// The error of each node whose request has failed.
    failures: HashMap<String, TransportError>,
}

impl JobStore {
    /// Lets reads pass over a replica that has changed a record and its checksums. Without keys, such a
    /// record is returned, and fails when it is opened.
    #[must_use]
    pub fn with_keys(self, keys: Sealer) -> Self {
        Self { keys: Some(Arc::new(keys)), ..self }
    }

    /// Reads records and returns them in the order of `ids`. Each record is verified without a key:
    /// header, lengths, payload hash, id.
    ///
    /// # Errors
    /// [`ClientError::Missing`] if no node that answers has a readable copy;
    /// [`ClientError::NoReplica`] if none answers.
    pub async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, ClientError> {
        // With one copy, there is no other one to ask for.
        let has_replicas = self.inner.layout()?.replicas > 1;
        let keys = self.keys.as_deref().filter(|_| has_replicas);
        let is_intact = |record: &Record| {
            record.verify().is_ok() && keys.is_none_or(|keys| keys.is_authentic(record))
        };
        self.fetch(ids, &is_intact).await
    }

    /// Like [`JobStore::get`], but checks only the headers. It is for a caller that opens each record,
    /// and calls [`JobStore::get`] if that fails.
    ///
    /// # Errors
    /// As [`JobStore::get`].
    pub async fn get_unverified(&self, ids: &[ChunkId]) -> Result<Vec<Record>, ClientError> {
        self.fetch(ids, &|_| true).await
    }

    /// Announces records to the nodes that will be asked for them first, and waits until these are
    /// prepared. Failures are left to the requests that follow.
    pub async fn read_ahead(&self, ids: &[ChunkId]) {
        let announced = self.by_first_node(ids, &[], &mut None).await.into_iter().map(
            |(session, ids)| async move {
                let request = session.link().read_ahead(ids);
                if let Err(error) = self.inner.health.measure(session.node(), 1, request).await {
                    tracing::debug!(%error, node = session.node(), "records were not read ahead");
                }
            },
        );
        join_all(announced).await;
    }

    /// The fingerprints of up to one leaf page of chunks. It lacks those whose nodes all fail.
    pub async fn fingerprints(&self, ids: &[ChunkId]) -> HashMap<ChunkId, Bytes> {
        let ask = |node: Arc<NodeSession>, ids| async move { node.link().fingerprints(ids).await };
        self.ask_one_replica(ids, ask, &mut None).await
    }

    /// The records that the first of their replicas to answer cannot read from its disk.
    ///
    /// # Errors
    /// [`ClientError::NoReplica`] if a record stays unverified. Sending it again would not do: a node
    /// discards a record that it believes it has.
    pub async fn unreadable(&self, ids: &[ChunkId]) -> Result<HashSet<ChunkId>, ClientError> {
        let epoch = self.inner.layout()?.epoch;
        let ask =
            |node: Arc<NodeSession>, ids| async move { node.link().verify_local(epoch, ids).await };
        let mut last = None;
        let mut answers = self.ask_one_replica(ids, ask, &mut last).await;

        // A node answers only when it has read all records, so a slow disk gets fewer at a time.
        let open: Vec<_> = ids.iter().filter(|id| !answers.contains_key(*id)).copied().collect();
        for part in open.chunks(self.inner.limits.ids_per_get.max(1)) {
            answers.extend(self.ask_one_replica(part, ask, &mut last).await);
            if let Some(id) = part.iter().find(|id| !answers.contains_key(*id)) {
                let pg = self.pg_of(id).ok_or(ClientError::NoLayout)?;
                let refusal = last.as_ref().and_then(ClientError::final_refusal);
                return Err(refusal.unwrap_or(ClientError::NoReplica { pg, last }));
            }
        }

        answers.retain(|_, presence| *presence == Presence::No);
        Ok(answers.into_keys().collect())
    }

    /// Asks about each record where a read would go, and the next replica if that node fails.
    async fn ask_one_replica<T, F>(
        &self,
        ids: &[ChunkId],
        ask: impl Fn(Arc<NodeSession>, Vec<ChunkId>) -> F,
        last: &mut Option<TransportError>,
    ) -> HashMap<ChunkId, T>
    where
        F: Future<Output = Result<Vec<T>, TransportError>>,
    {
        let (mut answers, mut failed, mut open) = (HashMap::new(), Vec::new(), ids.to_vec());
        while !open.is_empty() {
            let batch = Vec::from_iter(open.drain(..open.len().min(MAX_IDS)));
            let mut requests = Vec::new();
            for (session, ids) in self.by_first_node(&batch, &failed, last).await {
                let (node, request) = (session.node().to_owned(), ask(session, ids.clone()));
                requests.push(async move {
                    (self.inner.health.measure(&node, ids.len(), request).await, node, ids)
                });
            }
            for (answer, node, ids) in join_all(requests).await {
                match answer {
                    Ok(answer) => answers.extend(ids.into_iter().zip(answer)),
                    Err(error) => {
                        tracing::debug!(%error, node, "another replica is asked");
                        *last = Some(error);
                        failed.push(node);
                        open.extend(ids);
                    }
                }
            }
        }
        answers
    }

    /// Groups ids by the node that a read asks first, without those whose nodes are all down.
    async fn by_first_node(
        &self,
        ids: &[ChunkId],
        failed: &[String],
        last: &mut Option<TransportError>,
    ) -> Vec<(Arc<NodeSession>, Vec<ChunkId>)> {
        let Ok(layout) = self.inner.layout() else { return Vec::new() };
        let mut by_pg: BTreeMap<PgId, Option<Arc<NodeSession>>> = BTreeMap::new();
        let mut by_node: BTreeMap<String, (Arc<NodeSession>, Vec<ChunkId>)> = BTreeMap::new();
        let mut tried = failed.to_vec();
        for id in ids.iter().take(MAX_IDS) {
            let Some(pg) = layout.pg_of(id) else { break };
            let session = match by_pg.entry(pg) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let session = self.inner.any_session(&layout, pg, &mut tried, last).await;
                    if let Err(ClientError::NoReplica { last: failure, .. }) = &session {
                        last.clone_from(failure);
                    }
                    new.insert(session.ok())
                }
            };
            if let Some(session) = session {
                let of_node = by_node.entry(session.node().to_owned());
                of_node.or_insert_with(|| (Arc::clone(session), Vec::new())).1.push(*id);
            }
        }
        by_node.into_values().collect()
    }

    async fn fetch(
        &self,
        ids: &[ChunkId],
        is_intact: &(dyn Fn(&Record) -> bool + Sync),
    ) -> Result<Vec<Record>, ClientError> {
        let layout = self.inner.layout()?;
        let mut records: Vec<Option<Record>> = vec![None; ids.len()];
        let mut tried: HashMap<PgId, Vec<String>> = HashMap::new();
        let mut open: Vec<usize> = (0..ids.len()).collect();
        let mut last = None;
        let mut replies = ReadReplies::default();
        while !open.is_empty() {
            let mut by_node: HashMap<String, (Arc<NodeSession>, Vec<usize>)> = HashMap::new();
            for &index in &open {
                let pg = layout.pg_of(&ids[index]).ok_or(ClientError::NoLayout)?;
                let tried = tried.entry(pg).or_default();
                let session = match self.inner.any_session(&layout, pg, tried, &mut last).await {
                    Ok(session) => session,
                    Err(ClientError::NoReplica { last: failure, .. }) => {
                        let Some(other) = self.any_other(&layout, tried).await else {
                            let error = self.not_found(&layout, pg, ids[index], &replies, failure);
                            return Err(error.await);
                        };
                        last = failure;
                        other
                    }
                    Err(error) => return Err(error),
                };
                let (_, of_node) = by_node
                    .entry(session.node().to_owned())
                    .or_insert_with(|| (session, Vec::new()));
                of_node.push(index);
            }
            let mut requests = FuturesUnordered::new();
            for (session, indexes) in by_node.into_values() {
                for part in indexes.chunks(self.inner.limits.ids_per_get.max(1)) {
                    let (part, session) = (part.to_vec(), Arc::clone(&session));
                    let asked = part.iter().map(|&i| ids[i]).collect();
                    requests.push(async move {
                        let (health, request) = (&self.inner.health, session.link().get(asked));
                        let answer = health.measure(session.node(), part.len(), request).await;
                        (answer, session, part)
                    });
                }
            }
            open.clear();
            while let Some((answer, session, part)) = requests.next().await {
                let given = match answer {
                    Ok(given) => given,
                    Err(error) => {
                        self.inner.failed_over(&session, &error)?;
                        replies.failures.insert(session.node().to_owned(), error.clone());
                        last = Some(error);
                        Vec::new()
                    }
                };
                let mut given = given.into_iter();
                for index in part {
                    match given.next() {
                        Some(Some(record))
                            if is_good(&record, ids[index], is_intact, session.node()) =>
                        {
                            records[index] = Some(record);
                        }
                        reply => {
                            if reply.is_some() {
                                let nodes = replies.lacking.entry(ids[index]).or_default();
                                nodes.push(session.node().to_owned());
                            }
                            let pg = layout.pg_of(&ids[index]).ok_or(ClientError::NoLayout)?;
                            session.add_to(tried.entry(pg).or_default());
                            open.push(index);
                        }
                    }
                }
            }
        }
        let records: Vec<Record> = records.into_iter().flatten().collect();
        let mut state = self.inner.lock();
        state.stats.got_records += records.len() as u64;
        state.stats.got_bytes += records.iter().map(|r| r.bytes().len() as u64).sum::<u64>();
        drop(state);
        Ok(records)
    }

    /// The error for a record that no node has returned. It is lost only if each replica has said
    /// so, each node from which its PG is moving, and each drained node that runs.
    async fn not_found(
        &self,
        layout: &Layout,
        pg: PgId,
        id: ChunkId,
        replies: &ReadReplies,
        last: Option<TransportError>,
    ) -> ClientError {
        let Some(lacking) = replies.lacking.get(&id) else {
            return ClientError::NoReplica { pg, last };
        };

        let sources = layout.move_of(pg).into_iter().flat_map(|moving| &moving.sources);
        let places = sources.flat_map(|source| &source.nodes);
        let former = places.filter_map(|place| layout.nodes.get(usize::from(*place)));
        let silent = layout
            .replicas_of(pg)
            .chain(former)
            .chain(layout.running_drained_nodes())
            .find(|node| !lacking.contains(&node.name));
        let Some(silent) = silent else { return ClientError::Missing { id, pg, last: None } };

        let failure = match replies.failures.get(&silent.name) {
            Some(failure) => Some(failure.clone()),
            None => self.inner.sessions.with(silent, layout.epoch).await.err(),
        };
        let failure = failure.unwrap_or_else(|| TransportError::Lost {
            node: silent.name.clone(),
            why: "it did not answer".to_owned(),
        });
        ClientError::Missing { id, pg, last: Some(failure) }
    }

    /// A session with any node that has not been tried.
    async fn any_other(
        &self,
        layout: &Layout,
        tried: &mut Vec<String>,
    ) -> Option<Arc<NodeSession>> {
        for node in self.inner.health.order(layout.readable_nodes()) {
            if tried.contains(&node.name) {
                continue;
            }
            match self.inner.sessions.with(node, layout.epoch).await {
                Ok(session) => return Some(session),
                Err(_) => tried.push(node.name.clone()),
            }
        }
        None
    }
}

fn is_good(
    record: &Record,
    asked: ChunkId,
    is_intact: &dyn Fn(&Record) -> bool,
    node: &str,
) -> bool {
    let good = record.id() == asked && is_intact(record);
    if !good {
        tracing::warn!(node, id = ?asked, "a storage node returned corrupt data for this record; another replica is asked");
    }
    good
}
