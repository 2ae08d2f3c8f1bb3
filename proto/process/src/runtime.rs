//! Tasks and time. Every task has a name, an owner that joins it and a way to stop. Clocks and
//! retry delays are arguments, so that tests control them.

pub mod background;
pub mod backoff;
pub mod blocking;
pub mod clock;
pub mod group;
pub mod parent;
pub mod rate;
pub mod signals;
pub mod tasks;
