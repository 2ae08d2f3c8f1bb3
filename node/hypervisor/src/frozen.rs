//! Disks of a checkpoint, open for reading.

use std::path::{Path, PathBuf};

use outrider_disk::{DiskChain, DiskError, DiskInfo, Layer, RangeSet, ReadDisk, ReadLayer};
use outrider_proto::journal::FileStamp;
use uuid::Uuid;

use crate::paths::is_checkpoint_file;

/// A disk of a checkpoint, open for reading.
pub trait FrozenSource: ReadDisk {
    /// The files that make up the disk, leaf first.
    fn files(&self) -> Vec<PathBuf>;

    /// The file that the administrator knows as the disk, with its kind and block size. The files of
    /// checkpoints above it have others.
    fn own_file(&self) -> Option<(PathBuf, DiskInfo)> {
        Some((self.files().pop()?, self.info().clone()))
    }

    /// Whether only its allocated ranges can be read. The others are not zeros, but what its
    /// [pre-copy](crate::pre_copy) has stored.
    fn is_partial(&self) -> bool {
        false
    }

    /// For each of [`FrozenSource::files`], in their order, a stamp that changes when the file is
    /// written to.
    fn stamps(&self) -> Vec<FileStamp> {
        let silent =
            |file: PathBuf| FileStamp { name: name_of(&file), written: Uuid::nil(), sequence: 0 };
        self.files().into_iter().map(silent).collect()
    }

    /// The ranges whose contents come from the first `count` files; elsewhere the disk shows the
    /// other files. The whole disk when this is unknown.
    ///
    /// # Errors
    /// [`DiskError`].
    fn decided(&self, _count: usize) -> Result<RangeSet, DiskError> {
        Ok(RangeSet::single(0, self.info().size))
    }
}

impl FrozenSource for DiskChain {
    fn files(&self) -> Vec<PathBuf> {
        DiskChain::files(self)
    }

    fn own_file(&self) -> Option<(PathBuf, DiskInfo)> {
        let own_layer = self.layers().find(|layer| !is_checkpoint_file(layer.path()));
        let layer = own_layer.or_else(|| self.layers().last())?;

        Some((layer.path().to_owned(), layer.info().clone()))
    }

    fn stamps(&self) -> Vec<FileStamp> {
        let stamp = |layer: &Layer| FileStamp {
            name: name_of(layer.path()),
            written: layer.info().data_write_guid,
            sequence: layer.header_sequence().unwrap_or(0),
        };
        self.layers().map(stamp).collect()
    }

    fn decided(&self, count: usize) -> Result<RangeSet, DiskError> {
        DiskChain::decided(self, count)
    }
}

fn name_of(path: &Path) -> String {
    path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default()
}
