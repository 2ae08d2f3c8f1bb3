//! Lists the configured streams at the coordinators, and serves local programs. These need no keys.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use outrider_postgres::LogEntry;
use outrider_process::net::leader::LeaderClient;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::ids::{PointId, WriterId};
use outrider_proto::manifest::StreamManifest;
use outrider_proto::rpc::streams_client::StreamsClient;
use outrider_proto::{error_code, rpc};
use outrider_repository::{OpenPoint, read_stream_into, stream_chunks};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{FILE_NOT_PASSED, Next, Request, read_next, write_frames, write_message};
use super::socket::{Connection, Listener, is_trusted};
use super::{Failure, StoredStream, StreamError, StreamInput, StreamSources, passed_file};
use crate::agent::Agent;
use crate::postgres::WalSource;
use crate::postgres::watch::{self, ArchiveReport};

const MAX_CONNECTIONS: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backup waits for the end of the stream's previous job.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Coordinators that were recovered may not know a stream.
const LISTING_INTERVAL: Duration = Duration::from_secs(300);
/// An unchanged report is repeated, because recovered coordinators may have forgotten it. A running
/// primary is reported at each poll, because the base backups follow it.
const REPORT_INTERVAL: Duration = Duration::from_secs(20);

pub(crate) struct StreamServer {
    pub(crate) sources: Arc<StreamSources>,
    pub(crate) leader: Arc<LeaderClient>,
    pub(crate) leader_timeout: Duration,
    pub(crate) agent: Arc<Agent>,
    /// What was last reported for each database, and when.
    pub(crate) reports: Mutex<HashMap<String, (ArchiveReport, Instant)>>,
    /// The run that was read last, for a few seconds: the next file needs no new connection.
    pub(crate) open_run: Mutex<Option<(OpenPoint, Option<StreamManifest>)>>,
}

impl StreamServer {
    /// Without its socket, the agent still does all other work.
    pub(crate) fn start(self, socket: Option<&Path>, tasks: &TaskGroup) {
        let listener = socket.and_then(|path| {
            let warn = |error: &io::Error| tracing::warn!(%error, socket = %path.display(), "programs cannot send streams to this agent; correct `socket`");
            Listener::bind(path).inspect_err(warn).ok()
        });
        let (server, stop) = (Arc::new(self), tasks.token());
        server.sources.server.get_or_init(|| Arc::downgrade(&server));
        tasks.spawn("streams", async move {
            stop.run_until_cancelled(async {
                tokio::join!(
                    server.keep_listed(),
                    server.watch_archiving(),
                    server.accept(listener)
                )
            })
            .await;
        });
    }

    async fn keep_listed(&self) {
        let mut pause = RETRY_INTERVAL;
        loop {
            for name in self.sources.configured.keys() {
                if let Err(error) = self.open(name, Default::default()).await {
                    tracing::warn!(stream = name, %error, "the coordinators do not list the stream, so no group backs it up");
                }
            }
            sleep(pause).await;
            pause = LISTING_INTERVAL.min(pause * 2);
        }
    }

    async fn watch_archiving(&self) {
        loop {
            sleep(watch::POLL_INTERVAL).await;
            *self.open_run.lock() = None;
            for (name, report) in self.sources.watch.poll().await {
                self.report(name, report).await;
            }
            for name in self.sources.configured.keys() {
                // The coordinators ignore this for a stream that has no WAL.
                if let Some(report) = self.sources.watch.missing_server(name) {
                    self.report(name.clone(), report).await;
                }
            }
        }
    }

    async fn report(&self, name: String, report: ArchiveReport) {
        let is_known = self
            .reports
            .lock()
            .get(&name)
            .is_some_and(|(last, sent)| *last == report && sent.elapsed() < REPORT_INTERVAL);
        if is_known && report.primary_file.is_empty() {
            return;
        }

        let request = rpc::OpenStreamRequest {
            stalled: Some(report.why.clone()),
            wal_file: report.primary_file.clone(),
            ..Default::default()
        };
        if self.open(&name, request).await.is_ok() {
            self.reports.lock().insert(name, (report, Instant::now()));
        }
    }

    async fn accept(self: &Arc<Self>, listener: Option<Listener>) {
        let (Some(mut listener), mut connections) = (listener, JoinSet::new()) else { return };
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < MAX_CONNECTIONS => match accepted {
                    Ok(connection) => _ = connections.spawn(self.clone().serve(connection)),
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a local connection");
                        sleep(RETRY_INTERVAL).await;
                    }
                },
                // An error means that the program is gone.
                Some(_) = connections.join_next() => {}
            }
        }
    }

    async fn serve(self: Arc<Self>, mut connection: Connection) -> io::Result<()> {
        let request = self.request(&mut connection).await;
        let (mut from, mut to) = tokio::io::split(connection);
        match request {
            Ok((Request::Backup { name, wal_file, source }, file)) => {
                let mut source = *source.unwrap_or_default();
                if let Err(failure) = Box::pin(self.mark_copy(&name, &mut source)).await {
                    return write_message(&mut to, Err::<(), _>(failure)).await;
                }
                let input = match (source.scanned, file) {
                    (None, _) => input(from),
                    (Some(scanned), Some(file)) => {
                        passed_file::input(file, wal_file.clone(), scanned)
                    }
                    (Some(_), None) => {
                        let code = Some(FILE_NOT_PASSED.to_owned());
                        let failure = Failure { code, ..Failure::new("the file was not passed") };
                        return write_message(&mut to, Err::<(), _>(failure)).await;
                    }
                };
                let stored = Box::pin(self.back_up(&name, &wal_file, &source, input)).await;
                if stored.is_ok() && source.server.is_some() {
                    self.sources.watch.archived(&name, source).await;
                    let is_clear =
                        self.reports.lock().get(&name).is_some_and(|(last, _)| last.why.is_empty());
                    if !is_clear && !self.sources.watch.has_fault(&name).await {
                        Box::pin(self.report(name, ArchiveReport::default())).await;
                    }
                }
                write_message(&mut to, stored).await
            }
            Ok((
                Request::Restore {
                    name,
                    wal_file,
                    before_unix_ms,
                    base_label,
                    point_id,
                    log_query,
                },
                file,
            )) => {
                let request = rpc::ReadAccessRequest {
                    vm: name,
                    wal_file,
                    before_unix_ms,
                    base_label: base_label.unwrap_or(0),
                    point_id,
                    log_query,
                };
                tokio::select! {
                    restored = Box::pin(self.restore(request, &mut to, file)) => {
                        write_message(&mut to, restored).await
                    }
                    // The program has given up. In a long outage, such requests would use up the connections.
                    closed = from.read_u8() => closed.map(drop),
                }
            }
            Err(failure) => write_message(&mut to, Err::<(), _>(failure)).await,
        }
    }

    async fn request(
        &self,
        connection: &mut Connection,
    ) -> Result<(Request, Option<File>), Failure> {
        let denied = || {
            Failure::new(
                "this user may not use that stream: run the command as root, or set `user` in [streams.NAME] of the agent's configuration",
            )
        };
        let configured = &self.sources.configured;
        // A stranger must not occupy a connection.
        if !is_trusted(
            connection,
            &Vec::from_iter(configured.values().flat_map(|stream| &stream.user)),
        ) {
            return Err(denied());
        }
        let reading = async {
            let file = passed_file::receive(&*connection).await;
            (file, read_next(&mut *connection).await)
        };
        let Ok((file, Ok(Next::Message(request)))) = timeout(REQUEST_TIMEOUT, reading).await else {
            return Err(Failure::new(
                "the agent does not understand the request: use its release of `outrider`",
            ));
        };
        let (Request::Backup { name, .. } | Request::Restore { name, .. }) = &request;
        let user = configured.get(name).and_then(|stream| stream.user.as_ref());
        if is_trusted(connection, user.as_slice()) { Ok((request, file)) } else { Err(denied()) }
    }

    pub(super) async fn open(
        &self,
        name: &str,
        request: rpc::OpenStreamRequest,
    ) -> Result<rpc::OpenStreamReply, Failure> {
        if self.sources.is_clone.load(Ordering::Relaxed) {
            return Err(Failure::new(
                "another agent runs with this one's identity: if this machine is a clone, stop its \
                 backups and its archiving; if the other one is gone, restart this agent",
            ));
        }

        let has_command =
            self.sources.configured.get(name).is_some_and(|it| !it.command.is_empty());
        let call = |channel| {
            let request =
                rpc::OpenStreamRequest { name: name.to_owned(), has_command, ..request.clone() };
            async move { StreamsClient::new(channel).open_stream(request).await }
        };
        Ok(self.leader.call(self.leader_timeout, call).await?.into_inner())
    }

    /// Marks the segment of a server that archives beside production. Only the coordinators know the
    /// other nodes of a guest cluster, so they are asked about the first segment of a timeline.
    async fn mark_copy(&self, name: &str, source: &mut WalSource) -> Result<(), Failure> {
        self.sources.watch.mark(name, source).await;
        let Some(LogEntry::Run(run)) = &mut source.entry else { return Ok(()) };
        if source.server.is_none() || run.is_beside || run.history.is_empty() {
            return Ok(());
        }

        let log = LogEntry::Run(run.clone()).to_json();
        let request = rpc::OpenStreamRequest { log, ..Default::default() };
        match self.open(name, request).await {
            Err(refusal) if refusal.code.as_deref() == Some(error_code::STREAM_FAILED.code) => {
                run.is_beside = true;
                Ok(())
            }
            reply => reply.map(drop),
        }
    }

    async fn back_up(
        &self,
        name: &str,
        wal_file: &str,
        source: &WalSource,
        mut input: StreamInput,
    ) -> Result<StoredStream, Failure> {
        let until = Instant::now() + BUSY_TIMEOUT;
        let (job, answered) = loop {
            let request = rpc::OpenStreamRequest {
                start_job: true,
                wal_file: wal_file.to_owned(),
                log: source.entry.as_ref().map(LogEntry::to_json).unwrap_or_default(),
                may_fork: source.server.is_some(),
                ..Default::default()
            };
            let file = (wal_file, source.entry.clone(), source.scanned.map(|it| it.id));
            match self.sources.push(self.open(name, request), file, input).await {
                Ok(started) => break started,
                Err((busy, unread))
                    if busy.code.as_deref() == Some(error_code::BUSY.code)
                        && Instant::now() < until =>
                {
                    input = unread;
                }
                Err((failure, _)) => return Err(failure),
            }
            sleep(RETRY_INTERVAL).await;
        };
        let lost = format!(
            "job {job} was cancelled, or its agent lost the coordinators; send the stream again"
        );
        tokio::select! {
            answer = answered => answer.unwrap_or(Err(Failure::new(lost))),
            never = self.watch_pending(name, wal_file, &job) => match never {},
        }
    }

    /// Gives the stream up if its job ends without a lease, of which the agent would not hear.
    async fn watch_pending(
        &self,
        name: &str,
        wal_file: &str,
        job: &str,
    ) -> std::convert::Infallible {
        loop {
            sleep(RETRY_INTERVAL).await;
            let is_pending = self.sources.pushed.lock().await.contains_key(job);
            let request =
                rpc::OpenStreamRequest { wal_file: wal_file.into(), ..Default::default() };
            if is_pending && !self.open(name, request).await.is_ok_and(|reply| reply.job_id == job)
            {
                self.sources.pushed.lock().await.remove(job);
            }
        }
    }

    /// Returns the id of the point, or `None` for a WAL file outside the archived log.
    async fn restore(
        &self,
        request: rpc::ReadAccessRequest,
        to: &mut WriteHalf<Connection>,
        file: Option<File>,
    ) -> Result<Option<String>, Failure> {
        let call = |channel| {
            let request = request.clone();
            async move { StreamsClient::new(channel).read_stream(request).await }
        };
        let access = self.leader.call(self.leader_timeout, call).await?.into_inner();
        if access.end_of_wal {
            return Ok(None);
        }
        if !access.text.is_empty() {
            write_frames(to, access.text.as_bytes()).await.map_err(Failure::of)?;
            return Ok(Some(String::new()));
        }

        let Agent { storage, fabric, config, .. } = &*self.agent;
        let id: Option<PointId> = access.point.as_ref().and_then(|it| it.point_id.parse().ok());
        let open = self.open_run.lock().take_if(|it| Some(it.0.id) == id);
        let (point, files) = if let Some(open) = open {
            open
        } else {
            let point = OpenPoint::through(storage, &access, WriterId::of(*fabric, &config.name));
            let point = point.map_err(Failure::of)?;
            let files = point.manifest().await.map_err(Failure::of)?.stream;
            (point, files)
        };
        let stream =
            files.as_ref().and_then(|stream| stream.file(&request.wal_file)).ok_or_else(|| {
                Failure::new(format!("recovery point {} holds no such stream", point.id))
            })?;
        let backend = point.backend();
        if let Some(file) = file {
            let file = passed_file::extend(file, stream.size).await.map_err(Failure::of)?;
            read_stream_into(&*backend, &point.sealer, &stream, file).await.map_err(Failure::of)?;
        } else {
            let mut batches = stream_chunks(&*backend, &point.sealer, &stream);
            let mut ready = Some(Vec::<Bytes>::new());
            while let Some(chunks) = ready {
                let writing = async {
                    for chunk in chunks {
                        write_frames(to, &chunk).await?;
                    }
                    io::Result::Ok(())
                };
                // An error must not interrupt a frame.
                let (next, written) = tokio::join!(batches.try_next(), writing);
                ready = written.map_err(Failure::of).and(next.map_err(Failure::of))?;
            }
        }
        let id = point.id.to_string();
        *self.open_run.lock() = (!request.wal_file.is_empty()).then_some((point, files));
        Ok(Some(id))
    }
}

fn input(from: ReadHalf<Connection>) -> StreamInput {
    let next = |mut from| async move {
        match read_next::<Result<(), String>>(&mut from).await {
            Ok(Next::Data(data)) => Ok(Some((data, from))),
            Ok(Next::Message(end)) => end.map(|()| None).map_err(StreamError::Command),
            Err(_) => Err(StreamError::Interrupted),
        }
    };
    futures::stream::try_unfold(from, next).boxed()
}
