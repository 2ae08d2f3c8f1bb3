//! Reads the stream of a recovery point from its beginning to its end.

use std::io;

use futures::future::try_join_all;
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::StreamManifest;
use outrider_proto::seal::{SealError, Sealer};
use outrider_proto::tree::{PageError, open_page};
use tokio::io::{AsyncWrite, AsyncWriteExt};

use crate::{BackendError, ReadBackend, get_one};

const CHUNKS_PER_REQUEST: usize = 8;
const REQUESTS_IN_FLIGHT: usize = 6;

/// Why a stream was not written completely.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum StreamReadError {
    #[error(transparent)]
    Backend(#[from] BackendError),
    #[error(transparent)]
    Page(#[from] PageError),
    #[error(transparent)]
    Seal(#[from] SealError),
    #[error("the stream has {found} bytes instead of {expected}: use another recovery point")]
    Length { found: u64, expected: u64 },
    #[error("cannot write the stream")]
    Output(#[from] io::Error),
}

/// Writes a stream to `output`. Each chunk is checked before it is written.
///
/// # Errors
/// [`StreamReadError`]; `output` then has only a beginning of the stream.
pub async fn read_stream(
    backend: &dyn ReadBackend,
    sealer: &Sealer,
    stream: &StreamManifest,
    output: &mut (dyn AsyncWrite + Send + Unpin),
) -> Result<(), StreamReadError> {
    let (mut pending, mut found) = (vec![(stream.tree.root_level, stream.tree.root)], 0);
    let mut ready: Vec<Vec<u8>> = Vec::new();
    while !pending.is_empty() || !ready.is_empty() {
        let fetching = async {
            let ids = next_chunks(backend, sealer, &mut pending).await?;
            let requests: Vec<_> =
                ids.chunks(CHUNKS_PER_REQUEST).map(|ids| fetch(backend, sealer, ids)).collect();
            try_join_all(requests).await
        };
        let writing = async {
            for part in ready {
                output.write_all(&part).await?;
                found += part.len() as u64;
            }
            Ok(())
        };
        ready = tokio::try_join!(fetching, writing)?.0;
    }
    output.flush().await?;
    if found == stream.size {
        Ok(())
    } else {
        Err(StreamReadError::Length { found, expected: stream.size })
    }
}

/// `pending`: the levels and ids that are left, the next one last.
async fn next_chunks(
    backend: &dyn ReadBackend,
    sealer: &Sealer,
    pending: &mut Vec<(u8, ChunkId)>,
) -> Result<Vec<ChunkId>, StreamReadError> {
    let mut ids = Vec::new();
    while ids.len() < CHUNKS_PER_REQUEST * REQUESTS_IN_FLIGHT
        && let Some((level, id)) = pending.pop()
    {
        if level == 0 {
            ids.push(id);
        } else {
            let children = open_page(sealer, &get_one(backend, id).await?, id, level)?;
            pending.extend(children.into_iter().rev().map(|child| (level - 1, child.id)));
        }
    }
    Ok(ids)
}

async fn fetch(
    backend: &dyn ReadBackend,
    sealer: &Sealer,
    ids: &[ChunkId],
) -> Result<Vec<u8>, StreamReadError> {
    let (records, sealer, ids) = (backend.get(ids).await?, sealer.clone(), ids.to_vec());
    let open = move || {
        let mut plain =
            vec![0; records.iter().map(|record| record.header().plain_len as usize).sum()];
        let mut rest = &mut plain[..];
        for (record, id) in records.iter().zip(ids) {
            if record.id() != id {
                return Err(SealError::WrongContent { id });
            }
            let chunk;
            (chunk, rest) = rest.split_at_mut(record.header().plain_len as usize);
            sealer.open_into(record, chunk)?;
        }
        Ok(plain)
    };
    Ok(blocking::spawn(open).await.map_err(io::Error::other)??)
}
