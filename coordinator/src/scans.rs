//! Scans of recovery points. The leader hands out the work, and every coordinator does some of it
//! in a process of its own.

pub(crate) mod rules;
pub(crate) mod service;
pub(crate) mod worker;
