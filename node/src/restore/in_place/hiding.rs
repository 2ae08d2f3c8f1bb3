//! Keeps a VM from starting while its disks are written, also after a crash and on every host: each disk
//! is renamed, so the hypervisor does not find it. A rename keeps the file's owner, rights and labels.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use outrider_process::io::fs::{FsError, rename};

use super::busy::when_free;
use super::commit::VmCommit;
use super::record::RecordedDisk;
use crate::job::JobError;
use crate::restore::{blocking, is_gone};

/// The name explains the file to an administrator who finds it.
const HIDDEN_MARK: &str = "being-rolled-back";

/// Where the file of a recorded disk is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Whereabouts {
    /// Under its hidden name. A device always counts as hidden.
    Hidden,
    /// Under its own name.
    Visible,
    /// Under its hidden name, while another file has its own.
    Displaced,
}

impl RecordedDisk {
    /// Where its data is while it is hidden. The extension stays, because it shows the format.
    pub(super) fn hidden_path(&self) -> PathBuf {
        if self.is_device {
            return self.path.clone();
        }

        let mut extension = std::ffi::OsString::from(HIDDEN_MARK);
        if let Some(own_extension) = self.path.extension() {
            extension.push(".");
            extension.push(own_extension);
        }
        self.path.with_extension(extension)
    }

    /// Fails if that is unknown, as it is while the volume is not mounted.
    pub(super) async fn whereabouts(&self) -> Result<Whereabouts, JobError> {
        if self.is_device {
            return Ok(Whereabouts::Hidden);
        }

        let path = self.path.clone();
        let hidden_path = self.hidden_path();
        blocking(move || match (exists(&hidden_path)?, exists(&path)?) {
            (true, false) => Ok(Whereabouts::Hidden),
            (false, true) => Ok(Whereabouts::Visible),
            (true, true) => Ok(Whereabouts::Displaced),
            (false, false) => Err(JobError::file("find", &hidden_path)(ErrorKind::NotFound.into())),
        })
        .await?
    }
}

impl VmCommit<'_> {
    pub(super) async fn hide(&self, disk: &RecordedDisk) -> Result<(), JobError> {
        if disk.is_device {
            return Ok(self.host.hide_device(self.lease, self.vm, &disk.slot, true).await?);
        }
        self.rename(&disk.path, &disk.hidden_path()).await
    }

    /// Returns the files that stay hidden, because other files have their names.
    pub(super) async fn reveal(&self, disks: &[RecordedDisk]) -> Result<Vec<PathBuf>, JobError> {
        let mut displaced_files = Vec::new();

        for disk in disks {
            match disk.whereabouts().await? {
                Whereabouts::Hidden if disk.is_device => {
                    self.host.hide_device(self.lease, self.vm, &disk.slot, false).await?;
                }
                Whereabouts::Hidden => self.rename(&disk.hidden_path(), &disk.path).await?,
                Whereabouts::Visible => {}
                Whereabouts::Displaced => displaced_files.push(disk.hidden_path()),
            }
        }

        self.host.rescan_disks(self.vm).await?;
        Ok(displaced_files)
    }

    async fn rename(&self, from: &Path, to: &Path) -> Result<(), JobError> {
        when_free(self.lease, || async move {
            let from = from.to_owned();
            let to = to.to_owned();
            self.lease.may_mutate()?;
            self.file.lock.hold_during(move || rename_to_free_path(&from, &to)).await
        })
        .await
    }
}

/// A link counts, wherever it leads. Blocks.
fn exists(path: &Path) -> Result<bool, JobError> {
    match path.symlink_metadata() {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(JobError::file("look for", path)(error)),
    }
}

/// Blocks.
fn rename_to_free_path(from: &Path, to: &Path) -> Result<(), JobError> {
    let renamed = if is_gone(to) {
        rename(from, to).map_err(|error| match error {
            FsError::Io { source, .. } => source,
            error @ FsError::Locked { .. } => io::Error::other(error),
        })
    } else {
        let text = format!("{} exists already; see `outrider host orphans`", to.display());
        Err(io::Error::new(ErrorKind::AlreadyExists, text))
    };
    renamed.map_err(JobError::file("rename", from))
}
