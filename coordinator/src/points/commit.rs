//! Commits recovery points: verifies the receipts, then proposes the point. While a job runs, its
//! receipts are folded, so that a commit stays small however long the job was, and no leader has to
//! keep any of its data.

use std::sync::Arc;

use outrider_control::receipts::{
    CommitEvidence, JobClaims, MissingReceipts, WindowClaim, fold as fold_claims, verify,
};
use outrider_control::wire;
use outrider_postgres::LogEntry;
use outrider_process::runtime::blocking;
use outrider_proto::ids::{JobId, LeaseEpoch, PgId, PlacementEpoch, PointId, Window};
use outrider_proto::model::{FieldError, parse, parse_optional};
use outrider_proto::rpc;
use outrider_raft::ProposeError;
use outrider_state::inventory::guardians::GuardianReport;
use outrider_state::inventory::guests::BlockDevice;
use outrider_state::points::CommitProposal;
use outrider_state::points::comparisons::{Comparison, Mismatch};
use outrider_state::{Change, Outcome, Refusal, State};
use tokio::sync::Semaphore;

use super::file_changes::assess;
use crate::leader::Leader;
use crate::metrics::OutcomeLabel;

/// Maximum number of requests whose signatures are checked at the same time. A check takes about 50
/// microseconds, and a request of an agent that does not fold may have 300,000.
static VERIFY_PERMITS: Semaphore = Semaphore::const_new(4);

/// Why a commit was not processed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommitError {
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("field {field} is missing or uneven")]
    Missing { field: &'static str },
    #[error("the fabric's keys are not open at this member yet")]
    NoKeys,
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("{0}")]
    Refused(Refusal),
    #[error(transparent)]
    Lacking(#[from] MissingReceipts),
    #[error("the state answered {0:?}")]
    Unexpected(Outcome),
}

/// Processes a commit. Always idempotent by job id.
///
/// # Errors
/// [`CommitError`]. The agent retries.
pub(crate) async fn commit(
    leader: &Leader,
    job: JobId,
    epoch: LeaseEpoch,
    request: rpc::CommitRequest,
) -> Result<rpc::CommitReply, CommitError> {
    let reply = decide(leader, job, epoch, request).await?;
    let outcome = match reply.outcome() {
        rpc::CommitOutcome::Committed => "committed",
        rpc::CommitOutcome::Superseded => "superseded",
        rpc::CommitOutcome::ReceiptsLacking => "receipts lacking",
        rpc::CommitOutcome::ComparingFiles => return Ok(reply),
        rpc::CommitOutcome::Unspecified => "unspecified",
    };
    leader.metrics.commits.get_or_create(&OutcomeLabel { outcome }).inc();
    tracing::info!(job_id = %job, lease_epoch = epoch.0, outcome, reason = reply.reason, "commit");
    Ok(reply)
}

async fn decide(
    leader: &Leader,
    job: JobId,
    epoch: LeaseEpoch,
    request: rpc::CommitRequest,
) -> Result<rpc::CommitReply, CommitError> {
    let replica = leader.member().replica();
    // A job that was committed or superseded stays so, so an early answer from this member's state
    // is final.
    if let Some(reply) = replica.read(|state| settled(state, job, epoch)) {
        return Ok(reply);
    }
    let mut proposal = proposal(job, epoch, &request)?;
    let change = replica.read(|state| assess(leader, state, &proposal));
    let is_unusual =
        change.as_ref().is_some_and(|c| c.passed_limit_bytes.is_some() || c.compare_with.is_some());
    proposal.change = change;
    let evidence = Arc::new(CommitEvidence {
        claims: claims(leader, job, &request.windows)?,
        point: proposal.point,
        manifest: proposal.manifest,
        roots: request.root_receipts.iter().map(|r| r.to_vec()).collect(),
    });
    drop(request);
    let layout = replica.read(|state| state.storage.layout());
    let (epoch_judged, shared) = (layout.epoch, Arc::clone(&evidence));
    match judge(move || verify(&shared, &layout)).await {
        Ok(witnesses) => {
            proposal.layout = epoch_judged;
            proposal.witnesses = witnesses.into_iter().collect();
        }
        Err(lacking) => return Ok(receipts_lacking(&lacking)),
    }
    match leader.propose(Change::Commit(Box::new(proposal))).await? {
        Outcome::Committed(point) => {
            if is_unusual {
                // The hold must survive the loss of the coordinators.
                leader.request_state_backup();
            }
            Ok(committed(point))
        }
        Outcome::Superseded(why) => Ok(superseded(why)),
        // A storage node restarted or the layout changed between the check and the log entry. Check
        // again.
        Outcome::ReceiptsVoid => {
            let layout = replica.read(|state| state.storage.layout());
            let judged = judge(move || verify(&evidence, &layout)).await;
            Ok(receipts_lacking(&judged.err().unwrap_or(MissingReceipts::Pgs(Vec::new()))))
        }
        Outcome::Refused(refusal) => Err(CommitError::Refused(refusal)),
        other => Err(CommitError::Unexpected(other)),
    }
}

/// Folds windows of a running job into one claim, which replaces them in the commit.
///
/// # Errors
/// [`CommitError`]. The agent keeps the claims, and retries later with more of them.
pub(crate) async fn fold(
    leader: &Leader,
    job: JobId,
    windows: &[rpc::WindowClaim],
) -> Result<rpc::WindowClaim, CommitError> {
    let keys = Arc::clone(leader.keys().ok_or(CommitError::NoKeys)?);
    let claims = claims(leader, job, windows)?;
    let session = claims.windows.first().ok_or(CommitError::Missing { field: "windows" })?.session;
    let layout = leader.member().replica().read(|state| state.storage.layout());
    let folded = judge(move || {
        fold_claims(&claims, &layout).map(|(pgs, receipt)| (pgs, keys.sign_folded(&receipt)))
    });
    let (pgs, receipt) = folded.await?;
    tracing::debug!(job_id = %job, windows = windows.len(), bytes = receipt.len(), "claims folded");
    Ok(rpc::WindowClaim {
        session: session.to_string(),
        window: 0,
        pg: pgs.iter().map(|(pg, ..)| u32::from(pg.0)).collect(),
        puts: pgs.iter().map(|(_, puts, _)| *puts).collect(),
        haves: pgs.iter().map(|(.., haves)| *haves).collect(),
        receipt: vec![receipt],
    })
}

/// Checks signatures outside of the runtime's threads.
pub(crate) async fn judge<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let _turn = VERIFY_PERMITS.acquire().await.expect("this semaphore is never closed");
    blocking::run(work).await
}

fn settled(state: &State, job: JobId, epoch: LeaseEpoch) -> Option<rpc::CommitReply> {
    if let Some(point) = state.jobs.committed(job) {
        return Some(committed(point));
    }
    let job = state.jobs.get(job)?;
    // This member may not know the lease yet. The proposal then decides.
    let known = epoch <= job.lease_epoch;
    (known && job.current(epoch).is_none()).then(|| superseded(job.superseded(epoch)))
}

pub(crate) fn claims(
    leader: &Leader,
    job: JobId,
    windows: &[rpc::WindowClaim],
) -> Result<JobClaims, CommitError> {
    let ticket_key = |state: &State| state.keys.as_ref().map(|keys| keys.ticket_public.clone());
    Ok(JobClaims {
        fabric: leader.settings().fabric,
        job,
        ticket_key: leader.member().replica().read(ticket_key).unwrap_or_default(),
        windows: windows.iter().map(claim).collect::<Result<_, _>>()?,
    })
}

fn claim(window: &rpc::WindowClaim) -> Result<WindowClaim, CommitError> {
    let count = window.pg.len();
    if window.puts.len() != count || window.haves.len() != count {
        return Err(CommitError::Missing { field: "windows.puts or windows.haves" });
    }
    let mut pgs = Vec::with_capacity(count);
    for ((pg, puts), haves) in window.pg.iter().zip(&window.puts).zip(&window.haves) {
        let pg = u16::try_from(*pg).map_err(|_| CommitError::Missing { field: "windows.pg" })?;
        pgs.push((PgId(pg), *puts, *haves));
    }
    Ok(WindowClaim {
        session: parse("WindowClaim", "session", &window.session)?,
        window: Window(window.window),
        pgs,
        receipts: window.receipt.iter().map(|r| r.to_vec()).collect(),
    })
}

fn proposal(
    job: JobId,
    epoch: LeaseEpoch,
    r: &rpc::CommitRequest,
) -> Result<CommitProposal, CommitError> {
    let consistency =
        wire::to_consistency(r.achieved()).ok_or(CommitError::Missing { field: "achieved" })?;
    Ok(CommitProposal {
        log: LogEntry::from_json(&r.log).map(Arc::new),
        job,
        epoch,
        placement: PlacementEpoch(r.placement_epoch),
        point: parse::<PointId>("CommitRequest", "point_id", &r.point_id)?,
        manifest: parse("CommitRequest", "manifest_id", &r.manifest_id)?,
        taken_ms: r.taken_unix_ms,
        consistency,
        kind: wire::to_backup_kind(r.kind()),
        stats: wire::to_stats(r.stats),
        reasons: r.reasons.clone(),
        omitted: r.omitted.iter().map(Into::into).collect(),
        content: r.disks_only.clone().into(),
        excluded_disks: r.excluded_disks.iter().cloned().map(wire::to_disk).collect(),
        guardians: r.guardians.as_ref().map(|report| GuardianReport {
            has_tpm: report.has_tpm,
            guardians: report.guardians.iter().cloned().collect(),
            keys_kept: report.keys_kept,
        }),
        checkpoint: r.checkpoint_id.clone(),
        tracking_unproven: r.tracking_unproven,
        disks: r.disks.iter().cloned().map(wire::to_disk).collect(),
        parent: parse_optional("CommitRequest", "parent_point_id", &r.parent_point_id)?,
        layout: outrider_proto::ids::LayoutEpoch(0),
        witnesses: Vec::new(),
        change: None,
        devices: r
            .devices
            .iter()
            .cloned()
            .map(|rpc::BlockDevice { name, size_bytes, is_backed_up, id }| BlockDevice {
                id,
                name,
                size_bytes,
                is_backed_up,
            })
            .collect(),
        comparison: r.comparison.as_ref().map(|found| Comparison {
            in_full_ms: found.in_full_unix_ms,
            mismatch: found.mismatch.as_ref().map(|m| Mismatch {
                slot: m.slot.clone(),
                offset: m.offset,
                matched_ms: m.matched_unix_ms,
            }),
        }),
    })
}

pub(crate) fn committed(point: PointId) -> rpc::CommitReply {
    rpc::CommitReply {
        outcome: rpc::CommitOutcome::Committed.into(),
        point_id: point.to_string(),
        ..rpc::CommitReply::default()
    }
}

pub(crate) fn superseded(reason: String) -> rpc::CommitReply {
    rpc::CommitReply {
        outcome: rpc::CommitOutcome::Superseded.into(),
        reason,
        ..rpc::CommitReply::default()
    }
}

pub(crate) fn receipts_lacking(lacking: &MissingReceipts) -> rpc::CommitReply {
    let pgs: &[PgId] = match lacking {
        MissingReceipts::Pgs(pgs) => pgs,
        MissingReceipts::NoLayout | MissingReceipts::Root { .. } => &[],
    };
    rpc::CommitReply {
        outcome: rpc::CommitOutcome::ReceiptsLacking.into(),
        lacking_pgs: pgs.iter().map(|pg| u32::from(pg.0)).collect(),
        reason: lacking.to_string(),
        ..rpc::CommitReply::default()
    }
}
