//! Keeps a restore inside a machine or VM from filling a volume that its programs write to. Blocks.
//!
//! It leaves the same reserve as on a host, but at most half of what was free at first, so that a
//! small file still goes back to a volume that is nearly full.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use outrider_files::GuestFile;
use outrider_files::folder::SpaceCheck;
use outrider_process::io::fs::volume_size;
use outrider_proto::restore_space::reserve_bytes;

use super::{WAYS_OUT, size};
use crate::job::JobError;
use crate::restore::space::volumes::{device_of, nearest_folder};

/// The volumes below the folder of a restore.
struct GuestSpace {
    folder: PathBuf,
    /// The bytes that stay free, by device.
    reserves: HashMap<Option<u64>, u64>,
}

/// Refuses files that do not fit. A replaced file frees its space only when its successor is
/// complete, and not even then if it shares its blocks. So this returns a check for each file.
pub(super) fn admit(places: &[GuestFile<'_>], folder: &Path) -> Result<SpaceCheck, JobError> {
    let mut space = GuestSpace { folder: folder.to_owned(), reserves: HashMap::new() };
    let mut growth_by_device = HashMap::new();
    let mut refusal = None;

    size::for_each_file(places, |path, bytes| {
        let file = space.file_at(path);
        let growth: &mut i128 = growth_by_device.entry(device_of(&file)).or_default();

        *growth += i128::from(bytes);
        if let Err(why) = space.check(&file, u64::try_from(*growth).unwrap_or(0)) {
            refusal = Some(why);
        }
        *growth -= i128::from(file.symlink_metadata().map_or(0, |replaced| replaced.len()));
    });

    if let Some(why) = refusal {
        return Err(JobError::LowSpace(format!("the files were not restored, because {why}")));
    }
    Ok(Box::new(move |path, bytes| {
        let file = space.file_at(path);
        space
            .check(&file, bytes)
            .map_err(|why| format!("the restore has stopped here, because {why}"))
    }))
}

impl GuestSpace {
    fn file_at(&self, path: &[u8]) -> PathBuf {
        self.folder.join(&*String::from_utf8_lossy(path))
    }

    /// A volume that does not report its space passes: the write then shows whether it works.
    fn check(&mut self, file: &Path, bytes: u64) -> Result<(), String> {
        let Some(folder) = nearest_folder(file) else { return Ok(()) };
        let size = volume_size(folder).ok().filter(|size| size.capacity_bytes > 0);
        let Some(size) = size else { return Ok(()) };

        let first_reserve = reserve_bytes(size.capacity_bytes).min(size.free_bytes / 2);
        let reserve = *self.reserves.entry(device_of(folder)).or_insert(first_reserve);
        if bytes <= size.free_bytes.saturating_sub(reserve) {
            return Ok(());
        }

        Err(format!(
            "{} are needed on the volume of {}, which has {} free and keeps {} for running \
             programs; {WAYS_OUT}",
            ByteSize(bytes),
            folder.display(),
            ByteSize(size.free_bytes),
            ByteSize(reserve)
        ))
    }
}
