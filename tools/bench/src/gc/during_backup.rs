//! What each phase of garbage collection costs a backup that keeps all processors busy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::facts::Facts;
use futures::StreamExt;
use outrider_process::identity::Identity;
use outrider_process::runtime::blocking;
use outrider_proto::ids::ChunkId;
use outrider_proto::page::{FANOUT, Link, Links};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::Sealer;
use outrider_proto::ticket::Operations;

use crate::measure::Measurement;
use crate::tier::StorageTier;
use outrider_terminal::CommandError;

const CHUNK: usize = 256 << 10;
/// How long a backup runs before it is measured, and how long it is measured.
const WARM_UP: Duration = Duration::from_secs(2);
const MEASURING_TIME: Duration = Duration::from_secs(10);
const PHASES: [(&str, &str); 4] = [
    ("marking", "backup while marking"),
    ("counting", "backup while counting"),
    ("removing", "backup while removing"),
    ("compacting", "backup while compacting"),
];

/// Collects everything but `trees` and half of a new backup, and runs a backup in each phase.
pub(super) async fn measure(
    tier: &StorageTier,
    agent: &Identity,
    sealer: &Arc<Sealer>,
    mut trees: Vec<Link>,
) -> Result<Vec<Measurement>, CommandError> {
    let (before, ids) = back_up(tier, agent, sealer).await?;
    for leaf in ids.chunks(FANOUT) {
        let children = leaf.iter().copied().step_by(2).collect();
        let page = sealer.seal_links(&Links::Page { level: 1, children })?;
        trees.push(Link { level: 1, id: page.id() });
        super::append(&tier.first().store, vec![page]).await?;
    }
    let (mut rates, mut progress) = (Vec::new(), tier.first().progress.clone());
    let backups = async {
        for (phase, name) in PHASES {
            progress.wait_for(|now| now.phase == phase).await?;
            let (rate, _) = back_up(tier, agent, sealer).await?;
            rates.extend((progress.borrow().phase == phase).then_some((name, rate)));
        }
        std::future::pending().await
    };
    tokio::select! {
        ended = tier.keep_only(agent, sealer, &trees, 0) => ended,
        failed = backups => failed,
    }?;
    if rates.len() < PHASES.len() {
        return Err(CommandError::new(
            "garbage collection was too short to measure a backup in each phase",
        )
        .hint("Raise --chunks."));
    }
    let (after, _) = back_up(tier, agent, sealer).await?;
    let alone = Measurement::plain(
        "backup alone, before and after",
        format!("{:.0} and {:.0} MB/s", before / 1e6, after / 1e6),
        Facts::BackupRates { mb_per_s: [before / 1e6, after / 1e6] },
    );
    let beside = rates.into_iter().map(|(name, rate)| {
        let share = rate / before.midpoint(after);
        Measurement::plain(name, format!("{:.0}%", share * 100.0), Facts::Share { share })
            .goal("95%", share >= 0.95)
    });
    Ok([alone].into_iter().chain(beside).collect())
}

/// Seals and stores new chunks. Returns guest bytes a second, and the chunks.
async fn back_up(
    tier: &StorageTier,
    agent: &Identity,
    sealer: &Arc<Sealer>,
) -> Result<(f64, Vec<ChunkId>), CommandError> {
    let opened = tier.open(agent, sealer.domain(), Operations::BACKUP)?;
    let workers = std::thread::available_parallelism()?.get();
    let sealing = futures::stream::repeat(Arc::clone(sealer))
        .map(|sealer| blocking::spawn(move || chunk(&sealer)));
    let (mut records, mut ids, mut rate) = (sealing.buffered(2 * workers), Vec::new(), 0.0);
    for time in [WARM_UP, MEASURING_TIME] {
        let (began, earlier) = (Instant::now(), ids.len());
        while began.elapsed() < time
            && let Some(record) = records.next().await
        {
            let record = record??;
            ids.push(record.id());
            opened.store.put(record).await?;
        }
        opened.store.barrier().await?;
        rate = ((ids.len() - earlier) * CHUNK) as f64 / began.elapsed().as_secs_f64();
    }
    opened.close().await;
    Ok((rate, ids))
}

/// A new chunk that shrinks to about a third.
fn chunk(sealer: &Sealer) -> Result<Record, CommandError> {
    let mut plain = vec![0; CHUNK];
    blake3::Hasher::new().update(uuid::Uuid::new_v4().as_bytes()).finalize_xof().fill(&mut plain);
    plain.iter_mut().for_each(|byte| *byte &= 3);
    Ok(sealer.seal(Kind::Data, sealer.chunk_id(&plain), &[], &plain)?)
}
