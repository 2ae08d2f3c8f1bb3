//! The QEMU processes of this host: identity, state, disks and changes.

pub(crate) mod chain;
pub(crate) mod clones;
pub(crate) mod fleet;
pub(crate) mod machine;
pub(crate) mod mounts;
pub(crate) mod orphans;
pub(crate) mod unmonitored;
