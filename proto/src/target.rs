//! What coordinators and the off-site repository share: a target's address, its lock policy, the
//! count of requests, and the sealed description of a recovery point.

use std::ops::{Add, Sub};
use std::time::Duration;

use prost::Message;
use serde::{Deserialize, Serialize};

use crate::record::{Kind, Record};
use crate::rpc;
use crate::seal::{SealError, Sealer};
pub use crate::target_url::{BucketUrl, TargetUrl};
use crate::time::DAY;

/// Longest lock period. A lock cannot be shortened, so a mistake costs storage for this long.
/// Points that are kept longer stay locked by renewal.
pub const MAX_LOCK_PERIOD: Duration = DAY.saturating_mul(400);
const MAX_GENERATION: Duration = DAY.saturating_mul(10);
/// Size at which a pack is closed.
pub const PACK_BYTES: u64 = 32 << 20;
/// Number of cached lock dates that each copy compares with the target's.
pub const LOCK_CHECKS_PER_COPY: usize = 4;
/// Typical size of one ranged read of a restore.
const READ_BYTES: u64 = 4 << 20;

/// A target's settings that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TargetError {
    /// The address is malformed. It is not repeated, because it may contain a secret.
    #[error(
        "the target's address {problem}; write s3://HOST/BUCKET[/PREFIX][?region=REGION], azure://ACCOUNT.blob.core.windows.net/CONTAINER[/PREFIX], disks:FOLDER[;FOLDER], or a folder"
    )]
    Url {
        /// What is wrong with it, as a predicate.
        problem: &'static str,
    },
    /// The lock period is out of range.
    #[error(
        "the lock period must be between 1 second and {} days; locks are renewed for as long as a recovery point is kept",
        MAX_LOCK_PERIOD.as_secs() / DAY.as_secs()
    )]
    LockPeriod,
}

/// How long objects are locked. Locks roll: each kept object stays locked for at least `period`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Immutability {
    /// Least remaining time of a lock when it is set or renewed.
    pub period: Duration,
    /// Lock dates are multiples of this, so that an object is renewed once per generation.
    pub generation: Duration,
}

impl Immutability {
    /// A policy with the usual generation for `period`.
    ///
    /// # Errors
    /// [`TargetError::LockPeriod`].
    pub fn new(period: Duration) -> Result<Self, TargetError> {
        if period.as_secs() == 0 || period > MAX_LOCK_PERIOD {
            return Err(TargetError::LockPeriod);
        }
        Ok(Self { period, generation: (period / 3).min(MAX_GENERATION) })
    }

    /// The date for locks that are set now, in whole seconds. It is capped whatever the fields say.
    #[must_use]
    pub fn lock_until(&self, now_unix_ms: u64) -> u64 {
        let earliest = now_unix_ms.div_ceil(1000) + self.period.min(MAX_LOCK_PERIOD).as_secs();
        earliest.next_multiple_of(self.generation.min(MAX_GENERATION).as_secs().max(1)) * 1000
    }
}

/// Requests and transferred bytes, by the classes that providers bill.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// Uploads and lock renewals.
    pub writes: u64,
    /// Reads of objects and of their lock dates.
    pub reads: u64,
    /// Pages of listings.
    pub lists: u64,
    /// Delete requests; one may name many objects.
    pub deletes: u64,
    /// Size of the request bodies.
    pub sent_bytes: u64,
    /// Size of the response bodies: egress.
    pub received_bytes: u64,
}

impl Usage {
    /// Estimates the copy of a point of which the target lacks `new_bytes` of sealed records.
    #[must_use]
    pub fn estimate_copy(new_bytes: u64) -> Self {
        // Besides the packs: the lease and the root; listings of roots, leases and damage.
        let packs = new_bytes.div_ceil(PACK_BYTES);
        let (writes, lists) = (packs + 2, packs + 4);
        let reads = LOCK_CHECKS_PER_COPY as u64;
        Self { writes, reads, lists, deletes: 1, sent_bytes: new_bytes, received_bytes: 0 }
    }

    /// Estimates a restore of `bytes` of sealed records. A verification needs fewer requests.
    #[must_use]
    pub fn estimate_read(bytes: u64) -> Self {
        let reads = bytes.div_ceil(READ_BYTES) + bytes.div_ceil(PACK_BYTES) + 2;
        let lists = bytes.div_ceil(PACK_BYTES) + 2;
        Self { reads, lists, received_bytes: bytes, ..Self::default() }
    }

    /// Number of all requests.
    #[must_use]
    pub fn requests(&self) -> u64 {
        self.writes + self.reads + self.lists + self.deletes
    }

    fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            writes: operation(self.writes, other.writes),
            reads: operation(self.reads, other.reads),
            lists: operation(self.lists, other.lists),
            deletes: operation(self.deletes, other.deletes),
            sent_bytes: operation(self.sent_bytes, other.sent_bytes),
            received_bytes: operation(self.received_bytes, other.received_bytes),
        }
    }
}

impl Add for Usage {
    type Output = Self;
    fn add(self, other: Self) -> Self {
        self.combine(other, u64::saturating_add)
    }
}

impl Sub for Usage {
    type Output = Self;
    fn sub(self, other: Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }
}

/// Seals a point's catalogue entry with the keys of its dedup domain, so that neither storage nodes
/// nor the provider learn the names of VMs.
///
/// # Errors
/// [`SealError`].
pub fn seal_description(point: &rpc::Point, sealer: &Sealer) -> Result<Vec<u8>, SealError> {
    let plain = point.encode_to_vec();
    let id = sealer.id_of(Kind::State, &[], &plain);
    Ok(sealer.seal(Kind::State, id, &[], &plain)?.bytes().to_vec())
}

/// Opens the result of [`seal_description`]; `None` unless these keys authenticate it.
#[must_use]
pub fn open_description(sealed: &[u8], sealer: &Sealer) -> Option<rpc::Point> {
    let record = Record::decode(sealed.to_vec().into()).ok()?;
    // A guest chooses the content of data records.
    if record.header().kind != Kind::State {
        return None;
    }
    rpc::Point::decode(&sealer.open(&record).ok()?[..]).ok()
}

/// The bytes of a note on a target.
#[must_use]
pub fn encode_note(note: &rpc::CopyNote) -> Vec<u8> {
    note.encode_to_vec()
}

/// The reverse of [`encode_note`].
#[must_use]
pub fn decode_note(bytes: &[u8]) -> Option<rpc::CopyNote> {
    rpc::CopyNote::decode(bytes).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lock_dates_change_once_per_generation_and_are_capped() {
        let day = DAY.as_millis() as u64;
        let policy = Immutability::new(DAY * 30).unwrap();
        assert_eq!(policy.lock_until(1), 40 * day);
        assert_eq!(policy.lock_until(10 * day), 40 * day);
        assert_eq!(policy.lock_until(10 * day + 1), 50 * day);
        assert_eq!(Immutability::new(DAY * 401), Err(TargetError::LockPeriod));
        assert_eq!(Immutability::new(Duration::ZERO), Err(TargetError::LockPeriod));
        let absurd = Immutability { period: DAY * 36_500, generation: DAY * 36_500 };
        assert_eq!(absurd.lock_until(1), 410 * day);
    }
}
