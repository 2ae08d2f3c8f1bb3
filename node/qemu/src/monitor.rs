//! Clients of a QEMU's monitor and guest agent, and their answers about disks.

pub(crate) mod blocks;
pub(crate) mod guest_agent;
pub(crate) mod qmp;
