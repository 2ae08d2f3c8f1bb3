//! Implements openraft's log storage. One thread writes, and answers when a change is on disk.
#![expect(clippy::result_large_err, reason = "openraft asks for this error type")]

use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use openraft::storage::{LogFlushed, LogState, RaftLogStorage};
use openraft::{
    AnyError, ErrorSubject, ErrorVerb, OptionalSend, RaftLogReader, StorageIOError, Vote,
};
use outrider_process::runtime::blocking;
use tokio::sync::{oneshot, watch};

use crate::latency::{LatencyMeter, WriteStreak};
use crate::log::writer::LogWriter;
use crate::log::{LogIndex, Record};
use crate::snapshots::LogCoverage;
use crate::{Entry, LogId, StorageError, Types};

/// Length of the write queue. openraft waits for each change before it requests the next one.
const QUEUE_LEN: usize = 16;
/// How long the mark may lag behind the log.
const MAX_MARK_LAG: Duration = Duration::from_millis(50);

/// Handle to the log. Clones share it.
#[derive(Debug, Clone)]
pub struct LogStore {
    index: Arc<RwLock<LogIndex>>,
    writing: Arc<WriterThread>,
    coverage: watch::Receiver<LogCoverage>,
    flushes: watch::Sender<LatencyMeter>,
    streak: Arc<parking_lot::Mutex<WriteStreak>>,
    last_vote: Arc<parking_lot::Mutex<Option<LastVote>>>,
}

/// The vote that this process has last begun to write.
#[derive(Debug, Clone, Copy)]
pub(super) struct LastVote {
    pub(super) vote: Vote<u64>,
    pub(super) at: Instant,
    /// The number of votes for candidates since the last one for a leader.
    pub(super) elections: u32,
}

/// The writing thread. It ends when the last reference to it is dropped, or when it is closed.
#[derive(Debug)]
struct WriterThread {
    thread: Mutex<Option<(SyncSender<WriteRequest>, JoinHandle<()>)>>,
}

enum WriteRequest {
    Write(Vec<Record>, oneshot::Sender<io::Result<()>>),
    /// [`LogIndex::committed`] has changed.
    Mark,
    /// Writes the mark now, to measure the disk.
    Probe,
}

impl LogStore {
    /// # Errors
    /// The system cannot start a thread.
    pub(super) fn new(
        writer: LogWriter,
        coverage: watch::Receiver<LogCoverage>,
    ) -> io::Result<Self> {
        let index = writer.index();
        let (requests, queue) = sync_channel(QUEUE_LEN);
        let flushes = watch::Sender::new(LatencyMeter::default());
        let meter = flushes.clone();
        let thread = std::thread::Builder::new()
            .name("raft log".to_owned())
            .spawn(move || write(writer, &queue, &meter))?;
        let thread = Mutex::new(Some((requests, thread)));
        let writing = Arc::new(WriterThread { thread });
        Ok(Self {
            index,
            writing,
            coverage,
            flushes,
            streak: Arc::default(),
            last_vote: Arc::default(),
        })
    }

    /// Writes the last mark and releases the files. Writing fails from now on, because connections
    /// that outlive Raft must not write into a folder that has a new owner.
    pub(super) fn close(&self) {
        self.writing.close();
    }

    /// The in-memory index of the log.
    pub(super) fn index(&self) -> RwLockReadGuard<'_, LogIndex> {
        self.index.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn flushes(&self) -> LatencyMeter {
        *self.flushes.borrow()
    }

    /// For how long Raft has done little but wait for writes.
    pub(super) fn write_streak(&self) -> Duration {
        self.streak.lock().length(Instant::now())
    }

    pub(super) fn last_vote(&self) -> Option<LastVote> {
        *self.last_vote.lock()
    }

    /// Starts a write, unless one is running or has ended within `max_age`.
    pub(super) fn start_probe(&self, max_age: Duration) {
        let is_due = self.flushes.send_if_modified(|meter| {
            let is_due =
                !meter.is_running() && meter.last_end.is_none_or(|at| at.elapsed() >= max_age);
            if is_due {
                meter.begin(Instant::now());
            }
            is_due
        });
        if is_due {
            self.writing.send(WriteRequest::Probe);
        }
    }

    /// Waits until a write ends, and starts one if none is running.
    pub(super) async fn probe(&self) {
        let asked = Instant::now();
        self.start_probe(Duration::ZERO);
        let is_fresh = |meter: &LatencyMeter| meter.last_end.is_some_and(|at| at >= asked);
        let _ = self.flushes.subscribe().wait_for(is_fresh).await;
    }

    async fn write(&self, records: Vec<Record>) -> Result<(), StorageError> {
        let (done, written) = oneshot::channel();
        self.streak.lock().begin_write(Instant::now());
        self.writing.send(WriteRequest::Write(records, done));
        let answer = written.await;
        self.streak.lock().end_write(Instant::now());

        let closed = || io::Error::other("the log is closed");
        answer.unwrap_or_else(|_| Err(closed())).map_err(failed(ErrorVerb::Write))
    }
}

impl WriterThread {
    fn send(&self, request: WriteRequest) {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((requests, _)) = &*thread {
            match request {
                // If the thread has ended, the request is dropped without an answer.
                WriteRequest::Write(..) => drop(requests.send(request)),
                // If the queue is full, the next mark follows soon anyway.
                WriteRequest::Mark | WriteRequest::Probe => drop(requests.try_send(request)),
            }
        }
    }

    fn close(&self) {
        let thread = self.thread.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some((requests, thread)) = thread {
            drop(requests);
            if thread.join().is_err() {
                tracing::error!("the thread that writes the Raft log panicked");
            }
        }
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        self.close();
    }
}

fn write(
    mut writer: LogWriter,
    queue: &Receiver<WriteRequest>,
    flushes: &watch::Sender<LatencyMeter>,
) {
    let timed = |work: &mut dyn FnMut() -> io::Result<()>| {
        flushes.send_modify(|meter| meter.begin(Instant::now()));
        let result = work();
        flushes.send_modify(|meter| meter.end(Instant::now()));
        result
    };
    let mut mark_by: Option<Instant> = None;
    loop {
        let request = match mark_by {
            Some(by) => queue.recv_timeout(by.saturating_duration_since(Instant::now())),
            None => queue.recv().map_err(|_| RecvTimeoutError::Disconnected),
        };
        if let Ok(request) = &request
            && !matches!(request, WriteRequest::Write(records, _) if records.is_empty())
        {
            mark_by.get_or_insert_with(|| Instant::now() + MAX_MARK_LAG);
        }
        if matches!(request, Ok(WriteRequest::Probe)) {
            mark_by = Some(Instant::now());
        }
        let ended = matches!(request, Err(RecvTimeoutError::Disconnected));
        if let Ok(WriteRequest::Write(records, done)) = request {
            // The caller may be gone.
            let _ = done.send(timed(&mut || writer.write(&records)));
        }
        if mark_by.is_some_and(|by| ended || by <= Instant::now()) {
            mark_by = None;
            if let Err(error) = timed(&mut || writer.mark()) {
                // The next write fails, and Raft stops with it.
                tracing::error!(%error, "the mark of the Raft log cannot be written; check the disk of data_dir");
            }
        }
        if ended {
            return;
        }
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let found = self.index().find(range);
        // A hung disk must not block the threads that report it.
        let read = blocking::spawn(move || {
            found.iter().map(|found| found.read().map_err(failed(ErrorVerb::Read))).collect()
        });
        read.await.map_err(|error| failed(ErrorVerb::Read)(error.into()))?
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<Types>, StorageError> {
        let index = self.index();
        Ok(LogState { last_purged_log_id: index.heard.purged, last_log_id: index.last() })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        let earlier_elections = self.last_vote().map_or(0, |last| last.elections);
        let elections = if vote.committed { 0 } else { earlier_elections.saturating_add(1) };
        *self.last_vote.lock() = Some(LastVote { vote: *vote, at: Instant::now(), elections });

        self.write(vec![Record::Vote(*vote)]).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        Ok(self.index().heard.vote)
    }

    /// Durable with the next mark. After a restart with an older mark, the leader reports the
    /// committed entry again.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        self.index.write().unwrap_or_else(PoisonError::into_inner).committed = committed;
        self.writing.send(WriteRequest::Mark);
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        Ok(self.index().committed)
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<Types>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries.into_iter().map(Record::Entry).collect();
        self.write(records).await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        self.write(vec![Record::Truncate(log_id.index)]).await
    }

    /// openraft 0.9 purges as soon as it has handed a leader's snapshot to the state machine. A crash
    /// before that snapshot is durable would leave neither it nor the entries, so this waits for it.
    /// Snapshots that this member builds are durable before openraft hears of them.
    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let safe = |now: &LogCoverage| now.through >= Some(log_id.index) || !now.receiving;
        let settled = self.coverage.wait_for(|now| safe(now) || now.failed).await;
        if !settled.is_ok_and(|now| safe(&now)) {
            let error =
                io::Error::other("the snapshot that replaces the entries was not installed");
            return Err(failed(ErrorVerb::Delete)(error));
        }
        self.write(vec![Record::Purge(log_id)]).await
    }
}

fn failed(verb: ErrorVerb) -> impl Fn(io::Error) -> StorageError {
    move |error| StorageIOError::new(ErrorSubject::Logs, verb, AnyError::new(&error)).into()
}
