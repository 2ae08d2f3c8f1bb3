//! What a host knows of a standby: enough to start it without coordinators and storage.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use outrider_hypervisor::lease::Lease;
use outrider_proto::ids::{JobId, PointId, VmGuid};
use outrider_proto::manifest::{DiskManifest, Machine};
use outrider_proto::rpc::{StandbyPhase, StandbyReport};
use serde::{Deserialize, Serialize};

use crate::job::record_lock::RecordLock;
use crate::job::{JobError, record_file};
use crate::restore::DISKS_FOLDER;
pub(super) use crate::restore::files::Stamp;
use crate::restore::in_place::StagedWrite;

const CLAIM_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The names of the fields are the format of the file.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    /// Key of the original.
    pub(super) vm: String,
    pub(super) name: String,
    pub(super) id: JobId,
    pub(super) revision: u64,
    pub(super) folder: PathBuf,
    pub(super) switches: Vec<SwitchMapping>,
    pub(super) phase: Phase,
    pub(super) contents: Option<Contents>,
    /// The registered VM. Without it, a crash may still have left one.
    pub(super) guid: Option<VmGuid>,
    /// Fingerprint of that VM's hardware, as it was registered.
    pub(super) hardware: Option<String>,
    /// Of the disk files, when Outrider last wrote them.
    pub(super) stamps: Vec<Stamp>,
    /// Why its disks may hold data that no recovery point has. Only a comparison clears it.
    pub(super) change: Option<String>,
    /// Why its disks may mix two recovery points. It cannot start until an update has compared them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) mixture: Option<String>,
    /// Why it could not be checked or registered the last time.
    pub(super) failure: Option<String>,
    /// Files and folders below `folder` that are to be removed.
    pub(super) garbage: Vec<PathBuf>,
    /// Why its plan failed the last time.
    pub(super) obstacle: Option<String>,
    /// Its place in the start order of its policy.
    pub(super) order: Option<usize>,
    /// Whether its original is gone or was off.
    #[serde(default)]
    pub(super) is_dormant: bool,
    /// Whether a restore has set its original back behind the point that it holds.
    #[serde(default)]
    pub(super) is_discarded: bool,
    /// Since when the VM of its test runs on for the others of its group.
    pub(super) test_passed: Option<SystemTime>,
    /// The VM of its last failover that has ended.
    pub(super) last_active: Option<VmGuid>,
    /// The mappings with which its last failover began.
    #[serde(default)]
    pub(super) active_switches: Vec<SwitchMapping>,
    /// The autostart of the VM of its last failover, until the next update. The original gets it
    /// back even if both sides have moved to other hosts.
    pub(super) start_action: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    Idle,
    /// The redo logs are durable, and the disks hold any part of them. No VM is registered.
    Applying,
    /// A registered VM runs on overlays.
    Testing,
    /// A registered VM has taken over.
    Activating,
    FailedOver,
}

/// The recovery point that a standby holds.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Contents {
    pub(super) point: PointId,
    pub(super) taken_ms: u64,
    pub(super) chunk_size: u32,
    pub(super) machine: Machine,
    /// The VM's startup memory, which is not stored with `machine`; 0 if unknown.
    #[serde(default)]
    pub(super) memory_bytes: u64,
    /// Holds the configuration files and the redo logs. Hypervisors delete the copies that they are given.
    pub(super) subfolder: PathBuf,
    pub(super) config: Vec<String>,
    pub(super) disks: Vec<StandbyDisk>,
    /// How its hardware is adapted to this host.
    #[serde(default)]
    pub(super) adjustments: Vec<String>,
    /// Whether it is a backup of the standby itself, and so names this host's networks.
    #[serde(default)]
    pub(super) is_mapped: bool,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct StandbyDisk {
    pub(super) manifest: DiskManifest,
    pub(super) file_name: String,
    /// What a committed update has yet to write into it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) write: Option<StagedWrite>,
    /// The same in records up to 0.6.0: a log below the standby's folder, and its length in bytes.
    #[serde(default, rename = "redo", skip_serializing_if = "Option::is_none")]
    pub(super) unchecked_log: Option<(PathBuf, u64)>,
    /// During an update: by how much the file is too small for that log.
    #[serde(skip)]
    pub(super) growth_bytes: u64,
    /// It was detached or put below a snapshot in a failover. So it lacks the last writes, and has
    /// a state that no point has: it is neither started, written nor removed.
    #[serde(default)]
    pub(super) is_released: bool,
    #[serde(default)]
    pub(super) is_encrypted: bool,
    /// Whether its key is a substitute for the one that the VM's definition names.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_substitute_key: bool,
}

impl StandbyDisk {
    /// Below the standby's folder.
    pub(super) fn file(&self) -> PathBuf {
        Path::new(DISKS_FOLDER).join(&self.file_name)
    }

    /// Counts only while the standby's phase is `Applying`.
    pub(super) fn pending_write(&self, folder: &Path) -> Option<StagedWrite> {
        let unchecked_write = self.unchecked_log.as_ref().map(|(log, log_bytes)| StagedWrite {
            log: folder.join(log),
            log_bytes: *log_bytes,
            ..StagedWrite::default()
        });
        self.write.clone().or(unchecked_write)
    }
}

impl Record {
    pub(super) fn disks(&self) -> &[StandbyDisk] {
        self.contents.as_ref().map_or(&[], |it| &it.disks)
    }

    /// Those that may be written and removed.
    pub(super) fn own_disks(&self) -> impl Iterator<Item = &StandbyDisk> {
        self.disks().iter().filter(|it| !it.is_released)
    }

    pub(super) fn forget_writes(&mut self) {
        for disk in self.contents.iter_mut().flat_map(|contents| &mut contents.disks) {
            disk.write = None;
            disk.unchecked_log = None;
        }
    }

    pub(super) fn disk_paths(&self) -> Vec<PathBuf> {
        self.disks().iter().map(|disk| self.folder.join(disk.file())).collect()
    }

    pub(super) fn report(&self) -> StandbyReport {
        let (phase, detail) = match self {
            Self { phase: Phase::FailedOver, .. } => (StandbyPhase::FailedOver, None),
            Self { change: Some(why), .. } => (StandbyPhase::Changed, Some(why)),
            Self { failure: Some(why), .. } | Self { obstacle: Some(why), .. } => {
                (StandbyPhase::Broken, Some(why))
            }
            Self { contents: None, .. } => (StandbyPhase::Empty, None),
            _ => (StandbyPhase::Ready, None),
        };
        StandbyReport {
            vm: self.vm.clone(),
            name: self.name.clone(),
            id: self.id.to_string(),
            revision: self.revision,
            is_dormant: self.is_dormant,
            is_discarded: self.is_discarded,
            folder: self.folder.display().to_string(),
            start_action: self.start_action.map_or(0, u32::from),
            phase: phase.into(),
            detail: detail.cloned().unwrap_or_default(),
            point_id: self.contents.as_ref().map(|it| it.point.to_string()).unwrap_or_default(),
            taken_unix_ms: self.contents.as_ref().map_or(0, |it| it.taken_ms),
            guid: self.guid.map(|it| it.to_string()).unwrap_or_default(),
        }
    }
}

/// A virtual switch of the original, and the one that the standby uses instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SwitchMapping {
    pub(super) from: String,
    pub(super) to: String,
}

/// The mappings for a backup of the standby itself. Its adapters have the switches of `applied`, and
/// have to follow a policy that has changed since.
pub(super) fn remaining_mappings(
    policy: &[SwitchMapping],
    applied: &[SwitchMapping],
) -> Vec<SwitchMapping> {
    let mut mappings = Vec::new();

    for wanted in policy {
        let earlier = applied.iter().find(|earlier| earlier.from == wanted.from);
        match earlier {
            Some(earlier) if earlier.to != wanted.to => {
                mappings.push(SwitchMapping { from: earlier.to.clone(), to: wanted.to.clone() });
            }
            _ if policy.iter().any(|other| other.to == wanted.from) => {}
            _ => mappings.push(wanted.clone()),
        }
    }
    mappings
}

/// The file of a record. While any clone exists, no other task or process works on the standby.
#[derive(Clone)]
pub(super) struct RecordFile {
    pub(super) path: PathBuf,
    lock: RecordLock,
}

impl RecordFile {
    pub(super) fn folder(state_dir: &Path) -> PathBuf {
        state_dir.join(crate::state_dir::STANDBYS)
    }

    pub(super) fn path(state_dir: &Path, vm: &str) -> PathBuf {
        Self::folder(state_dir)
            .join(format!("{:.32}.json", blake3::hash(vm.as_bytes()).to_string()))
    }

    /// Locked while a failover without coordinators waits for this record.
    pub(super) fn claim_path(path: &Path) -> PathBuf {
        path.with_extension("claim.lock")
    }

    /// Returns once such a failover waits.
    pub(super) async fn claimed(&self) {
        loop {
            tokio::time::sleep(CLAIM_POLL_INTERVAL).await;
            if matches!(Self::try_lock(Self::claim_path(&self.path)).await, Ok(None)) {
                return;
            }
        }
    }

    pub(super) async fn try_lock(path: PathBuf) -> Result<Option<Self>, JobError> {
        Ok(RecordLock::try_acquire(&path).await?.map(|lock| Self { path, lock }))
    }

    pub(super) async fn lock(path: PathBuf, lease: &Lease) -> Result<Self, JobError> {
        let lock = RecordLock::acquire(&path, lease).await?;
        Ok(Self { path, lock })
    }

    pub(super) async fn read(&self) -> Result<Option<Record>, JobError> {
        record_file::read(self.path.clone()).await
    }

    /// Runs `work` on another thread, which keeps the lock also if the job is cancelled.
    pub(super) async fn locked<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Result<T, JobError> + Send + 'static,
    ) -> Result<T, JobError> {
        let path = self.path.clone();
        self.lock.hold_during(move || work(&path)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mappings(pairs: &[(&str, &str)]) -> Vec<SwitchMapping> {
        let each =
            pairs.iter().map(|&(from, to)| SwitchMapping { from: from.into(), to: to.into() });
        each.collect()
    }

    #[test]
    fn a_backup_of_the_standby_follows_a_changed_mapping_and_is_not_mapped_twice() {
        let applied = mappings(&[("Production", "DR")]);
        let changed = mappings(&[("Production", "DR2")]);
        assert_eq!(remaining_mappings(&changed, &applied), mappings(&[("DR", "DR2")]));

        let swapped = mappings(&[("A", "B"), ("B", "A")]);
        assert_eq!(remaining_mappings(&swapped, &swapped), []);
    }
}
