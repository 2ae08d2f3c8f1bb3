//! Lists the configured streams at the coordinators, and serves local programs. These need no keys.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use outrider_process::identity::Identity;
use outrider_process::net::leader::LeaderClient;
use outrider_process::runtime::tasks::TaskGroup;
use outrider_proto::rpc::streams_client::StreamsClient;
use outrider_proto::{error_code, rpc};
use outrider_repository::{OpenPoint, read_stream};
use tokio::io::{AsyncReadExt, ReadHalf, WriteHalf};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{MAX_FRAME_BYTES, Next, Request, read_next, write_frame, write_message};
use super::socket::{Connection, Listener, is_trusted};
use super::{Failure, StoredStream, StreamError, StreamInput, StreamSources};

const MAX_CONNECTIONS: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a backup waits for the end of the stream's previous job.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Coordinators that were recovered may not know a stream.
const LISTING_INTERVAL: Duration = Duration::from_secs(300);

pub(crate) struct StreamServer {
    pub(crate) sources: Arc<StreamSources>,
    pub(crate) leader: Arc<LeaderClient>,
    pub(crate) leader_timeout: Duration,
    pub(crate) identity: Arc<Identity>,
}

impl StreamServer {
    /// Without its socket, the agent still does all other work.
    pub(crate) fn start(self, socket: Option<&Path>, tasks: &TaskGroup) {
        let listener = socket.and_then(|path| {
            let warn = |error: &io::Error| tracing::warn!(%error, socket = %path.display(), "programs cannot send streams to this agent; correct `socket`");
            Listener::bind(path).inspect_err(warn).ok()
        });
        let (server, stop) = (Arc::new(self), tasks.token());
        tasks.spawn("streams", async move {
            stop.run_until_cancelled(async {
                tokio::join!(server.keep_listed(), server.accept(listener))
            })
            .await;
        });
    }

    async fn keep_listed(&self) {
        let mut pause = RETRY_INTERVAL;
        loop {
            for name in self.sources.configured.keys() {
                if let Err(error) = self.open(name, "", false).await {
                    tracing::warn!(stream = name, %error, "the coordinators do not list the stream, so no group backs it up");
                }
            }
            sleep(pause).await;
            pause = LISTING_INTERVAL.min(pause * 2);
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
        let (from, mut to) = tokio::io::split(connection);
        match request {
            Ok(Request::Backup { name, wal_file }) => {
                write_message(&mut to, self.back_up(&name, &wal_file, input(from)).await).await
            }
            Ok(Request::Restore { name, wal_file, before_unix_ms }) => {
                let request = rpc::ReadAccessRequest {
                    vm: name,
                    wal_file,
                    before_unix_ms,
                    ..Default::default()
                };
                let restored = Box::pin(self.restore(request, &mut to)).await;
                write_message(&mut to, restored).await
            }
            Err(failure) => write_message(&mut to, Err::<(), _>(failure)).await,
        }
    }

    async fn request(&self, connection: &mut Connection) -> Result<Request, Failure> {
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
        let Ok(Ok(Next::Message(request))) = timeout(REQUEST_TIMEOUT, read_next(connection)).await
        else {
            return Err(Failure::new(
                "the agent does not understand the request: use its release of `outrider`",
            ));
        };
        let (Request::Backup { name, .. } | Request::Restore { name, .. }) = &request;
        let user = configured.get(name).and_then(|stream| stream.user.as_ref());
        if is_trusted(connection, user.as_slice()) { Ok(request) } else { Err(denied()) }
    }

    async fn open(
        &self,
        name: &str,
        wal_file: &str,
        start_job: bool,
    ) -> Result<rpc::OpenStreamReply, Failure> {
        let has_command =
            self.sources.configured.get(name).is_some_and(|it| !it.command.is_empty());
        let call = |channel| {
            let request = rpc::OpenStreamRequest {
                name: name.to_owned(),
                has_command,
                start_job,
                wal_file: wal_file.to_owned(),
            };
            async move { StreamsClient::new(channel).open_stream(request).await }
        };
        match self.leader.call(self.leader_timeout, call).await {
            Err(status) if status.code() == tonic::Code::Unimplemented => {
                Err(Failure::new("the coordinators know no streams: upgrade them"))
            }
            reply => Ok(reply?.into_inner()),
        }
    }

    async fn back_up(
        &self,
        name: &str,
        wal_file: &str,
        mut input: StreamInput,
    ) -> Result<StoredStream, Failure> {
        let until = Instant::now() + BUSY_TIMEOUT;
        let (job, answered) = loop {
            match self.sources.push(self.open(name, wal_file, true), wal_file, input).await {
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
            if is_pending
                && !self.open(name, wal_file, false).await.is_ok_and(|reply| reply.job_id == job)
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
    ) -> Result<Option<String>, Failure> {
        let call = |channel| {
            let request = request.clone();
            async move { StreamsClient::new(channel).read_stream(request).await }
        };
        let access = self.leader.call(self.leader_timeout, call).await?.into_inner();
        if access.end_of_wal {
            return Ok(None);
        }
        let point = OpenPoint::in_cluster(&access, &self.identity).map_err(Failure::of)?;
        let sent = send(&point, to).await.map(|()| Some(point.id.to_string()));
        point.close().await;
        sent
    }
}

async fn send(point: &OpenPoint, to: &mut WriteHalf<Connection>) -> Result<(), Failure> {
    let stream = point.manifest().await.map_err(Failure::of)?.stream;
    let stream = stream
        .ok_or_else(|| Failure::new(format!("recovery point {} holds no stream", point.id)))?;
    let (mut plain, mut unframed) = tokio::io::duplex(MAX_FRAME_BYTES);
    let reading =
        async move { read_stream(&*point.backend(), &point.sealer, &stream, &mut plain).await };
    let framing = async move {
        let mut frame = vec![0; MAX_FRAME_BYTES];
        while let len @ 1.. = unframed.read(&mut frame).await? {
            write_frame(to, &frame[..len]).await?;
        }
        io::Result::Ok(())
    };
    let (read, framed) = tokio::join!(reading, framing);
    read.map_err(Failure::of).and(framed.map_err(Failure::of))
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
