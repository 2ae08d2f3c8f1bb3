//! An object store with versions and locks in compliance mode, and what can happen to it.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::story::BucketFault;

#[derive(Clone, Default)]
pub(super) struct Server {
    /// The versions of each key, oldest first.
    pub(super) objects: BTreeMap<String, Vec<ObjectVersion>>,
    /// Bytes.
    pub(super) quota: Option<usize>,
    /// Whether a damage mark was refused or deleted, so that only the coordinators may know of it.
    pub(super) has_lost_marks: bool,
    /// The keys that an intruder has tried to delete.
    pub(super) attacked: Vec<String>,
    /// Of a rotated disk.
    pub(super) is_unplugged: bool,
    pub(super) short_listings: Option<ShortListings>,
}

/// See [`BucketFault::ShortListings`].
#[derive(Clone, Copy)]
pub(super) struct ShortListings {
    prefix: &'static str,
    only: Option<u32>,
    remaining: u8,
}

#[derive(Clone, Default)]
pub(super) struct ObjectVersion {
    pub(super) id: String,
    /// As it was uploaded. Empty in a delete marker.
    pub(super) content: Bytes,
    pub(super) written_ms: u64,
    /// 0: no lock.
    pub(super) locked_until_ms: u64,
    /// Whether an intruder has written it.
    pub(super) is_foreign: bool,
    /// The positions of the bytes that have changed.
    pub(super) rot: Vec<usize>,
    pub(super) access: Access,
    /// Whether a verification has read it since its last fault.
    pub(super) is_verified: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Access {
    #[default]
    Online,
    Failing,
    Archived {
        is_listed: bool,
    },
}

impl ObjectVersion {
    fn new(content: Bytes, written_ms: u64) -> Self {
        Self { id: rand::random::<u64>().to_string(), content, written_ms, ..Self::default() }
    }

    pub(super) fn is_listed_as_archived(&self) -> bool {
        self.access == Access::Archived { is_listed: true }
    }

    pub(super) fn is_flawless(&self) -> bool {
        self.access == Access::Online && self.rot.is_empty()
    }
}

impl Server {
    /// Returns the id of the version; `None` if there is no space.
    pub(super) fn put(
        &mut self,
        key: &str,
        content: Bytes,
        locked_until_ms: u64,
        now_ms: u64,
    ) -> Option<String> {
        if self.quota.is_some_and(|quota| self.used() + content.len() > quota) {
            self.has_lost_marks |= key.starts_with("damage/");
            return None;
        }
        let version = ObjectVersion { locked_until_ms, ..ObjectVersion::new(content, now_ms) };
        self.objects.entry(key.to_owned()).or_default().push(version.clone());
        Some(version.id)
    }

    /// Deletes those versions of a key that are chosen and not locked.
    pub(super) fn delete(&mut self, key: &str, is_chosen: impl Fn(&str) -> bool, now_ms: u64) {
        let Some(versions) = self.objects.get_mut(key) else { return };
        versions.retain(|version| version.locked_until_ms > now_ms || !is_chosen(&version.id));
        if versions.is_empty() {
            self.objects.remove(key);
        }
    }

    pub(super) fn suffer(&mut self, fault: BucketFault, now_ms: u64) {
        match fault {
            BucketFault::Rot(object) => self.harm(object, |version| {
                version.rot.push(rand::random_range(..version.content.len()));
            }),
            // One at a time: if no object can be read, that is an outage.
            BucketFault::Unreadable(object) => {
                self.bring_online(|access| access == Access::Failing);
                self.harm(object, |version| version.access = Access::Failing);
            }
            BucketFault::Archive { percent, is_listed } => {
                let count = self.data_keys().len() as u32;
                for object in 0..(count * u32::from(percent)).div_ceil(100) {
                    self.harm(object, |version| version.access = Access::Archived { is_listed });
                }
            }
            BucketFault::Recall => self.bring_online(|_| true),
            BucketFault::Overwrite(object) => self.cover(object, |len| len, now_ms),
            BucketFault::Hide(object) => self.cover(object, |_| 0, now_ms),
            BucketFault::Delete(object) => {
                self.attacked.extend(self.select(object));
                self.select(object).iter().for_each(|key| self.delete(key, |_| true, now_ms));
            }
            BucketFault::DeleteMarks => {
                self.has_lost_marks = true;
                self.objects.retain(|key, _| !key.starts_with("damage/"));
            }
            BucketFault::Quota { percent } => {
                self.quota = percent.map(|percent| self.used() * usize::from(percent) / 100);
            }
            BucketFault::Move => {
                for versions in self.objects.values_mut() {
                    versions.truncate(1);
                    let ObjectVersion { id, written_ms, locked_until_ms, .. } = &mut versions[0];
                    *id = rand::random::<u64>().to_string();
                    (*written_ms, *locked_until_ms) = (now_ms - rand::random_range(..100_u64), 0);
                }
            }
            BucketFault::LoseLocks => self.versions().for_each(|it| it.locked_until_ms = 0),
            BucketFault::ShortListings { of_packs, only, count } => {
                let prefix = if of_packs { "packs/" } else { "points/" };
                self.short_listings = Some(ShortListings { prefix, only, remaining: count });
            }
        }
    }

    /// The keys that a listing shows.
    pub(super) fn list(&mut self, prefix: &str) -> Vec<String> {
        let mut keys: Vec<_> =
            self.objects.keys().filter(|key| key.starts_with(prefix)).cloned().collect();
        if let Some(short) = &mut self.short_listings
            && short.prefix == prefix
            && short.remaining > 0
            && !keys.is_empty()
        {
            short.remaining -= 1;
            match short.only {
                Some(object) => _ = keys.remove(object as usize % keys.len()),
                None => keys.clear(),
            }
        }
        keys
    }

    pub(super) fn versions(&mut self) -> impl Iterator<Item = &mut ObjectVersion> {
        self.objects.values_mut().flatten()
    }

    fn used(&self) -> usize {
        self.objects.values().flatten().map(|version| version.content.len()).sum()
    }

    /// The keys of packs and roots, oldest first.
    fn data_keys(&self) -> Vec<String> {
        let is_data = |key: &&String| key.starts_with("packs/") || key.starts_with("points/");
        let mut keys: Vec<_> = self.objects.keys().filter(is_data).cloned().collect();
        keys.retain(|key| !self.objects[key][0].is_foreign);
        keys.sort_by_key(|key| self.objects[key][0].written_ms);
        keys
    }

    fn select(&self, object: u32) -> Option<String> {
        let mut keys = self.data_keys();
        Some(keys.swap_remove((object as usize).checked_rem(keys.len())?))
    }

    fn harm(&mut self, object: u32, harm: impl FnOnce(&mut ObjectVersion)) {
        if let Some(versions) = self.select(object).and_then(|key| self.objects.get_mut(&key)) {
            versions[0].is_verified = false;
            harm(&mut versions[0]);
        }
    }

    /// Adds a version, whose length follows from that of the original.
    fn cover(&mut self, object: u32, len: fn(usize) -> usize, now_ms: u64) {
        if let Some(versions) = self.select(object).and_then(|key| self.objects.get_mut(&key)) {
            let junk = vec![b'?'; len(versions[0].content.len())].into();
            versions.push(ObjectVersion { is_foreign: true, ..ObjectVersion::new(junk, now_ms) });
        }
    }

    fn bring_online(&mut self, applies: fn(Access) -> bool) {
        self.versions().filter(|it| applies(it.access)).for_each(|it| it.access = Access::Online);
    }
}
