//! Power cuts and random faults.

pub(crate) mod power_cut;
pub(crate) mod soak;
