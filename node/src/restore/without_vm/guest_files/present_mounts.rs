//! What the machine has mounted at the time of a restore.

use std::path::Path;

use outrider_hypervisor::MountedVolume;
use outrider_process::io::mounts::{MOUNTINFO, MountTable};

use crate::job::{JobContext, JobError};

/// Empty on any system but Linux.
pub(super) struct PresentMounts {
    pub(super) table: MountTable,
    volumes: Vec<MountedVolume>,
}

impl PresentMounts {
    /// An empty table would pass every check of a restore in place, so one that cannot be read is an
    /// error. Blocks.
    pub(super) fn read(context: &JobContext) -> Result<Self, JobError> {
        let volumes = context.source.mounted_volumes()?;
        let table = if cfg!(target_os = "linux") {
            MountTable::read().map_err(JobError::file("read", Path::new(MOUNTINFO)))?
        } else {
            MountTable::default()
        };

        Ok(Self { table, volumes })
    }

    /// The local volume that holds an absolute path without links.
    pub(super) fn volume_at(&self, path: &Path) -> Option<&MountedVolume> {
        let mount = self.table.holder(path)?;
        self.volumes.iter().find(|volume| volume.device_number == mount.device_number)
    }
}
