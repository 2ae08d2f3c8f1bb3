//! The backup of a stream. It has no checkpoint and no base, and an interrupted attempt starts over.

use outrider_postgres::WalPosition;
use outrider_proto::ids::{DiskId, VmIncarnation};
use outrider_proto::manifest::{Manifest, StreamManifest};
use outrider_proto::rpc::{self, Consistency};
use outrider_proto::workload::PointContent;
use outrider_repository::{PointError, missing_records};

use super::{BackupAttempt, ask_as_holder, capture, commit, consistency, hooks};
use crate::job::{JobError, JobOutcome};
use crate::pipeline::JobCounters;
use crate::stream::upload::{MAX_CHUNK_BYTES, StreamUpload};
use crate::stream::{
    Failure, PushedStream, StoredStream, StreamError, StreamInput, WalUpload, command,
};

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
    let result = store(attempt, input, wal_file).await;
    let (job_id, point_id, stats) =
        (message.job_id.clone(), work.point_id.clone(), stats.snapshot());
    let reply = match &result {
        Ok(()) => Ok(StoredStream {
            job_id,
            point_id,
            read_bytes: stats.read_bytes,
            sent_bytes: stats.sent_bytes,
        }),
        Err(error) => {
            Err(Failure { message: error.to_string(), code: Some(error.code().code.to_owned()) })
        }
    };
    // Only the sender can try again.
    let result =
        result.map_err(|error| if error.is_superseded() { error } else { error.restated(false) });
    JobOutcome { sender: Some((answer, reply)), ..outcome(result) }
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
    context.store.resumed().await;
    hooks::before(context, message, vm, work, warnings).await?;
    store(attempt, command::output(config.clone()), None).await
}

async fn store(
    attempt: BackupAttempt<'_>,
    input: StreamInput,
    wal_file: Option<WalUpload>,
) -> Result<(), JobError> {
    let BackupAttempt { context, message, vm, work, stats, .. } = attempt;
    context.phase("running");
    let taken_unix_ms = context.clock.unix_millis();
    let upload = StreamUpload::new(&*context.store, &context.sealer, &context.pool, stats);
    let (mut head, mut size, mut hash) = (None, 0, blake3::Hasher::new());
    let mut inspect = |chunk: &[u8]| {
        head.get_or_insert_with(|| chunk.to_vec());
        size += chunk.len() as u64;
        if wal_file.is_some() {
            hash.update(chunk);
        }
    };
    let tree = upload.run(input, &mut inspect).await?;
    JobCounters::set(&stats.disk_bytes, size);
    JobCounters::set(&stats.changed_bytes, size);

    let head = head.unwrap_or_default();
    let (id, position, file_name) = match wal_file {
        None => (DiskId(vm.guid.0), WalPosition::of_base_backup(&head), message.vm_name.clone()),
        Some(WalUpload { name, archived_hash }) => {
            let position = WalPosition::of_file(&name, &head, size).map_err(StreamError::Wal)?;
            let id = DiskId::from_bytes(
                *hash.finalize().as_bytes().first_chunk().expect("a hash is longer"),
            );
            if !archived_hash.is_empty() && archived_hash != id.to_string() {
                return Err(StreamError::Conflict(name).into());
            }
            (id, position, name)
        }
    };
    let (point, job) = (capture::point_of(work)?, context.lease.job());
    let manifest = Manifest {
        incarnation: VmIncarnation(message.incarnation),
        checkpoint: WalPosition::to_checkpoint(position),
        taken_unix_ms,
        consistency: consistency::text(Consistency::Application).to_owned(),
        reasons: vec!["a stream is as consistent as its program has written it".to_owned()],
        content: PointContent::Stream,
        stream: Some(StreamManifest { id, file_name, size, tree }),
        ..Manifest::empty(point, job, vm.clone(), message.vm_name.clone(), MAX_CHUNK_BYTES as u32)
    };
    commit(attempt, &upload, &manifest).await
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
