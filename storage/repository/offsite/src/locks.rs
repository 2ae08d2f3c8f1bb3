//! Locks of objects. Asking for each date would cost a request per pack and copy, so confirmed dates
//! are cached: each for its version only, and all only while samples agree with the target.

use std::collections::HashSet;

use futures::StreamExt;

use crate::format::Digest;
use crate::objects::StoredObject;
use crate::packs::PackListing;
use crate::repository::in_parallel;
use crate::store::PARALLEL_REQUESTS;
use crate::{OffsiteError, Repository};

/// Number of cached dates that a maintenance or a survey compares with the target's.
pub(crate) const LOCK_CHECKS_PER_RUN: usize = 128;
/// With this many failed locks, the fault is the target's and not that of single objects.
const MAX_LOCK_FAILURES: usize = PARALLEL_REQUESTS;

/// The result of locking many objects.
#[derive(Default)]
pub(crate) struct Renewal {
    /// Number of locks that needed a request.
    pub(crate) extended: u64,
    pub(crate) failed: HashSet<Digest>,
    /// Of objects that are not known to be damaged.
    pub(crate) errors: Vec<OffsiteError>,
}

impl Repository {
    /// Until when nobody can delete an object, as the target reports it.
    pub(crate) async fn immutable_until(
        &self,
        object: &StoredObject,
    ) -> Result<Option<u64>, OffsiteError> {
        if !object.original().is_versioned() {
            return Ok(None);
        }
        let cached = self.cached_lock(object);
        let until = match self.store.lock_of(&object.key(object.original())).await {
            // A key that only restores may lack this permission.
            Err(OffsiteError::Denied { .. }) if self.config.immutability.is_none() => None,
            Err(_) if !self.is_sound(object) => return Ok(None),
            lock => lock?.filter(|lock| lock.is_compliance).map(|lock| lock.until_unix_ms),
        };
        if cached.is_some_and(|cached| cached > until.unwrap_or(0).max(self.store.now_unix_ms())) {
            tracing::warn!(object = %object.name, "a target has lost a lock; checking all others");
            let mut facts = self.cache.facts();
            facts.locks.clear();
            facts.needs_survey = true;
        }
        self.cache_lock(object, until.unwrap_or(0));
        Ok(until)
    }

    /// The earliest end among the lock of a root and those of its packs. `asked` collects the packs
    /// whose cached dates are fresh from the target.
    pub(crate) async fn weakest_lock(
        &self,
        root_lock: Option<u64>,
        packs: &[Digest],
        listed: &PackListing,
        asked: &mut HashSet<Digest>,
    ) -> Result<Option<u64>, OffsiteError> {
        let Some(mut until) = root_lock else { return Ok(None) };
        let (is_renewed, mut unknown) = (self.config.immutability.is_some(), Vec::new());
        for digest in packs {
            let Some(pack) = listed.get(digest) else { return Ok(None) };
            // Another machine may have extended it.
            match self.cached_lock(pack) {
                Some(date) if date >= until || !is_renewed || asked.contains(digest) => {
                    until = until.min(date);
                }
                _ => unknown.push(&**pack),
            }
        }
        asked.extend(unknown.iter().map(|pack| pack.name.digest));
        let dates = in_parallel(PARALLEL_REQUESTS, unknown, |it| self.immutable_until(it)).await?;
        Ok(dates.into_iter().fold(Some(until), Option::min).filter(|until| *until > 0))
    }

    /// Asks for the dates of up to `count` packs of all ages. One that is too short drops the cache,
    /// as after a server was restored with its version ids but without its locks.
    pub(crate) async fn check_cached_locks(
        &self,
        mut packs: Vec<&StoredObject>,
        count: usize,
    ) -> Result<(), OffsiteError> {
        let now = self.store.now_unix_ms();
        packs.retain(|pack| self.cached_lock(pack) > Some(now) && self.is_sound(pack));
        packs.sort_by_key(|pack| pack.original().written_unix_ms);
        let step = packs.len().div_ceil(count).max(1);
        let sample: Vec<_> = packs.into_iter().step_by(step).collect();
        in_parallel(PARALLEL_REQUESTS, sample, |pack| self.immutable_until(pack)).await.map(drop)
    }

    /// Whether the lock of an object lasts beyond `now_unix_ms`.
    pub(crate) async fn is_locked(
        &self,
        object: &StoredObject,
        now_unix_ms: u64,
    ) -> Result<bool, OffsiteError> {
        let lasts = |until: Option<u64>| until.is_some_and(|until| until >= now_unix_ms);
        Ok(lasts(self.cached_lock(object)) || lasts(self.immutable_until(object).await?))
    }

    /// Locks all objects that can be locked, so that one failure does not let the other locks end.
    pub(crate) async fn lock_all(
        &self,
        objects: Vec<&StoredObject>,
        until_unix_ms: u64,
        renewal: &mut Renewal,
    ) -> Result<(), OffsiteError> {
        let locks =
            futures::stream::iter(0..objects.len()).map(|at| self.lock(objects[at], until_unix_ms));
        let mut locks = locks.buffered(PARALLEL_REQUESTS).enumerate().boxed();
        while let Some((at, outcome)) = locks.next().await {
            match outcome {
                Ok(is_extended) => renewal.extended += u64::from(is_extended),
                Err(error) if renewal.errors.len() + 1 >= MAX_LOCK_FAILURES => return Err(error),
                Err(error) => {
                    renewal.failed.insert(objects[at].name.digest);
                    renewal.errors.extend(self.is_sound(objects[at]).then_some(error));
                }
            }
        }
        Ok(())
    }

    /// Locks an object until at least this date, and returns whether that needed a request.
    pub(crate) async fn lock(
        &self,
        object: &StoredObject,
        until_unix_ms: u64,
    ) -> Result<bool, OffsiteError> {
        if self.cached_lock(object) >= Some(until_unix_ms) {
            return Ok(false);
        }
        match self.store.set_lock(&object.key(object.original()), until_unix_ms).await {
            Ok(()) => self.cache_lock(object, until_unix_ms),
            // Servers refuse to shorten a lock, each with another error.
            Err(error @ (OffsiteError::Denied { .. } | OffsiteError::Refused { .. })) => {
                self.immutable_until(object)
                    .await?
                    .filter(|it| *it >= until_unix_ms)
                    .ok_or(error)?;
            }
            Err(error) => return Err(error),
        }
        Ok(true)
    }

    pub(crate) fn cached_lock(&self, object: &StoredObject) -> Option<u64> {
        let facts = self.cache.facts();
        let (version, until) = facts.locks.get(&object.name.digest)?;
        (*version == object.original().id).then_some(*until)
    }

    fn cache_lock(&self, object: &StoredObject, until_unix_ms: u64) {
        let lock = (object.original().id.clone(), until_unix_ms);
        self.cache.facts().locks.insert(object.name.digest, lock);
    }
}
