//! What a plan can know of a write without reading the disk's data. The VM may run.

use std::path::PathBuf;
use std::sync::Arc;

use bytesize::ByteSize;
use outrider_disk::RangeSet;
use outrider_hypervisor::{DiskAccess, Soundness};
use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::DiskManifest;

use super::difference::{DiskDifference, KnownContent, root_of};
use super::proof::{WriteSpace, soundness};
use crate::job::JobError;
use crate::restore::space::volumes::HostVolumes;
use crate::restore::write::disk;
use crate::restore::{RestoreReader, blocking};

/// A disk, and the data that it is to get.
pub(crate) struct PlannedWrite<'a> {
    pub(crate) wanted: &'a DiskManifest,
    pub(crate) chunk_size: u32,
    pub(crate) access: &'a Arc<dyn DiskAccess>,
    /// The tree of the disk's newest backup. What the guest has overwritten since is missing from
    /// the forecast.
    pub(crate) newest_root: Option<ChunkId>,
    pub(crate) log: PathBuf,
}

pub(crate) struct Forecast {
    pub(crate) space: WriteSpace,
    /// False while a running VM keeps others from opening the image.
    is_proven_sound: bool,
    /// Whatever the guest has written.
    max_growth_bytes: u64,
}

impl PlannedWrite<'_> {
    /// The inner error says what is wrong with a damaged image.
    pub(crate) async fn forecast(
        self,
        reader: &RestoreReader,
    ) -> Result<Result<Forecast, String>, JobError> {
        let is_proven_sound = match soundness(self.access).await? {
            Soundness::Sound => true,
            Soundness::InUse => false,
            Soundness::Damaged(damage) => return Ok(Err(damage)),
        };

        let uncounted = RestoreReader { stats: Arc::default(), ..reader.clone() };
        let difference = self.known_difference(&uncounted).await?;
        let space = WriteSpace::of(&difference, self.access, self.log).await?;

        let mut touched = RangeSet::single(0, self.wanted.size);
        if let Some(layout) = &difference.layout {
            let wanted_data = disk::data_ranges(reader, self.wanted, self.chunk_size).await;
            touched = wanted_data.union(&layout.allocated);
            touched.clamp(layout.size);
        }
        let max_growth = WriteSpace::growth(self.access, touched, RangeSet::new()).await?;

        let max_growth_bytes = max_growth.bytes.max(space.growth.bytes);
        Ok(Ok(Forecast { space, is_proven_sound, max_growth_bytes }))
    }

    /// From the two trees, and from the image's tables if they can be read.
    async fn known_difference<'r>(
        &self,
        reader: &'r RestoreReader,
    ) -> Result<DiskDifference<'r>, JobError>
    where
        Self: 'r,
    {
        let wanted_root = root_of(self.wanted)?;
        let held_root = self.newest_root.unwrap_or(wanted_root);
        let compare = |known| {
            DiskDifference::compare(reader, self.wanted, self.chunk_size, self.access, known)
        };

        let with_tables = KnownContent::ChangedSince(held_root, RangeSet::new());
        for known in [with_tables, KnownContent::Tree(held_root)] {
            match compare(known).await {
                Err(error) if !error.is_superseded() => {
                    tracing::debug!(%error, "the forecast of a write has to do with less");
                }
                compared => return compared,
            }
        }
        compare(KnownContent::Tree(wanted_root)).await
    }
}

impl Forecast {
    /// For the line of the disk in a plan.
    pub(crate) async fn describe(&self, volumes: &HostVolumes) -> Result<String, JobError> {
        let soundness = if self.is_proven_sound {
            "the image is sound"
        } else {
            "the image is checked once the VM is off"
        };
        if self.max_growth_bytes == 0 {
            return Ok(format!("{soundness}, and does not grow"));
        }

        let volumes = volumes.clone();
        let file = self.space.growth.file.clone();
        let volume = blocking(move || volumes.name_of(&file)).await?;
        Ok(format!(
            "{soundness}, and grows on {volume} by about {}, and at most {}",
            ByteSize(self.space.growth.bytes),
            ByteSize(self.max_growth_bytes)
        ))
    }
}
