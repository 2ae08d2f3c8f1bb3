//! Which packs and roots cannot be relied on. A failed read makes an object suspect, and only a
//! complete read clears it. The verdict is kept as a mark in the target, and by the coordinators,
//! because a full target takes no mark. A forged one costs an upload, and no point any data.

mod marks;

use std::ops::Range;

use bytes::Bytes;
use outrider_process::causes::with_causes;
use serde::{Deserialize, Serialize};

pub(crate) use self::marks::DamageMarks;
use crate::format::{Digest, ObjectKind};
use crate::objects::StoredObject;
use crate::store::{Cursor, Version, VersionKey};
use crate::{OffsiteError, Repository, blocking};

/// Number of roots, and of packs, that are tried to tell one unreadable object from an outage.
const MAX_CONTROL_READS: usize = 3;

/// What is wrong with the original version of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Defect {
    /// Its bytes do not match its name.
    Corrupt,
    /// Reading it fails, while other objects can be read.
    Unreadable,
    Archived,
}

impl Repository {
    /// Distrusts the [`crate::Survey::damaged_objects`] of an earlier survey until they are read.
    pub fn suspect(&self, objects: &[String]) {
        let mut facts = self.cache.facts();
        for digest in objects.iter().filter_map(|text| Digest::parse(text)) {
            facts.damaged.entry(digest).or_insert(Defect::Corrupt);
        }
    }

    pub(crate) fn defect(&self, object: &StoredObject) -> Option<Defect> {
        if object.original().is_archived {
            return Some(Defect::Archived);
        }
        self.cache.facts().damaged.get(&object.name.digest).copied()
    }

    pub(crate) fn is_sound(&self, object: &StoredObject) -> bool {
        self.defect(object).is_none()
    }

    /// The error for an object that the target has but does not return.
    pub(crate) fn refusal(&self, object: &StoredObject) -> Option<OffsiteError> {
        let (target, name) = (self.target(), object.name.to_string());
        match self.defect(object)? {
            Defect::Corrupt => None,
            Defect::Unreadable => Some(OffsiteError::Unreadable { target, object: name }),
            Defect::Archived => Some(OffsiteError::Archived { target, reason: name }),
        }
    }

    /// Reads all of the original, and records the verdict. Other versions have no lock, so they do not
    /// count.
    pub(crate) async fn examine(
        &self,
        object: &StoredObject,
        marks: &DamageMarks,
    ) -> Result<(), OffsiteError> {
        if object.original().is_archived {
            return Ok(());
        }
        if self.read_intact(object, object.original()).await?.is_some() {
            self.remove_marks(marks, &object.name.digest).await?;
            self.cache.facts().damaged.remove(&object.name.digest);
            return Ok(());
        }
        self.mark_damaged(marks, object).await
    }

    /// The content of a version, if it can be read and matches the name.
    pub(crate) async fn read_intact(
        &self,
        object: &StoredObject,
        version: &Version,
    ) -> Result<Option<Bytes>, OffsiteError> {
        let Some(content) = self.read_part(object, version, 0..version.size).await? else {
            return Ok(None);
        };
        let (name, checked) = (object.name.clone(), content.clone());
        if blocking(move || name.matches(&checked)).await {
            return Ok(Some(content));
        }
        self.note_defect(object, version, Defect::Corrupt);
        Ok(None)
    }

    /// Reads a range. A failure of this object alone is noted as its defect, and gives `None`.
    pub(crate) async fn read_part(
        &self,
        object: &StoredObject,
        version: &Version,
        range: Range<u64>,
    ) -> Result<Option<Bytes>, OffsiteError> {
        let (key, known) = (object.key(version), self.defect(object));
        let mut outcome = match known {
            _ if !object.candidates().any(|it| it == version) => Ok(None),
            Some(_) => self.store.try_get(&key, range.clone()).await,
            None => self.store.get(&key, range.clone()).await,
        };
        if outcome.as_ref().is_err_and(may_concern_one_object) && known != Some(Defect::Unreadable)
        {
            if !self.reads_other_objects(&key).await? {
                return outcome;
            }
            // An outage may just have ended.
            outcome = self.store.try_get(&key, range).await;
        }
        let defect = match outcome {
            Ok(Some(bytes)) => return Ok(Some(bytes)),
            Ok(None) => Defect::Corrupt,
            Err(OffsiteError::Archived { .. }) => Defect::Archived,
            Err(error) if may_concern_one_object(&error) => {
                tracing::warn!(
                    object = key.key,
                    error = with_causes(&error),
                    "an off-site object cannot be read"
                );
                Defect::Unreadable
            }
            Err(error) => return Err(error),
        };
        self.note_defect(object, version, defect);
        Ok(None)
    }

    pub(crate) fn note_defect(&self, object: &StoredObject, version: &Version, defect: Defect) {
        // What the listing shows needs no memory, and ends without a read.
        let is_listed = defect == Defect::Archived && version.is_archived;
        if version == object.original() && !is_listed {
            let facts = &mut *self.cache.facts();
            if facts.damaged.insert(object.name.digest, defect).is_none() {
                facts.comparisons.remove(&object.name.digest);
                facts.needs_survey = true;
            }
        }
    }

    /// Also true if there are no others.
    async fn reads_other_objects(&self, failed: &VersionKey) -> Result<bool, OffsiteError> {
        let mut is_alone = true;
        for kind in [ObjectKind::Root, ObjectKind::Pack] {
            let mut others =
                self.store.list(&format!("{}/", kind.folder()), Cursor::new()).await?.versions;
            others
                .retain(|(key, it)| it.size > 0 && (key, &it.id) != (&failed.key, &failed.version));
            others.sort_by_key(|(_, version)| version.written_unix_ms);
            for (key, version) in others.into_iter().rev().take(MAX_CONTROL_READS) {
                let at = VersionKey { key, version: version.id };
                is_alone = false;
                if let Ok(Some(_)) | Err(OffsiteError::Archived { .. }) =
                    self.store.try_get(&at, 0..1).await
                {
                    return Ok(true);
                }
            }
        }
        Ok(is_alone)
    }
}

fn may_concern_one_object(error: &OffsiteError) -> bool {
    matches!(
        error,
        OffsiteError::Unavailable { .. }
            | OffsiteError::Denied { .. }
            | OffsiteError::Refused { .. }
            | OffsiteError::File(_)
    )
}
