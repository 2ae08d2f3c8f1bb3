//! Clients of a QEMU's monitor and guest agent, their commands, and their answers about disks.

pub(crate) mod blocks;
pub mod commands;
pub(crate) mod guest_agent;
pub(crate) mod qmp;
pub mod replies;
pub mod wire;
