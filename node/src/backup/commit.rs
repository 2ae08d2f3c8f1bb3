//! Writes the manifest and the root record, and commits the recovery point. Sends chunks again if
//! the coordinator lacks their receipts.

use std::time::Duration;

use futures::FutureExt;
use outrider_proto::frame::Space;
use outrider_proto::ids::{ChunkId, PgId, PointId, VmIncarnation, VmKey};
use outrider_proto::journal::JournalEntry;
use outrider_proto::manifest::{CheckpointTree, DiskManifest, Layer, Manifest, WayBackMark};
use outrider_proto::model::{FieldError, parse};
use outrider_proto::root::Root;
use outrider_proto::rpc::{self, CommitOutcome};

use super::capture::{self, CaptureResult};
use super::layers::Roots;
use super::{BackupAttempt, OpenCheckpoint, confirm};
use crate::backup::consistency;
use crate::job::{JobContext, JobError};
use crate::pipeline::{JobCounters, TreeRoot};

/// Maximum number of rounds of sending again.
pub(super) const MAX_RESEND_ROUNDS: u32 = 20;
/// Each round waits this much longer than the one before. The receipts of a storage node that has restarted
/// count only after it has reached the leader.
pub(super) const ROUND_BACKOFF: Duration = Duration::from_millis(250);

/// A recovery point whose commit the coordinator has acknowledged.
pub(super) struct CommittedPoint {
    pub(super) point: PointId,
    pub(super) manifest_id: ChunkId,
    pub(super) manifest: Manifest,
    pub(super) journal: crate::pipeline::SharedJournal,
}

pub(super) async fn run(
    attempt: BackupAttempt<'_>,
    open: &OpenCheckpoint,
    captured: CaptureResult,
) -> Result<CommittedPoint, JobError> {
    let BackupAttempt { context, message, vm, work, .. } = attempt;
    let point = capture::point_of(work)?;
    let way_back = work.way_back.as_ref().map(way_back_mark).transpose()?;
    let mut lacking = String::new();
    for round in 0..MAX_RESEND_ROUNDS {
        context.phase("committing");
        let roots = captured.pipeline.capture().boxed().await?;
        captured.sets.capture().boxed().await?;
        let of_layers = match &captured.layers {
            Some(layers) => layers.capture().boxed().await?,
            None => Roots::default(),
        };
        let manifest = manifest(context, message, vm, open, &captured, point, (&roots, &of_layers));
        let manifest = Manifest { way_back, ..manifest };
        let record = manifest.seal(&context.sealer)?;
        let manifest_id = record.id();
        captured.pipeline.put_small(record).await?;
        if !captured.pipeline.flush().await? {
            continue;
        }

        // Nothing more is read in this round. The proof also precedes the root record, from which a
        // recovery of the coordinators could list the point.
        for read in captured.read_checkpoints(open) {
            confirm::until_proven(context, vm.guid, &read, &captured.excluded_disks)
                .boxed()
                .await?;
        }

        let request = rpc::CommitRequest {
            guardians: Some(capture::guardians::report(&manifest, captured.lacks_tpm_keys)),
            awaits_comparison: true,
            kind: captured.start.kind,
            comparison: Some(captured.checked.comparison.clone()),
            parent_point_id: captured.start.parent.map(|(p, _)| p.to_string()).unwrap_or_default(),
            devices: context.source.block_devices(&open.checkpoint).await?,
            ..prepare(attempt, &manifest, manifest_id).await?
        };
        captured
            .journal
            .lock()
            .await
            .append(&JournalEntry::Committing { manifest: manifest_id })
            .await?;
        let Some(MissingReceipts { pgs, reason }) = propose(context, request, round).await? else {
            return Ok(CommittedPoint { point, manifest_id, manifest, journal: captured.journal });
        };
        lacking = reason;
        captured.pipeline.recheck(&pgs).boxed().await?;
        // Each pipeline resends its own chunks, so none is left for the barrier of the next one.
        captured.pipeline.capture().boxed().await?;
        captured.sets.recheck(&pgs).boxed().await?;
        if let Some(layers) = &captured.layers {
            layers.recheck(&pgs).boxed().await?;
        }
    }
    Err(JobError::ReceiptsMissing { rounds: MAX_RESEND_ROUNDS, reason: lacking })
}

/// Writes the root record of a durable manifest, and returns what its commit takes from the two.
pub(super) async fn prepare(
    attempt: BackupAttempt<'_>,
    manifest: &Manifest,
    manifest_id: ChunkId,
) -> Result<rpc::CommitRequest, JobError> {
    let BackupAttempt { context, message, vm, stats, .. } = attempt;
    let root_receipts = put_root(context, vm, message, manifest, manifest_id).await?;
    JobCounters::set(&stats.stored_bytes, context.store.stored_bytes());
    Ok(rpc::CommitRequest {
        job_id: context.lease.job().to_string(),
        lease_epoch: context.lease.epoch().0,
        placement_epoch: message.placement_epoch,
        point_id: manifest.point.to_string(),
        manifest_id: manifest_id.to_string(),
        windows: context.store.claims(),
        root_receipts,
        stats: Some(stats.snapshot().into()),
        achieved: consistency::from_text(&manifest.consistency).into(),
        reasons: manifest.reasons.clone(),
        omitted: manifest.omitted.iter().map(Into::into).collect(),
        disks_only: manifest.content.clone().into(),
        excluded_disks: manifest
            .excluded_disks
            .iter()
            .map(|d| rpc::DiskIdentity {
                disk_id: d.disk_id.to_string(),
                size_bytes: d.size,
                slot: d.slot.clone(),
            })
            .collect(),
        taken_unix_ms: manifest.taken_unix_ms,
        checkpoint_id: manifest.checkpoint.to_string(),
        tracking_unproven: manifest.tracking_unproven,
        disks: manifest.listed_disks().collect(),
        log: manifest.stream.as_ref().map(|it| it.log.clone()).unwrap_or_default(),
        ..rpc::CommitRequest::default()
    })
}

/// The PGs whose claims were dropped. Their ids have to be asked for again.
pub(super) struct MissingReceipts {
    pgs: Vec<PgId>,
    pub(super) reason: String,
}

/// Returns `None` when the point is committed.
pub(super) async fn propose(
    context: &JobContext,
    request: rpc::CommitRequest,
    round: u32,
) -> Result<Option<MissingReceipts>, JobError> {
    context.lease.check()?;
    let reply = send(context, request).await?;
    match reply.outcome() {
        CommitOutcome::Committed => return Ok(None),
        CommitOutcome::Superseded => return Err(JobError::Superseded { reason: reply.reason }),
        CommitOutcome::ReceiptsLacking
        | CommitOutcome::ComparingFiles
        | CommitOutcome::Unspecified => {}
    }
    let rpc::CommitReply { lacking_pgs, reason, .. } = reply;
    let pgs: Vec<PgId> =
        lacking_pgs.iter().filter_map(|pg| u16::try_from(*pg).ok()).map(PgId).collect();
    tracing::warn!(pgs = pgs.len(), reason, "receipts are missing; querying storage again");
    context
        .lease
        .report_wait(&format!("{reason}; check that the storage nodes reach the coordinators"));
    tokio::time::sleep(ROUND_BACKOFF * round).await;
    context.store.drop_claims(&pgs);
    Ok(Some(MissingReceipts { pgs, reason }))
}

/// The leader delays each answer while it compares files, and bounds that time.
async fn send(
    context: &JobContext,
    request: rpc::CommitRequest,
) -> Result<rpc::CommitReply, JobError> {
    loop {
        let reply = context.coordinator.commit(request.clone()).await?;
        if reply.outcome() != CommitOutcome::ComparingFiles {
            return Ok(reply);
        }
        context.lease.check()?;
        context.phase("comparing files");
    }
}

fn manifest(
    context: &JobContext,
    message: &rpc::JobLease,
    vm: &VmKey,
    open: &OpenCheckpoint,
    captured: &CaptureResult,
    point: PointId,
    (roots, of_layers): (&[TreeRoot], &Roots),
) -> Manifest {
    let excluded = |i: usize| captured.start.excluded.get(i).cloned().unwrap_or_default();
    let disks =
        captured.disks.iter().zip(roots).enumerate().map(|(i, (disk, root))| DiskManifest {
            layers: vec![Layer { root_level: root.level, root: root.id }],
            excluded: excluded(i),
            ..disk.described()
        });
    let mut disks: Vec<DiskManifest> = disks.collect();
    let tree = match &captured.layers {
        Some(layers) => layers.describe(of_layers, &mut disks),
        None => CheckpointTree::default(),
    };
    let mut reasons = captured.start.reasons.clone();
    reasons.extend(captured.said.iter().cloned());
    Manifest {
        point,
        job: context.lease.job(),
        vm: vm.clone(),
        vm_name: message.vm_name.clone(),
        incarnation: VmIncarnation(message.incarnation),
        checkpoint: open.checkpoint.id,
        taken_unix_ms: captured.start.taken_unix_ms,
        chunk_size: captured.start.chunk_size,
        consistency: captured.start.consistency.clone(),
        reasons,
        tracking_unproven: captured.tracking_unproven,
        config: captured.config.clone(),
        disks,
        machine: captured.machine.clone(),
        tree,
        omitted: captured.start.omitted.clone(),
        content: captured.content.clone(),
        excluded_disks: captured.excluded_disks.clone(),
        guardian_keys: captured.guardian_keys.clone(),
        tracking: captured.checked.records.clone(),
        stream: None,
        way_back: None,
    }
}

fn way_back_mark(work: &rpc::WayBackWork) -> Result<WayBackMark, FieldError> {
    let restore = parse("WayBackWork", "restore_job_id", &work.restore_job_id)?;

    Ok(WayBackMark { restore, is_halted: work.is_halted, is_held: work.is_held })
}

async fn put_root(
    context: &JobContext,
    vm: &VmKey,
    message: &rpc::JobLease,
    manifest: &Manifest,
    manifest_id: ChunkId,
) -> Result<Vec<Vec<u8>>, JobError> {
    let root = Root {
        point: manifest.point,
        job: context.lease.job(),
        vm_hash: Root::vm_hash(vm),
        vm_guid: vm.guid,
        incarnation: VmIncarnation(message.incarnation),
        manifest: manifest_id,
        taken_unix_ms: manifest.taken_unix_ms,
        lock_until_unix_ms: 0,
        lease_epoch: context.lease.epoch(),
    };
    let record = root.seal(&context.sealer)?;
    let key = manifest.point.to_bytes().to_vec();
    let receipts =
        context.store.put_named(Space::Root, key, context.lease.epoch().0, record).await?;
    Ok(receipts.into_iter().map(|r| r.to_vec()).collect())
}
