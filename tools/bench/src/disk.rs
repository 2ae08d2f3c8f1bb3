//! `outrider bench disk`: measures the overhead of reading a virtual disk compared with reading its
//! file, how fast the largest possible disk is mapped, and how fast set operations on ranges are.

mod huge;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use crate::facts::Facts;
use crate::measure::BenchOutput;
use outrider_disk::block_file::{BlockFile, ByteSource};
use outrider_disk::{ByteRange, DiskChain, Origin, RangeSet, ReadDisk};
use serde::Serialize;

use super::memory;
use super::sample::synthesize;
use huge::HugeDiskLayout;
use outrider_terminal::CommandError;
use outrider_terminal::CommandResult;
use outrider_terminal::output::{self, bytes};

/// Size of one read; the agent's default.
const READ_BYTES: u64 = 4 << 20;
/// Both ways of reading are measured in turn, and the best result of each counts, because other
/// load on the machine can only slow them down.
const ROUNDS: usize = 5;
/// Ranges in each set.
const RANGES: u64 = 1_000_000;

/// Minimum speed of guest reads relative to plain reads.
const MIN_READ_RATIO: f64 = 0.9;
const MAX_MAP_TIME: Duration = Duration::from_secs(1);
const MAX_MAP_BYTES: u64 = 64 << 20;
const MAX_RANGE_OPERATION_TIME: Duration = Duration::from_millis(100);

#[derive(Debug, clap::Args)]
pub struct Args {
    /// A disk to read; without it one is made
    file: Option<PathBuf>,
    /// Size of the disk that is made
    #[arg(long, value_name = "SIZE", default_value = "1GiB", conflicts_with = "file")]
    size: bytesize::ByteSize,
    /// Where it is made
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Fail when a limit is not kept
    #[arg(long)]
    check: bool,
}

/// One measurement with its limit.
#[derive(Serialize)]
struct DiskMeasure {
    name: String,
    value: String,
    limit: String,
    kept: bool,
    facts: Facts,
}

pub(super) fn run(args: &Args, json: bool) -> CommandResult {
    let dir = args.dir.clone().unwrap_or_else(std::env::temp_dir);
    let scratch = tempfile::Builder::new().prefix("outrider-bench-").tempdir_in(&dir)?;
    let path = match &args.file {
        Some(file) => file.clone(),
        None => synthesize(scratch.path(), args.size.as_u64())?,
    };
    let mut measures = vec![sequential(&path)?];
    for huge in [
        HugeDiskLayout::full(1 << 20),
        HugeDiskLayout::every_second(1 << 20),
        HugeDiskLayout::every_second(32 << 20),
    ] {
        measures.push(map(&huge, scratch.path())?);
    }
    measures.extend(range_operations());
    let kept = measures.iter().all(|measure| measure.kept);
    if json {
        output::result(kept || !args.check, &BenchOutput { kept, measures: &measures });
    } else {
        let rows = measures.into_iter().map(|m| {
            let kept = if m.kept { "yes" } else { "NO" };
            [m.name, m.value, m.limit, kept.to_owned()]
        });
        output::table(["measure", "value", "limit", "kept"], rows.collect()).print();
        eprintln!("times depend on the machine and on what else it does; the ratio much less");
    }
    Ok(if kept || !args.check { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reads guest bytes through the disk, and the same bytes directly from their places in the files.
fn sequential(path: &Path) -> Result<DiskMeasure, CommandError> {
    let chain = DiskChain::open(path)?;
    let files = chain.files().iter().map(|f| BlockFile::open(f)).collect::<Result<Vec<_>, _>>()?;
    let mut stored: Vec<Origin> = Vec::new();
    chain.origins(&mut |origin| {
        stored.push(origin);
        Ok(())
    })?;
    let total: u64 = stored.iter().map(|origin| origin.len).sum();
    if total == 0 {
        return Err(CommandError::refused(format!(
            "{} holds no data to measure with",
            path.display()
        )));
    }
    let mut buf = vec![0; READ_BYTES as usize];
    let (mut guest, mut plain) = (Duration::MAX, Duration::MAX);
    // The first round fills the page cache.
    for round in 0..=ROUNDS {
        let began = Instant::now();
        for origin in &stored {
            for done in (0..origin.len).step_by(READ_BYTES as usize) {
                let part = &mut buf[..READ_BYTES.min(origin.len - done) as usize];
                files[origin.layer].read_exact_at(origin.file_offset + done, part)?;
            }
        }
        let took_plain = began.elapsed();
        let began = Instant::now();
        for range in &chain.allocated()? {
            for done in (0..range.len).step_by(READ_BYTES as usize) {
                let part = &mut buf[..READ_BYTES.min(range.len - done) as usize];
                chain.read_at(range.start + done, part)?;
            }
        }
        let took_guest = began.elapsed();
        if round > 0 {
            (guest, plain) = (guest.min(took_guest), plain.min(took_plain));
        }
    }
    let ratio = plain.as_secs_f64() / guest.as_secs_f64().max(1e-9);
    let rate = |took: Duration| total as f64 / 1e6 / took.as_secs_f64().max(1e-9);
    Ok(DiskMeasure {
        name: format!("guest read of {}, against a plain read", bytes(total)),
        value: format!("{:.1}%  ({:.0} and {:.0} MB/s)", ratio * 100.0, rate(guest), rate(plain)),
        limit: format!("at least {:.0}%", MIN_READ_RATIO * 100.0),
        kept: ratio >= MIN_READ_RATIO,
        facts: Facts::GuestRead {
            ratio,
            bytes: total,
            guest_mb_per_s: rate(guest),
            plain_mb_per_s: rate(plain),
        },
    })
}

/// Reads the allocation map of a 64 TiB disk that was just opened.
fn map(huge: &HugeDiskLayout, dir: &Path) -> Result<DiskMeasure, CommandError> {
    let source = huge.source(dir)?;
    let before = memory::start_peak();
    let began = Instant::now();
    let chain = DiskChain::open_with("huge.vhdx", &|_: &Path| Ok(source.clone()))?;
    let allocated = chain.allocated()?;
    let took = began.elapsed();
    let used = before.map(memory::peak_above);
    let memory = used.map_or_else(|| "memory not known here".to_owned(), bytes);
    Ok(DiskMeasure {
        name: format!("map of 64 TiB, {huge}"),
        value: format!("{:.3} s, {memory}, {} ranges", took.as_secs_f64(), allocated.len()),
        limit: format!("{} s, {}", MAX_MAP_TIME.as_secs(), bytes(MAX_MAP_BYTES)),
        kept: took < MAX_MAP_TIME && used.is_none_or(|used| used < MAX_MAP_BYTES),
        facts: Facts::AllocationMap {
            seconds: took.as_secs_f64(),
            memory_bytes: used,
            ranges: allocated.len(),
            allocated_bytes: allocated.total_len(),
        },
    })
}

/// The operations that a backup performs on change lists, with sets of a million ranges.
fn range_operations() -> Vec<DiskMeasure> {
    let set = |shift: u64| -> RangeSet {
        (0..RANGES).map(|i| ByteRange::new(i * 65536 + shift, 20_000 + i % 7 * 4096)).collect()
    };
    let (changed, allocated) = (set(0), set(16_384));
    // Reversed, so that sorting has work to do. Real change lists are joined from sorted parts.
    let parts: Vec<ByteRange> = changed.iter().rev().collect();
    let size = RANGES * 65536 + (1 << 20);
    let works: [(&str, &dyn Fn() -> RangeSet); 5] = [
        ("sorting and joining", &|| parts.iter().copied().collect()),
        ("union", &|| changed.union(&allocated)),
        ("intersection", &|| changed.intersect(&allocated)),
        ("difference", &|| changed.subtract(&allocated)),
        ("rounding to chunks of 256 KiB", &|| changed.align_out(256 << 10, size)),
    ];
    let measure = |(name, work): (&str, &dyn Fn() -> RangeSet)| {
        let mut best = Duration::MAX;
        let mut ranges = 0;
        for _ in 0..3 {
            let began = Instant::now();
            ranges = std::hint::black_box(work()).len();
            best = best.min(began.elapsed());
        }
        DiskMeasure {
            name: format!("{name} of 1 M ranges"),
            value: format!("{:.1} ms, {ranges} ranges", best.as_secs_f64() * 1e3),
            limit: format!("{} ms", MAX_RANGE_OPERATION_TIME.as_millis()),
            kept: best < MAX_RANGE_OPERATION_TIME,
            facts: Facts::RangeOperation { seconds: best.as_secs_f64(), ranges },
        }
    };
    works.into_iter().map(measure).collect()
}
