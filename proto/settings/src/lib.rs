//! What operators set: protection groups, their backup and retention policies, receivers of alerts, and roles.
//!
//! Each setting is declared once. That declaration gives the flag of the command line with its help,
//! and the JSON key with its schema; for backup options, retention and roles also the stored field.
//! `CONTRIBUTING.md` explains how to add one.

pub mod alerts;
pub mod group;
pub mod objectives;
pub mod policy;
pub mod ranges;
pub mod restore;
pub mod retention;
pub mod role;
pub mod schedule;
pub mod target;
pub mod value;
