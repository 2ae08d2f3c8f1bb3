//! Reads a stream for `outrider restore --to -` and `outrider postgres`.

use std::path::PathBuf;

use outrider_client::Operator;
use outrider_node::postgres::PointReader;
use outrider_node::stream::DEFAULT_SOCKET;
use outrider_node::stream::client::AgentStream;
use outrider_postgres::{FetchAnswer, LogQuery};
use outrider_proto::ids::PointId;
use outrider_proto::manifest::StreamManifest;
use outrider_proto::rpc::ReadAccessRequest;
use outrider_reader::CopyScope;
use outrider_repository::{OpenPoint, read_stream};
use outrider_terminal::CommandError;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::connect::Connection;
use crate::export::local::{STORAGE_TIMEOUT, announce_outage};
use crate::warnings::announce_access;
use crate::without_coordinators::{Fabric, OfflineAccess};

#[derive(Debug, clap::Args)]
pub(crate) struct ThroughAgent {
    /// On a guest: read its own stream through its agent, without an operator's identity
    #[arg(long, value_name = "SOCKET", num_args = 0..=1, default_missing_value = DEFAULT_SOCKET, conflicts_with = "without_coordinators")]
    pub(crate) agent: Option<PathBuf>,
}

/// One workload, wherever the options say that it is.
pub(crate) struct StreamSource {
    name: String,
    place: Place,
    /// The point that was read last. A run is read file by file.
    open: Option<(OpenPoint, StreamManifest)>,
    /// The empty file behind the next output. An agent writes to it directly.
    pub(crate) file: Option<std::fs::File>,
}

enum Place {
    Agent(PathBuf),
    Leader(Box<Operator>),
    Offline(Box<Fabric>),
}

impl StreamSource {
    pub(crate) async fn open(
        (through, offline, connection): (&ThroughAgent, &OfflineAccess, &Connection),
        scope: CopyScope<'_>,
        name: &str,
    ) -> Result<Self, CommandError> {
        let place = match (&through.agent, Box::pin(offline.open_for(scope)).await?) {
            (Some(socket), _) => Place::Agent(socket.clone()),
            (None, Some(fabric)) => Place::Offline(fabric.into()),
            (None, None) => Place::Leader(connection.open()?.into()),
        };
        Ok(Self { name: name.to_owned(), place, open: None, file: None })
    }

    /// Returns the id of the point, which is empty for derived content. `None`: a WAL file outside
    /// the archived log.
    pub(crate) async fn read(
        &mut self,
        request: ReadAccessRequest,
        output: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<Option<String>, CommandError> {
        let vm = if request.point_id.is_empty() { self.name.clone() } else { String::new() };
        let request = ReadAccessRequest { vm, ..request };
        let file = request.wal_file.clone();
        let is_query = !request.log_query.is_empty();
        let is_open =
            self.open.as_ref().is_some_and(|open| open.0.id.to_string() == request.point_id);
        let (text, point) = match &self.place {
            Place::Agent(socket) => {
                return Ok(AgentStream { socket, name: &self.name }
                    .restore(request, output, self.file.take().as_ref())
                    .await?);
            }
            _ if is_open => (None, None),
            Place::Offline(fabric) => match fabric.choose(&request)? {
                FetchAnswer::End => return Ok(None),
                FetchAnswer::Text(text) => (Some(text), None),
                FetchAnswer::Point(id) => {
                    (None, Some(Box::pin(fabric.read(&id.to_string(), "")).await?))
                }
            },
            Place::Leader(operator) => match Box::pin(operator.grant_access(request)).await? {
                access if access.end_of_wal => return Ok(None),
                access if !access.text.is_empty() => (Some(access.text), None),
                _ if is_query => {
                    let why = "the coordinators know no recovery windows";
                    return Err(CommandError::refused(why).hint("Upgrade them."));
                }
                access => {
                    announce_access(&access);
                    (None, Some(OpenPoint::in_cluster(&access, operator.identity())?))
                }
            },
        };
        if let Some(text) = text {
            output.write_all(text.as_bytes()).await?;
            output.flush().await?;
            return Ok(Some(String::new()));
        }
        if let Some(point) = point {
            self.close().await;
            let point = point.waiting(STORAGE_TIMEOUT, announce_outage);
            let id = point.id;
            let stream = point.manifest().await?.stream.ok_or_else(|| {
                CommandError::refused(format!("recovery point {id} holds disks, and no stream"))
                    .hint("`outrider export` writes them as files.")
            })?;
            self.open = Some((point, stream));
        }
        let found = self.open.as_ref().and_then(|(point, all)| Some((point, all.file(&file)?)));
        let (point, stream) =
            found.ok_or_else(|| CommandError::new(format!("the recovery point lacks {file}")))?;
        read_stream(&*point.backend(), &point.sealer, &stream, output).await?;
        Ok(Some(point.id.to_string()))
    }

    /// A fabric knows its damaged points; a copy has to be searched for them.
    pub(crate) async fn find_damage(&mut self) -> Result<(), CommandError> {
        if let Place::Offline(fabric) = &mut self.place
            && let Fabric::Copy { copy, .. } = &mut **fabric
        {
            Box::pin(copy.check_database(&self.name)).await?;
        }
        Ok(())
    }

    pub(crate) async fn ask<T: DeserializeOwned>(
        &mut self,
        query: LogQuery,
    ) -> Result<T, CommandError> {
        let log_query = serde_json::to_string(&query)?;
        let mut answer = Vec::new();
        self.read(ReadAccessRequest { log_query, ..Default::default() }, &mut answer).await?;
        Ok(serde_json::from_slice(&answer)?)
    }

    pub(crate) async fn close(&mut self) {
        if let Some((point, _)) = self.open.take() {
            point.close().await;
        }
    }
}

impl PointReader for StreamSource {
    type Error = CommandError;

    async fn read(
        &mut self,
        point: PointId,
        file: &str,
        output: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> Result<(), CommandError> {
        let point_id = point.to_string();
        let wal_file = file.to_owned();
        let request = ReadAccessRequest { point_id, wal_file, ..Default::default() };
        if Self::read(self, request, output).await? == Some(point.to_string()) {
            Ok(())
        } else {
            Err(CommandError::new(format!("recovery point {point} was deleted meanwhile"))
                .hint("Repeat the command."))
        }
    }
}

/// These points, each followed by those with its log if it is a base backup. They are announced
/// for the audit log.
pub(crate) async fn with_logs(
    operator: &Operator,
    points: Vec<String>,
) -> Result<Vec<String>, CommandError> {
    let mut known_points = Vec::new();
    for point_id in &points {
        known_points.extend(operator.point(point_id).await.ok());
    }
    operator.expect_points(&known_points);

    let mut all = Vec::new();
    for point_id in points {
        let log_query = serde_json::to_string(&LogQuery::LogOfPoint)?;
        let request =
            ReadAccessRequest { point_id: point_id.clone(), log_query, ..Default::default() };
        let log: Vec<String> = match operator.grant_access(request).await {
            Ok(reply) if !reply.text.is_empty() => serde_json::from_str(&reply.text)?,
            // The caller reports a point that cannot be opened.
            Err(error) if operator.read_access(&point_id).await.is_ok() => return Err(error.into()),
            _ => Vec::new(),
        };
        for id in [point_id].into_iter().chain(log) {
            if !all.contains(&id) {
                all.push(id);
            }
        }
    }
    Ok(all)
}
