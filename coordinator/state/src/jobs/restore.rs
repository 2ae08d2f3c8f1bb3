//! The parameters of a restore.

use outrider_proto::ids::{ChunkId, JobId, PointId};
use serde::{Deserialize, Serialize};

use super::End;
use super::takeover::Offer;
use crate::points::test_restores::TestRestore;

/// Parameters of a restore.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Restore {
    pub point: PointId,
    pub manifest: ChunkId,
    pub host: String,
    pub name: String,
    pub folder: String,
    pub keep_guid: bool,
    pub overwrite: bool,
    pub power_on: bool,
    pub highly_available: bool,
    /// Virtual switches of the point, and the switches of the target host that replace them.
    #[serde(default)]
    pub switches: Vec<(String, String)>,
    #[serde(default)]
    pub disconnect: bool,
    #[serde(default)]
    pub discard_saved_state: bool,
    #[serde(default)]
    pub with_checkpoints: bool,
    /// The checkpoint of the point to restore. Empty: the point itself.
    #[serde(default)]
    pub checkpoint: String,
    #[serde(default)]
    pub keep_replaced: bool,
    /// GUID of the VM that may be replaced although it is another one than that of the point.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub replace: String,
    #[serde(default)]
    pub boot_check: Option<BootCheck>,
    /// Whether the VM runs from the point while its disks are written.
    #[serde(default)]
    pub instant: bool,
    /// Set if the restore is a test: its VM is removed after the check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<TestRestore>,
    /// The volume on which the host makes a folder. Empty: the host chooses it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub volume: String,
    /// Set if the restore waits for others that were started together with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<Turn>,
    /// Set once the restore is given up: how the job ends when its host has removed what it wrote.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<End>,
    /// Set if only files are restored, into `folder`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<Files>,
    /// Set once a host has said whether another one may continue the restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offer: Option<Offer>,
}

/// The place of a restore among those that were started together.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Id that all of them share: that of the first job.
    pub run: JobId,
    /// The restore waits until all with lower numbers have ended.
    pub order: u32,
    /// Pause after that, milliseconds.
    pub delay_ms: u64,
}

impl Restore {
    /// A copy beside the original, which is neither started nor connected to anything else.
    pub fn copy(point: PointId, manifest: ChunkId, host: String, name: String) -> Self {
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
pub struct BootCheck {
    pub patience_ms: u64,
    pub text: String,
    pub screen: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub port: String,
}

/// Files of a guest.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Files {
    pub paths: Vec<String>,
    pub disk: u32,
    pub volume: String,
    /// Whether the folder is in the running VM, and not on the host.
    pub into_vm: bool,
}

impl Restore {
    /// Which files go where. `None` if a VM is restored.
    pub fn describe_files(&self) -> Option<String> {
        let files = self.files.as_ref()?;
        let place = match files.into_vm {
            true => format!("in VM {:?}", self.name),
            false => format!("on host {}", self.host),
        };
        Some(format!("{} to {} {place}", files.paths.join(", "), self.folder))
    }
}
