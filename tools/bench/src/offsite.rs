//! `outrider bench offsite`: copies to a MinIO on this machine, and restores from it.

use std::collections::HashMap;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytesize::ByteSize;
use futures::StreamExt;
use outrider_harness::object_store::{BUCKET, ObjectServer, ServerKind};
use outrider_harness::relay::Relay;
use outrider_offsite::locations::{Location, LocationTable};
use outrider_offsite::{Credentials, PointSource, Repository, TargetConfig, Tuning};
use outrider_proto::frame::Presence;
use outrider_proto::ids::{ChunkId, FabricId, PointId};
use outrider_proto::page::{FANOUT, Link, Links};
use outrider_proto::record::{Kind, Record};
use outrider_proto::seal::Sealer;
use outrider_proto::target::{Immutability, PACK_BYTES, Usage};
use outrider_repository::{BackendError, ReadBackend};
use outrider_terminal::output::bytes;
use outrider_terminal::{CommandError, CommandResult};

use super::facts::Facts;
use super::measure::{self, Measurement};
use super::sample::{self, CHUNK};
use super::{files, memory, peers, stages};

const SHARE_GOAL: f64 = 0.8;
const ONE_WAY_DELAY: Duration = Duration::from_millis(25);
/// 200 Mbit/s.
const LINK_BYTES_PER_SECOND: u64 = 25_000_000;
const MEMORY_GOAL: u64 = 64 << 20;
/// Chunks in one read of a restore, and reads in flight.
const READ_BATCH: usize = 16;
const PARALLEL_READS: usize = 8;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The MinIO server program; it is started on loopback. curl is needed, too
    #[arg(long, value_name = "FILE", default_value = "minio")]
    minio: PathBuf,
    /// Size of the disk; about half as much is held in memory
    #[arg(long, default_value = "2GiB")]
    size: ByteSize,
    /// Number of chunks in the measurement of the index
    #[arg(long, default_value_t = 10_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    chunks: u32,
    /// Also copy and restore with restic or rustic; may be given twice
    #[arg(long, value_enum, value_name = "PROGRAM")]
    beside: Vec<peers::Peer>,
    /// Where the disk and the index are written
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Fail when a goal is missed
    #[arg(long)]
    check: bool,
}

pub(super) async fn run(args: Args, json: bool) -> CommandResult {
    let scratch = files::scratch(args.dir.as_deref())?;
    let sealer = stages::sealer(FabricId::random(), "bench");
    let mut all = vec![index_memory(args.chunks, &sealer, scratch.path())?];
    let program = if args.minio.exists() { args.minio.canonicalize()? } else { args.minio.clone() };
    let server = ObjectServer::start(ServerKind::Minio, &program).map_err(|error| {
        CommandError::from(error)
            .during("MinIO could not be started")
            .hint("Name its program with --minio.")
    })?;
    let bench = Bench {
        server,
        sealer,
        dir: scratch.path(),
        chunks: args.size.as_u64().div_ceil(CHUNK as u64).max(1),
    };
    all.extend(Box::pin(bench.measure(&args.beside)).await?);
    let note = "client and server share the processors; each program copies from a local repository of its own";
    Ok(measure::show(all, args.check, json, note))
}

struct Bench<'a> {
    server: ObjectServer,
    sealer: Sealer,
    dir: &'a Path,
    chunks: u64,
}

/// Sealed records in memory, so that only the copy is measured.
#[derive(Default)]
struct MemorySource(HashMap<ChunkId, Record>);

struct BenchPoint {
    source: PointSource,
    chunks: Vec<ChunkId>,
}

impl Bench<'_> {
    async fn measure(&self, beside: &[peers::Peer]) -> Result<Vec<Measurement>, CommandError> {
        let (mut records, folder) = (MemorySource::default(), self.dir.join("disk"));
        std::fs::create_dir(&folder)?;
        let mut disk = std::fs::File::create(folder.join("disk.raw"))?;
        let first = self.seal_point(&mut records, |number| number, &mut disk)?;
        let plain = self.plain_upload(&records)?;
        let changed = |number| if number % 100 == 0 { number + self.chunks } else { number };
        let second = self.seal_point(&mut records, changed, &mut std::io::sink())?;

        let near = self.config(self.server.address())?;
        let repository = Repository::open(near.clone()).await?;
        let (copied, full) = copy(&repository, &first, &records).await?;
        let (_, change) = copy(&repository, &second, &records).await?;
        let (restored, read) = self.restore(near, &first).await?;
        // The estimate leaves out the requests that confirm the lock, and up to 16 earlier packs
        // with their root.
        let confirmations = 1 + full.writes.min(17);
        let estimate = Usage::estimate_copy(full.sent_bytes / 100).requests() + confirmations;
        let mut all = vec![
            Measurement::time("plain parallel upload", plain, None),
            Measurement::time("copy", copied, None),
            share("copy, as a share of the plain upload's speed", plain.div_duration_f64(copied)),
            requests("first copy", full),
            requests("copy of 1% change", change)
                .goal(format!("{estimate} requests"), change.requests() <= estimate),
            Measurement::time("restore", restored, None),
            requests("restore's requests", read),
        ];

        let link =
            Relay::limited(self.server.address(), ONE_WAY_DELAY, Some(LINK_BYTES_PER_SECOND))
                .await?;
        let far = self.config(link.address())?;
        let (sending, sent) = copy(&Repository::open(far.clone()).await?, &first, &records).await?;
        let (receiving, received) = self.restore(far, &first).await?;
        let fullness = |bytes, took: Duration| {
            bytes as f64 / took.as_secs_f64() / LINK_BYTES_PER_SECOND as f64
        };
        all.push(share("copy fills 200 Mbit/s at 50 ms", fullness(sent.sent_bytes, sending)));
        all.push(share(
            "restore fills 200 Mbit/s at 50 ms",
            fullness(received.received_bytes, receiving),
        ));

        for peer in beside {
            let mut other = peers::Repository::create(*peer, self.dir).await?;
            other.back_up(&folder).await?;
            let target = files::temporary_in(self.dir)?;
            let (name, copy) = (peer.name(), other.copy_to(&self.server).await?.took);
            for (what, theirs, ours) in [
                ("copy, times as fast", copy, copied),
                ("restore, times as fast", other.restore(target.path()).await?.took, restored),
            ] {
                let ratio = theirs.div_duration_f64(ours);
                let measured = Measurement::plain(
                    what,
                    format!("{ratio:.2} x {name}"),
                    Facts::Share { share: ratio },
                );
                all.push(measured.goal("1", ratio > 1.0));
            }
        }
        Ok(all)
    }

    /// A new repository with locks.
    fn config(&self, address: SocketAddr) -> Result<TargetConfig, CommandError> {
        let mut config =
            TargetConfig::new(self.server.url_at(address, BUCKET).parse()?, FabricId::random());
        config.credentials = Some(Credentials::from_file(&self.server.credentials_file())?);
        config.immutability = Some(Immutability::new(Duration::from_secs(30 * 86_400))?);
        Ok(config)
    }

    /// Seals a disk whose chunks have the content of these numbers, and writes it to `plain`.
    fn seal_point(
        &self,
        records: &mut MemorySource,
        content: impl Fn(u64) -> u64,
        plain: &mut dyn Write,
    ) -> Result<BenchPoint, CommandError> {
        let mut seal = |kind, clear: &[u8], plain: &[u8]| {
            let id = self.sealer.id_of(kind, clear, plain);
            if let std::collections::hash_map::Entry::Vacant(entry) = records.0.entry(id) {
                entry.insert(self.sealer.seal(kind, id, clear, plain)?);
            }
            Ok::<_, CommandError>(id)
        };
        let (mut chunks, mut leaves, mut buffer) = (Vec::new(), Vec::new(), vec![0; CHUNK]);
        for number in 0..self.chunks {
            sample::fill(content(number) * CHUNK as u64, &mut buffer);
            plain.write_all(&buffer)?;
            chunks.push(seal(Kind::Data, &[], &buffer)?);
        }
        for children in chunks.chunks(FANOUT) {
            let links = Links::Page { level: 1, children: children.to_vec() }.encode();
            leaves.push(Link { level: 1, id: seal(Kind::Page, &links, &[])? });
        }
        let manifest = seal(Kind::Page, &Links::Manifest(leaves).encode(), &[])?;
        let (taken_unix_ms, description, wrapped_keys) = Default::default();
        let source = PointSource {
            id: PointId::random(),
            manifest,
            taken_unix_ms,
            description,
            wrapped_keys,
        };
        Ok(BenchPoint { source, chunks })
    }

    /// Uploads the same bytes with curl, in files of a pack's size and as many at once.
    fn plain_upload(&self, records: &MemorySource) -> Result<Duration, CommandError> {
        let (parts, mut curl) = (tempfile::tempdir_in(self.dir)?, self.server.curl());
        let width = Tuning::default().parallel_uploads.to_string();
        curl.args(["--fail", "--parallel", "--parallel-immediate", "--parallel-max", &width]);
        let mut records = records.0.values().peekable();
        for number in 0.. {
            let mut part = Vec::new();
            while let Some(record) = records.next_if(|_| (part.len() as u64) < PACK_BYTES) {
                part.extend_from_slice(record.bytes());
            }
            if part.is_empty() {
                break;
            }
            let file = parts.path().join(number.to_string());
            outrider_process::io::fs::write_atomic(&file, &part)?;
            curl.arg("--upload-file")
                .arg(file)
                .arg(format!("http://{}/{BUCKET}/plain/{number}", self.server.address()));
        }
        let (began, ended) = (Instant::now(), curl.output()?);
        if !ended.status.success() || !ended.stderr.is_empty() {
            return Err(CommandError::new("the plain upload failed")
                .because(String::from_utf8_lossy(&ended.stderr)));
        }
        Ok(began.elapsed())
    }

    /// Restores the disk into a file, on a machine that knows nothing of the target.
    async fn restore(
        &self,
        config: TargetConfig,
        point: &BenchPoint,
    ) -> Result<(Duration, Usage), CommandError> {
        let (began, mut file) = (Instant::now(), tempfile::tempfile_in(self.dir)?);
        let repository = Repository::open(config).await?;
        let reader = repository.reader(&[point.source.id]).await?;
        let read = |ids: &[ChunkId]| {
            let (ids, reader, sealer) = (ids.to_vec(), Arc::clone(&reader), self.sealer.clone());
            tokio_util::task::AbortOnDropHandle::new(tokio::spawn(async move {
                let open = |record: &Record| sealer.open(record);
                Ok::<_, BackendError>(reader.get(&ids).await?.iter().map(open).collect::<Vec<_>>())
            }))
        };
        let mut batches = futures::stream::iter(point.chunks.chunks(READ_BATCH))
            .map(read)
            .buffered(PARALLEL_READS);
        while let Some(batch) = batches.next().await {
            for chunk in batch?? {
                file.write_all(&chunk?)?;
            }
        }
        file.sync_all()?;
        Ok((began.elapsed(), repository.usage()))
    }
}

async fn copy(
    to: &Repository,
    point: &BenchPoint,
    records: &MemorySource,
) -> Result<(Duration, Usage), CommandError> {
    let (began, before) = (Instant::now(), to.usage());
    to.copy_point(&point.source, records, &|_| ()).await?;
    Ok((began.elapsed(), to.usage() - before))
}

fn index_memory(chunks: u32, sealer: &Sealer, dir: &Path) -> Result<Measurement, CommandError> {
    let (before, mut table) = (memory::start_peak(), LocationTable::new(dir.to_owned()));
    let id = |number: u32| sealer.chunk_id(&number.to_le_bytes());
    let place = |pack| Location { pack, ordinal: 0, offset: 0, len: 0 };
    (0..chunks).try_for_each(|number| table.insert(id(number), place(number)))?;
    for number in (0..chunks).step_by(1000) {
        if table.get(id(number))? != [place(number)] {
            return Err(CommandError::new(format!("the index has lost chunk {number}")));
        }
    }
    let peak = before.map_or(0, memory::peak_above);
    let measured =
        Measurement::plain("memory of the index", bytes(peak), Facts::Bytes { bytes: peak });
    Ok(measured.goal(bytes(MEMORY_GOAL), peak <= MEMORY_GOAL))
}

fn share(name: &'static str, share: f64) -> Measurement {
    Measurement::plain(name, format!("{:.0}%", share * 100.0), Facts::Share { share })
        .goal(format!("{:.0}%", SHARE_GOAL * 100.0), share >= SHARE_GOAL)
}

fn requests(name: &'static str, usage: Usage) -> Measurement {
    let (requests, moved) = (usage.requests(), usage.sent_bytes + usage.received_bytes);
    let value = format!("{requests} requests, {}", bytes(moved));
    Measurement::plain(name, value, Facts::Requests { requests, bytes: moved })
}

#[async_trait]
impl ReadBackend for MemorySource {
    async fn have(&self, ids: &[ChunkId]) -> Result<Vec<Presence>, BackendError> {
        Ok(ids
            .iter()
            .map(|id| if self.0.contains_key(id) { Presence::Yes } else { Presence::No })
            .collect())
    }

    async fn get(&self, ids: &[ChunkId]) -> Result<Vec<Record>, BackendError> {
        ids.iter().map(|&id| self.0.get(&id).cloned().ok_or(BackendError::Missing { id })).collect()
    }
}
