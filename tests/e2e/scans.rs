//! Scans as jobs, with their rules.

mod findings;
mod groups;
mod jobs;
mod process;
mod rules;
pub(crate) mod scene;
