//! Tickets: they list the operations that a job may perform on storage nodes. The coordinator signs
//! them (Ed25519).
//!
//! ```text
//! 0 2 version (1) · 2 2 zero · 4 4 operations · 8 16 fabric · 24 16 job · 40 16 VM GUID · 56 16 domain
//! 72 8 lease epoch · 80 8 not after (Unix ms) · 88 2+n host · then 64 signature over all before it
//! ```
//!
//! Version 2 has 8 bytes of quota after the host.

use std::time::Duration;

use ring::signature::{ED25519, Ed25519KeyPair, UnparsedPublicKey};

use crate::ids::{DomainId, FabricId, JobId, LeaseEpoch, VmGuid};
use crate::wire::{DecodeError, Put, Reader};

/// Validity of a ticket that is renewed together with its job's lease.
pub const VALIDITY: Duration = Duration::from_secs(12 * 3600);
/// Offset of the job id in an encoded ticket.
const JOB: usize = 24;
/// Offset of the expiry time in an encoded ticket.
const NOT_AFTER: usize = 80;

/// Whether a coordinator sends a new ticket: less than half of [`VALIDITY`] is left of the last one.
#[must_use]
pub fn is_due(not_after_unix_ms: u64, now_unix_ms: u64) -> bool {
    not_after_unix_ms < now_unix_ms.saturating_add(share_of_life(2))
}

/// Whether a job presents `new` instead of `old` from now on. Storage nodes see a ticket only when a
/// session is opened, so a new ticket costs new sessions. One that ends hardly later, as after a
/// change of the leader, is not worth that.
#[must_use]
pub fn replaces(new: &[u8], old: &[u8]) -> bool {
    let end = |ticket: &[u8]| {
        let bytes = ticket.get(NOT_AFTER..NOT_AFTER + 8)?;
        Some(u64::from_le_bytes(bytes.try_into().ok()?))
    };
    match (end(new), end(old)) {
        (Some(new), Some(old)) => new >= old.saturating_add(share_of_life(4)),
        (new, _) => new.is_some(),
    }
}

/// The job that an encoded ticket names, for its holder. The signature is not checked.
#[must_use]
pub fn job_of(ticket: &[u8]) -> Option<JobId> {
    Some(JobId::from_bytes(*ticket.get(JOB..)?.first_chunk()?))
}

fn share_of_life(parts: u64) -> u64 {
    u64::try_from(VALIDITY.as_millis()).unwrap_or(u64::MAX) / parts
}

/// Operations that a ticket allows, as a bit set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Operations(pub u32);

impl Operations {
    /// Put chunks, pages and journal entries.
    pub const PUT: Self = Self(1);
    /// Ask whether chunks are stored.
    pub const HAVE: Self = Self(2);
    /// Read pages.
    pub const GET_PAGES: Self = Self(4);
    /// Read data chunks: restore and verify only.
    pub const GET_DATA: Self = Self(8);
    /// Put root records.
    pub const ROOT: Self = Self(16);
    /// Have the storage node read records before it confirms that they exist, for consistency
    /// checks.
    pub const COMPARE: Self = Self(32);
    /// All operations of a backup. Reading data is not among them.
    pub const BACKUP: Self = Self(1 | 2 | 4 | 16);
    /// All operations of a restore.
    pub const RESTORE: Self = Self(2 | 4 | 8);

    /// The union of both sets.
    #[must_use]
    pub const fn and(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Whether all of `other` are allowed.
    #[must_use]
    pub const fn allows(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Content of a ticket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ticket {
    /// Operations allowed.
    pub operations: Operations,
    /// Id of the fabric.
    pub fabric: FabricId,
    /// Id of the job.
    pub job: JobId,
    /// Id of the VM.
    pub vm: VmGuid,
    /// Dedup domain to which records must belong.
    pub domain: DomainId,
    /// Lease epoch, which fences journal entries.
    pub lease_epoch: LeaseEpoch,
    /// Expiry time, milliseconds since the Unix epoch.
    pub not_after_unix_ms: u64,
    /// Name of the only host that may present the ticket, as in its certificate.
    pub host: String,
    /// Bytes of the domain that a storage node accepts in a day; 0: any number.
    pub quota: u64,
}

/// Why a ticket is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TicketError {
    /// Its bytes cannot be decoded.
    #[error("ticket is malformed")]
    Malformed(#[source] DecodeError),
    /// Not signed by this fabric's coordinators.
    #[error("ticket was not signed by this fabric's coordinators")]
    Signature,
    /// The ticket belongs to another host.
    #[error("ticket was given to host {given_to:?}, but {presented_by:?} presents it")]
    Host {
        /// Host that received the ticket.
        given_to: String,
        /// Host that presented the ticket.
        presented_by: String,
    },
    /// The ticket has expired.
    #[error(
        "ticket ended at {not_after_unix_ms} ms, now is {now_unix_ms} ms: ask the coordinator for a new lease, and check the clocks"
    )]
    Expired {
        /// Expiry time, milliseconds since the Unix epoch.
        not_after_unix_ms: u64,
        /// Time of the check, milliseconds since the Unix epoch.
        now_unix_ms: u64,
    },
    /// The ticket does not allow the operation.
    #[error("ticket of job {job} does not allow this operation")]
    NotAllowed {
        /// Id of the job.
        job: JobId,
    },
}

impl Ticket {
    /// Encodes and signs the ticket.
    #[must_use]
    pub fn sign(&self, key: &Ed25519KeyPair) -> Vec<u8> {
        let mut out = Vec::with_capacity(160);
        out.put_u16(if self.quota == 0 { 1 } else { 2 });
        out.put_u16(0);
        out.put_u32(self.operations.0);
        out.extend_from_slice(&self.fabric.to_bytes());
        out.extend_from_slice(&self.job.to_bytes());
        out.extend_from_slice(&self.vm.to_bytes());
        out.extend_from_slice(&self.domain.to_bytes());
        out.put_u64(self.lease_epoch.0);
        out.put_u64(self.not_after_unix_ms);
        out.put_text(&self.host);
        if self.quota > 0 {
            out.put_u64(self.quota);
        }
        let signature = key.sign(&out);
        out.extend_from_slice(signature.as_ref());
        out
    }

    /// Decodes a ticket and checks its signature with the fabric's ticket key.
    ///
    /// # Errors
    /// [`TicketError::Malformed`], [`TicketError::Signature`].
    pub fn verify(bytes: &[u8], key: &[u8]) -> Result<Self, TicketError> {
        let split =
            bytes.len().checked_sub(64).ok_or(TicketError::Malformed(DecodeError::Short {
                what: "ticket",
                needed: 64,
                left: bytes.len(),
            }))?;
        let (body, signature) = bytes.split_at(split);
        UnparsedPublicKey::new(&ED25519, key)
            .verify(body, signature)
            .map_err(|_| TicketError::Signature)?;
        Self::decode(body).map_err(TicketError::Malformed)
    }

    fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let mut r = Reader::new("ticket", body);
        let version = r.u16()?;
        if !matches!(version, 1 | 2) {
            return Err(DecodeError::Value {
                what: "ticket version",
                found: version.to_string(),
                expected: "1 or 2",
            });
        }
        r.u16()?;
        let ticket = Self {
            operations: Operations(r.u32()?),
            fabric: FabricId::from_bytes(r.array()?),
            job: JobId::from_bytes(r.array()?),
            vm: VmGuid::from_bytes(r.array()?),
            domain: DomainId::from_bytes(r.array()?),
            lease_epoch: LeaseEpoch(r.u64()?),
            not_after_unix_ms: r.u64()?,
            host: r.text()?,
            quota: if version == 1 { 0 } else { r.u64()? },
        };
        r.finish()?;
        Ok(ticket)
    }

    /// Checks the host that presents the ticket, and the expiry time.
    ///
    /// # Errors
    /// [`TicketError::Host`], [`TicketError::Expired`].
    pub fn check(&self, presented_by: &str, now_unix_ms: u64) -> Result<(), TicketError> {
        if self.host != presented_by {
            return Err(TicketError::Host {
                given_to: self.host.clone(),
                presented_by: presented_by.to_owned(),
            });
        }
        if now_unix_ms > self.not_after_unix_ms {
            return Err(TicketError::Expired {
                not_after_unix_ms: self.not_after_unix_ms,
                now_unix_ms,
            });
        }
        Ok(())
    }

    /// Checks that the ticket allows an operation.
    ///
    /// # Errors
    /// [`TicketError::NotAllowed`].
    pub fn permit(&self, operation: Operations) -> Result<(), TicketError> {
        if self.operations.allows(operation) {
            Ok(())
        } else {
            Err(TicketError::NotAllowed { job: self.job })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::signature::KeyPair;

    #[test]
    fn a_changed_or_foreign_ticket_is_refused() {
        let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("seed of 32 bytes");
        let other = Ed25519KeyPair::from_seed_unchecked(&[2; 32]).expect("seed of 32 bytes");
        let ticket = Ticket {
            operations: Operations::BACKUP,
            fabric: FabricId::random(),
            job: JobId::random(),
            vm: VmGuid::random(),
            domain: DomainId::random(),
            lease_epoch: LeaseEpoch(2),
            not_after_unix_ms: 1000,
            host: "hv-서울".into(),
            quota: 0,
        };
        let bytes = ticket.sign(&key);
        let public = key.public_key().as_ref();
        assert_eq!(Ticket::verify(&bytes, public).expect("own ticket"), ticket);
        assert_eq!(
            Ticket::verify(&bytes, other.public_key().as_ref()),
            Err(TicketError::Signature)
        );
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert!(Ticket::verify(&changed, public).is_err(), "change at {at} went unnoticed");
        }
        assert!(ticket.check("hv-서울", 1000).is_ok());
        assert!(ticket.check("hv-서울", 1001).is_err());
        assert!(ticket.check("hv2", 1).is_err());
        assert!(ticket.permit(Operations::GET_DATA).is_err());
    }

    #[test]
    fn a_job_never_presents_an_ended_ticket_however_often_the_leader_changes() {
        let key = Ed25519KeyPair::from_seed_unchecked(&[1; 32]).expect("seed of 32 bytes");
        let life = u64::try_from(VALIDITY.as_millis()).expect("small");
        let minute = 60_000;
        let issued = |now: u64| {
            let ticket = Ticket {
                operations: Operations::BACKUP,
                fabric: FabricId::from_bytes([1; 16]),
                job: JobId::from_bytes([2; 16]),
                vm: VmGuid::from_bytes([3; 16]),
                domain: DomainId::from_bytes([4; 16]),
                lease_epoch: LeaseEpoch(1),
                not_after_unix_ms: now + life,
                host: "hv1".into(),
                quota: 0,
            };
            (ticket.sign(&key), now + life)
        };
        for leader_changes_every in [7, 61, 179, 359, 361, 100_000] {
            let (mut held, mut held_ends) = issued(0);
            let (mut last_ends, mut renewed) = (held_ends, 0);
            for minutes in 1..(4 * 24 * 60) {
                let now = minutes * minute;
                if minutes % leader_changes_every == 0 || is_due(last_ends, now) {
                    let (new, ends) = issued(now);
                    last_ends = ends;
                    if replaces(&new, &held) {
                        (held, held_ends) = (new, ends);
                        renewed += 1;
                    }
                }
                assert!(now < held_ends, "ended after {minutes} minutes");
            }
            assert!(renewed <= 4 * 24 / 3, "{renewed} new sessions in four days");
        }
    }
}
