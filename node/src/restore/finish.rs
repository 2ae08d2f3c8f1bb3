//! The last phase: leaves nothing on the host but the restored VM.
//!
//! | file | job |
//! | --- | --- |
//! | `deletion` | decides which files are deleted: those of a replaced VM, and those that the job wrote |
//! | `test_vm` | removes the VM of a test restore |
//! | `failure` | cleans up after an attempt that has failed |
//! | `kept_folders` | names, lists and discards the disks that a failed restore has finished |
//! | `left_files` | lists and discards other files that stay, such as those of a replaced VM |
//! | `undo` | ends a restore that was given up: its files go, and a VM that it was to replace returns |

pub(crate) mod deletion;
mod failure;
pub(crate) mod kept_folders;
pub(crate) mod left_files;
pub(crate) mod test_vm;
pub(crate) mod undo;

use std::path::Path;

use self::deletion::own_files;
use super::progress::file::ProgressFile;
use super::{RestoreContext, blocking};

/// Removes the restore's folders for disks that have left them.
pub(super) async fn remove_unused_folders(folder: &Path, progress: &ProgressFile) {
    let folders = own_files::disk_folders(folder, progress);

    blocking(move || folders.iter().for_each(|folder| super::remove_if_empty(folder))).await.ok();
}

/// Ends a restore whose VM stays, but was not seen to start. The files of the VM that it has replaced
/// are the way back, so they stay, too.
async fn leave_replaced_files(
    context: &RestoreContext,
    folder: &Path,
    progress: &ProgressFile,
) -> Option<String> {
    remove_unused_folders(folder, progress).await;
    progress.replaced.as_ref()?;

    let mut note = format!("the disks of the replaced VM were kept: {}", progress.replaced_disks());
    if left_files::record_replaced(context, folder, progress).await {
        note = format!("{note}; {}", left_files::advice(progress.job));
    }
    Some(note)
}
