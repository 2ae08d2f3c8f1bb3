//! The calls of the HTTP API, by feature.

pub(crate) mod access;
pub(crate) mod alerts;
pub(crate) mod events;
pub(crate) mod files;
pub(crate) mod groups;
pub(crate) mod inventory;
pub(crate) mod jobs;
pub(crate) mod report;
pub(crate) mod restores;
pub(crate) mod statistics;
pub(crate) mod status;
pub(crate) mod table;
