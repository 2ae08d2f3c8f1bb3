//! Lists the entries of a directory with the properties of each file.

use outrider_disk::guest::{Entry, GuestError, Stat, path};

use crate::volumes::GuestFile;

/// The content of a directory.
#[derive(Debug)]
pub struct Listing {
    /// Its entries by name, with their properties or the error from reading these.
    pub items: Vec<(Entry, Result<Stat, GuestError>)>,
    /// The reason why entries may be missing, if the directory is damaged.
    pub trouble: Option<GuestError>,
}

/// Lists a directory. Blocks.
#[must_use]
pub fn list(place: &GuestFile<'_>) -> Listing {
    let (entries, end) = path::readable(place.fs, place.found.id);
    let mut items: Vec<_> = entries.into_iter().map(|entry| (entry, None)).collect();
    // File systems store file metadata in the order of ids, so reading in this order fetches each
    // block only once.
    items.sort_by_key(|(entry, _)| entry.id);
    for (entry, stat) in &mut items {
        place.volume.renew();
        *stat = Some(place.fs.stat(entry.id));
    }
    items.sort_by(|(a, _), (b, _)| a.name.cmp(&b.name));
    let items = items.into_iter().filter_map(|(entry, stat)| Some((entry, stat?))).collect();
    Listing { items, trouble: end.err() }
}
