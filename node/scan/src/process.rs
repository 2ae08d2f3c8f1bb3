//! The scanning process: this program again, with limits on its memory and a low priority.
//!
//! [`ScanProcess`] is the parent's side, and [`serve`] the process itself. They exchange lines of
//! JSON through standard input and output, so that no key is in an argument or the environment.

mod child;
#[cfg(unix)]
#[path = "process/limits/unix.rs"]
mod limits;
#[cfg(windows)]
#[path = "process/limits/windows.rs"]
mod limits;
mod messages;
mod parent;

pub use self::child::serve;
pub use self::messages::{IdentityPaths, StoredPoint};
pub use self::parent::ScanProcess;

/// The first argument with which the program must call [`serve`].
pub const SUBCOMMAND: &str = "scanning-process";

/// All that a scanning process may allocate.
const MAX_MEMORY: u64 = 2 << 30;
