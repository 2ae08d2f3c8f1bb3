//! Reads recovery points without an agent, for the console and the command line: the files of their
//! guests, copies outside the fabric, and disk images.

mod comparison;
mod console;
mod external_copy;
mod image;
mod import_cache;
mod relay;
pub mod views;
mod volumes;

pub use console::ConsoleFiles;
pub use external_copy::{
    CopyNotice, CopyScope, ExternalCopy, ExternalCopyError, is_fabric_folder, is_target_folder,
};
pub use image::{ImageError, ImagePoint};
pub use import_cache::ImportCache;
pub use volumes::{VolumesError, with_volumes};
