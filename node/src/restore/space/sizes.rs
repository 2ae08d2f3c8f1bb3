//! Measures how much space the disks of a recovery point take when they are restored.

use std::path::PathBuf;

use outrider_proto::ids::ChunkId;
use outrider_proto::manifest::DiskManifest;

use super::volumes::HostVolumes;
use crate::job::JobError;
use crate::restore::check::inputs::RestoreInputs;
use crate::restore::write::{disk, disk_files};
use crate::restore::{MachinePoint, RestoreReader, blocking};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Precision {
    /// Every leaf page with any data counts in full. This reads only the top of a disk's tree.
    Estimate,
    /// This reads every leaf page, which takes seconds for each terabyte.
    Exact,
}

impl RestoreInputs<'_> {
    /// The space that each of [`Self::disk_files`] takes. The sizes are exact if the estimate does
    /// not fit on one of the volumes in question.
    pub(crate) async fn size_files(self, volumes: &HostVolumes) -> Result<Vec<u64>, JobError> {
        let estimates = self.measure_files(Precision::Estimate).await?;
        let total_bytes = estimates.iter().copied().fold(0, u64::saturating_add);

        let candidates: Vec<PathBuf> = match self.request.destination.named_folder() {
            Some(folder) => vec![folder.to_owned()],
            None => self.request.candidate_volumes(&volumes.roots),
        };
        let volumes = volumes.clone();
        let fits_everywhere = blocking(move || {
            let mut spaces = candidates.iter().filter_map(|path| volumes.space_at(path));
            spaces.all(|space| space.check(total_bytes).is_ok())
        });

        if fits_everywhere.await? {
            return Ok(estimates);
        }
        self.measure_files(Precision::Exact).await
    }

    pub(crate) async fn measure_files(self, precision: Precision) -> Result<Vec<u64>, JobError> {
        let mut machine = None;
        if self.request.source.is_machine() {
            machine = Some(MachinePoint::open(self.reader, self.request).await?);
        }

        let files = self.disk_files();
        let mut sizes = Vec::new();
        for file in &files {
            // An instant recovery creates dynamic disks, and so is every child of another file.
            let is_fixed = file.disk.fixed && file.over.is_none() && !self.request.is_instant();
            if is_fixed {
                sizes.push(file.disk.size);
                continue;
            }

            let parent = disk_files::parent_root(&files, file);
            let source = DiskSource { disk: &file.disk, parent, machine: machine.as_ref() };
            sizes
                .push(source.dynamic_bytes(self.reader, self.manifest.chunk_size, precision).await);
        }
        Ok(sizes)
    }
}

/// What one disk file is written from.
#[derive(Clone, Copy)]
pub(crate) struct DiskSource<'a> {
    pub(crate) disk: &'a DiskManifest,
    /// The tree of the file's parent, whose data the file does not repeat.
    pub(crate) parent: Option<ChunkId>,
    /// Assembles a disk that has no layers from its volumes.
    pub(crate) machine: Option<&'a MachinePoint>,
}

impl DiskSource<'_> {
    /// The space that the file takes as a dynamic disk.
    pub(crate) async fn dynamic_bytes(
        self,
        reader: &RestoreReader,
        chunk_size: u32,
        precision: Precision,
    ) -> u64 {
        let trees = if self.disk.layers.is_empty() {
            MachinePoint::sources(self.machine, std::slice::from_ref(self.disk))
        } else {
            vec![(self.disk.clone(), self.parent)]
        };

        // On Windows the file is not sparse, so a block of the image takes its whole size.
        let unit_bytes = if cfg!(windows) { u64::from(self.disk.block_size).max(1) } else { 1 };
        let bytes = match precision {
            Precision::Estimate => disk::data_bytes(reader, &trees, chunk_size).await,
            Precision::Exact => disk::allocated_bytes(reader, &trees, chunk_size, unit_bytes).await,
        };

        // A volume that spans several disks was counted for each of them.
        bytes.min(self.disk.size)
    }
}
