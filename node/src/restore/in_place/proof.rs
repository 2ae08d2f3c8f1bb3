//! What has to hold before a write is committed: the image is sound, and the write fits.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use outrider_disk::RangeSet;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{DiskAccess, FileGrowth, Soundness};

use super::busy::when_free;
use super::difference::DiskDifference;
use crate::job::JobError;
use crate::restore::blocking;
use crate::restore::check::location::roomiest_root;
use crate::restore::space::volumes::HostVolumes;
use crate::restore::space::{SpaceGuard, SpaceNeed};

/// What the format says now. The VM may run.
pub(crate) async fn soundness(access: &Arc<dyn DiskAccess>) -> Result<Soundness, JobError> {
    let access = access.clone();
    Ok(blocking(move || access.check()).await??)
}

/// What is wrong with the image at `path`, whose VM is off. It waits until that is known.
pub(crate) async fn damage_at_rest(
    lease: &Lease,
    access: &Arc<dyn DiskAccess>,
    path: &Path,
) -> Result<Option<String>, JobError> {
    when_free(lease, || async move {
        match soundness(access).await? {
            Soundness::Sound => Ok(None),
            Soundness::Damaged(damage) => Ok(Some(damage)),
            Soundness::InUse => Err(JobError::file("check", path)(ErrorKind::ResourceBusy.into())),
        }
    })
    .await
}

/// The space that the write into one disk takes.
#[derive(Debug, Clone)]
pub(crate) struct WriteSpace {
    pub(crate) log: PathBuf,
    pub(crate) log_bytes: u64,
    pub(crate) growth: FileGrowth,
}

impl WriteSpace {
    pub(crate) async fn of(
        difference: &DiskDifference<'_>,
        access: &Arc<dyn DiskAccess>,
        log: PathBuf,
    ) -> Result<Self, JobError> {
        let mut data = difference.differing.data.clone();
        let mut zeros = difference.differing.zeros.clone();

        // The format knows nothing of the part by which the disk is yet to be enlarged.
        if let Some(layout) = &difference.layout {
            data.clamp(layout.size);
            zeros.clamp(layout.size);
        }
        let added_bytes = difference.data_bytes() - data.total_len();

        let mut growth = Self::growth(access, data, zeros).await?;
        growth.bytes += added_bytes;
        Ok(Self { log, log_bytes: difference.data_bytes(), growth })
    }

    pub(crate) async fn growth(
        access: &Arc<dyn DiskAccess>,
        data: RangeSet,
        zeros: RangeSet,
    ) -> Result<FileGrowth, JobError> {
        let access = access.clone();
        Ok(blocking(move || access.growth(&data, &zeros)).await??)
    }

    /// The file that holds the space for the growth, on the volume that grows.
    pub(super) fn claim_file(&self) -> Option<PathBuf> {
        let name = self.log.file_name().filter(|_| self.growth.bytes > 0)?;
        Some(self.growth.file.with_file_name(name).with_extension("claim"))
    }

    /// A device or a preallocated file needs nothing of its volume, which it may fill.
    fn needs(&self) -> impl Iterator<Item = SpaceNeed> {
        let log = SpaceNeed { path: self.log.clone(), bytes: self.log_bytes };
        let growth = self.claim_file().map(|path| SpaceNeed { path, bytes: self.growth.bytes });
        [log].into_iter().chain(growth).filter(|need| need.bytes > 0)
    }
}

/// Refuses writes that do not fit. Their logs move to the host's roomiest volume if only that helps.
pub(crate) async fn fit(
    volumes: &HostVolumes,
    spaces: &mut [&mut WriteSpace],
    ways_out: &'static str,
) -> Result<SpaceGuard, JobError> {
    let mut planned = Vec::from_iter(spaces.iter().map(|space| WriteSpace::clone(space)));
    let shortage = match guard_if_fitting(volumes, &planned, ways_out).await {
        Err(shortage @ JobError::LowSpace(_)) => shortage,
        checked => return checked,
    };

    let Some(spare_root) = roomiest_root(&volumes.roots) else { return Err(shortage) };
    for space in &mut planned {
        space.log = spare_root.join(space.log.file_name().unwrap_or_default());
    }
    let guard = guard_if_fitting(volumes, &planned, ways_out).await.map_err(|_| shortage)?;

    for (space, moved) in spaces.iter_mut().zip(planned) {
        **space = moved;
    }
    Ok(guard)
}

async fn guard_if_fitting(
    volumes: &HostVolumes,
    spaces: &[WriteSpace],
    ways_out: &'static str,
) -> Result<SpaceGuard, JobError> {
    let needs = spaces.iter().flat_map(WriteSpace::needs).collect();
    let guard = SpaceGuard::new(volumes, needs, ways_out).await?;

    guard.check(volumes).await?;
    Ok(guard)
}
