//! `outrider bench index`: the chunk index of a storage node with synthetic chunks.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::facts::Facts;
use outrider_format::segment::SegmentNumber;
use outrider_proto::digest::IdRange;
use outrider_proto::ids::{ChunkId, FabricId};
use outrider_proto::seal::Sealer;
use outrider_storage::index::{
    ChunkIndex, FULLY_INDEXED, IndexError, Location, LsmTable, SledTable,
};

use super::measure::{self, Measurement};
use super::{files, memory, stages};
use outrider_terminal::CommandError;
use outrider_terminal::CommandResult;
use outrider_terminal::output::bytes;

/// Chunks in a full segment, and the length of each.
const CHUNKS_PER_SEGMENT: u64 = 2048;
const RECORD_BYTES: u32 = 128 << 10;
/// The index's part of the default `table_cache`.
const CACHE_BYTES: u64 = 16 << 20;
/// Ids that are added in random order.
const RANDOM_INSERTS: u64 = 2_000_000;
/// Lookups on each thread.
const LOOKUPS: u64 = 200_000;
/// Goals: bytes of memory for each chunk, lookups per second, and time to open.
const BYTES_PER_CHUNK_GOAL: u64 = 24;
const LOOKUP_RATE_GOAL: f64 = 500_000.0;
const OPEN_TIME_GOAL: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of chunks; 4 million are 1 TiB before compression
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(1..1 << 40))]
    chunks: u64,
    /// Memory for ids, as `limits.index_memory`; without it, as much as they need
    #[arg(long, value_name = "SIZE")]
    memory: Option<bytesize::ByteSize>,
    /// Keep the index in sled, for comparison
    #[arg(long)]
    sled: bool,
    /// Where the index is written: about 100 bytes for each chunk
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Fail when a goal is missed
    #[arg(long)]
    check: bool,
}

pub(super) fn run(args: &Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    let note = "lookups use all processors; beyond the memory for ids and the page cache, they read the disk";
    Ok(measure::show(measure(args, scratch.path())?, args.check, json, note))
}

fn measure(args: &Args, dir: &Path) -> Result<Vec<Measurement>, CommandError> {
    let open = || match args.sled {
        true => ChunkIndex::open(SledTable::open(dir, CACHE_BYTES)?),
        false => ChunkIndex::open(LsmTable::open(dir, CACHE_BYTES)?),
    };
    let (sealer, chunks) = (stages::sealer(FabricId::random(), "bench"), args.chunks);
    // The last ids arrive in random order, as those of backups do.
    let ordered = chunks - RANDOM_INSERTS.min(chunks.div_ceil(2));
    let id = |n| made_up_id(&sealer, n, ordered);
    let before = memory::start_peak();
    fill(&open()?, 0..ordered, id)?;
    let (took, index) = timed(open)?;
    let index = index.with_memory(args.memory.map_or(u64::MAX, |memory| memory.as_u64()));
    let mut all = vec![Measurement::time("opening", took, Some(OPEN_TIME_GOAL))];
    for name in ["loading ids and digests, while the node serves", "digests for a replica"] {
        let (took, _) = timed(|| index.digest(IdRange { first: 0, last: u16::MAX }))?;
        all.push(Measurement::time(name, took, None));
    }
    let (took, ()) = timed(|| fill(&index, ordered..chunks, id))?;
    all.push(per_second("adding", (chunks - ordered) as f64 / took.as_secs_f64()));
    let (each, any) = (LOOKUPS.min(chunks), |n| n * 1_000_003 % chunks);
    for (name, first, known) in
        [("looking up known ids", 0, true), ("looking up new ids", chunks, false)]
    {
        let rate = look_up(each, &|n| index.contains(&id(first + any(n))) == Ok(known))?;
        all.push(
            per_second(name, rate)
                .goal(format!("{LOOKUP_RATE_GOAL:.0}/s"), rate >= LOOKUP_RATE_GOAL),
        );
    }
    let rate = look_up(each.div_ceil(4), &|n| index.get(&id(any(n))).is_ok_and(|at| at.is_some()))?;
    all.push(per_second("finding chunks to read", rate));
    let size = |name, total: u64| {
        let value = format!("{}, {:.1} bytes a chunk", bytes(total), total as f64 / chunks as f64);
        Measurement::plain(name, value, Facts::Bytes { bytes: total })
    };
    all.push(size("files", files::size_of(dir)));
    if let Some(peak) = before.map(memory::peak_above) {
        all.push(size("peak memory", peak).goal(
            format!("{BYTES_PER_CHUNK_GOAL} bytes a chunk"),
            peak <= BYTES_PER_CHUNK_GOAL * chunks,
        ));
    }
    Ok(all)
}

/// The id of a synthetic chunk. Those numbered below `ordered` ascend, which saves the index hours of
/// merging.
pub(super) fn made_up_id(sealer: &Sealer, n: u64, ordered: u64) -> ChunkId {
    let mut id = sealer.chunk_id(&n.to_le_bytes());
    if n < ordered {
        id.0[..4].copy_from_slice(&(u64::MAX / ordered * n).to_be_bytes()[..4]);
    }
    id
}

fn fill(
    index: &ChunkIndex,
    chunks: std::ops::Range<u64>,
    id: impl Fn(u64) -> ChunkId,
) -> Result<(), IndexError> {
    for first in chunks.clone().step_by(CHUNKS_PER_SEGMENT as usize) {
        let segment = SegmentNumber(first / CHUNKS_PER_SEGMENT);
        let entry = |n| {
            (
                id(n),
                Location {
                    segment,
                    offset: (n - first) * u64::from(RECORD_BYTES),
                    len: RECORD_BYTES,
                },
            )
        };
        let entries: Vec<_> =
            (first..chunks.end.min(first + CHUNKS_PER_SEGMENT)).map(entry).collect();
        index.insert(&entries, &[(segment, FULLY_INDEXED)])?;
    }
    index.flush()
}

/// Looks up `each` ids on every processor and checks the answers. Returns lookups per second.
fn look_up(each: u64, is_right: &(dyn Fn(u64) -> bool + Sync)) -> Result<f64, CommandError> {
    let threads = std::thread::available_parallelism().map_or(2, std::num::NonZero::get) as u64;
    let began = Instant::now();
    let right = std::thread::scope(|scope| {
        let start = |t| scope.spawn(move || (t * each..(t + 1) * each).all(is_right));
        let running: Vec<_> = (0..threads).map(start).collect();
        running.into_iter().all(|thread| thread.join().unwrap_or(false))
    });
    match right {
        true => Ok((threads * each) as f64 / began.elapsed().as_secs_f64()),
        false => Err(CommandError::new("the index failed or gave a wrong answer")),
    }
}

fn timed<T>(work: impl FnOnce() -> Result<T, IndexError>) -> Result<(Duration, T), IndexError> {
    let began = Instant::now();
    work().map(|done| (began.elapsed(), done))
}

fn per_second(name: &'static str, rate: f64) -> Measurement {
    Measurement::plain(name, format!("{rate:.0}/s"), Facts::Rate { per_second: rate })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_lookup_is_right_after_the_index_is_opened_again() {
        let dir = tempfile::tempdir().expect("a folder");
        let args = Args { chunks: 3000, memory: None, sled: false, dir: None, check: false };
        measure(&args, dir.path()).expect("no wrong answer");
    }
}
