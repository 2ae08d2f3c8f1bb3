//! Searches a recovery point for the names that an already searched point lacks.

use std::time::Instant;

use outrider_api::{SearchMatch, UnreadPlace};
use outrider_disk::guest::{Entry, Name};
use outrider_files::VolumeSelector;
use outrider_files::diff::{DiffFile, Difference, Scope, Side, UnreadKind, diff, has_same_keys};
use outrider_files::names::Pattern;
use outrider_files::selection::Selection;
use outrider_files::versions::TimedOut;
use outrider_files::volumes::path_of;

use crate::views::{found_json, unread_json};
use crate::{ChosenPoint, PointFilesError};

/// What to search for.
#[derive(Clone)]
pub struct NameSearch {
    /// For the last name of a path.
    pub pattern: Pattern,
    /// Only below this folder. A point may lack it.
    pub under: Option<Vec<u8>>,
    /// The search is given up then.
    pub until: Option<Instant>,
}

/// What a search reports.
pub enum SearchEvent<'e, 'p> {
    /// A name matches.
    Match(SearchMatch, &'e DiffFile<'p>),
    /// Names may be missing here.
    Unread(UnreadPlace),
    /// A remark that is not an error.
    Note(String),
}

impl NameSearch {
    /// Reports the matches of `point`, in no particular order, and all that it cannot list. It leaves
    /// out the matches of `searched` if the search covers the same folders in both. Blocks.
    ///
    /// # Errors
    /// [`PointFilesError`].
    pub fn run<'p>(
        &self,
        searched: Option<&'p ChosenPoint>,
        point: &'p ChosenPoint,
        mut each: impl FnMut(SearchEvent<'_, 'p>),
    ) -> Result<(), PointFilesError> {
        let select = |point: &ChosenPoint| {
            Selection::of(&point.files.volumes, &point.choice, self.under.as_deref())
        };
        let selection = select(point)?;
        let baseline = searched.filter(|searched| {
            has_same_keys(&searched.files, &point.files)
                && select(searched).is_ok_and(|other| other.covers_same(&selection))
        });

        selection.doubts.iter().for_each(|doubt| each(SearchEvent::Note(doubt.clone())));
        selection.unread.iter().for_each(|part| each(SearchEvent::Unread(unread_json(part))));

        // The searched point takes the place of the earlier one, although it is usually the newer.
        // So what it could not read is still searched in this point.
        for scope in selection.scopes() {
            diff(baseline.map(|searched| &searched.files), &point.files, &scope, |difference| {
                match difference {
                    Difference::Added(file)
                    | Difference::Renamed { later: file, .. }
                    | Difference::Uncompared { earlier: None, later: file } => {
                        if self.fits(&file, &scope) {
                            each(SearchEvent::Match(describe(point, &file), &file));
                        }
                    }
                    // Only the content of a `file` is unreadable, not its name.
                    Difference::Unread(unread) if unread.file.is_none() => {
                        let is_named = unread.kind == UnreadKind::Volume
                            && selection.unread.contains(&unread.part);
                        if unread.side == Side::Later && !is_named {
                            each(SearchEvent::Unread(unread_json(&unread.part)));
                        }
                    }
                    Difference::Progress(_) => TimedOut::check(self.until)?,
                    Difference::Unread(_)
                    | Difference::Uncompared { .. }
                    | Difference::Changed { .. }
                    | Difference::Deleted(_) => {}
                }
                Ok(())
            })?;
        }
        Ok(point.files.check()?)
    }

    fn fits(&self, file: &DiffFile<'_>, scope: &Scope) -> bool {
        let top: &[Name] = match scope {
            Scope::All => &[],
            Scope::Below { path, .. } => path,
        };

        file.stream.is_none()
            && self.pattern.fits(&Name::from_bytes(file.name()))
            && file.names() != top
    }
}

fn describe(point: &ChosenPoint, file: &DiffFile<'_>) -> SearchMatch {
    let volumes = &point.files.volumes;
    let names = file.names();
    let entry = Entry { name: Name::from_bytes(file.name()), id: file.id, kind: file.stat.kind };

    let full_path = if point.choice == VolumeSelector::default() {
        volumes.path_in_guest(file.volume, &names).as_deref().map(path_of)
    } else {
        Some(path_of(&names))
    };
    let found = found_json(volumes, file.volume, &names, &entry, &Ok(file.stat.clone()));
    SearchMatch { full_path, ..found }
}
