//! PostgreSQL on this machine (docs/internals/databases.md).
//!
//! | file | job |
//! | --- | --- |
//! | `source` | describes a file that a server archives |
//! | `server` | tells from its data folder what a server is doing |
//! | `links` | finds data that a base backup leaves out |
//! | `watch` | notices that no running primary archives |
//! | `wait_budget` | bounds how long a server waits for the fabric |
//! | `folder` | prepares a data folder for a recovery |
//! | `configuration` | finds the files that such a folder lacks |
//! | `tablespaces` | finds the tablespaces of another server that a recovery would overwrite |
//! | `test_restore` | lets PostgreSQL recover such a folder |

mod configuration;
mod folder;
pub(crate) mod links;
mod server;
mod source;
mod tablespaces;
pub(crate) mod test_restore;
mod wait_budget;
pub(crate) mod watch;

pub use configuration::{ForeignFile, MissingFile};
pub use folder::{DataFolder, FolderError, PointReader, RecoveryTarget, UnreadPart};
pub use server::{is_standby, is_stopping, packaged_programs};
pub(crate) use source::ScannedFile;
pub use source::{WalSource, base_label, insists_on_target};
pub use tablespaces::foreign_tablespace;
pub use wait_budget::{WaitBudget, WaitExceeded};
