//! The interface between jobs and a hypervisor. [`hyperv`] implements it over WMI, `qemu` (on Unix)
//! over QMP.
//!
//! | trait | used by |
//! | --- | --- |
//! | [`HostView`] | the agent, backups and restores |
//! | [`Capture`] | backups |
//! | [`Lifecycle`] | restores |
//! | [`Lending`] | restores whose VM runs at once |
//!
//! Every method that changes something takes the job's [`Lease`](crate::lease::Lease) and checks it
//! right before each call to the hypervisor, retries included. A stale agent that wakes up in the
//! middle of a back-off therefore changes nothing.

mod boot;
mod capture;
pub mod error;
pub mod facts;
mod filling;
#[cfg(unix)]
mod foreign_image;
#[cfg(windows)]
#[path = "hypervisor/foreign_image_windows.rs"]
mod foreign_image;
mod frozen;
#[cfg(windows)]
mod gateway_windows;
pub mod history;
pub mod hyperv;
mod inventory;
mod iscsi;
pub mod leftovers;
mod lifecycle;
mod loan;
mod names;
mod new_disk;
mod new_vm;
#[cfg(unix)]
pub mod qemu;

pub use boot::{BootCheck, Booting, Sign};
pub use capture::{
    Capture, Checkpoint, CheckpointRequest, FrozenDisk, ReferencePoint, UserCheckpoint,
    UserCheckpoints, tracks_changes,
};
pub use error::{HypervisorError, Retry};
pub(crate) use frozen::read_exact;
pub use frozen::{FrozenSource, open_chain};
#[cfg(windows)]
pub use gateway_windows::Gateway;
pub use inventory::{
    Change, DiskSeen, FILLING, Found, HeldBack, HostView, Inventory, Power, ReplicaRole, VmImages,
    VmSeen, VmState,
};
pub use lifecycle::Lifecycle;
pub use loan::{Lending, LentDisk, Loan};
pub use names::{CHECKPOINT_PREFIX, is_outrider_name};
pub use new_disk::{ImageKind, NewDisk, image_extension, new_child, new_image};
pub use new_vm::{Defined, DiskAside, HostFacts, Networks, NewVm, RestoredCheckpoint, SetAside};
#[cfg(unix)]
pub use qemu::Gateway;

/// The hypervisor of this host.
pub trait Hypervisor: Capture + Lifecycle + Lending {}

impl<T: Capture + Lifecycle + Lending> Hypervisor for T {}
