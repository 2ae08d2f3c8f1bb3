//! PostgreSQL on this machine (docs/internals/databases.md).
//!
//! | file | job |
//! | --- | --- |
//! | `source` | describes a file that a server archives |
//! | `watch` | notices that a server has stopped to archive |
//! | `folder` | prepares a data folder for a recovery |
//! | `test_restore` | lets PostgreSQL recover such a folder |

mod folder;
mod source;
pub(crate) mod test_restore;
pub(crate) mod watch;

pub use folder::{DataFolder, FolderError, PointReader, RecoveryTarget, UnreadPart};
pub(crate) use source::ScannedFile;
pub use source::{WalSource, base_label, insists_on_target};
