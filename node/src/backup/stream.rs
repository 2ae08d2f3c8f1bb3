//! The backup of a stream. It has no checkpoint and no base, and an interrupted attempt starts over.

use futures::FutureExt;
use outrider_postgres::{BaseScanner, LogEntry, UnusableBase, WalPosition};
use outrider_proto::ids::{ChunkId, DiskId, VmIncarnation};
use outrider_proto::manifest::{Manifest, StreamManifest};
use outrider_proto::rpc::{self, Consistency};
use outrider_proto::workload::PointContent;
use outrider_repository::{PointError, get_one, missing_records};

use super::{BackupAttempt, ask_as_holder, capture, commit, consistency, hooks};
use crate::job::{DeferredAnswer, JobContext, JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::postgres::links;
use crate::stream::command::{self, ErrorOutput};
use crate::stream::upload::{MAX_CHUNK_BYTES, StreamUpload};
use crate::stream::{Failure, PushedStream, StoredStream, StreamError, StreamInput, WalUpload};

pub(super) async fn run(attempt: BackupAttempt<'_>) -> JobOutcome {
    let BackupAttempt { context, message, vm, work, stats, .. } = attempt;
    let pushed = context.streams.pushed.lock().await.remove(&message.job_id);
    let Some(PushedStream { input, wal_file, answer }) = pushed else {
        let mut warnings = Vec::new();
        let result = tokio::select! {
            over = attempt.window_closed() => Err(over),
            result = run_command(attempt, &mut warnings) => result,
        };
        let mut outcome = JobOutcome { warnings, ..outcome(result) };
        hooks::after(context, message, vm, work, &mut outcome).await;
        return outcome;
    };
    let is_wal = wal_file.is_some();
    let result = Box::pin(store(attempt, input, wal_file, ErrorOutput::default())).await;
    let (job_id, point_id, stats) =
        (message.job_id.clone(), work.point_id.clone(), stats.snapshot());
    let reply = match &result {
        Ok(()) => Ok(StoredStream {
            job_id,
            point_id,
            read_bytes: stats.read_bytes,
            sent_bytes: stats.sent_bytes,
        }),
        Err(error) if error.is_superseded() => return outcome(result),
        Err(error) => {
            Err(Failure { message: error.to_string(), code: Some(error.code().code.to_owned()) })
        }
    };
    // Only the sender can try again.
    let result = result.map_err(|error| error.restated(false));
    let mut sender = DeferredAnswer { answer: Some((answer, reply)), finishing: None };
    // A committed file is durable, so its server need not wait for the end of the job.
    if is_wal
        && result.is_ok()
        && let Ok(guard) = context.streams.finishing.clone().try_read_owned()
    {
        sender.send();
        sender.finishing = Some(guard);
    }
    JobOutcome { sender, ..outcome(result) }
}

fn outcome(result: Result<(), JobError>) -> JobOutcome {
    JobOutcome {
        data_safe: result.is_ok(),
        host_clean: true,
        error: result.err(),
        ..JobOutcome::default()
    }
}

async fn run_command(
    attempt: BackupAttempt<'_>,
    warnings: &mut Vec<String>,
) -> Result<(), JobError> {
    let BackupAttempt { context, message, vm, work, .. } = attempt;
    if !ask_as_holder(context, message).await?.committed_point_id.is_empty() {
        return Ok(());
    }
    let config =
        context.streams.configured.get(&message.vm_name).filter(|it| !it.command.is_empty());
    let config = config.ok_or(StreamError::NoInput)?;
    context.streams.watch.check_layout(&message.vm_name).await?;

    context.store.resumed().await;
    hooks::before(context, message, vm, work, warnings).await?;

    let error_output = ErrorOutput::default();
    let input = command::output(config.clone(), error_output.clone());
    Box::pin(store(attempt, input, None, error_output)).await
}

async fn store(
    attempt: BackupAttempt<'_>,
    input: StreamInput,
    wal_file: Option<WalUpload>,
    error_output: ErrorOutput,
) -> Result<(), JobError> {
    let BackupAttempt { context, message, vm, work, stats, .. } = attempt;
    context.phase("running");
    let taken_unix_ms = context.clock.unix_millis();
    let upload = StreamUpload::new(&*context.store, &context.sealer, &context.pool, stats);
    let (mut head, mut size, mut hash) = (None, 0, blake3::Hasher::new());
    let mut base = Box::<BaseScanner>::default();
    let mut inspect = |chunk: &[u8]| {
        head.get_or_insert_with(|| (chunk.to_vec(), context.clock.unix_millis()));
        size += chunk.len() as u64;
        match &wal_file {
            Some(WalUpload { id: Some(_), .. }) => {}
            Some(_) => _ = hash.update(chunk),
            None => base.feed(chunk),
        }
    };
    let sending = match wal_file {
        Some(_) => upload.run_fixed(input, &mut inspect).boxed(),
        None => upload.run(input, &mut inspect).boxed(),
    };
    let (tree, longer) = tokio::join!(sending, longer_run(context, wal_file.as_ref()));
    let tree = tree?;
    JobCounters::set(&stats.disk_bytes, size);
    JobCounters::set(&stats.changed_bytes, size);

    let (head, began_ms) = head.unwrap_or_default();
    let (id, position, file_name, entry) = match wal_file {
        None if base.is_cut_off() => return Err(StreamError::CutOff.into()),
        None => {
            let backup = base.finish(began_ms, context.clock.unix_millis());
            if let Err(flaw) = &backup
                && context.streams.watch.is_database(&message.vm_name).await
            {
                return Err(StreamError::UnusableBase(flaw.clone()).into());
            }
            if let Ok(backup) = &backup {
                if let Some(link) =
                    error_output.get().and_then(|text| links::find_in_warnings(text))
                {
                    return Err(StreamError::LinkedData(link).into());
                }
                context.streams.admit(&message.vm_name, backup).boxed().await?;
            }

            // The coordinators take any point with a position for a base backup.
            let position = match backup {
                Ok(_) | Err(UnusableBase::OtherContent) => WalPosition::of_base_backup(&head),
                Err(_) => None,
            };
            (DiskId(vm.guid.0), position, message.vm_name.clone(), backup.ok().map(LogEntry::Base))
        }
        Some(WalUpload { name, entry, id, reply }) => {
            let position = WalPosition::of_file(&name, &head, size).map_err(StreamError::Wal)?;
            let hash = *hash.finalize().as_bytes().first_chunk().expect("a hash is longer");
            let id = id.unwrap_or(DiskId::from_bytes(hash));
            if !reply.archived_hash.is_empty() && reply.archived_hash != id.to_string() {
                return Err(StreamError::Conflict(name).into());
            }
            let described = entry.as_ref().and_then(|it| it.run()?.segments.first());
            if described.is_some_and(|(hash, _)| *hash != id.0.as_u64_pair().0) {
                return Err(StreamError::Changed(name).into());
            }
            (id, position, name, entry)
        }
    };
    let (entry, earlier) = longer.map_or((entry, Vec::new()), |(run, files)| (Some(run), files));
    let log = entry.map(|entry| entry.to_json()).unwrap_or_default();
    let (point, job) = (capture::point_of(work)?, context.lease.job());
    let manifest = Manifest {
        incarnation: VmIncarnation(message.incarnation),
        checkpoint: WalPosition::to_checkpoint(position),
        taken_unix_ms,
        consistency: consistency::text(Consistency::Application).to_owned(),
        reasons: vec!["a stream is as consistent as its program has written it".to_owned()],
        content: PointContent::Stream,
        stream: Some(StreamManifest { id, file_name, size, tree, log, earlier }),
        ..Manifest::empty(point, job, vm.clone(), message.vm_name.clone(), MAX_CHUNK_BYTES as u32)
    };
    commit(attempt, &upload, &manifest).await
}

/// The open runs with this segment, and the files before it. The commit then has receipts for these,
/// too. `None`: the segment begins a run, also if storage cannot confirm all of the others.
async fn longer_run(
    context: &JobContext,
    upload: Option<&WalUpload>,
) -> Option<(LogEntry, Vec<StreamManifest>)> {
    let (mut run, mut files) = (upload?.entry.as_ref()?.run()?.clone(), Vec::new());
    let ids = upload?.reply.open_manifest_ids.iter().rev().map(|id| id.parse().ok());
    let ids: Vec<ChunkId> = ids.collect::<Option<_>>()?;
    for id in ids {
        let record = get_one(&*context.store, id).await.ok()?;
        let open = Manifest::open(&context.sealer, &record).ok()?.stream?;
        run = LogEntry::from_json(&open.log)?.run()?.extended(&run)?;
        files.splice(..0, open.files());
        if missing_records(&*context.store, id).await.ok()? > 0 {
            return None;
        }
    }
    Some((LogEntry::Run(run), files))
}

async fn commit(
    attempt: BackupAttempt<'_>,
    upload: &StreamUpload<'_>,
    manifest: &Manifest,
) -> Result<(), JobError> {
    let (context, mut lacking) = (attempt.context, String::new());
    context.phase("committing");
    let record = manifest.seal(&context.sealer)?;
    for round in 0..commit::MAX_RESEND_ROUNDS {
        // Void receipts are replaced by asking for each record. None can be sent again, so a replica that
        // is down is waited for.
        if round > 0 {
            match missing_records(&*context.store, record.id()).await {
                Ok(0) => {}
                Err(PointError::Backend(error)) => return Err(error.into()),
                Ok(_) | Err(_) => {
                    tokio::time::sleep(commit::ROUND_BACKOFF * round).await;
                    continue;
                }
            }
        }
        upload.confirm(vec![record.clone()]).await?;
        let request = rpc::CommitRequest {
            kind: rpc::BackupKind::Full.into(),
            ..commit::prepare(attempt, manifest, record.id()).await?
        };
        match commit::propose(context, request, round).await? {
            Some(missing) => lacking = missing.reason,
            None => return Ok(()),
        }
    }
    Err(JobError::ReceiptsMissing { rounds: commit::MAX_RESEND_ROUNDS, reason: lacking })
}
