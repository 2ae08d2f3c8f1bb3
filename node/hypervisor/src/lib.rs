//! The interface between jobs and a hypervisor. `outrider-hyperv` implements it over WMI,
//! `outrider-qemu` over QMP.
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
pub mod config;
pub mod error;
pub mod facts;
mod frozen;
pub mod history;
mod inventory;
pub mod lease;
pub mod leftovers;
mod lifecycle;
mod loan;
mod names;
mod new_disk;
mod new_vm;
pub mod paths;

pub use boot::{BootCheck, Booting, CONSOLE_LINES, Sign};
pub use capture::{
    Capture, Checkpoint, CheckpointRequest, FrozenDisk, ReferencePoint, UserCheckpoint,
    UserCheckpoints, tracks_changes,
};
pub use error::{BackendError, HypervisorError, Retry};
pub use frozen::read_exact;
pub use frozen::{FrozenSource, open_chain};
pub use inventory::{
    Change, DiskSeen, FILLING, Found, HeldBack, HostView, Inventory, Power, ReplicaRole, VmImages,
    VmSeen, VmState, notes,
};
pub use lifecycle::Lifecycle;
pub use loan::{Lending, LentDisk, Loan};
pub use names::{CHECKPOINT_PREFIX, is_outrider_name};
pub use new_disk::{CreateImage, ImageKind, NewDisk, image_extension, new_child, new_image};
pub use new_vm::{Defined, DiskAside, HostFacts, Networks, NewVm, RestoredCheckpoint, SetAside};

/// The hypervisor of this host.
pub trait Hypervisor: Capture + Lifecycle + Lending {}

impl<T: Capture + Lifecycle + Lending> Hypervisor for T {}
