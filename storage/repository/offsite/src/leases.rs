//! Keeps garbage collection from deleting a pack that a copy is about to name, without conditional
//! writes. Each side first announces its packs in a lease, and then reads the leases of the other,
//! so at least one of them sees the conflict and gives way.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;

use outrider_proto::time::HOUR_MS;

use crate::format::{self, Digest, ObjectKind, ObjectName};
use crate::objects::StoredObject;
use crate::{OffsiteError, Repository};

/// For how long others respect a lease, by the target's clock.
pub(crate) const LEASE_LIFETIME_MS: u64 = 24 * HOUR_MS;
/// For how long its holder acts on it, by its own monotonic clock.
const MAX_LEASE_USE: Duration = Duration::from_millis(LEASE_LIFETIME_MS / 2);

/// What the holder is about to do with the packs.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LeaseKind {
    Copy,
    Delete,
}

impl LeaseKind {
    fn label(self) -> &'static str {
        match self {
            Self::Copy => "copy",
            Self::Delete => "delete",
        }
    }
}

pub(crate) struct Lease {
    object: StoredObject,
    taken: Duration,
}

impl Repository {
    pub(crate) async fn take_lease(
        &self,
        kind: LeaseKind,
        packs: &[Digest],
    ) -> Result<Lease, OffsiteError> {
        let taken = self.config.tuning.clock.monotonic();
        let content = Bytes::from([&format::salt()[..], &Digest::encode_list(packs)].concat());
        let name = ObjectName::of(ObjectKind::Lease, kind.label(), &content);
        Ok(Lease { object: self.write(name, content, None).await?, taken })
    }

    /// Runs a request that the lease has to cover; `None` if the lease ends first. A bandwidth
    /// window can hold a request back for days.
    pub(crate) async fn during<T>(
        &self,
        lease: &Lease,
        request: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::time::timeout(self.time_left(lease)?, request).await.ok()
    }

    fn time_left(&self, lease: &Lease) -> Option<Duration> {
        MAX_LEASE_USE.checked_sub(self.config.tuning.clock.monotonic().saturating_sub(lease.taken))
    }

    /// A lease that remains only delays others until it expires.
    pub(crate) async fn release(&self, lease: Lease) {
        // A request that was given up may still arrive.
        if self.time_left(&lease).is_some()
            && let Err(error) = self.delete(&[&lease.object]).await
        {
            tracing::debug!(%error, "an off-site lease remains until it expires");
        }
    }

    /// The packs in all current leases of a kind.
    pub(crate) async fn leased_packs(
        &self,
        kind: LeaseKind,
    ) -> Result<BTreeSet<Digest>, OffsiteError> {
        let leases = self.list(ObjectKind::Lease, kind.label()).await?.objects;
        let (now, mut packs) = (self.checked_now()?, BTreeSet::new());
        for lease in leases.iter().filter(|lease| lease.age_ms(now) < LEASE_LIFETIME_MS) {
            if let Some(content) = self.read(lease).await? {
                packs.extend(Digest::decode_list(&content).into_iter().skip(1));
            } else if matches!(kind, LeaseKind::Copy) && self.is_listed(lease, kind).await? {
                // Its copy may rely on any pack, and a deletion can wait.
                let object = lease.name.to_string();
                return Err(OffsiteError::Unreadable { target: self.target(), object });
            }
        }
        Ok(packs)
    }

    /// If a lease has gone, the caller's next listing shows what its holder did.
    async fn is_listed(&self, lease: &StoredObject, kind: LeaseKind) -> Result<bool, OffsiteError> {
        let leases = self.list(ObjectKind::Lease, kind.label()).await?.objects;
        Ok(leases.iter().any(|listed| listed.name == lease.name))
    }
}
