//! The disk of a store that was opened without free space.

use std::io;
use std::path::Path;
use std::sync::Arc;

use outrider_process::io::disk::{Disk, DiskFile};

/// Discards all writes, so that the recovery only reads. The store accepts no records meanwhile.
pub(super) struct FrozenDisk(pub(super) Arc<dyn Disk>);

struct Discard;

impl Disk for FrozenDisk {
    fn open(&self, _path: &Path) -> io::Result<Box<dyn DiskFile>> {
        Ok(Box::new(Discard))
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        Ok(())
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn free_space(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_space(dir)
    }
}

impl DiskFile for Discard {
    fn write_at(&mut self, _offset: u64, _parts: &[&[u8]]) -> io::Result<()> {
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn set_len(&mut self, _len: u64) -> io::Result<()> {
        Ok(())
    }
}
