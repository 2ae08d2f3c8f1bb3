//! Reads the stream of a recovery point from its beginning to its end.

use std::io;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use futures::stream::BoxStream;
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::StreamManifest;
use outrider_proto::record::Record;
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
    let (mut batches, mut ready) =
        (stream_chunks(backend, sealer, stream), Some(Vec::<Bytes>::new()));
    while let Some(chunks) = ready {
        let writing = async {
            for chunk in chunks {
                output.write_all(&chunk).await?;
            }
            Ok(())
        };
        ready = tokio::try_join!(batches.try_next(), writing)?.0;
    }
    Ok(output.flush().await?)
}

/// The checked chunks of a stream, in batches that are fetched together.
pub fn stream_chunks<'a>(
    backend: &'a dyn ReadBackend,
    sealer: &'a Sealer,
    stream: &StreamManifest,
) -> BoxStream<'a, Result<Vec<Bytes>, StreamReadError>> {
    let (root, expected) = ((stream.tree.root_level, stream.tree.root), stream.size);
    let next = move |(mut pending, found): (Vec<(u8, ChunkId)>, u64)| async move {
        let ids = next_chunks(backend, sealer, &mut pending).await?;
        if ids.is_empty() {
            return (found == expected)
                .then_some(None)
                .ok_or(StreamReadError::Length { found, expected });
        }
        // The zeros that fill a WAL file are fetched once.
        let mut distinct = ids.clone();
        distinct.dedup();
        let requests = Vec::from_iter(
            distinct.chunks(CHUNKS_PER_REQUEST).map(|ids| fetch(backend, sealer, ids)),
        );
        let fetched = try_join_all(requests).await?;
        let runs = ids.chunk_by(ChunkId::eq).zip(fetched.into_iter().flatten());
        let chunks = Vec::from_iter(runs.flat_map(|(run, chunk)| vec![chunk; run.len()]));
        let found = chunks.iter().fold(found, |sum, chunk| sum + chunk.len() as u64);
        Ok(Some((chunks, (pending, found))))
    };
    Box::pin(futures::stream::try_unfold((vec![root], 0), next))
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
) -> Result<Vec<Bytes>, StreamReadError> {
    let (records, sealer, ids) = (backend.get(ids).await?, sealer.clone(), ids.to_vec());
    let open = move || {
        let open = |(record, id): (&Record, ChunkId)| match record.id() == id {
            true => sealer.open(record).map(Bytes::from),
            false => Err(SealError::WrongContent { id }),
        };
        records.iter().zip(ids).map(open).collect::<Result<Vec<_>, _>>()
    };
    Ok(blocking::spawn(open).await.map_err(io::Error::other)??)
}
