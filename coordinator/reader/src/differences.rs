//! The files that differ between two recovery points, as the command line and the API show them.

use std::collections::BTreeSet;

use outrider_api::{FileChangeKind, FileDifference, UnreadPlace};
use outrider_disk::guest::FileKind;
use outrider_files::diff::{DiffError, DiffFile, Difference, Side, Unread, UnreadKind, diff};
use outrider_files::selection::Selection;
use outrider_files::{FilesError, OpenedPoint, Volumes};

use crate::ChosenPoint;
use crate::views::{drive, kind, unread_json};

/// Two recovery points, and what of them is compared.
pub struct Comparison<'p> {
    earlier: Option<&'p OpenedPoint>,
    later: &'p OpenedPoint,
    selection: Selection,
}

/// What a comparison reports.
pub enum DiffEvent<'e, 'p> {
    /// A file differs.
    Change(&'e FileChange<'p>),
    /// Something could not be read, or not be compared.
    Unread(UnreadPlace),
    /// A remark that is not an error.
    Note(String),
    /// The comparison goes on. It can be stopped here.
    Progress,
}

/// A file that differs.
pub struct FileChange<'p> {
    /// How it differs.
    pub kind: FileChangeKind,
    /// In the later point, or in the earlier one if it was deleted.
    file: DiffFile<'p>,
    /// Those of that point.
    volumes: &'p Volumes,
    /// In the earlier point, if both have it.
    former: Option<DiffFile<'p>>,
    is_renamed_and_changed: bool,
}

impl<'p> Comparison<'p> {
    /// Finds the path in either point. Blocks.
    ///
    /// # Errors
    /// Neither has it, or it is not known which volume is meant.
    pub fn new(
        earlier: Option<&'p ChosenPoint>,
        later: &'p ChosenPoint,
        path: Option<&[u8]>,
    ) -> Result<Self, FilesError> {
        let earlier = earlier.map(|point| &point.files);
        let volumes = &later.files.volumes;

        let earlier_volumes = earlier.map(|point| &point.volumes);
        let selection = Selection::of_both(earlier_volumes, volumes, &later.choice, path)?;
        Ok(Self { earlier, later: &later.files, selection })
    }

    /// Reports the same events in the same order each time. Blocks.
    ///
    /// # Errors
    /// [`DiffError`].
    pub fn run<E>(
        &self,
        mut each: impl FnMut(DiffEvent<'_, 'p>) -> Result<(), E>,
    ) -> Result<(), DiffError<E>> {
        let notes = self.selection.doubts.iter().cloned().map(DiffEvent::Note);
        let skipped = Vec::from_iter(self.selection.unread.iter().map(unread_json));
        let mut named_volumes = BTreeSet::from_iter(skipped.iter().cloned());
        for event in notes.chain(skipped.into_iter().map(DiffEvent::Unread)) {
            each(event).map_err(DiffError::Stopped)?;
        }

        for scope in self.selection.scopes() {
            diff(self.earlier, self.later, &scope, |difference| match difference {
                Difference::Progress(_) => each(DiffEvent::Progress),
                Difference::Unread(unread) => {
                    let is_named = unread.kind == UnreadKind::Volume
                        && !named_volumes.insert(unread_json(&unread.part));
                    if is_named { Ok(()) } else { each(unread_event(&unread)) }
                }
                Difference::Uncompared { earlier: Some(earlier), later } => {
                    let reason = earlier.unreadable.as_deref().unwrap_or("it cannot be read");
                    each(DiffEvent::Unread(in_earlier_point(later.path().display, reason)))
                }
                difference => match self.change(difference) {
                    Some(change) => each(DiffEvent::Change(&change)),
                    None => Ok(()),
                },
            })?;
        }
        self.later.check().map_err(DiffError::Storage)
    }

    fn change(&self, difference: Difference<'p>) -> Option<FileChange<'p>> {
        let change = |kind, file, former| FileChange {
            kind,
            file,
            volumes: &self.later.volumes,
            former,
            is_renamed_and_changed: false,
        };

        Some(match difference {
            Difference::Added(file) => change(FileChangeKind::Added, file, None),
            Difference::Changed { earlier, later } => {
                change(FileChangeKind::Changed, later, Some(earlier))
            }
            Difference::Renamed { earlier, later, is_changed } => FileChange {
                is_renamed_and_changed: is_changed,
                ..change(FileChangeKind::Renamed, later, Some(earlier))
            },
            Difference::Deleted(file) => FileChange {
                volumes: &self.earlier?.volumes,
                ..change(FileChangeKind::Deleted, file, None)
            },
            // The place that the earlier point cannot read has an event of its own.
            Difference::Uncompared { .. } | Difference::Unread(_) | Difference::Progress(_) => {
                return None;
            }
        })
    }
}

impl FileChange<'_> {
    /// Builds its paths, which a caller that only counts can do without.
    #[must_use]
    pub fn describe(&self) -> FileDifference {
        let Self { kind: change, file, volumes, former, is_renamed_and_changed } = self;
        let place = file.path();
        let is_deleted = *change == FileChangeKind::Deleted;
        let earlier = if is_deleted { Some(file) } else { former.as_ref() };
        let renamed = earlier.filter(|_| *change == FileChangeKind::Renamed);

        FileDifference {
            change: *change,
            kind: if file.stream.is_some() { "stream" } else { kind(file.stat.kind) },
            disk: file.volume.disk,
            volume: file.volume.name.clone(),
            volume_key: place.volume_key,
            drive: drive(volumes, file.volume),
            path: place.path,
            full_path: place.display,
            earlier_path: renamed.map(|file| file.path().display),
            is_changed: *is_renamed_and_changed,
            size_bytes: (!is_deleted).then(|| size_of_content(file)),
            earlier_size_bytes: earlier.map(size_of_content),
        }
    }
}

fn size_of_content(file: &DiffFile<'_>) -> u64 {
    if file.stream.is_none() && file.stat.kind == FileKind::Directory { 0 } else { file.size }
}

fn unread_event<'e, 'p>(unread: &Unread<'p>) -> DiffEvent<'e, 'p> {
    let place = unread_json(&unread.part);

    if unread.file.as_ref().is_some_and(DiffFile::is_left_out) {
        DiffEvent::Note(place.to_string())
    } else if unread.side == Side::Earlier {
        DiffEvent::Unread(in_earlier_point(place.place, &place.reason))
    } else {
        DiffEvent::Unread(place)
    }
}

fn in_earlier_point(place: String, reason: &str) -> UnreadPlace {
    UnreadPlace { place, reason: format!("in the earlier point, {reason}") }
}
