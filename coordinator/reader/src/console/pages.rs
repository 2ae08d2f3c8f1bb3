//! Lists a directory, or searches, a page at a time. A recovery point never changes, so neither do
//! the positions in it.

use std::fmt;
use std::time::Instant;

use outrider_api as api;
use outrider_console::guest_files::{GuestFilesError, GuestPlace};
use outrider_disk::guest::{FileKind, Name};
use outrider_files::names::Pattern;
use outrider_files::walk::{WalkStep, walk_from};
use outrider_files::{GuestFile, Volumes};

use super::{choice, failure};
use crate::views::{drive, entry_json, found_json, volumes_json};

/// `after` is the number of entries on earlier pages.
pub(super) fn list(
    volumes: &Volumes,
    wanted: &GuestPlace,
    after: &str,
    limit: usize,
) -> Result<api::FileResults, GuestFilesError> {
    let Some(path) = &wanted.path else {
        return Ok(api::FileResults::Volumes(volumes_json(volumes)));
    };
    let skipped =
        if after.is_empty() { 0 } else { after.parse().map_err(|_| invalid_position())? };
    let place =
        volumes.locate(&choice(volumes, wanted)?, path.as_bytes(), true).map_err(failure)?;
    if place.found.kind != FileKind::Directory {
        return Err(GuestFilesError(format!("{} is not a directory", place.path())));
    }

    let listing = outrider_files::list(&place);
    let page = listing.items.iter().skip(skipped).take(limit);
    let entries = Vec::from_iter(page.map(|(entry, stat)| entry_json(entry, stat)));
    let end = skipped + entries.len();

    Ok(api::FileResults::Directory(api::DirectoryListing {
        disk: place.volume.disk,
        volume: place.volume.name.clone(),
        volume_key: volumes.key_of(place.volume),
        drive: drive(volumes, place.volume),
        path: place.path(),
        total: listing.items.len(),
        entries,
        next: (end < listing.items.len()).then(|| end.to_string()),
        trouble: listing.trouble.as_ref().map(ToString::to_string),
        doubt: Some(place.doubts().join("; ")).filter(|doubts| !doubts.is_empty()),
    }))
}

/// Searches until it has `limit` matches, or until a time. It always advances by at least one entry.
pub(super) fn find(
    volumes: &Volumes,
    wanted: &GuestPlace,
    pattern: &Pattern,
    after: &str,
    limit: usize,
    until: Instant,
) -> Result<api::FileResults, GuestFilesError> {
    let start = SearchPosition::parse(after).ok_or_else(invalid_position)?;
    let choice = choice(volumes, wanted)?;
    let places = match &wanted.path {
        Some(path) => vec![volumes.locate(&choice, path.as_bytes(), true).map_err(failure)?],
        None => {
            let chosen = volumes.choose(&choice).map_err(failure)?;
            chosen.into_iter().filter_map(|volume| volume.root().ok()).collect()
        }
    };

    let mut found = Vec::new();
    let mut troubles = 0;
    let mut search = |(number, place): (usize, &GuestFile<'_>)| {
        let first = if number == start.place { start.path.as_slice() } else { &[] };

        walk_from(place, first, &mut |path, step| {
            match step {
                WalkStep::Entry { volume, fs, on_volume, entry } => {
                    let is_full = found.len() >= limit || Instant::now() > until;
                    if is_full && path > first {
                        return Err(SearchPosition { place: number, path: path.to_vec() });
                    }
                    if pattern.fits(&entry.name) {
                        let stat = fs.stat(entry.id);
                        found.push(found_json(volumes, volume, on_volume, entry, &stat));
                    }
                }
                WalkStep::Note(_) => {}
                WalkStep::Trouble(_) => troubles += 1,
            }
            Ok(())
        })
    };
    let end = places.iter().enumerate().skip(start.place).try_for_each(&mut search).err();

    let doubts = Vec::from_iter(places.iter().flat_map(GuestFile::doubts));
    Ok(api::FileResults::Search(api::SearchResults {
        found,
        whole: end.is_none(),
        next: end.map(|end| end.to_string()),
        troubles,
        doubt: Some(doubts.join("; ")).filter(|doubts| !doubts.is_empty()),
    }))
}

/// The first entry that a search has not seen.
#[derive(Debug, Default, PartialEq)]
struct SearchPosition {
    /// Among the volumes that are searched, from 0.
    place: usize,
    path: Vec<Name>,
}

impl SearchPosition {
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::default());
        }

        let mut parts = text.split('.');
        let place = parts.next()?.parse().ok()?;
        let path = parts.map(|name| hex::decode(name).ok().map(Name::from_bytes));
        Some(Self { place, path: path.collect::<Option<_>>()? })
    }
}

/// Names can hold any bytes.
impl fmt::Display for SearchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.place)?;
        self.path.iter().try_for_each(|name| write!(f, ".{}", hex::encode(name.as_bytes())))
    }
}

fn invalid_position() -> GuestFilesError {
    GuestFilesError("`after` is not the `next` of an answer to this query".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_keeps_names_that_are_not_text() {
        let path = vec![Name::from("a.b"), Name::from_bytes(b"M\xfcller\r".to_vec())];
        let position = SearchPosition { place: 2, path };

        assert_eq!(SearchPosition::parse(&position.to_string()), Some(position));
        assert_eq!(SearchPosition::parse("2.etc"), None);
    }
}
