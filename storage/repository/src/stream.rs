//! Reads the stream of a recovery point from its beginning to its end.

use std::fs::File;
use std::io::{self, Seek, SeekFrom, Write};
use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt;
use futures::future::try_join_all;
use futures::stream::{BoxStream, FuturesOrdered};
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::StreamManifest;
use outrider_proto::record::Record;
use outrider_proto::seal::{SealError, Sealer, is_zero};
use outrider_proto::tree::{PageError, open_page};
use parking_lot::Mutex;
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

/// Like [`read_stream`], into a file of zeros that has the stream's length. Each chunk is written
/// while it is in the processor's cache, and zeros take no space.
///
/// # Errors
/// [`StreamReadError`]; the file then lacks any part of the stream.
pub async fn read_stream_into(
    backend: &dyn ReadBackend,
    sealer: &Sealer,
    stream: &StreamManifest,
    file: File,
) -> Result<(), StreamReadError> {
    let (file, expected) = (Arc::new(Mutex::new(file)), stream.size);
    let (mut pending, mut found) = (vec![(stream.tree.root_level, stream.tree.root)], 0);
    while !pending.is_empty() {
        let ids = next_chunks(backend, sealer, &mut pending).await?;
        let runs = ids.chunk_by(ChunkId::eq).map(|run| (run[0], run.len() as u64));
        let (distinct, counts): (Vec<_>, Vec<_>) = runs.unzip();
        let mut requests: FuturesOrdered<_> =
            distinct.chunks(CHUNKS_PER_REQUEST).map(|ids| backend.get(ids)).collect();
        let (mut runs, mut writers) = (distinct.clone().into_iter().zip(counts), Vec::new());
        while let Some(records) = requests.try_next().await? {
            let mut placed = Vec::new();
            for (record, (id, count)) in records.into_iter().zip(&mut runs) {
                if record.id() != id {
                    return Err(SealError::WrongContent { id }.into());
                }
                let offset = found;
                found += count * u64::from(record.header().plain_len);
                placed.push((record, offset, count));
            }
            let (sealer, file) = (sealer.clone(), Arc::clone(&file));
            writers.push(blocking::spawn(move || write_chunks(&sealer, &placed, &file)));
        }
        for writer in writers {
            writer.await.map_err(io::Error::other)??;
        }
    }
    (found == expected).then_some(()).ok_or(StreamReadError::Length { found, expected })
}

/// Each record comes with its offset, and how often it is there in a row.
fn write_chunks(
    sealer: &Sealer,
    placed: &[(Record, u64, u64)],
    file: &Mutex<File>,
) -> Result<(), StreamReadError> {
    let mut chunk = Vec::new();
    for (record, offset, count) in placed {
        if chunk.len() == record.header().plain_len as usize {
            sealer.open_into(record, &mut chunk)?;
        } else {
            chunk = sealer.open(record)?;
        }
        if !is_zero(&chunk) {
            let mut file = file.lock();
            file.seek(SeekFrom::Start(*offset))?;
            (0..*count).try_for_each(|_| file.write_all(&chunk))?;
        }
    }
    Ok(())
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
