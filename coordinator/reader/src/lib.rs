//! Reads recovery points without an agent, for the console and the command line: the files of their
//! guests, and copies outside the fabric.

mod console;
mod external_copy;
pub mod views;
mod volumes;

pub use console::ConsoleFiles;
pub use external_copy::{CopyNotice, ExternalCopy, ExternalCopyError, is_target_folder};
pub use volumes::{VolumesError, with_volumes};
