//! Formats volumes and files of a recovery point as JSON, for `--json` and for the console.

use outrider_api::files::{FileEntry, GuestFileSystem, GuestVolume, SearchMatch};
use outrider_disk::guest::{Entry, GuestError, Name, Stat};
use outrider_files::Volume;
use outrider_files::listing::Listing;
use outrider_files::volumes::path_of;

use crate::cli::disk::guest::shown::entry_json;

pub(crate) fn volume_json(volume: &Volume) -> GuestVolume {
    let file_system = volume.is_readable().then(|| volume.file_system().ok()).flatten().map(|fs| {
        let facts = fs.facts();
        GuestFileSystem {
            kind: facts.kind.to_string(),
            label: facts.label.to_string(),
            size_bytes: facts.size,
            cluster_bytes: facts.cluster,
            id: facts.id.clone(),
            doubt: volume.doubt(),
        }
    });
    GuestVolume {
        disk: volume.disk,
        volume: volume.name.clone(),
        size_bytes: volume.size,
        partition_type: volume.partition.clone(),
        name: volume.label.clone(),
        content: volume.content(),
        file_system,
    }
}

/// The entries of a directory.
pub(crate) fn entries_json(listing: &Listing) -> Vec<FileEntry> {
    listing.items.iter().map(|(entry, stat)| entry_json(entry, stat)).collect()
}

/// A search result with its place.
pub(crate) fn found_json(
    volume: &Volume,
    path: &[Name],
    entry: &Entry,
    stat: &Result<Stat, GuestError>,
) -> SearchMatch {
    SearchMatch {
        disk: volume.disk,
        volume: volume.name.clone(),
        path: path_of(path),
        full_path: None,
        entry: entry_json(entry, stat),
    }
}
