//! Refusals in place of what needs QEMU's tools, on systems that lack them.

mod gateway;
mod image;

pub use gateway::Gateway;
pub use image::create as create_image;
