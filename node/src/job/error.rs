//! Errors that end an attempt.

use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use outrider_disk::DiskError;
use outrider_hypervisor::lease::LeaseLost;
use outrider_hypervisor::{HypervisorError, Remnants, RetryHint};
use outrider_process::runtime::tasks::panic_text;
use outrider_proto::error_code::{self, ErrorClass, ErrorCode};
use outrider_proto::ids::VmGuid;
use outrider_proto::manifest::ManifestError;
use outrider_proto::model::FieldError;
use outrider_proto::risk::UnacceptedRisk;
use outrider_proto::seal::SealError;
use outrider_repository::{BackendError, StreamReadError};

use crate::backup::consistency::ConsistencyError;
use crate::backup::precheck::Obstacle;
use crate::coordinator_client::CoordinatorError;
use crate::pipeline::journal::JournalError;
use crate::pipeline::{PipelineError, PoolError};
use crate::restore::RestoreError;
use crate::stream::StreamError;

/// Why an attempt failed.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The error of an earlier attempt, or one that is retried although its kind is not.
    #[error("{message}")]
    Restated {
        /// The code of the original error.
        code: ErrorCode,
        /// Its message.
        message: String,
        /// Whether another attempt follows.
        retry: bool,
    },
    /// The lease has ended.
    #[error(transparent)]
    Lease(#[from] LeaseLost),
    /// A call to the hypervisor failed.
    #[error(transparent)]
    Hypervisor(#[from] HypervisorError),
    /// Reading a disk or sending its chunks failed.
    #[error(transparent)]
    Pipeline(#[from] PipelineError),
    /// Storage did not answer, or lacks a record.
    #[error(transparent)]
    Store(#[from] BackendError),
    /// A call to the coordinator failed.
    #[error(transparent)]
    Coordinator(#[from] CoordinatorError),
    /// A disk cannot be read or written.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The journal cannot be read or written.
    #[error(transparent)]
    Journal(#[from] JournalError),
    /// A manifest is invalid.
    #[error(transparent)]
    Manifest(#[from] ManifestError),
    /// A record cannot be encrypted or decrypted.
    #[error(transparent)]
    Seal(#[from] SealError),
    /// A worker thread failed.
    #[error(transparent)]
    Pool(#[from] PoolError),
    /// A message of the coordinator is invalid.
    #[error("the coordinator's lease is malformed: {0}")]
    Message(#[from] FieldError),
    /// The requested consistency cannot be reached.
    #[error(transparent)]
    Consistency(#[from] ConsistencyError),
    /// A precheck refused the job before it changed anything.
    #[error("{}", .0.message)]
    Precheck(Obstacle),
    /// The backup window has closed.
    #[error("the backup window of VM {vm:?} has closed: the backup continues in the next window")]
    WindowClosed {
        /// Name of the VM.
        vm: String,
    },
    /// The checkpoint disappeared while it was read.
    #[error(
        "the checkpoint {name:?} disappeared while it was read; the job starts over from its base"
    )]
    CheckpointGone {
        /// Name of the checkpoint.
        name: String,
    },
    /// The checkpoint is not what it was when the job began to read it.
    #[error(
        "checkpoint {name:?} was removed, moved or written to while it was read, so what was read \
         is discarded; leave the VM's checkpoints and storage alone while it is backed up"
    )]
    CheckpointChanged {
        /// Name of the checkpoint.
        name: String,
    },
    /// It is unknown whether the checkpoint is still what was read.
    #[error(
        "cannot confirm that checkpoint {name:?} is unchanged, so the backup is not committed: \
         {reason}; check the host with `outrider node doctor`"
    )]
    CheckpointUnconfirmed {
        /// Name of the checkpoint.
        name: String,
        /// Why there is no answer.
        reason: String,
    },
    /// A removed checkpoint has left files or filters in a VM's disks.
    #[error(
        "a backup checkpoint of VM {vm:?} is gone, but the VM still runs on what it left ({}); {}",
        remnants.names.join(", "),
        remnants.remedy
    )]
    RemovalIncomplete {
        /// Name of the VM.
        vm: String,
        /// What is left.
        remnants: Remnants,
    },
    /// It is unknown whether a removed checkpoint has left anything.
    #[error(
        "cannot confirm that the backup checkpoint has left the disks of VM {vm:?}: {reason}; \
         see `outrider host orphans`"
    )]
    RemovalUnconfirmed {
        /// Name of the VM.
        vm: String,
        /// Why there is no answer.
        reason: String,
    },
    /// The VM disappeared while it was read, and did not come back.
    #[error(
        "VM {vm:?} ended while it was backed up (shut down, killed, or moved away) and is not on this host again; nothing has to be \
         done: the run continues where the VM is started, reusing unchanged data; otherwise the next run backs it up"
    )]
    VmEnded {
        /// Name of the VM.
        vm: String,
    },
    /// The process with the VM's UUID has other images than the coordinators know for the VM.
    #[error(
        "the QEMU process with the UUID of VM {vm:?} has none of its images ({images}), so it may be a clone and is not backed \
         up; the run is retried when the VM is here again"
    )]
    OtherImages {
        /// Name of the VM.
        vm: String,
        /// The VM's images.
        images: String,
    },
    /// The coordinator has assigned the job to another host.
    #[error("the commit was refused as superseded: {reason}")]
    Superseded {
        /// The coordinator's reason.
        reason: String,
    },
    /// The coordinator still lacks receipts after all rounds of sending again.
    #[error(
        "the coordinator still lacks receipts after {rounds} rounds of sending again: {reason}"
    )]
    ReceiptsMissing {
        /// Number of rounds.
        rounds: u32,
        /// The coordinator's last reason.
        reason: String,
    },
    /// A file cannot be read or written.
    #[error("cannot {doing} {path}: {source}")]
    File {
        /// The failed action, as a verb.
        doing: &'static str,
        /// The file.
        path: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// Several reference points are of unknown origin, and one of them may be Outrider's.
    #[error(
        "VM {vm} has unexplained reference points, and one of them may be Outrider's: {}; none is touched, since another \
         product's base would be lost. The next backup of that product removes its own; then Outrider removes the one that remains",
        points.join(", ")
    )]
    UnexplainedReferencePoints {
        /// Id of the VM.
        vm: VmGuid,
        /// Ids of these reference points.
        points: Vec<String>,
    },
    /// A command of the group failed, and the group's policy is to fail the run then.
    #[error("the command {name:?} {when} the backup failed: {how}{}", output_suffix(.output))]
    Hook {
        /// Name of the command.
        name: String,
        /// "before" or "after".
        when: &'static str,
        /// How it ended.
        how: String,
        /// The last line of its output.
        output: String,
    },
    /// A stream is incomplete or invalid.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// Disks cannot be written from a recovery point.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The VM that a restore replaces is on another host now.
    #[error(
        "the VM that is to be replaced has moved to host {host}; if the restore does not continue \
         there, repeat it"
    )]
    VmMoved {
        /// The VM's new host.
        host: String,
    },
    /// The target of a restore is already in use.
    #[error("{0}")]
    TargetTaken(String),
    /// The host cannot run the VM that is to be restored.
    #[error("{0}")]
    HostUnsuitable(String),
    /// The job would do harm that its request has not accepted.
    #[error(transparent)]
    Risk(#[from] UnacceptedRisk),
    /// A restore does not fit on its volume, or has stopped at the volume's reserve.
    #[error("{0}")]
    LowSpace(String),
    /// The restored VM exists, but no sign of a successful boot was seen.
    #[error("{0}")]
    NotBooted(String),
    /// The restored VM exists, with zeros in the place of lost data.
    #[error("{0}")]
    ZeroFilled(String),
    /// Files could not be restored into a VM or onto the host.
    #[error("{0}")]
    Files(String),
    /// The recovery point lacks data that a restore needs.
    #[error("{0}")]
    Unrestorable(String),
    /// The attempt panicked with this text.
    #[error(
        "the job panicked ({0}): this is a defect of Outrider, please report it with the agent's log"
    )]
    Panicked(String),
}

/// Whether a file of a disk is not where it was.
pub(crate) fn is_missing(error: &DiskError) -> bool {
    match error {
        DiskError::Io { source, .. } => source.kind() == std::io::ErrorKind::NotFound,
        DiskError::ParentMissing { .. } => true,
        _ => false,
    }
}

/// Ends a message with what a command printed, on the same line. A support bundle recognizes these
/// words, and removes what follows.
pub(crate) fn output_suffix(output: &str) -> String {
    let output = Vec::from_iter(output.trim().lines()).join(" ");
    if output.is_empty() { String::new() } else { format!("; its output: {output}") }
}

impl JobError {
    /// Whether another host now works on the job. This attempt then reports nothing and cleans up
    /// nothing.
    #[must_use]
    pub fn is_superseded(&self) -> bool {
        match self {
            Self::Lease(_) | Self::Superseded { .. } => true,
            Self::Hypervisor(e) => matches!(e, HypervisorError::Lease(_)),
            Self::Coordinator(e) => matches!(e, CoordinatorError::Superseded { .. }),
            Self::Store(e) => matches!(e, BackendError::Fenced { .. }),
            Self::Journal(JournalError::Store(e)) => matches!(e, BackendError::Fenced { .. }),
            Self::Pipeline(e) => match e {
                PipelineError::Lease(_) => true,
                PipelineError::Store(e) | PipelineError::Journal(JournalError::Store(e)) => {
                    matches!(e, BackendError::Fenced { .. })
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// The stable error code.
    #[must_use]
    pub fn code(&self) -> ErrorCode {
        let of_store = |e: &BackendError| match e {
            BackendError::Unavailable { .. } | BackendError::Unsure { .. } => {
                error_code::STORAGE_UNREACHABLE
            }
            BackendError::Full { .. } => error_code::STORAGE_FULL,
            BackendError::Fenced { .. } => error_code::SUPERSEDED,
            BackendError::Missing { .. } | BackendError::MissingInCopy { .. } => {
                error_code::CHUNK_LOST
            }
            BackendError::Refused { .. } => error_code::DENIED,
        };
        let of_disk = |e: &DiskError| match e {
            DiskError::ParentMissing { .. } | DiskError::ParentMismatch { .. } => {
                error_code::PARENT_MISSING
            }
            DiskError::Io { source, .. } if source.kind() == std::io::ErrorKind::TimedOut => {
                error_code::HOST_UNUSABLE
            }
            DiskError::Io { source, .. } if source.kind() == std::io::ErrorKind::ResourceBusy => {
                error_code::VM_BUSY
            }
            _ => error_code::DISK_BROKEN,
        };
        match self {
            Self::Lease(_) | Self::Superseded { .. } => error_code::SUPERSEDED,
            Self::Hypervisor(_) | Self::CheckpointUnconfirmed { .. } => {
                error_code::CHECKPOINT_FAILED
            }
            Self::Pipeline(PipelineError::Store(e)) | Self::Store(e) => of_store(e),
            Self::Pipeline(PipelineError::Journal(JournalError::Store(e)))
            | Self::Journal(JournalError::Store(e)) => of_store(e),
            Self::Pipeline(PipelineError::Source(e)) | Self::Disk(e) => of_disk(e),
            Self::Pipeline(PipelineError::Lease(_)) => error_code::SUPERSEDED,
            Self::Pipeline(PipelineError::KeepsLosing { .. }) => error_code::STORAGE_UNREACHABLE,
            Self::Pipeline(PipelineError::Page(_)) | Self::Manifest(_) | Self::Unrestorable(_) => {
                error_code::CHUNK_LOST
            }
            Self::Coordinator(CoordinatorError::Superseded { .. }) => error_code::SUPERSEDED,
            Self::Coordinator(_) => error_code::NO_LEADER,
            Self::Precheck(obstacle) => obstacle.code,
            Self::Restated { code, .. } => *code,
            Self::Consistency(_) => error_code::CONSISTENCY_UNREACHABLE,
            Self::CheckpointGone { .. }
            | Self::CheckpointChanged { .. }
            | Self::VmEnded { .. }
            | Self::OtherImages { .. } => error_code::CHECKPOINT_GONE,
            Self::WindowClosed { .. } => error_code::BACKUP_WINDOW_CLOSED,
            Self::ReceiptsMissing { .. } => error_code::RECEIPTS_MISSING,
            Self::Hook { .. } => error_code::HOOK_FAILED,
            Self::Stream(_) => error_code::STREAM_FAILED,
            Self::Restore(
                RestoreError::Store(e)
                | RestoreError::Tree(PipelineError::Store(e))
                | RestoreError::Stream(StreamReadError::Backend(e)),
            ) => of_store(e),
            Self::Restore(RestoreError::Disk(DiskError::Io { source, .. }))
            | Self::File { source, .. }
                if is_full(source) =>
            {
                error_code::LOW_SPACE
            }
            Self::Restore(RestoreError::Disk(_)) | Self::File { .. } => error_code::FILE_FAILED,
            Self::Restore(_) => error_code::CHUNK_LOST,
            Self::UnexplainedReferencePoints { .. }
            | Self::RemovalIncomplete { .. }
            | Self::RemovalUnconfirmed { .. } => error_code::HOST_UNCLEAN,
            Self::VmMoved { .. } => error_code::VM_BUSY,
            Self::LowSpace(_) => error_code::LOW_SPACE,
            Self::TargetTaken(_) => error_code::VM_EXISTS,
            Self::HostUnsuitable(_) => error_code::HOST_UNFIT,
            Self::Risk(_) => error_code::RISK_NOT_ACCEPTED,
            Self::Files(_) => error_code::FILES_NOT_RESTORED,
            Self::ZeroFilled(_) => error_code::ZERO_FILLED,
            Self::NotBooted(_) => error_code::NOT_BOOTED,
            Self::Pipeline(_)
            | Self::Journal(_)
            | Self::Seal(_)
            | Self::Pool(_)
            | Self::Panicked(_)
            | Self::Message(_) => error_code::INTERNAL,
        }
    }

    /// Whether another attempt may succeed without an operator's action.
    #[must_use]
    pub fn retry(&self) -> bool {
        match self {
            Self::Precheck(obstacle) => obstacle.temporary,
            Self::Restated { retry, .. } => *retry,
            Self::Panicked(_) | Self::Stream(StreamError::Command(_)) => true,
            Self::Hypervisor(
                HypervisorError::NoSuchVm { .. } | HypervisorError::CheckpointGone { .. },
            ) => true,
            Self::Hypervisor(e) => e.retry() != RetryHint::Never,
            // Another program merged a checkpoint below the one that is read, and its files got other names.
            Self::Pipeline(PipelineError::Source(e)) | Self::Disk(e) if is_missing(e) => true,
            Self::Consistency(_) | Self::File { .. } => false,
            // The job ends, and cleanup jobs look again.
            Self::RemovalIncomplete { .. } | Self::RemovalUnconfirmed { .. } => false,
            Self::Coordinator(e) => matches!(e, CoordinatorError::Unavailable { .. }),
            _ => self.code().class == ErrorClass::Retry,
        }
    }

    /// The same code and message, with another answer of [`Self::retry`].
    pub(crate) fn restated(&self, retry: bool) -> Self {
        Self::Restated { code: self.code(), message: self.to_string(), retry }
    }

    /// Turns a panic of `work` into an error, so that it counts as a failed attempt.
    pub(crate) async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Self> {
        let result = AssertUnwindSafe(work).catch_unwind().await;
        result.map_err(|panic| Self::Panicked(panic_text(&*panic).to_owned()))
    }

    /// An I/O failure.
    pub(crate) fn file(
        doing: &'static str,
        path: &std::path::Path,
    ) -> impl FnOnce(std::io::Error) -> Self + use<> {
        let path = path.display().to_string();
        move |source| Self::File { doing, path, source }
    }
}

fn is_full(error: &std::io::Error) -> bool {
    matches!(error.kind(), std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded)
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;

    use super::*;

    #[test]
    fn a_restore_that_cannot_reach_a_page_or_a_stream_has_lost_nothing() {
        let outage = || BackendError::Unavailable { reason: "s1 is down".to_owned() };
        let of_page = RestoreError::Tree(PipelineError::Store(outage()));
        let of_stream = RestoreError::Stream(StreamReadError::Backend(outage()));
        for error in [of_page, of_stream].map(JobError::Restore) {
            assert_eq!((error.code(), error.retry()), (error_code::STORAGE_UNREACHABLE, true));
        }
    }

    #[test]
    fn only_a_full_volume_is_reported_as_too_little_space() {
        let code = |kind: ErrorKind| JobError::file("write", "web".as_ref())(kind.into()).code();
        assert_eq!(code(ErrorKind::StorageFull), error_code::LOW_SPACE);
        assert_eq!(code(ErrorKind::PermissionDenied), error_code::FILE_FAILED);
    }
}
