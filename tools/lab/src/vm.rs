//! A VM: its disks, guest and hardware, and the operations of Hyper-V on it.

pub(crate) mod boot;
pub(crate) mod checkpoint;
pub(crate) mod definition;
pub(crate) mod disks;
pub(crate) mod guest;
pub(crate) mod hardware;
pub(crate) mod import;
pub(crate) mod merge;
pub(crate) mod migrate;
pub(crate) mod rct;
pub(crate) mod truth;
