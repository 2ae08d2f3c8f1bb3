//! The files that differ between two recovery points.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::UnreadPlace;

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct FileDiffQuery {
    /// Id of the later recovery point.
    pub point: String,
    /// For its newest recovery point, instead of `point`.
    pub vm: String,
    /// Id of the earlier recovery point. Empty: the one from which `point` descends.
    pub against: String,
    /// From 1, in the later point.
    pub disk: Option<usize>,
    pub volume: Option<String>,
    /// The `volume_key` of a volume, instead of `disk` and `volume`.
    pub volume_key: Option<String>,
    /// Only this file, folder or drive.
    pub path: Option<String>,
    /// Lists only these differences. `counts` still has all.
    pub change: Option<FileChangeKind>,
    /// `next` of the previous answer. Send its `point_id` as `point`, its `earlier_point_id` as
    /// `against`, and otherwise the same query.
    pub after: String,
}

#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct FileDiff {
    pub point_id: String,
    pub vm_name: String,
    pub taken_unix_ms: u64,
    /// Null if there is no earlier point. All files are `added` then.
    pub earlier_point_id: Option<String>,
    pub earlier_taken_unix_ms: Option<u64>,
    #[serde(flatten)]
    pub page: FileDiffPage,
}

#[derive(Debug, Clone, Default, Serialize, ToSchema)]
pub struct FileDiffPage {
    /// At most 2000.
    pub changes: Vec<FileDifference>,
    /// Send it as `after` to get the changes that follow. Null if none do.
    pub next: Option<String>,
    /// On all pages together.
    pub counts: FileChangeCounts,
    /// The comparison has stopped after some seconds, so there may be more than `counts` says.
    /// Narrow it with `path`, or use `outrider files diff`.
    pub timed_out: bool,
    /// The comparison has reached its end, and has read everything.
    pub whole: bool,
    /// At most 100.
    pub unread: Vec<UnreadPlace>,
    /// How many there are in all.
    pub unread_count: u64,
    /// Why the guest may see something else, as sentences.
    pub doubts: Vec<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum FileChangeKind {
    Added,
    Changed,
    Renamed,
    Deleted,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, ToSchema)]
pub struct FileChangeCounts {
    pub added: u64,
    pub changed: u64,
    pub renamed: u64,
    pub deleted: u64,
}

impl FileChangeCounts {
    pub fn add(&mut self, change: FileChangeKind) {
        *match change {
            FileChangeKind::Added => &mut self.added,
            FileChangeKind::Changed => &mut self.changed,
            FileChangeKind::Renamed => &mut self.renamed,
            FileChangeKind::Deleted => &mut self.deleted,
        } += 1;
    }
}

/// Its place is that in the later point, or in the earlier one if it was deleted.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct FileDifference {
    pub change: FileChangeKind,
    /// `file`, `directory`, `link`, `other`, or `stream` for an alternate stream.
    pub kind: &'static str,
    pub disk: usize,
    pub volume: String,
    /// Names the same volume in each recovery point, which `disk` and `volume` may not.
    pub volume_key: String,
    /// The drive letter in a Windows guest, such as `D:`, if it is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub drive: Option<String>,
    /// On the volume.
    pub path: String,
    /// As the guest writes it.
    pub full_path: String,
    /// The `full_path` before it was renamed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub earlier_path: Option<String>,
    /// It was renamed, and its content differs, too, or cannot be compared.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_changed: bool,
    /// Null if it was deleted.
    pub size_bytes: Option<u64>,
    /// Null if it was added.
    pub earlier_size_bytes: Option<u64>,
}
