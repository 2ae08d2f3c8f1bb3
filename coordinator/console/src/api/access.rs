//! Sessions, users, API tokens and the audit log.

pub(crate) mod sessions;
pub(crate) mod users;
