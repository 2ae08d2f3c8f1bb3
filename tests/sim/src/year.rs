//! Years of administration: what people do to VMs and ask of Outrider, and what they may expect.
//!
//! `world/year.rs` tells these stories.

mod generator;
pub(crate) mod oracle;
pub mod story;
#[cfg(test)]
mod tests;

pub(crate) use self::generator::generate;

/// This seed and all later ones give years.
pub const FIRST_SEED: u64 = 1_000_000;
