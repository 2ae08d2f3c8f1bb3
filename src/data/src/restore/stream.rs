//! Reads a stream for `outrider restore --to -` and `outrider postgres fetch`.

use std::path::PathBuf;

use outrider_node::stream::DEFAULT_SOCKET;
use outrider_node::stream::client::AgentStream;
use outrider_proto::rpc::ReadAccessRequest;
use outrider_reader::CopyScope;
use outrider_repository::{OpenPoint, read_stream};
use outrider_terminal::CommandError;
use tokio::io::AsyncWrite;

use crate::connect::Connection;
use crate::warnings::announce;
use crate::without_coordinators::OfflineAccess;

#[derive(Debug, clap::Args)]
pub(crate) struct ThroughAgent {
    /// On a guest: read its own stream through its agent, without an operator's identity
    #[arg(long, value_name = "SOCKET", num_args = 0..=1, default_missing_value = DEFAULT_SOCKET, conflicts_with = "without_coordinators")]
    pub(super) agent: Option<PathBuf>,
}

/// Returns the id of the point, or `None` for a WAL file outside the archived log.
pub(crate) async fn read(
    request: ReadAccessRequest,
    (through, offline, connection): (&ThroughAgent, &OfflineAccess, &Connection),
    output: &mut (dyn AsyncWrite + Send + Unpin),
) -> Result<Option<String>, CommandError> {
    if let Some(socket) = &through.agent {
        let stream = AgentStream { socket, name: &request.vm, wal_file: &request.wal_file };
        let point = stream.restore(request.before_unix_ms, output).await?;
        return Ok(point.inspect(|id| eprintln!("read recovery point {id}")));
    }
    let Some(point) = Box::pin(open(request, offline, connection)).await? else { return Ok(None) };
    let id = point.id;
    let reading = async {
        let stream = point.manifest().await?.stream.ok_or_else(|| {
            CommandError::refused(format!("recovery point {id} holds disks, and no stream"))
                .hint("`outrider export` writes them as files.")
        })?;
        Ok(read_stream(&*point.backend(), &point.sealer, &stream, output).await?)
    };
    let read = reading.await.map(|()| Some(id.to_string()));
    point.close().await;
    read
}

async fn open(
    request: ReadAccessRequest,
    offline: &OfflineAccess,
    connection: &Connection,
) -> Result<Option<OpenPoint>, CommandError> {
    let scope = match request.wal_file.as_str() {
        "" => CopyScope::of(&request.point_id, &request.vm),
        file => CopyScope::WalFile(&request.vm, file),
    };
    if let Some(fabric) = offline.open_for(scope).await? {
        let Some(id) = fabric.choose(&request)? else { return Ok(None) };
        return fabric.read(&id, "").await.map(Some);
    }
    let operator = connection.open()?;
    let access = operator.grant_access(request).await?;
    announce(access.point.as_ref());
    Ok((!access.end_of_wal)
        .then(|| OpenPoint::in_cluster(&access, operator.identity()))
        .transpose()?)
}
