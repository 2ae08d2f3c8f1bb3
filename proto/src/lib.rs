//! Shared formats and protocols of the fabric: ids, sealed chunks, pages, manifests, QUIC frames,
//! receipts, tickets, the layout and the gRPC services.
//!
//! This crate contains only encodings and rules. It opens no files or sockets, starts no tasks and
//! reads no clock. `docs/internals/formats/records.md` and `docs/internals/protocol.md` describe the encodings byte by byte;
//! `tests/golden/` pins them.

pub mod answer;
pub mod digest;
pub mod error_code;
pub mod frame;
pub mod host_name;
pub mod ids;
pub mod journal;

pub mod layout;
pub mod letter_case;
pub mod manifest;
pub mod model;
pub mod page;
pub mod quantity;
pub mod receipt;
pub mod record;
pub mod removal;
pub mod restore_space;
pub mod risk;
pub mod role;
pub mod root;
pub mod rpc;
pub mod scan;
pub mod seal;
pub mod shell;
pub mod source;
pub mod standby;
pub mod state_backup;
pub mod status;
pub mod target;
mod target_url;
pub mod test_vms;
pub mod ticket;
pub mod time;
pub mod time_window;
pub mod time_zone;
pub mod tree;
pub mod windows_names;
pub mod wire;
pub mod workload;

#[cfg(test)]
mod golden;
