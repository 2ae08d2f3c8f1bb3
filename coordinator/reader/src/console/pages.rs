//! Lists a directory, or searches, a page at a time. A recovery point never changes, so neither do
//! the positions in it.

use std::fmt;
use std::time::Instant;

use outrider_api as api;
use outrider_console::guest_files::{GuestFilesError, GuestPlace};
use outrider_disk::guest::{FileKind, Name};
use outrider_files::names::Pattern;
use outrider_files::volumes::path_of;
use outrider_files::walk::{WalkStep, walk_from};
use outrider_files::{GuestFile, Volumes};

use super::{choice, failure};
use crate::views::{UnreadList, drive, entry_json, found_json, unread_json, volumes_json};

const GAP_MARK: &str = "u";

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
        volumes.require(&choice(volumes, wanted)?, path.as_bytes(), true).map_err(failure)?;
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
    let under = wanted.path.as_deref().map(str::as_bytes);
    let (places, skipped) = volumes.search_roots(&choice, under).map_err(failure)?;

    let mut found = Vec::new();
    let mut unread = UnreadList::default();
    skipped.iter().for_each(|part| unread.push(unread_json(part)));
    let mut search = |(number, place): (usize, &GuestFile<'_>)| {
        let first = if number == start.place { start.path.as_slice() } else { &[] };

        walk_from(place, first, &mut |path, step| {
            match step {
                WalkStep::Entry { volume, fs, on_volume, entry } => {
                    let is_full = found.len() >= limit || Instant::now() > until;
                    if is_full && path > first {
                        let follows_gap = start.follows_gap || unread.count > 0;
                        let path = path.to_vec();
                        return Err(SearchPosition { place: number, path, follows_gap });
                    }
                    if pattern.fits(&entry.name) {
                        let stat = fs.stat(entry.id);
                        found.push(found_json(volumes, volume, on_volume, entry, &stat));
                    }
                }
                WalkStep::Note(_) => {}
                WalkStep::Trouble(reason) => {
                    let place = format!("{}: {}", place.volume, path_of(path));
                    unread.push(api::UnreadPlace { place, reason });
                }
            }
            Ok(())
        })
    };
    let end = places.iter().enumerate().skip(start.place).try_for_each(&mut search).err();

    let doubts = Vec::from_iter(places.iter().flat_map(GuestFile::doubts));
    Ok(api::FileResults::Search(api::SearchResults {
        found,
        whole: end.is_none() && unread.count == 0 && !start.follows_gap,
        next: end.map(|end| end.to_string()),
        troubles: unread.count,
        unread: unread.places,
        doubt: Some(doubts.join("; ")).filter(|doubts| !doubts.is_empty()),
    }))
}

/// The first entry that a search has not seen.
#[derive(Debug, Default, PartialEq)]
struct SearchPosition {
    /// Among the volumes that are searched, from 0.
    place: usize,
    path: Vec<Name>,
    /// Whether something before it could not be read.
    follows_gap: bool,
}

impl SearchPosition {
    fn parse(text: &str) -> Option<Self> {
        if text.is_empty() {
            return Some(Self::default());
        }

        let follows_gap = text.starts_with(GAP_MARK);
        let mut parts = text.strip_prefix(GAP_MARK).unwrap_or(text).split('.');
        let place = parts.next()?.parse().ok()?;
        let path = parts.map(|name| hex::decode(name).ok().map(Name::from_bytes));
        Some(Self { place, path: path.collect::<Option<_>>()?, follows_gap })
    }
}

/// Names can hold any bytes.
impl fmt::Display for SearchPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.follows_gap { GAP_MARK } else { "" }, self.place)?;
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
        let position = SearchPosition { place: 2, path, follows_gap: true };

        assert_eq!(SearchPosition::parse(&position.to_string()), Some(position));
        assert_eq!(SearchPosition::parse("2.etc"), None);
    }
}
