//! The last phase: leaves nothing on the host but the restored VM.
//!
//! | file | job |
//! | --- | --- |
//! | `deletion` | decides which files are deleted: those of a replaced VM, and those that the job wrote |
//! | `test_vm` | removes the VM of a test restore |
//! | `failure` | cleans up after an attempt that has failed |
//! | `kept_folders` | names, lists and discards the disks that a failed restore has finished |
//! | `undo` | ends a restore that was given up: its files go, and a VM that it was to replace returns |

pub(crate) mod deletion;
mod failure;
pub(crate) mod kept_folders;
pub(crate) mod test_vm;
pub(crate) mod undo;
