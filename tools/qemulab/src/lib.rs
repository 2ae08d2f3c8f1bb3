//! Real VMs for tests and the demo: QEMU hosts with shared storage and live migration. The guest
//! keeps a journal of its writes, so that a restored VM can check by itself whether its data is
//! complete.
//!
//! The "cluster manager" in this crate has the role of libvirt or an operator: it starts, migrates
//! and kills QEMU processes. It uses a second monitor of each VM. The first monitor and the guest
//! agent's socket are for Outrider, and the host's socket folder contains only these.
//!
//! | module | idea |
//! | --- | --- |
//! | [`install`] | finds QEMU, a kernel and the guest agent, or says what to install |
//! | [`modules`], [`initramfs`] | build the guest's initramfs |
//! | [`image`] | disk images: ext4 without root, qcow2 and raw, compared by `qemu-img` |
//! | [`machine`] | the command line of a VM |
//! | [`process`], `watchdog` | a QEMU process that never outlives its owner |
//! | [`qmp`] | the cluster manager's monitor |
//! | [`guest`] | controls a guest over its serial port |
//! | [`network`] | hosts in network namespaces, which can be disconnected |
//! | [`cluster`], [`migrate`] | hosts, VMs, and operations on them |
#![cfg(unix)]

pub mod cluster;
pub mod error;
pub mod guest;
pub mod image;
pub mod initramfs;
pub mod install;
pub mod machine;
pub mod migrate;
pub mod modules;
pub mod network;
pub mod process;
pub mod qmp;
mod wait;
mod watchdog;

pub use cluster::{Cluster, NewVm};
pub use error::Error;
pub use guest::{Guest, JournalCheck};
pub use image::Format;
pub use install::Installation;
pub use machine::{Disk, Machine, Shape};
pub use network::Network;
