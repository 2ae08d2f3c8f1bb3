//! The store's single writing thread. It appends records in order, syncs them in groups, and
//! indexes them after the sync. After the first disk error, it stops permanently.

mod admission;
mod gc;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;

use outrider_format::entry::Name;
use outrider_format::segment::SegmentNumber;
use outrider_process::io::fs::is_out_of_space;
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;
use outrider_proto::record::{self, Record};
use outrider_proto::removal::REMOVAL_FENCE;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use crate::error::StoreError;
use crate::index::{FULLY_INDEXED, IndexError, Location};
use crate::named::{NamedEntry, fence_key};
use crate::segment::writer::{AppendError, SegmentSet};

use self::admission::{DiskSpace, SpaceAllowance};
use super::gc::{Boundary, RecordMove, SegmentContents};
use super::reserve::{Reserve, has_room};
use super::{Append, FailureCause, StoreState, WriteFailure};

type Reply<T> = oneshot::Sender<Result<T, StoreError>>;
type Completion = Reply<()>;

/// Identifies a record in the tables.
#[derive(Debug, Clone)]
pub(super) enum FoundBy {
    Id(ChunkId),
    Name { space: u8, key: Vec<u8> },
}

/// A command for the writing thread.
pub(super) enum Command {
    Append { records: Vec<Append>, _permit: OwnedSemaphorePermit, done: Completion },
    Named { name: Name, append: Append, done: Completion },
    Sync { done: Completion },
    CheckSpace { done: Completion },
    Damaged { found_by: FoundBy, at: Location, why: String, done: Completion },
    // The following commands belong to garbage collection.
    Boundary { done: Reply<Boundary> },
    Sweep { entries: Vec<(ChunkId, Location)>, done: Reply<u64> },
    ForgetNames { space: u8, names: Vec<NamedEntry>, done: Completion },
    Relocate { moves: Vec<RecordMove>, done: Completion },
    Seal { segment: SegmentNumber, done: Completion },
    RemoveSegment { segment: SegmentNumber, contents: SegmentContents, done: Reply<bool> },
}

/// State of the writing thread.
pub(super) struct Committer {
    set: SegmentSet,
    shared: Arc<StoreState>,
    commands: mpsc::Receiver<Command>,
    waiters: Vec<Completion>,
    /// Records that are written, but not synced yet.
    pending: Vec<(ChunkId, Location)>,
    pending_ids: HashSet<ChunkId>,
    pending_names: Vec<(Name, ChunkId, Location)>,
    pending_fences: HashMap<Vec<u8>, u64>,
    unsynced: u64,
    space: DiskSpace,
}

impl Committer {
    pub(super) fn new(
        set: SegmentSet,
        reserve: Reserve,
        shared: Arc<StoreState>,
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
            space: DiskSpace::new(reserve),
        };
        committer.check_space();
        committer.publish();
        committer
    }

    /// Runs until the store is dropped. All accepted records are durable when the thread ends. A
    /// simulation gets a task instead of a thread.
    pub(super) fn start(mut self) -> std::io::Result<Option<JoinHandle<()>>> {
        if blocking::is_single_threaded() {
            tokio::spawn(async move {
                while let Some(first) = self.commands.recv().await {
                    self.handle_group(first);
                }
                self.commit();
            });
            return Ok(None);
        }
        let run = move || {
            while let Some(first) = self.commands.blocking_recv() {
                self.handle_group(first);
            }
            self.commit();
        };
        std::thread::Builder::new().name("store-commit".to_owned()).spawn(run).map(Some)
    }

    /// Handles the commands that are waiting, and syncs once for all of them.
    fn handle_group(&mut self, first: Command) {
        self.check_folder();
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

    /// New files and removals go by path, so they would harm another disk that is mounted there now.
    fn check_folder(&self) {
        if self.shared.failed.get().is_none() && self.set.is_displaced() {
            let why = "its segments folder was mounted, unmounted or replaced".to_owned();
            self.shared.failed.get_or_init(|| WriteFailure { why, cause: FailureCause::Displaced });
        }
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
            Command::CheckSpace { done } => {
                self.check_space();
                // The node may be stopping.
                let _ = done.send(Ok(()));
            }
            Command::Damaged { found_by, at, why, done } => {
                // The reader may be gone, but the damage that it found still has to be recorded.
                let _ = done.send(self.forget(&found_by, at, &why));
            }
            // A canceled GC run does not need an answer.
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
        self.measure();
        for append in records {
            let id = append.record.id();
            // The chunk is already waiting for a sync, so a second copy is not needed.
            if self.pending_ids.contains(&id) {
                continue;
            }
            let known = self.shared.index.get(&id).map_err(|e| self.shared.tables(&e))?;
            // Condemned chunks are stored as new ones, because their old copy may be removed at any
            // time. So are those that could not be read.
            let known = known.filter(|at| !self.shared.unreadable.holds(&id, at));
            if known.is_some_and(|at| !self.shared.is_condemned(&id, &at)) {
                continue;
            }
            let at = self.write(append, None, SpaceAllowance::Usual)?;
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
        let known = known.filter(|entry| self.shared.offers(entry));
        if known.is_some_and(|k| k.id == append.record.id() && k.fence == name.fence) {
            return Ok(());
        }
        let room = if name.fence == REMOVAL_FENCE {
            SpaceAllowance::Removal
        } else {
            SpaceAllowance::Usual
        };
        self.measure();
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
            shared.note_damage(found_by);
            tracing::error!(segment = %at.segment, offset = at.offset, why, ?found_by, "a durable record is damaged: this node no longer answers for it; it is repaired from another replica");
        }
        Ok(())
    }

    fn write(
        &mut self,
        append: &Append,
        name: Option<&Name>,
        room: SpaceAllowance,
    ) -> Result<Location, StoreError> {
        self.shared.check_failed()?;
        let bytes = record_bytes(&append.record);
        self.admit(bytes, room)?;
        match self.set.append(&append.provenance, name, &append.record) {
            Ok(at) => {
                self.unsynced += bytes;
                self.note_written(bytes);
                Ok(at)
            }
            Err(AppendError::Full(_)) => Err(self.note_denied()),
            Err(AppendError::Failed(error)) => Err(self.fail_io("write", &error)),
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
        self.shared.check_failed()?;
        if self.unsynced == 0 && self.pending.is_empty() && self.pending_names.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.set.sync() {
            return Err(self.fail_io("sync", &error));
        }
        self.bind_tables().map_err(|e| self.fail_tables(&e))?;
        let sealed = self.set.take_sealed().into_iter().map(|number| (number, FULLY_INDEXED));
        let through: Vec<_> = self.set.lengths().chain(sealed).collect();
        let indexed = self.shared.index.insert(&self.pending, &through);
        let named = self
            .pending_names
            .iter()
            .try_for_each(|(name, id, at)| self.shared.named.insert(name, *id, *at));
        if let Err(error) = indexed.and(named) {
            return Err(self.fail_tables(&error));
        }
        self.pending.iter().for_each(|(id, _)| self.shared.unreadable.clear(id));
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

    /// Comes before the rows of the synced records, so that no crash leaves rows without anchors.
    fn bind_tables(&mut self) -> Result<(), IndexError> {
        let mut anchors = self.set.take_anchors();
        self.shared.index.binding().bind(&anchors)?;
        anchors.retain(|number, _| self.pending_names.iter().any(|(.., at)| at.segment == *number));
        self.shared.named.binding().bind(&anchors)
    }

    fn publish(&self) {
        self.shared.segments.store(self.set.count(), Ordering::Relaxed);
    }

    fn fail_io(&self, doing: &str, error: &std::io::Error) -> StoreError {
        self.fail(format!("{doing}: {error}"), is_out_of_space(error))
    }

    /// The tables also write in the background, and report a failure later and without its cause.
    fn fail_tables(&self, error: &IndexError) -> StoreError {
        self.fail(error.to_string(), self.space.ran_out || !has_room(&self.set.place().dir))
    }

    fn fail(&self, why: String, out_of_space: bool) -> StoreError {
        let node = &self.shared.config.node;
        self.shared.failure(self.shared.failed.get_or_init(|| {
            if out_of_space {
                tracing::error!(
                    node,
                    why,
                    "the disk is full: this node serves only reads until there is space"
                );
            } else {
                tracing::error!(
                    node,
                    why,
                    "the store stops taking writes; restart the node after its disk was checked"
                );
            }
            let cause =
                if out_of_space { FailureCause::OutOfSpace } else { FailureCause::DiskError };
            WriteFailure { why, cause }
        }))
    }
}

fn record_bytes(record: &Record) -> u64 {
    (record.bytes().len() + record::HEADER_LEN) as u64
}
