//! Objects with all their versions. A lock guards a version, not a name: whoever may write can hide
//! an object or put another over it. So objects are found by listing versions, and the oldest
//! version that matches the name counts.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::format::{MAX_OBJECT_BYTES, ObjectKind, ObjectName};
use crate::store::folder::TEMPORARY_SUFFIX;
use crate::store::{Cursor, Version, VersionKey};
use crate::{OffsiteError, Repository, blocking};

/// Limit of S3's `DeleteObjects`.
const MAX_DELETE_BATCH: usize = 1000;

/// A name in the target.
#[derive(Debug, Clone)]
pub(crate) struct StoredObject {
    pub(crate) name: ObjectName,
    /// Oldest first, with delete markers; never empty.
    versions: Vec<Version>,
}

impl StoredObject {
    /// The versions that can hold what was written under this name, oldest first.
    pub(crate) fn candidates(&self) -> impl Iterator<Item = &Version> {
        self.versions.iter().filter(|version| (1..=MAX_OBJECT_BYTES).contains(&version.size))
    }

    /// Nobody knows a name before its first upload, so the oldest version is the one to lock.
    pub(crate) fn original(&self) -> &Version {
        self.candidates().next().unwrap_or(&self.versions[0])
    }

    pub(crate) fn key(&self, version: &Version) -> VersionKey {
        VersionKey { key: self.name.to_string(), version: version.id.clone() }
    }

    /// Whether it was hidden, or overwritten with something of another size.
    pub(crate) fn is_tampered(&self) -> bool {
        self.versions.iter().any(|it| it.is_delete_marker || it.size != self.original().size)
    }

    pub(crate) fn stored_bytes(&self) -> u64 {
        self.versions.iter().map(|version| version.size).sum()
    }

    pub(crate) fn age_ms(&self, now_unix_ms: u64) -> u64 {
        now_unix_ms.saturating_sub(self.original().written_unix_ms)
    }
}

/// The objects below a prefix.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// In the order of their names.
    pub(crate) objects: Vec<StoredObject>,
    /// Files of a folder that were being written, with their times.
    pub(crate) temporary: Vec<(VersionKey, u64)>,
}

impl Repository {
    /// Lists the objects of a kind whose labels begin with `label`.
    pub(crate) async fn list(
        &self,
        kind: ObjectKind,
        label: &str,
    ) -> Result<Listing, OffsiteError> {
        let prefix = format!("{}/{label}", kind.folder());
        let as_of = self.config.as_of_unix_ms.unwrap_or(u64::MAX);
        let (mut names, mut listing) = (BTreeMap::<_, Vec<_>>::new(), Listing::default());
        let mut cursor = Cursor::new();
        loop {
            let page = self.store.list(&prefix, cursor.clone()).await?;
            for (key, version) in page.versions {
                if let Some(name) = ObjectName::parse(&key) {
                    if version.written_unix_ms <= as_of {
                        names.entry(name).or_insert_with(|| Vec::with_capacity(1)).push(version);
                    }
                } else if key.strip_suffix(TEMPORARY_SUFFIX).and_then(ObjectName::parse).is_some() {
                    let file = VersionKey { key, version: version.id };
                    listing.temporary.push((file, version.written_unix_ms));
                }
            }
            if page.next.is_empty() {
                break;
            }
            if page.next == cursor {
                return Err(OffsiteError::InvalidResponse {
                    target: self.target(),
                    what: "listing",
                });
            }
            cursor = page.next;
        }
        listing.objects.extend(names.into_iter().map(|(name, mut versions)| {
            // Times may be whole seconds, so the order of the listing decides between equal ones.
            versions.reverse();
            versions.sort_by_key(|version| version.written_unix_ms);
            StoredObject { name, versions }
        }));
        Ok(listing)
    }

    /// The content of the oldest version that matches the name.
    pub(crate) async fn read(&self, object: &StoredObject) -> Result<Option<Bytes>, OffsiteError> {
        for version in object.candidates() {
            if let Some(content) = self.store.get(&object.key(version), 0..version.size).await? {
                let (name, checked) = (object.name.clone(), content.clone());
                if blocking(move || name.matches(&checked)).await {
                    return Ok(Some(content));
                }
            }
        }
        Ok(None)
    }

    pub(crate) async fn write(
        &self,
        name: ObjectName,
        content: Bytes,
        lock_until_unix_ms: Option<u64>,
    ) -> Result<StoredObject, OffsiteError> {
        let size = content.len() as u64;
        let id = self.store.put(&name.to_string(), content, lock_until_unix_ms).await?;
        self.cache.facts().locks.extend(lock_until_unix_ms.map(|until| (name.digest, until)));
        let written_unix_ms = self.store.now_unix_ms();
        let version = Version { id, size, written_unix_ms, is_delete_marker: false };
        Ok(StoredObject { name, versions: vec![version] })
    }

    /// Until when nobody can delete an object, as the target reports it.
    pub(crate) async fn immutable_until(
        &self,
        object: &StoredObject,
    ) -> Result<Option<u64>, OffsiteError> {
        if !object.original().is_versioned() {
            return Ok(None);
        }
        match self.store.lock_of(&object.key(object.original())).await {
            // A key that only restores may lack this permission.
            Err(OffsiteError::Denied { .. }) if self.config.immutability.is_none() => Ok(None),
            lock => Ok(lock?.filter(|lock| lock.is_compliance).map(|lock| lock.until_unix_ms)),
        }
    }

    /// Whether the lock of an object lasts beyond `now_unix_ms`.
    pub(crate) async fn is_locked(
        &self,
        object: &StoredObject,
        now_unix_ms: u64,
    ) -> Result<bool, OffsiteError> {
        let lasts = |until: Option<u64>| until.is_some_and(|until| until >= now_unix_ms);
        let known = self.cache.facts().locks.get(&object.name.digest).copied();
        Ok(lasts(known) || lasts(self.immutable_until(object).await?))
    }

    /// Locks an object until at least this date, and returns whether that needed a request.
    pub(crate) async fn lock(
        &self,
        object: &StoredObject,
        until_unix_ms: u64,
    ) -> Result<bool, OffsiteError> {
        let digest = object.name.digest;
        if self.cache.facts().locks.get(&digest).is_some_and(|known| *known >= until_unix_ms) {
            return Ok(false);
        }
        let confirmed =
            match self.store.set_lock(&object.key(object.original()), until_unix_ms).await {
                Ok(()) => until_unix_ms,
                // Servers refuse to shorten a lock, each with another error.
                Err(error @ (OffsiteError::Denied { .. } | OffsiteError::Refused { .. })) => self
                    .immutable_until(object)
                    .await?
                    .filter(|it| *it >= until_unix_ms)
                    .ok_or(error)?,
                Err(error) => return Err(error),
            };
        self.cache.facts().locks.insert(digest, confirmed);
        Ok(true)
    }

    /// Deletes all versions and delete markers of the objects, and returns those that are gone.
    pub(crate) async fn delete<'a>(
        &self,
        objects: &[&'a StoredObject],
    ) -> Result<Vec<&'a StoredObject>, OffsiteError> {
        let mut versions = Vec::new();
        for object in objects {
            versions.extend(object.versions.iter().map(|version| object.key(version)));
        }
        let mut remaining = BTreeSet::new();
        for batch in versions.chunks(MAX_DELETE_BATCH) {
            remaining.extend(self.store.delete(batch).await?.into_iter().map(|at| at.key));
        }
        let mut gone = objects.to_vec();
        gone.retain(|object| !remaining.contains(&object.name.to_string()));
        let digests: BTreeSet<_> = gone.iter().map(|object| object.name.digest).collect();
        self.forget_packs(digests.clone()).await?;
        self.cache.forget(digests).await;
        Ok(gone)
    }
}
