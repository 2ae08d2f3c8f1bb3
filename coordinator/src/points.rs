//! Establishes that recovery points are durable: by receipts at their commit, and by asking later.

pub(crate) mod commit;
pub(crate) mod file_changes;
pub(crate) mod relay;
pub(crate) mod replica_count;
pub(crate) mod wal_runs;
