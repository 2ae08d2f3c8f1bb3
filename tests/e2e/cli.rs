//! Commands that need no fabric, and bad input.

pub(crate) mod bad_input;
pub(crate) mod demo;
pub(crate) mod disk;
