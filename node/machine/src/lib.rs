//! The volumes of the Linux machine that the agent runs on (docs/operations/machines.md).
//!
//! | file | job |
//! | --- | --- |
//! | `source` | the machine as the agent sees it |
//! | `volume` | finds each configured volume, and chooses how it is frozen |
//! | `snapshot` | freezes all volumes at one instant |
//! | `freeze` | blocks writes for a limited time, also if the agent dies |
//! | `disks` | which whole disks the volumes cover |
//! | `lvm` | LVM's snapshots |
//! | `device` | reads a frozen volume, and notices when it is no longer frozen |

#![cfg(target_os = "linux")]

mod command;
mod device;
mod disks;
mod error;
mod freeze;
mod lvm;
mod snapshot;
mod source;
mod volume;

pub use source::LinuxMachine;
pub use volume::examine;
