//! The one way to write into an existing disk (docs/internals/in-place.md). Rollbacks, failbacks
//! and the updates of standbys use it.
//!
//! ```text
//! prove the image sound -> compare -> claim the space -> redo log -> keep the VM from starting
//!     -> COMMIT -> apply the log -> read it back -> let the VM start
//! ```
//! No byte of a disk changes before the commit, and nothing but the host is needed after it. So there is
//! one rule for every interruption: a write that is not committed is discarded, and one that is
//! committed is completed. If its log is lost, the VM cannot start until the disk is compared again.
//!
//! | file | job |
//! | --- | --- |
//! | `difference` | finds the ranges in which a disk differs from a recovery point |
//! | `proof` | asks the disk's format whether the image is sound, and whether the write fits |
//! | `forecast` | the same answers for a plan, while the VM runs |
//! | `staging` | fetches the difference into a log, applies it, and reads it back |
//! | `redo` | the format of the log |
//! | `claim` | holds the space by which a disk's file grows |
//! | `busy` | waits for a file that another program has open |
//! | `commit` | the commit for a VM that stays registered; a standby commits in its own record |
//! | `settle` | discards or completes a recorded write |
//! | `record` | what is written down for the next attempt, on any host |
//! | `hiding` | keeps a registered VM from starting |
//! | `unattended` | settles and lists the writes on which no job works |

mod busy;
mod claim;
mod commit;
mod difference;
mod forecast;
mod hiding;
mod proof;
mod record;
mod redo;
mod settle;
mod staging;
mod unattended;

pub(super) use self::busy::when_free;
pub(super) use self::commit::{VmCommit, log_path, power_of};
pub(super) use self::difference::{DiskDifference, KnownContent, root_of};
pub(super) use self::forecast::{Forecast, PlannedWrite};
pub(super) use self::proof::{damage_at_rest, fit};
pub(super) use self::record::{Phase, RecordFile, RecordedDisk, WriteRecord};
pub(super) use self::staging::{Applied, DiskChange, StagedWrite, stage_all};
pub(super) use self::unattended::during_replacement;
pub(crate) use self::unattended::{UnfinishedWrite, settle_all, unfinished};
