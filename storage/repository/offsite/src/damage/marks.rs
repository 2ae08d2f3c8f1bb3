//! Damage marks. All that one states is in its name, so a listing reads them all.
//!
//! ```text
//! damage/DEFECT-OBJECT-STAMP.DIGEST    the object had this defect while it had this stamp
//! damage/revoked-OBJECT-MARK.DIGEST    that mark is void, but could not be deleted
//! ```

use std::collections::BTreeMap;

use bytes::Bytes;
use outrider_process::causes::with_causes;

use super::Defect;
use crate::format::{self, Digest, ObjectKind, ObjectName};
use crate::objects::StoredObject;
use crate::{OffsiteError, Repository};

const REVOKED: &str = "revoked";

/// The marks of a target, by the digests of their objects.
#[derive(Default)]
pub(crate) struct DamageMarks(BTreeMap<Digest, Vec<DamageMark>>);

struct DamageMark {
    object: StoredObject,
    /// `None` in a revocation.
    defect: Option<Defect>,
    /// The stamp of the damaged version, or the digest of the revoked mark.
    subject: Digest,
}

impl Defect {
    const ALL: [Self; 3] = [Self::Corrupt, Self::Unreadable, Self::Archived];

    fn label(self) -> &'static str {
        match self {
            Self::Corrupt => "corrupt",
            Self::Unreadable => "unreadable",
            Self::Archived => "archived",
        }
    }
}

impl DamageMark {
    /// Also returns the digest of the damaged object.
    fn parse(object: StoredObject) -> Option<(Digest, Self)> {
        let (word, digests) = object.name.label.split_once('-')?;
        let (damaged, subject) = digests.split_once('-')?;
        let (damaged, subject) = (Digest::parse(damaged)?, Digest::parse(subject)?);
        let defect = Defect::ALL.into_iter().find(|defect| defect.label() == word);
        (defect.is_some() || word == REVOKED).then_some((damaged, Self { object, defect, subject }))
    }
}

impl DamageMarks {
    /// Whether this very version is marked with this defect.
    pub(crate) fn has(&self, object: &StoredObject, defect: Defect) -> bool {
        let marks = self.in_force(&object.name.digest);
        marks.iter().any(|mark| mark.defect == Some(defect) && mark.subject == object.stamp())
    }

    fn in_force(&self, damaged: &Digest) -> Vec<&DamageMark> {
        let marks = self.0.get(damaged).map_or(&[][..], Vec::as_slice);
        let is_revoked =
            |digest| marks.iter().any(|it| it.defect.is_none() && it.subject == digest);
        marks
            .iter()
            .filter(|it| it.defect.is_some() && !is_revoked(it.object.name.digest))
            .collect()
    }
}

impl Repository {
    /// Lists the marks, and distrusts their objects, whatever their stamps: damage moves with a bucket.
    pub(crate) async fn load_marks(&self) -> Result<DamageMarks, OffsiteError> {
        let (listed, mut marks) =
            (self.list(ObjectKind::DamageMark, "").await?.objects, DamageMarks::default());
        for (damaged, mark) in listed.into_iter().filter_map(DamageMark::parse) {
            marks.0.entry(damaged).or_default().push(mark);
        }
        for damaged in marks.0.keys() {
            if let Some(defect) = marks.in_force(damaged).first().and_then(|mark| mark.defect) {
                self.cache.facts().damaged.entry(*damaged).or_insert(defect);
            }
        }
        Ok(marks)
    }

    pub(super) async fn mark_damaged(
        &self,
        marks: &DamageMarks,
        object: &StoredObject,
    ) -> Result<(), OffsiteError> {
        match self.defect(object).filter(|defect| !marks.has(object, *defect)) {
            Some(defect) => {
                self.write_mark(defect.label(), &object.name.digest, object.stamp()).await
            }
            None => Ok(()),
        }
    }

    /// Ends the marks of an object that has turned out intact.
    pub(super) async fn remove_marks(
        &self,
        marks: &DamageMarks,
        intact: &Digest,
    ) -> Result<(), OffsiteError> {
        for mark in marks.in_force(intact) {
            // The bucket's default retention may have locked it.
            if !self.delete(&[&mark.object]).await.is_ok_and(|gone| !gone.is_empty()) {
                self.write_mark(REVOKED, intact, mark.object.name.digest).await?;
            }
        }
        Ok(())
    }

    /// Deletes the marks of objects that are gone and that no root names.
    pub(crate) async fn prune_marks(
        &self,
        marks: &DamageMarks,
        is_gone: impl Fn(&Digest) -> bool,
    ) -> Result<(), OffsiteError> {
        let mut unused = Vec::new();
        for (_, marks) in marks.0.iter().filter(|(damaged, _)| is_gone(damaged)) {
            unused.extend(marks.iter().map(|mark| &mark.object));
        }
        self.delete(&unused).await.map(drop)
    }

    /// A refusal must not hide the damage from the caller. The next survey writes the mark.
    async fn write_mark(
        &self,
        word: &str,
        damaged: &Digest,
        subject: Digest,
    ) -> Result<(), OffsiteError> {
        let (label, content) = (format!("{word}-{damaged}-{subject}"), format::salt());
        let name = ObjectName::of(ObjectKind::DamageMark, &label, &content);
        match self.write(name, Bytes::copy_from_slice(&content), None).await {
            Err(error) if error.is_transient() => return Err(error),
            Err(error) => tracing::warn!(
                error = with_causes(&error),
                "a damage mark cannot be written; will retry"
            ),
            Ok(_) => {}
        }
        Ok(())
    }
}
