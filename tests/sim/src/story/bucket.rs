//! The faults of the off-site bucket, and of the storage nodes' caches of it.

use serde::{Deserialize, Serialize};

/// A number selects a pack or a root; 0 is the oldest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BucketFault {
    /// A byte changes.
    Rot(u32),
    /// Every read fails.
    Unreadable(u32),
    /// The oldest objects move to an archive tier.
    Archive {
        /// Their share.
        percent: u8,
        /// Whether listings show it.
        is_listed: bool,
    },
    /// All objects can be read again.
    Recall,
    /// An intruder adds a version of the same size.
    Overwrite(u32),
    /// An intruder adds a delete marker.
    Hide(u32),
    /// An intruder deletes the versions that are not locked.
    Delete(u32),
    /// An intruder deletes the damage marks.
    DeleteMarks,
    /// The bucket's size is limited.
    Quota {
        /// Of what it holds now. `None` lifts the limit.
        percent: Option<u8>,
    },
    /// The objects are copied to a new server, which gives them new versions without locks.
    Move,
    /// The server is restored with its version ids, but without its locks.
    LoseLocks,
    /// The next listings of all roots, or of all packs, omit objects without an error.
    ShortListings {
        /// Whether they are those of the packs.
        of_packs: bool,
        /// Selects the only object that is omitted. `None` omits all.
        only: Option<u32>,
        /// How many listings are short.
        count: u8,
    },
}

/// What happens to the caches of all storage nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheFault {
    /// They are deleted.
    Empty,
    /// They are saved for [`CacheFault::SetBack`].
    Snapshot,
    /// They return to their last snapshot.
    SetBack,
}

/// Number of rotated disks.
pub const DISKS: usize = 3;

/// What happens to the rotated disk with a number, or to the fabric that pulls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteEvent {
    /// A disk is plugged in, or pulled out without a command.
    Connect(usize, bool),
    /// A disk loses a pack or a root.
    HarmDisk(usize, u32),
    /// An operator waits until the connected disks may be unplugged.
    CheckDisks,
    /// A machine of the second fabric loses power just when a point has arrived.
    InterruptPull(String),
    /// The second fabric's bucket suffers a fault.
    HarmPulled(BucketFault),
    /// An operator of the second fabric verifies, pulls and maintains.
    CheckPulled,
}
