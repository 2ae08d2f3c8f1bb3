//! The sections of the agent's configuration file that backends read.

mod qemu;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use outrider_process::config::{ByteSize, rate, size, time};
use serde::Deserialize;

pub use qemu::QemuConfig;

/// The section `[hyperv]`.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct HyperVConfig {
    /// Whether a backup has Hyper-V export the VM's definition, instead of copying the files of its
    /// checkpoint.
    pub export_definition: bool,
}

/// The section `[machine]`.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MachineConfig {
    /// Mount points and block devices. `None`: all that are mounted.
    pub volumes: Option<Vec<PathBuf>>,
    /// Mount points, devices and volume groups whose data needs no backup.
    pub exclude: Vec<PathBuf>,
    /// Folders in which a restore may replace files.
    pub restore_in_place: Vec<PathBuf>,
    /// Encrypted volumes whose ciphertext is stored too. `None`: those on the disks of `/`.
    pub ciphertext: Option<Vec<PathBuf>>,
    /// The mount points of each shared disk of a guest cluster, by its name.
    pub shared: BTreeMap<String, Vec<PathBuf>>,
    /// Size of an LVM snapshot, in percent of its volume.
    pub snapshot_percent: u8,
    /// Time after which a frozen volume is thawed. The kernel cannot end a freeze that is still in progress.
    #[serde(with = "time")]
    pub freeze_timeout: Duration,
    /// Whether applications on Windows prepare for a shadow copy.
    pub vss_writers: bool,
}

impl MachineConfig {
    /// Whether no volume is to be backed up.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.volumes.as_ref().is_some_and(Vec::is_empty) && self.shared.is_empty()
    }
}

impl Default for MachineConfig {
    fn default() -> Self {
        Self {
            volumes: None,
            exclude: Vec::new(),
            restore_in_place: Vec::new(),
            ciphertext: None,
            shared: BTreeMap::new(),
            snapshot_percent: 10,
            vss_writers: true,
            freeze_timeout: Duration::from_secs(30),
        }
    }
}

/// `[jobs]`: timeouts and intervals of jobs.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct JobTimes {
    /// Longest time between two barriers.
    #[serde(with = "time")]
    pub barrier_interval: Duration,
    /// Encrypted bytes between two barriers.
    pub barrier_bytes: ByteCount,
    /// First pause before a call to a busy hypervisor is retried; doubles up to `busy_ceiling`.
    #[serde(with = "time")]
    pub busy_first: Duration,
    /// Longest pause before a call to a busy hypervisor is retried.
    #[serde(with = "time")]
    pub busy_ceiling: Duration,
    /// How long a job retries calls to a busy hypervisor.
    #[serde(with = "time", rename = "busy_timeout")]
    pub busy_patience: Duration,
    /// How long a job waits for a volume that is in redirected mode, when that is not its usual
    /// mode, before it continues.
    #[serde(with = "time", rename = "redirected_timeout")]
    pub redirected_patience: Duration,
    /// How often the agent takes a full inventory, in case the hypervisor lost events silently.
    #[serde(with = "time")]
    pub inventory_interval: Duration,
    /// How long a job waits for a volume whose I/O is paused, or for a disk that another process
    /// holds open.
    #[serde(with = "time", rename = "volume_timeout")]
    pub volume_patience: Duration,
    /// Timeout of one WMI job.
    #[serde(with = "time")]
    pub hypervisor_job: Duration,
    /// How long a job waits for a merge before it reports that the host is not clean.
    #[serde(with = "time")]
    pub merge_wait: Duration,
    /// How long a job waits for a VM that is not on this host. If the VM moved, the lease ends
    /// soon.
    #[serde(with = "time")]
    pub vm_wait: Duration,
    /// How long a job looks for a coordinator before it gives up (its lease usually ends first).
    #[serde(with = "time")]
    pub coordinator_wait: Duration,
    /// How long a job retries calls to storage that is full or does not answer.
    #[serde(with = "time", rename = "storage_timeout")]
    pub storage_patience: Duration,
}

impl Default for JobTimes {
    fn default() -> Self {
        Self {
            barrier_interval: Duration::from_secs(5),
            barrier_bytes: ByteCount(256 << 20),
            busy_first: Duration::from_millis(250),
            busy_ceiling: Duration::from_secs(60),
            busy_patience: Duration::from_secs(600),
            redirected_patience: Duration::from_secs(300),
            inventory_interval: Duration::from_secs(300),
            volume_patience: Duration::from_secs(300),
            hypervisor_job: Duration::from_secs(1800),
            merge_wait: Duration::from_secs(600),
            vm_wait: Duration::from_secs(60),
            coordinator_wait: Duration::from_secs(120),
            storage_patience: Duration::from_secs(600),
        }
    }
}

/// A number of bytes: a plain number, or text such as "4 MiB".
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteCount(pub u64);

impl ByteCount {
    /// Reads bytes a second, for `#[serde(deserialize_with)]`.
    ///
    /// # Errors
    /// The value is not a rate.
    pub fn rate<'de, D: serde::Deserializer<'de>, T: From<Self>>(value: D) -> Result<T, D::Error> {
        Ok(Self(rate(value)?.as_u64()).into())
    }

    /// The number as a length in memory, capped at `usize::MAX`.
    #[must_use]
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }
}

impl<'de> Deserialize<'de> for ByteCount {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        size(deserializer).map(|size: ByteSize| Self(size.as_u64()))
    }
}
