//! The parameters of a restore.

use outrider_proto::ids::{ChunkId, JobId, PointId};
use serde::{Deserialize, Serialize};

use super::End;
use super::takeover::Offer;
use crate::state::proofs::TestRestore;

/// Parameters of a restore.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Restore {
    pub(crate) point: PointId,
    pub(crate) manifest: ChunkId,
    pub(crate) host: String,
    pub(crate) name: String,
    pub(crate) folder: String,
    pub(crate) keep_guid: bool,
    pub(crate) overwrite: bool,
    pub(crate) power_on: bool,
    pub(crate) highly_available: bool,
    /// Virtual switches of the point, and the switches of the target host that replace them.
    #[serde(default)]
    pub(crate) switches: Vec<(String, String)>,
    #[serde(default)]
    pub(crate) disconnect: bool,
    #[serde(default)]
    pub(crate) discard_saved_state: bool,
    #[serde(default)]
    pub(crate) with_checkpoints: bool,
    /// The checkpoint of the point to restore. Empty: the point itself.
    #[serde(default)]
    pub(crate) checkpoint: String,
    #[serde(default)]
    pub(crate) keep_replaced: bool,
    /// GUID of the VM that may be replaced although it is another one than that of the point.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) replace: String,
    #[serde(default)]
    pub(crate) boot_check: Option<BootCheck>,
    /// Whether the VM runs from the point while its disks are written.
    #[serde(default)]
    pub(crate) instant: bool,
    /// Set if the restore is a test: its VM is removed after the check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) test: Option<TestRestore>,
    /// The volume on which the host makes a folder. Empty: the host chooses it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) volume: String,
    /// Set if the restore waits for others that were started together with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) turn: Option<Turn>,
    /// Set once the restore is given up: how the job ends when its host has removed what it wrote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) undo: Option<End>,
    /// Set if only files are restored, into `folder`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) files: Option<Files>,
    /// Set once a host has said whether another one may continue the restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) offer: Option<Offer>,
}

/// The place of a restore among those that were started together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Turn {
    /// Id that all of them share: that of the first job.
    pub(crate) run: JobId,
    /// The restore waits until all with lower numbers have ended.
    pub(crate) order: u32,
    /// Pause after that, milliseconds.
    pub(crate) delay_ms: u64,
}

impl Restore {
    /// A copy beside the original, which is neither started nor connected to anything else.
    pub(crate) fn copy(point: PointId, manifest: ChunkId, host: String, name: String) -> Self {
        Self {
            point,
            manifest,
            host,
            name,
            folder: String::new(),
            keep_guid: false,
            overwrite: false,
            power_on: false,
            highly_available: false,
            switches: Vec::new(),
            disconnect: false,
            discard_saved_state: false,
            with_checkpoints: false,
            checkpoint: String::new(),
            keep_replaced: false,
            replace: String::new(),
            boot_check: None,
            instant: false,
            test: None,
            volume: String::new(),
            turn: None,
            undo: None,
            files: None,
            offer: None,
        }
    }
}

/// How to check whether a restored VM boots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BootCheck {
    pub(crate) patience_ms: u64,
    pub(crate) text: String,
    pub(crate) screen: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) port: String,
}

/// Files of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Files {
    pub(crate) paths: Vec<String>,
    pub(crate) disk: u32,
    pub(crate) volume: String,
    /// Whether the folder is in the running VM, and not on the host.
    pub(crate) into_vm: bool,
}

impl Restore {
    /// Which files go where. `None` if a VM is restored.
    pub(crate) fn describe_files(&self) -> Option<String> {
        let files = self.files.as_ref()?;
        let place = match files.into_vm {
            true => format!("in VM {:?}", self.name),
            false => format!("on host {}", self.host),
        };
        Some(format!("{} to {} {place}", files.paths.join(", "), self.folder))
    }
}
