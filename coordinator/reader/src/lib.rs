//! Reads recovery points without an agent, for the console and the command line: the files of their
//! guests, copies outside the fabric, and disk images.

mod console;
mod external_copy;
mod image;
pub mod views;
mod volumes;

pub use console::ConsoleFiles;
pub use external_copy::{CopyNotice, ExternalCopy, ExternalCopyError, is_target_folder};
pub use image::{ImageError, ImagePoint};
pub use volumes::{VolumesError, with_volumes};
