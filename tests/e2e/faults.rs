//! Kills, power cuts and random faults.

pub(crate) mod kills;
pub(crate) mod power_cut;
pub(crate) mod soak;
