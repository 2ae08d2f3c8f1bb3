//! The store's single writing thread. It appends records in order, syncs them in groups, and
//! indexes them after the sync. After the first disk error, it stops permanently.

mod collecting;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use outrider_format::entry::Name;
use outrider_format::segment::SegmentNumber;
use outrider_proto::ids::ChunkId;
use outrider_proto::record::{self, Record};
use outrider_proto::removal::REMOVAL_FENCE;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::error::StoreError;
use crate::index::{Location, WHOLE};
use crate::named::{NamedEntry, fence_key};
use crate::segment::writer::{AppendError, SegmentSet};

use super::collecting::{Boundary, Contents, Move};
use super::{Append, Shared};

type Answer<T> = oneshot::Sender<Result<T, StoreError>>;
type Done = Answer<()>;

/// Identifies a record in the tables.
#[derive(Debug, Clone)]
pub(super) enum FoundBy {
    Id(ChunkId),
    Name { space: u8, key: Vec<u8> },
}

/// A command for the writing thread.
pub(super) enum Command {
    Append { records: Vec<Append>, _permit: OwnedSemaphorePermit, done: Done },
    Named { name: Name, append: Append, done: Done },
    Sync { done: Done },
    Damaged { found_by: FoundBy, at: Location, why: String, done: Done },
    // The following commands belong to garbage collection.
    Boundary { done: Answer<Boundary> },
    Sweep { entries: Vec<(ChunkId, Location)>, done: Answer<u64> },
    ForgetNames { space: u8, names: Vec<NamedEntry>, done: Done },
    Relocate { moves: Vec<Move>, done: Done },
    Seal { segment: SegmentNumber, done: Done },
    RemoveSegment { segment: SegmentNumber, contents: Contents, done: Answer<bool> },
}

/// The part of the disk space that a write may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Room {
    /// All space except for `min_free`.
    Usual,
    /// Also most of `min_free`, for writes that help to free space.
    Reserve,
}

/// The part of `min_free` that is never used, as a divisor.
const UNTOUCHED: u64 = 8;

/// Number of bytes written between checks of the free space.
const LOOK_EVERY: u64 = 32 << 20;

/// State of the writing thread.
pub(super) struct Committer {
    set: SegmentSet,
    shared: Arc<Shared>,
    commands: mpsc::Receiver<Command>,
    waiters: Vec<Done>,
    /// Records that are written, but not synced yet.
    pending: Vec<(ChunkId, Location)>,
    pending_ids: HashSet<ChunkId>,
    pending_names: Vec<(Name, ChunkId, Location)>,
    pending_fences: HashMap<Vec<u8>, u64>,
    unsynced: u64,
    since_look: u64,
}

impl Committer {
    pub(super) fn new(
        set: SegmentSet,
        shared: Arc<Shared>,
        commands: mpsc::Receiver<Command>,
    ) -> Self {
        let mut committer = Self {
            set,
            shared,
            commands,
            waiters: Vec::new(),
            pending: Vec::new(),
            pending_ids: HashSet::new(),
            pending_names: Vec::new(),
            pending_fences: HashMap::new(),
            unsynced: 0,
            since_look: LOOK_EVERY,
        };
        committer.look_at_space();
        committer.publish();
        committer
    }

    /// Runs until the store is dropped. All accepted records are durable when it returns.
    pub(super) fn run(mut self) {
        while let Some(first) = self.commands.blocking_recv() {
            self.handle(first);
            while self.unsynced < self.shared.config.sync_bytes {
                match self.commands.try_recv() {
                    Ok(next) => self.handle(next),
                    Err(_) => break,
                }
            }
            if !self.waiters.is_empty() || self.unsynced >= self.shared.config.sync_bytes {
                self.commit();
            }
        }
        self.commit();
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Append { records, done, .. } => {
                let taken = self.append_all(&records);
                // The caller may no longer wait, but the records are stored anyway.
                let _ = done.send(taken);
            }
            Command::Named { name, append, done } => match self.named(&name, &append) {
                Ok(()) => self.waiters.push(done),
                Err(error) => drop(done.send(Err(error))),
            },
            Command::Sync { done } => self.waiters.push(done),
            Command::Damaged { found_by, at, why, done } => {
                // The reader may be gone, but the damage that it found still has to be recorded.
                let _ = done.send(self.forget(&found_by, at, &why));
            }
            // A canceled collection does not need an answer.
            Command::Boundary { done } => drop(done.send(self.boundary())),
            Command::Sweep { entries, done } => drop(done.send(self.sweep(&entries))),
            Command::ForgetNames { space, names, done } => {
                drop(done.send(self.forget_names(space, &names)));
            }
            Command::Relocate { moves, done } => drop(done.send(self.relocate(&moves))),
            Command::Seal { segment, done } => drop(done.send(self.seal(segment))),
            Command::RemoveSegment { segment, contents, done } => {
                drop(done.send(self.remove_segment(segment, &contents)));
            }
        }
    }

    fn append_all(&mut self, records: &[Append]) -> Result<(), StoreError> {
        for append in records {
            let id = append.record.id();
            // The chunk is already waiting for a sync, so a second copy is not needed.
            if self.pending_ids.contains(&id) {
                continue;
            }
            let known = self.shared.index.get(&id).map_err(|e| self.shared.tables(&e))?;
            // Condemned chunks are stored as new ones, because their old copy may be removed at any
            // time.
            if known.is_some_and(|at| !self.shared.is_condemned(&id, &at)) {
                continue;
            }
            let at = self.write(append, None, Room::Usual)?;
            self.pending.push((id, at));
            self.pending_ids.insert(id);
        }
        Ok(())
    }

    fn named(&mut self, name: &Name, append: &Append) -> Result<(), StoreError> {
        let fences = fence_key(name.space, &name.key);
        let durable =
            self.shared.named.fence(name.space, &name.key).map_err(|e| self.shared.tables(&e))?;
        let seen = durable.max(self.pending_fences.get(&fences).copied().unwrap_or(0));
        if name.fence < seen {
            return Err(StoreError::Fenced { seen, given: name.fence });
        }
        let known =
            self.shared.named.get(name.space, &name.key).map_err(|e| self.shared.tables(&e))?;
        if known.is_some_and(|k| k.id == append.record.id() && k.fence == name.fence) {
            return Ok(());
        }
        let room = if name.fence == REMOVAL_FENCE { Room::Reserve } else { Room::Usual };
        let at = self.write(append, Some(name), room)?;
        self.pending_names.push((name.clone(), append.record.id(), at));
        self.pending_fences.insert(fences, name.fence);
        Ok(())
    }

    /// Removes a damaged record from the tables, so that a client or another replica can supply a
    /// good copy. This runs on the writing thread, so that no other write can happen between the
    /// check and the removal. Each damaged position is counted only once, because the record is no
    /// longer in the tables when another reader reports it.
    ///
    /// A restart may add the position to the tables again, since it is in the footer of its
    /// segment. The next reader then removes it once more. If a good copy was stored in the
    /// meantime, it has a later position, and later positions take precedence.
    fn forget(&self, found_by: &FoundBy, at: Location, why: &str) -> Result<(), StoreError> {
        let shared = &self.shared;
        let known = match found_by {
            FoundBy::Id(id) => shared.index.remove(id, &at),
            FoundBy::Name { space, key } => shared.named.remove(*space, key, &at),
        };
        if known.map_err(|e| shared.tables(&e))? {
            shared.damaged.fetch_add(1, Ordering::Relaxed);
            if let FoundBy::Id(id) = found_by {
                shared.losses.note(*id);
            }
            tracing::error!(segment = %at.segment, offset = at.offset, why, ?found_by, "a durable record is damaged: this node no longer answers for it; another replica has to give its copy");
        }
        Ok(())
    }

    fn write(
        &mut self,
        append: &Append,
        name: Option<&Name>,
        room: Room,
    ) -> Result<Location, StoreError> {
        let node = || self.shared.config.node.clone();
        if let Some(why) = self.shared.failed.get() {
            return Err(StoreError::Failed { node: node(), why: why.clone() });
        }
        let bytes = record_bytes(&append.record);
        self.since_look += bytes;
        if self.since_look >= LOOK_EVERY {
            self.look_at_space();
        }
        let free = self.shared.free_bytes.load(Ordering::Relaxed);
        let untouched = match room {
            Room::Usual => self.shared.config.min_free,
            Room::Reserve => self.shared.config.min_free / UNTOUCHED,
        };
        let untouched = untouched.saturating_add(self.shared.index.working_space());
        // What frees space may exceed the quota for a moment.
        let stored = self.shared.stored_bytes.load(Ordering::Relaxed);
        let is_over =
            room == Room::Usual && stored.saturating_add(bytes) > self.shared.config.quota;
        if is_over || free < untouched.saturating_add(bytes) {
            self.since_look = LOOK_EVERY;
            self.shared.full.store(true, Ordering::Relaxed);
            return Err(StoreError::Full { node: self.shared.config.node.clone() });
        }
        match self.set.append(&append.provenance, name, &append.record) {
            Ok(at) => {
                self.unsynced += bytes;
                if room == Room::Usual {
                    self.shared.full.store(false, Ordering::Relaxed);
                }
                self.shared.stored_bytes.fetch_add(bytes, Ordering::Relaxed);
                // An estimate until the next check, because a small disk may be full before that.
                self.shared.free_bytes.store(free.saturating_sub(bytes), Ordering::Relaxed);
                Ok(at)
            }
            Err(AppendError::Full(_)) => {
                self.shared.full.store(true, Ordering::Relaxed);
                Err(StoreError::Full { node: self.shared.config.node.clone() })
            }
            Err(AppendError::Failed(error)) => Err(self.fail(&format!("write: {error}"))),
        }
    }

    fn commit(&mut self) {
        let outcome = self.try_commit();
        for waiter in self.waiters.drain(..) {
            // The caller may no longer wait for the answer.
            let _ = waiter.send(outcome.clone());
        }
    }

    fn try_commit(&mut self) -> Result<(), StoreError> {
        if let Some(why) = self.shared.failed.get() {
            let node = self.shared.config.node.clone();
            return Err(StoreError::Failed { node, why: why.clone() });
        }
        if self.unsynced == 0 && self.pending.is_empty() && self.pending_names.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.set.sync() {
            return Err(self.fail(&format!("sync: {error}")));
        }
        let sealed = self.set.take_sealed().into_iter().map(|number| (number, WHOLE));
        let through: Vec<_> = self.set.lengths().chain(sealed).collect();
        let indexed = self.shared.index.insert(&self.pending, &through);
        let named = self
            .pending_names
            .iter()
            .try_for_each(|(name, id, at)| self.shared.named.insert(name, *id, *at));
        if let Err(error) = indexed.and(named) {
            return Err(self.fail(&error.to_string()));
        }
        self.shared.losses.stored(self.pending.iter().map(|(id, _)| id));
        self.pending.clear();
        self.pending_ids.clear();
        self.pending_names.clear();
        self.pending_fences.clear();
        self.unsynced = 0;
        self.shared.commits.fetch_add(1, Ordering::Relaxed);
        self.publish();
        Ok(())
    }

    fn look_at_space(&mut self) {
        match self.set.free_space() {
            Ok(free) => self.shared.free_bytes.store(free, Ordering::Relaxed),
            Err(error) => tracing::warn!(%error, "the free space of the disk cannot be read"),
        }
        self.since_look = 0;
    }

    fn publish(&self) {
        self.shared.segments.store(self.set.count(), Ordering::Relaxed);
    }

    fn fail(&self, why: &str) -> StoreError {
        let node = self.shared.config.node.clone();
        tracing::error!(
            node,
            why,
            "the store stops taking writes; restart the node after its disk was checked"
        );
        let why = self.shared.failed.get_or_init(|| why.to_owned()).clone();
        StoreError::Failed { node, why }
    }
}

fn record_bytes(record: &Record) -> u64 {
    (record.bytes().len() + record::HEADER_LEN) as u64
}
