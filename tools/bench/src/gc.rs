//! `outrider bench collect`: one garbage collection in a real store whose chunks are empty. What
//! grows with a store is the number of its chunks and pages, not their size.

mod during_backup;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::facts::Facts;
use outrider_format::entry::Provenance;
use outrider_process::config::ByteSize;
use outrider_proto::ids::{JobId, LayoutEpoch, PgId};
use outrider_proto::page::{FANOUT, Link, Links};
use outrider_proto::record::{Kind, Record};
use outrider_storage::gc::GcProgress;
use outrider_storage::{Append, Store};

use super::index::made_up_id;
use super::measure::{self, Measurement};
use super::tier::{BenchIdentities, StorageTier};
use super::{files, memory, stages};
use outrider_terminal::CommandError;
use outrider_terminal::CommandResult;
use outrider_terminal::output::bytes;

/// Chunks below a page of the second level.
const CHUNKS_PER_SUBTREE: usize = FANOUT * FANOUT;
/// Goals.
const TIME_GOAL: Duration = Duration::from_secs(600);
const MEMORY_GOAL: u64 = 256 << 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Number of chunks that stay; a hundredth as many are garbage, and a hundredth are committed during the run
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u64).range(100..=500_000_000))]
    chunks: u64,
    /// Where the store is written: about 400 bytes for each chunk
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also measure what a second GC run costs a backup. Writes several GiB
    #[arg(long)]
    backup: bool,
    /// Fail when a goal is missed
    #[arg(long)]
    check: bool,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    let note = "with real chunks, add the time to rewrite segments at `limits.compact_rate`";
    Ok(measure::show(
        measure(args.chunks, args.backup, scratch.path()).await?,
        args.check,
        json,
        note,
    ))
}

async fn measure(chunks: u64, backup: bool, dir: &Path) -> Result<Vec<Measurement>, CommandError> {
    let BenchIdentities { id, agent, nodes } = BenchIdentities::create(dir)?;
    let tier = StorageTier::start_with(dir, id, &nodes[..1], &|config| {
        config.segment_size = ByteSize::mib(4);
    })
    .await?;
    let (store, sealer, garbage) = (&tier.first().store, stages::sealer(id, "bench"), chunks / 100);
    let id = |n| made_up_id(&sealer, n, chunks);
    for part in parts(0..chunks + garbage, CHUNKS_PER_SUBTREE) {
        append(
            store,
            part.map(|n| sealer.seal(Kind::Data, id(n), &[], &[])).collect::<Result<_, _>>()?,
        )
        .await?;
    }
    let mut trees = Vec::new();
    for part in parts(0..chunks, CHUNKS_PER_SUBTREE) {
        let leaves = parts(part, FANOUT)
            .map(|leaf| Links::Page { level: 1, children: leaf.map(id).collect() });
        let mut pages =
            leaves.map(|leaf| sealer.seal_links(&leaf)).collect::<Result<Vec<_>, _>>()?;
        let top = sealer.seal_links(&Links::Page {
            level: 2,
            children: pages.iter().map(Record::id).collect(),
        })?;
        trees.push(Link { level: 2, id: top.id() });
        pages.push(top);
        append(store, pages).await?;
    }
    store.sync().await?;

    let (stored, before, began) = (store.status().chunks, memory::start_peak(), Instant::now());
    let (mut progress, mut phases) = (tier.first().progress.clone(), BTreeMap::new());
    let note_phase = |now: &GcProgress| {
        if let Some(began) = now.began {
            phases.entry(began).or_insert(now.phase);
        }
        false
    };
    let freed = tokio::select! {
        freed = tier.keep_only(&agent, &sealer, &trees, trees.len().div_ceil(100)) => freed?,
        _ = progress.wait_for(note_phase) => return Err(CommandError::new("the storage node has stopped")),
    };
    let mut all =
        vec![Measurement::time("until the space is back", began.elapsed(), Some(TIME_GOAL))];
    let ends = phases.keys().skip(1).copied().chain([Instant::now()]);
    all.extend(
        phases
            .iter()
            .zip(ends)
            .map(|((began, phase), end)| Measurement::time(phase, end - *began, None)),
    );
    if let Some(peak) = before.map(memory::peak_above) {
        all.push(
            Measurement::plain("additional memory", bytes(peak), Facts::Bytes { bytes: peak })
                .goal(bytes(MEMORY_GOAL), peak <= MEMORY_GOAL),
        );
    }
    let removed =
        (chunks..chunks + garbage).filter(|n| store.contains(&id(*n)) == Ok(false)).count() as u64;
    // The GC run has added its two manifests.
    if store.status().chunks + removed != stored + 2 {
        return Err(CommandError::new("garbage collection has removed chunks that are in use"));
    }
    let value = format!("{removed} of {garbage}, {}", bytes(freed));
    all.push(
        Measurement::plain(
            "garbage removed",
            value,
            Facts::Garbage { chunks: removed, bytes: freed },
        )
        .goal("99%", removed * 100 >= garbage * 99),
    );
    if backup {
        all.extend(during_backup::measure(&tier, &agent, &sealer.into(), trees).await?);
    }
    tier.stop().await?;
    Ok(all)
}

fn parts(all: Range<u64>, size: usize) -> impl Iterator<Item = Range<u64>> {
    all.clone().step_by(size).map(move |first| first..all.end.min(first + size as u64))
}

async fn append(store: &Store, records: Vec<Record>) -> Result<(), CommandError> {
    let provenance = Provenance {
        layout_epoch: LayoutEpoch(1),
        incarnation: store.incarnation(),
        job: JobId::random(),
        pg: PgId(0),
    };
    Ok(store
        .append(records.into_iter().map(|record| Append { provenance, record }).collect())
        .await?)
}

#[cfg(test)]
mod tests {
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_garbage_goes_and_nothing_else() {
        let dir = tempfile::tempdir().expect("a folder");
        let all = super::measure(2000, false, dir.path()).await.expect("nothing in use is removed");
        let facts = &all.last().expect("the garbage").facts;
        assert!(matches!(facts, super::Facts::Garbage { chunks: 20, .. }), "{facts:?}");
    }
}
