//! The kinds of job, and the rules that depend on the kind.
//!
//! Code that treats kinds differently matches on [`Work`], [`RestoreKind`] or [`JobKind`] without a
//! wildcard, so that the compiler lists every place that a new kind needs.

use outrider_proto::ids::PointId;
use serde::{Deserialize, Serialize};

use super::{Restore, RestoreKind, WayBackJob};
use crate::facts::BackupKind;
use crate::standby::StandbyJob;

/// What a job does, with its parameters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Work {
    /// Creates the recovery point `point`.
    Backup { kind: BackupKind, why: String, point: PointId },
    /// Reads a recovery point onto a host.
    Restore(Box<Restore>),
    /// Carries out the VM's open cleanup tasks.
    Cleanup { why: String },
    /// A step of an operation on the VM's standby.
    Standby(Box<StandbyJob>),
    /// Stores the present state of a VM for the restore that discards it.
    WayBack(WayBackJob),
}

/// The kind of a job, without its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    Backup,
    Cleanup,
    Restore,
    InstantRecovery,
    TestRestore,
    FileRestore,
    DiskRestore,
    Rollback,
    Standby,
    Failover,
    WayBack,
}

impl Work {
    /// The restore, if a guest does it for its VM.
    pub fn relayed(&self) -> Option<&Restore> {
        let Self::Restore(restore) = self else { return None };
        matches!(&restore.kind, RestoreKind::Files(files) if files.relayed).then_some(&**restore)
    }

    pub fn kind(&self) -> JobKind {
        match self {
            Self::Backup { .. } => JobKind::Backup,
            Self::Cleanup { .. } => JobKind::Cleanup,
            Self::WayBack(_) => JobKind::WayBack,
            Self::Standby(job) if job.work.is_urgent => JobKind::Failover,
            Self::Standby(_) => JobKind::Standby,
            Self::Restore(restore) => match restore.kind {
                RestoreKind::Vm => JobKind::Restore,
                RestoreKind::Instant => JobKind::InstantRecovery,
                RestoreKind::Test(_) => JobKind::TestRestore,
                RestoreKind::Files(_) => JobKind::FileRestore,
                RestoreKind::Disk(_) => JobKind::DiskRestore,
                RestoreKind::Rollback(_) => JobKind::Rollback,
            },
        }
    }

    /// `backup`, `restore`, `cleanup`, `standby` or `way back`: the value of `kind` in the API and in
    /// metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Backup { .. } => "backup",
            Self::Restore(_) => "restore",
            Self::Cleanup { .. } => "cleanup",
            Self::Standby(_) => "standby",
            Self::WayBack(_) => "way back",
        }
    }

    /// Whether the job reads its VM into a recovery point.
    pub fn stores_point(&self) -> bool {
        match self {
            Self::Backup { .. } | Self::WayBack(_) => true,
            Self::Restore(_) | Self::Cleanup { .. } | Self::Standby(_) => false,
        }
    }

    /// Whether the job works on the VM itself. Such a job excludes others and moves with the VM.
    pub fn follows_vm(&self) -> bool {
        match self {
            Self::Backup { .. } | Self::Cleanup { .. } | Self::WayBack(_) => true,
            Self::Restore(_) | Self::Standby(_) => false,
        }
    }

    /// Whether the job excludes other jobs on the VM.
    pub fn occupies_vm(&self) -> bool {
        match self {
            Self::Backup { .. } | Self::Cleanup { .. } | Self::WayBack(_) => true,
            Self::Restore(restore) => restore.options.overwrite,
            Self::Standby(_) => false,
        }
    }
}

impl JobKind {
    /// Whether the job waits for a free slot on its host and in the fabric. A VM in instant recovery
    /// does not advance while its job waits, and the job may last for days.
    pub fn is_limited(self) -> bool {
        match self {
            Self::Backup
            | Self::Cleanup
            | Self::Restore
            | Self::TestRestore
            | Self::FileRestore
            | Self::DiskRestore
            | Self::Rollback
            | Self::Standby => true,
            Self::InstantRecovery | Self::Failover | Self::WayBack => false,
        }
    }

    /// Whether the job writes all disks of a VM, so that its duration predicts that of a restore.
    pub fn writes_disks(self) -> bool {
        match self {
            Self::Restore | Self::InstantRecovery | Self::TestRestore => true,
            Self::Backup
            | Self::Cleanup
            | Self::FileRestore
            | Self::DiskRestore
            | Self::Rollback
            | Self::Standby
            | Self::Failover
            | Self::WayBack => false,
        }
    }

    /// Whether the job is a restore whose result an operator waits for.
    pub fn is_recovery(self) -> bool {
        match self {
            Self::Restore
            | Self::InstantRecovery
            | Self::FileRestore
            | Self::DiskRestore
            | Self::Rollback => true,
            Self::Backup
            | Self::Cleanup
            | Self::TestRestore
            | Self::Standby
            | Self::Failover
            | Self::WayBack => false,
        }
    }
}
