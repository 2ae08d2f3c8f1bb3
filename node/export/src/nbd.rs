//! The NBD protocol over Unix sockets: fixed newstyle, structured replies, block status.

mod client;
pub mod server;

pub use client::{ALLOCATION, DIRTY, MAX_IO_BYTES, NbdClient, ZERO};
