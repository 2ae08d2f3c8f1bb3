//! The NBD protocol over Unix sockets: fixed newstyle, structured replies, block status.

mod client;
pub mod server;

pub use client::{ALLOCATION, DIRTY, LONGEST_IO, Nbd, ZERO};
