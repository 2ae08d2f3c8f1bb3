//! PostgreSQL's write-ahead log and base backups, and what they can recover
//! (docs/internals/databases.md).

mod archive;
mod base;
mod entry;
mod files;
mod records;
#[cfg(test)]
mod tests;

pub use archive::{
    Admission, ArchiveFault, BranchSpan, FetchAnswer, LogPart, RecoveryPlan, RecoveryWindow,
    ReplicaRefusal, WalArchive, WalGap,
};
pub use base::{BaseScanner, TABLESPACE_MAP, TAR_BLOCK, UnusableBase};
pub use entry::{
    BaseBackup, ClockStep, DatabaseStatus, LogEntry, LogQuery, MAX_RUN_SEGMENTS, Promotion,
    SegmentLink, SegmentRun, fingerprint,
};
pub use files::{
    InvalidWalFile, WalFile, WalPosition, history_text, parse_history, segment_name, segment_start,
};
pub use records::{ConsistencyPoint, HEAD_BYTES, WalScanner};
