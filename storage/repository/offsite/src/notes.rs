//! Notes: the verdicts that came after a point was copied. Without keys, a newer note cannot be
//! told from a forged one, so all notes of a point stay for as long as the point.

use std::collections::BTreeSet;

use bytes::Bytes;
use outrider_proto::ids::PointId;
use outrider_proto::rpc::CopyNote;
use outrider_proto::target::{decode_note, encode_note};

use crate::format::{ObjectKind, ObjectName, salt};
use crate::locks::Renewal;
use crate::objects::StoredObject;
use crate::repository::in_parallel;
use crate::store::PARALLEL_REQUESTS;
use crate::{MaintenanceReport, OffsiteError, Repository};

/// Larger objects are not read.
const MAX_NOTE_BYTES: u64 = 16 << 10;

impl Repository {
    /// Stores notes, locked like their points.
    ///
    /// # Errors
    /// [`OffsiteError`].
    pub async fn save_notes(&self, notes: &[CopyNote]) -> Result<(), OffsiteError> {
        in_parallel(PARALLEL_REQUESTS, notes, |note| self.save_note(note)).await.map(drop)
    }

    async fn save_note(&self, note: &CopyNote) -> Result<(), OffsiteError> {
        // It may come from another fabric, and becomes part of a path.
        let invalid = |_| OffsiteError::InvalidResponse { target: self.target(), what: "note" };
        let point: PointId = note.point_id.parse().map_err(invalid)?;
        let content = Bytes::from([&salt()[..], &encode_note(note)].concat());
        let name = ObjectName::of(ObjectKind::Note, &point.to_string(), &content);
        self.write(name, content, self.lock_date()?).await.map(drop)
    }

    /// The notes on one point or on all. A damaged one has nothing but the id of its point.
    ///
    /// # Errors
    /// [`OffsiteError`], if the target does not answer.
    pub async fn notes(&self, point: Option<PointId>) -> Result<Vec<CopyNote>, OffsiteError> {
        let label = point.map(|id| id.to_string()).unwrap_or_default();
        let objects = self.list(ObjectKind::Note, &label).await?.objects;
        in_parallel(PARALLEL_REQUESTS, &objects, |object| self.read_note(object)).await
    }

    async fn read_note(&self, object: &StoredObject) -> Result<CopyNote, OffsiteError> {
        let content = match object.original().size {
            ..=MAX_NOTE_BYTES => self.read_intact(object, object.original()).await?,
            _ => None,
        };
        let note = content.and_then(|it| decode_note(it.split_first_chunk::<16>()?.1));
        Ok(CopyNote { point_id: object.name.label.clone(), ..note.unwrap_or_default() })
    }

    /// Renews the locks of the notes on kept points, and deletes those whose points are gone.
    pub(crate) async fn maintain_notes(
        &self,
        notes: &[StoredObject],
        report: &MaintenanceReport,
    ) -> Result<(), OffsiteError> {
        let kept: BTreeSet<_> = report.kept.iter().map(ToString::to_string).collect();
        let (mut needed, mut unused) = (Vec::new(), Vec::new());
        let removed: BTreeSet<_> = report.removed.iter().map(ToString::to_string).collect();
        let now = self.checked_now()?;
        for note in notes {
            // A root that is not listed may return, or be about to be repaired.
            let is_due = removed.contains(&note.name.label) || self.has_outlasted_grace(note, now);
            if kept.contains(&note.name.label) {
                needed.push(note);
            } else if is_due
                && self.list(ObjectKind::Root, &note.name.label).await?.objects.is_empty()
            {
                unused.push(note);
            }
        }
        self.delete(&self.unlocked(unused).await?).await?;
        let Some(until) = self.lock_date()? else { return Ok(()) };
        let mut renewal = Renewal::default();
        self.lock_all(needed, until, &mut renewal).await?;
        renewal.errors.pop().map_or(Ok(()), Err)
    }
}
