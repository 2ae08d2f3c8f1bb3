//! What a dry run showed, and how the job ended.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::Vm;

/// The restore of one VM. A VM that was blocked or skipped has none, so it must not change at all.
#[derive(Debug, Clone)]
pub struct Restore {
    /// The VM as it was recorded when the recovery point was taken.
    pub point: Vm,
    /// What the dry run showed.
    pub plan: Plan,
    /// How the job ended.
    pub ending: Ending,
}

/// The final state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    /// The whole plan must have been carried out.
    Completed,
    /// Either VM may remain.
    Failed,
    /// Either VM may remain.
    Cancelled,
}

/// The lines of a dry run for one VM.
#[derive(Debug, Clone, Default)]
pub struct Plan {
    /// How the restored VM relates to the VM of the point.
    pub intent: Intent,
    /// Of the restored VM.
    pub name: String,
    /// Of the restored VM; `None` for a new one.
    pub guid: Option<String>,
    /// Of the restored VM.
    pub host: String,
    /// The folder of its definition; `None` if the host chooses it.
    pub folder: Option<PathBuf>,
    /// The files of its disks.
    pub disks: Vec<PlannedDisk>,
    /// What happens to its cluster role.
    pub role: RolePlan,
    /// Whether the restored VM is started.
    pub starts: bool,
    /// Whether the plan says that the host lacks something without which the VM cannot start.
    pub prevents_start: bool,
    /// What happens to existing files and folders.
    pub files: BTreeMap<PathBuf, FileAction>,
    /// Its warnings, and its lines about changed or missing resources. An operator need not read
    /// its remarks, so they count only for a copy, which takes nothing away.
    pub warnings: Vec<String>,
}

/// How a restored VM relates to the VM of its recovery point.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Intent {
    /// It takes the place of the VM with this GUID.
    Replace(String),
    /// It is the VM with this GUID, whose disks get other content.
    RollBack(String),
    /// It takes the place of a lost VM.
    Recover,
    /// It is a new workload.
    #[default]
    Copy,
}

/// A disk file that a restore writes.
#[derive(Debug, Clone, Default)]
pub struct PlannedDisk {
    /// Its final path.
    pub path: PathBuf,
    /// Whether the operator has named its folder.
    pub has_chosen_folder: bool,
    /// Whether the plan says that it gets another format.
    pub is_converted: bool,
    /// Whether an instant recovery writes it, which gives it the extension of its format.
    pub is_instant: bool,
}

/// The cluster role of a restored VM.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RolePlan {
    /// It has none.
    #[default]
    None,
    /// It has the role of its predecessor.
    Keep,
    /// It gets one, or the role that its predecessor has left.
    Create,
}

/// What happens to an existing file or folder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAction {
    /// It is removed, and a restored disk may take its path.
    Delete,
    /// Another file takes its path.
    Replace,
    /// It stays the same file, and is written to.
    Overwrite,
    /// It stays as it is.
    Keep,
}

impl Plan {
    /// Whether a warning contains `term`, in any letter case.
    pub(crate) fn warns_of(&self, term: &str) -> bool {
        let term = term.to_lowercase();
        self.warnings.iter().any(|warning| warning.to_lowercase().contains(&term))
    }
}
