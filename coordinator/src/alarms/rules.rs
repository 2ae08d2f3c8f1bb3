//! The alarms about coordinators. They need what Raft knows, so they are not in `outrider_control`.

pub(super) mod members;
pub(super) mod own;
