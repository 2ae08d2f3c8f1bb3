//! Who may do what: sessions, users, API tokens, machines, and the audit log.

pub(super) mod audit;
pub(super) mod enrolment;
pub(super) mod sessions;
pub(super) mod users;
