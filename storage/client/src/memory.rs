//! Simulated storage nodes in memory, without sockets or disks, for tests and simulation. They give
//! the same answers as real ones.
//!
//! Records are *accepted* by a put and *durable* after a barrier. [`MemoryTier::restart`] loses
//! records that are not durable and increases the node's incarnation. [`MemoryTier::stop`] makes a
//! node unreachable.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use outrider_process::identity::SigningKey;
use outrider_proto::digest::{Digest, IdRange, prefix_of};
use outrider_proto::frame::{Presence, Refusal, Space};
use outrider_proto::ids::{ChunkId, FabricId, LayoutEpoch, NodeIncarnation, PgId};
use outrider_proto::layout::{Layout, StorageNode, assign};
use outrider_proto::receipt::{NamedReceipt, PgReceipt, Receipt};
use outrider_proto::record::Record;
use parking_lot::{Mutex, MutexGuard};

use crate::error::TransportError;
use crate::transport::{
    ChunkSession, ChunkTransport, NamedRecord, NamedStream, NumberedRecord, SessionInfo,
    SessionRequest, WindowHead,
};

/// The simulated nodes, their layout, and methods to make them fail.
pub struct MemoryTier {
    fabric: FabricId,
    layout: Layout,
    nodes: Mutex<Vec<Node>>,
    keys: Vec<SigningKey>,
}

struct Node {
    up: bool,
    incarnation: NodeIncarnation,
    durable: BTreeMap<ChunkId, Record>,
    taken: BTreeMap<ChunkId, Record>,
    puts: HashMap<(WindowHead, PgId), BTreeSet<u32>>,
    haves: HashMap<(WindowHead, PgId), u32>,
    named: BTreeMap<(u8, Vec<u8>), (u64, Record)>,
}

impl MemoryTier {
    /// Creates `count` nodes named `s1`, `s2`, ... with a layout of `pgs` PGs.
    #[must_use]
    pub fn new(count: usize, pgs: u16, replicas: u8, min_durable: u8) -> Arc<Self> {
        Self::of_fabric(FabricId::random(), count, pgs, replicas, min_durable)
    }

    /// As [`Self::new`], for existing coordinators.
    #[must_use]
    pub fn of_fabric(
        fabric: FabricId,
        count: usize,
        pgs: u16,
        replicas: u8,
        min_durable: u8,
    ) -> Arc<Self> {
        let keys: Vec<SigningKey> = (0..count)
            .map(|_| {
                SigningKey::from_pkcs8(SigningKey::generate_pkcs8().expose())
                    .expect("a fresh key is a key")
            })
            .collect();
        let nodes: Vec<StorageNode> = keys
            .iter()
            .enumerate()
            .map(|(i, key)| StorageNode {
                name: format!("s{}", i + 1),
                addresses: vec![format!("memory:{i}")],
                zone: format!("z{i}"),
                capacity_bytes: 1 << 40,
                receipt_key: key.public_key().to_vec(),
                incarnation: NodeIncarnation(1),
                online: true,
            })
            .collect();
        let pgs = assign(&nodes, pgs, replicas);
        let layout = Layout {
            epoch: LayoutEpoch(1),
            replicas,
            min_durable,
            nodes,
            pgs,
            ..Layout::default()
        };
        let nodes = (0..count).map(|_| Node::new()).collect();
        Arc::new(Self { fabric, layout, nodes: Mutex::new(nodes), keys })
    }

    /// Id of the fabric.
    #[must_use]
    pub fn fabric(&self) -> FabricId {
        self.fabric
    }

    /// The layout with the current incarnations.
    #[must_use]
    pub fn layout(&self) -> Layout {
        let mut layout = self.layout.clone();
        for (described, node) in layout.nodes.iter_mut().zip(self.lock().iter()) {
            described.incarnation = node.incarnation;
            described.online = node.up;
        }
        layout
    }

    /// Makes a node unreachable. It keeps its records.
    pub fn stop(&self, name: &str) {
        self.change(name, |node| node.up = false);
    }

    /// Makes a node reachable again, without a restart.
    pub fn resume(&self, name: &str) {
        self.change(name, |node| node.up = true);
    }

    /// Kills and restarts a node. Records that are not durable and all windows are lost, and the
    /// node has a new incarnation.
    pub fn restart(&self, name: &str) {
        self.change(name, |node| {
            node.up = true;
            node.incarnation = node.incarnation.next();
            node.taken.clear();
            node.puts.clear();
            node.haves.clear();
        });
    }

    /// Removes a durable record from a node.
    pub fn lose(&self, name: &str, id: ChunkId) {
        self.change(name, |node| {
            node.durable.remove(&id);
        });
    }

    /// Number of nodes on which the record is durable.
    #[must_use]
    pub fn copies(&self, id: ChunkId) -> usize {
        self.lock().iter().filter(|n| n.durable.contains_key(&id)).count()
    }

    /// Number of different durable records.
    #[must_use]
    pub fn records(&self) -> usize {
        let nodes = self.lock();
        let ids: BTreeSet<_> = nodes.iter().flat_map(|n| n.durable.keys().copied()).collect();
        ids.len()
    }

    fn change(&self, name: &str, with: impl FnOnce(&mut Node)) {
        if let Some(index) = self.index(name) {
            with(&mut self.lock()[index]);
        }
    }

    fn index(&self, name: &str) -> Option<usize> {
        self.layout.nodes.iter().position(|n| n.name == name)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Node>> {
        self.nodes.lock()
    }
}

impl Node {
    fn new() -> Self {
        Self {
            up: true,
            incarnation: NodeIncarnation(1),
            durable: BTreeMap::new(),
            taken: BTreeMap::new(),
            puts: HashMap::new(),
            haves: HashMap::new(),
            named: BTreeMap::new(),
        }
    }

    fn take(&mut self, head: WindowHead, records: &[NumberedRecord]) {
        for n in records {
            if !self.durable.contains_key(&n.record.id()) {
                self.taken.insert(n.record.id(), n.record.clone());
            }
            self.puts.entry((head, n.pg)).or_default().insert(n.sequence);
        }
    }

    fn contiguous(&self, head: WindowHead, pg: PgId) -> u32 {
        let numbers = self.puts.get(&(head, pg));
        let run = numbers.map_or(0, |n| n.iter().zip(1..).take_while(|(a, b)| *a == b).count());
        u32::try_from(run).unwrap_or(u32::MAX)
    }
}

/// Opens sessions with a [`MemoryTier`].
#[derive(Clone)]
pub struct MemoryTransport(pub Arc<MemoryTier>);

struct MemorySession {
    tier: Arc<MemoryTier>,
    index: usize,
    opened: SessionInfo,
    closed: std::sync::atomic::AtomicBool,
}

impl MemorySession {
    fn nodes(&self) -> Result<MutexGuard<'_, Vec<Node>>, TransportError> {
        let nodes = self.tier.lock();
        let node = &nodes[self.index];
        if node.up && node.incarnation == self.opened.incarnation && !self.is_closed() {
            return Ok(nodes);
        }
        drop(nodes);
        self.close();
        Err(TransportError::Lost {
            node: self.opened.node.clone(),
            why: "the node was stopped".to_owned(),
        })
    }

    fn keepers(&self, pg: PgId) -> Vec<usize> {
        let replicas = self.tier.layout.replicas_of(pg);
        replicas.filter_map(|n| self.tier.index(&n.name)).collect()
    }
}

#[async_trait]
impl ChunkTransport for MemoryTransport {
    async fn open(
        &self,
        node: &StorageNode,
        opening: SessionRequest,
    ) -> Result<Arc<dyn ChunkSession>, TransportError> {
        let unreachable = || TransportError::Unreachable {
            node: node.name.clone(),
            address: "memory".to_owned(),
            why: "the node was stopped".to_owned(),
        };
        let index = self.0.index(&node.name).ok_or_else(unreachable)?;
        let nodes = self.0.lock();
        if !nodes[index].up {
            return Err(unreachable());
        }
        let opened = SessionInfo {
            fabric: self.0.fabric,
            node: node.name.clone(),
            incarnation: nodes[index].incarnation,
            layout_epoch: opening.layout_epoch,
        };
        drop(nodes);
        let closed = std::sync::atomic::AtomicBool::new(false);
        Ok(Arc::new(MemorySession { tier: Arc::clone(&self.0), index, opened, closed }))
    }
}

#[async_trait]
impl ChunkSession for MemorySession {
    fn opened(&self) -> &SessionInfo {
        &self.opened
    }

    async fn put(
        &self,
        head: WindowHead,
        records: Vec<NumberedRecord>,
    ) -> Result<u32, TransportError> {
        let mut nodes = self.nodes()?;
        nodes[self.index].take(head, &records);
        for numbered in &records {
            for other in self.keepers(numbered.pg) {
                if other != self.index && nodes[other].up {
                    nodes[other].take(head, std::slice::from_ref(numbered));
                }
            }
        }
        Ok(u32::try_from(records.len()).unwrap_or(u32::MAX))
    }

    async fn have(
        &self,
        head: WindowHead,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        let mut nodes = self.nodes()?;
        let min = usize::from(self.tier.layout.min_durable.max(1));
        let mut answers = Vec::with_capacity(ids.len());
        for id in ids {
            let pg = self.tier.layout.pg_of(&id).unwrap_or_default();
            let keepers = self.keepers(pg);
            let sure = |n: &&usize| nodes[**n].up && nodes[**n].durable.contains_key(&id);
            let confirmed = keepers.iter().filter(sure).count();
            let unreachable = keepers.iter().any(|&n| !nodes[n].up);
            answers.push(if confirmed >= min {
                *nodes[self.index].haves.entry((head, pg)).or_default() += 1;
                Presence::Yes
            } else if confirmed > 0 && unreachable {
                Presence::Unknown
            } else {
                Presence::No
            });
        }
        Ok(answers)
    }

    async fn have_local(&self, ids: Vec<ChunkId>) -> Result<Vec<Presence>, TransportError> {
        let nodes = self.nodes()?;
        let durable = &nodes[self.index].durable;
        Ok(ids
            .iter()
            .map(|id| if durable.contains_key(id) { Presence::Yes } else { Presence::No })
            .collect())
    }

    async fn verify_local(
        &self,
        _layout_epoch: LayoutEpoch,
        ids: Vec<ChunkId>,
    ) -> Result<Vec<Presence>, TransportError> {
        self.have_local(ids).await
    }

    async fn get(&self, ids: Vec<ChunkId>) -> Result<Vec<Option<Record>>, TransportError> {
        let nodes = self.nodes()?;
        Ok(ids.iter().map(|id| nodes[self.index].durable.get(id).cloned()).collect())
    }

    async fn barrier(
        &self,
        head: WindowHead,
        pgs: Vec<(PgId, u32)>,
    ) -> Result<Vec<Bytes>, TransportError> {
        let mut nodes = self.nodes()?;
        let mut speakers = vec![self.index];
        let others = pgs.iter().flat_map(|&(pg, _)| self.keepers(pg));
        speakers.extend(others.filter(|&n| n != self.index && nodes[n].up));
        let first = speakers.remove(0);
        speakers.sort_unstable();
        speakers.dedup();
        speakers.insert(0, first);
        let mut receipts = Vec::new();
        for speaker in speakers {
            let node = &mut nodes[speaker];
            let taken = std::mem::take(&mut node.taken);
            node.durable.extend(taken);
            let reported = pgs.iter().filter(|(pg, _)| self.keepers(*pg).contains(&speaker));
            let receipt = Receipt {
                fabric: self.tier.fabric,
                job: head.job,
                session: head.session,
                window: head.window,
                node: self.tier.layout.nodes[speaker].name.clone(),
                incarnation: node.incarnation,
                layout_epoch: head.layout_epoch,
                pgs: reported
                    .map(|&(pg, _)| PgReceipt {
                        pg,
                        puts_through: node.contiguous(head, pg),
                        haves: node.haves.get(&(head, pg)).copied().unwrap_or(0),
                    })
                    .collect(),
            };
            receipts.push(Bytes::from(receipt.sign(self.tier.keys[speaker].pair())));
        }
        Ok(receipts)
    }

    async fn put_named(
        &self,
        space: Space,
        key: Vec<u8>,
        fence: u64,
        record: Record,
    ) -> Result<Bytes, TransportError> {
        let mut nodes = self.nodes()?;
        let node = &mut nodes[self.index];
        let owner = &key[..key.len().min(16)];
        let newer = node
            .named
            .iter()
            .any(|((s, k), (f, _))| *s == space as u8 && k.starts_with(owner) && *f > fence);
        if newer {
            return Err(TransportError::Refused {
                node: self.opened.node.clone(),
                refusal: Refusal::Fenced,
                message: "a newer lease of this job has written".to_owned(),
            });
        }
        let id = record.id();
        node.named.insert((space as u8, key.clone()), (fence, record));
        let receipt = NamedReceipt {
            fabric: self.tier.fabric,
            node: self.opened.node.clone(),
            incarnation: node.incarnation,
            space: space as u8,
            key,
            id,
        };
        Ok(receipt.sign(self.tier.keys[self.index].pair()).into())
    }

    fn stream_named(&self, space: Space, prefix: Vec<u8>) -> NamedStream<'_> {
        let listed = self.nodes().map(|nodes| {
            let named = nodes[self.index].named.iter();
            named
                .filter(|((s, key), _)| *s == space as u8 && key.starts_with(&prefix))
                .map(|((_, key), (fence, record))| {
                    Ok(NamedRecord { key: key.clone(), fence: *fence, record: record.clone() })
                })
                .collect()
        });
        futures::stream::iter(listed.unwrap_or_else(|error| vec![Err(error)])).boxed()
    }

    async fn list_names(
        &self,
        space: Space,
        after: Vec<u8>,
    ) -> Result<Vec<(Vec<u8>, u64)>, TransportError> {
        let nodes = self.nodes()?;
        let named = nodes[self.index].named.iter();
        Ok(named
            .filter(|((s, key), _)| *s == space as u8 && *key > after)
            .map(|((_, key), (fence, _))| (key.clone(), *fence))
            .collect())
    }

    async fn list_pg(&self, pg: PgId, after: ChunkId) -> Result<Vec<ChunkId>, TransportError> {
        let nodes = self.nodes()?;
        let ids = nodes[self.index].durable.keys().copied();
        Ok(ids.filter(|id| *id > after && self.tier.layout.pg_of(id) == Some(pg)).collect())
    }

    async fn digests(&self, ranges: Vec<IdRange>) -> Result<Vec<Digest>, TransportError> {
        let nodes = self.nodes()?;
        let of = |range: &IdRange| {
            let mut digest = Digest::default();
            let ids = nodes[self.index].durable.keys();
            ids.filter(|id| (range.first..=range.last).contains(&prefix_of(id)))
                .for_each(|id| digest.add(id));
            digest
        };
        Ok(ranges.iter().map(of).collect())
    }

    async fn list_ids(
        &self,
        after: ChunkId,
        last: ChunkId,
    ) -> Result<Vec<ChunkId>, TransportError> {
        let nodes = self.nodes()?;
        let ids = nodes[self.index].durable.keys().copied();
        Ok(ids.filter(|id| after < *id && *id <= last).collect())
    }

    fn is_closed(&self) -> bool {
        self.closed.load(std::sync::atomic::Ordering::Acquire)
    }

    fn close(&self) {
        self.closed.store(true, std::sync::atomic::Ordering::Release);
    }
}
