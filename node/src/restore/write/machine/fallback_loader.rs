//! Makes an EFI system partition boot without its boot entry, which stayed in the old firmware.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom, Write};

use fatfs::{FileSystem, FsOptions, ReadWriteSeek};
use outrider_disk::DiskError;
use outrider_hypervisor::NewDisk;
use outrider_proto::manifest::DiskManifest;
use outrider_proto::seal::is_zero;

const MOUNT_POINTS: [&str; 3] = ["/boot/efi", "/efi", "/boot"];
/// The best comes first.
const LOADERS: [&str; 3] = ["shimx64.efi", "grubx64.efi", "systemd-bootx64.efi"];
/// What shim and GRUB look for beside themselves.
const COMPANIONS: [&str; 3] = ["grubx64.efi", "mmx64.efi", "grub.cfg"];
const FALLBACK: &str = "BOOTX64.EFI";
const SECTOR_BYTES: usize = 512;
const BLOCK_BYTES: u64 = 4096;
/// Its data is kept in memory.
const MAX_PARTITION_BYTES: u64 = 2 << 30;
/// A guest wrote the file system, and its chains may be cycles.
const MAX_ACCESSES: u32 = 4_000_000;

type Blocks = BTreeMap<u64, Vec<u8>>;

/// Passes a volume on, and then the blocks that give it a fallback loader.
pub(super) struct SystemPartition {
    image: SparseImage,
    disk: Box<dyn NewDisk>,
}

impl SystemPartition {
    /// `disk` itself, unless this volume may be the system partition.
    pub(super) fn around(volume: &DiskManifest, disk: Box<dyn NewDisk>) -> Box<dyn NewDisk> {
        if !MOUNT_POINTS.contains(&volume.slot.as_str()) || volume.size > MAX_PARTITION_BYTES {
            return disk;
        }
        Box::new(Self { image: SparseImage { size: volume.size, ..SparseImage::default() }, disk })
    }
}

impl NewDisk for SystemPartition {
    fn write_at(&mut self, offset: u64, bytes: &[u8]) -> Result<(), DiskError> {
        let has_boot_sector = offset == 0 && bytes.get(510..512) == Some(&[0x55, 0xaa]);
        if has_boot_sector || !self.image.original.is_empty() {
            // Chunks are multiples of blocks, and arrive in ascending order.
            let blocks = (offset / BLOCK_BYTES..).zip(bytes.chunks(BLOCK_BYTES as usize));
            let data =
                blocks.filter(|(_, block)| !is_zero(block)).map(|(at, block)| (at, block.to_vec()));
            self.image.original.extend(data);
        }
        self.disk.write_at(offset, bytes)
    }

    fn finish(mut self: Box<Self>) -> Result<(), DiskError> {
        if self.image.original.is_empty() {
            return self.disk.finish();
        }
        match add_fallback(&mut self.image) {
            Ok(()) => {
                for (number, block) in &mut self.image.changed {
                    block.chunks_mut(SECTOR_BYTES).for_each(put_dots_first);
                    self.disk.write_at(number * BLOCK_BYTES, block)?;
                }
            }
            Err(error) => tracing::warn!(
                %error,
                "cannot add EFI/BOOT/BOOTX64.EFI; choose the loader in the firmware's boot menu"
            ),
        }
        self.disk.finish()
    }
}

fn add_fallback(image: impl ReadWriteSeek) -> io::Result<()> {
    let file_system = FileSystem::new(image, FsOptions::new())?;
    {
        let efi = file_system.root_dir().open_dir("EFI")?;
        if efi.open_file(&format!("BOOT/{FALLBACK}")).is_ok() {
            return Ok(());
        }
        let folders = efi.iter().map_while(Result::ok).filter(fatfs::DirEntry::is_dir);
        let folders = Vec::from_iter(folders.map(|entry| entry.to_dir()));
        let (vendor, loader) = LOADERS
            .into_iter()
            .find_map(|name| {
                Some((folders.iter().find(|folder| folder.open_file(name).is_ok())?, name))
            })
            .ok_or_else(|| io::Error::other("no known boot loader is installed"))?;
        let boot = efi.create_dir("BOOT")?;
        let others = COMPANIONS.into_iter().filter(|name| *name != loader).map(|name| (name, name));
        for (from, to) in others.chain([(loader, FALLBACK)]) {
            if let (Ok(mut from), Err(_)) = (vendor.open_file(from), boot.open_file(to)) {
                let mut to = boot.create_file(to)?;
                io::copy(&mut from, &mut to)?;
                to.flush()?;
            }
        }
    }
    file_system.unmount()
}

/// `fatfs` gives `.` and `..` long names, and `fsck.fat` wants them in the first two entries.
fn put_dots_first(sector: &mut [u8]) {
    const DELETED: u8 = 0xe5;
    if sector[32..].starts_with(b".          ") && sector[96..].starts_with(b"..         ") {
        sector.copy_within(32..64, 0);
        sector.copy_within(96..128, 32);
        (sector[64], sector[96]) = (DELETED, DELETED);
    }
}

/// A volume in memory, with its changes kept apart.
#[derive(Default)]
struct SparseImage {
    original: Blocks,
    changed: Blocks,
    size: u64,
    position: u64,
    accesses: u32,
}

impl SparseImage {
    /// Advances by up to `len` bytes within a block. Returns its number, and that range of it.
    fn advance(&mut self, len: usize) -> io::Result<(u64, std::ops::Range<usize>)> {
        self.accesses = self.accesses.saturating_add(1);
        if self.accesses > MAX_ACCESSES || self.position >= self.size {
            return Err(io::Error::other("the file system is corrupt"));
        }
        let number = self.position / BLOCK_BYTES;
        let start = self.position % BLOCK_BYTES;
        let len = (len as u64).min(BLOCK_BYTES - start).min(self.size - self.position);
        self.position += len;
        Ok((number, start as usize..(start + len) as usize))
    }
}

impl Read for SparseImage {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let (number, range) = self.advance(buf.len())?;
        let block = self.changed.get(&number).or_else(|| self.original.get(&number));
        let buf = &mut buf[..range.len()];
        match block.and_then(|bytes| bytes.get(range)) {
            Some(bytes) => buf.copy_from_slice(bytes),
            None => buf.fill(0),
        }
        Ok(buf.len())
    }
}

impl Write for SparseImage {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let (number, range) = self.advance(buf.len())?;
        let original = || self.original.get(&number).cloned().unwrap_or_default();
        let block = self.changed.entry(number).or_insert_with(original);
        block.resize(BLOCK_BYTES as usize, 0);
        (&mut block[range]).write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for SparseImage {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.position = match to {
            SeekFrom::Start(offset) => offset,
            SeekFrom::Current(by) => self.position.saturating_add_signed(by),
            SeekFrom::End(by) => self.size.saturating_add_signed(by),
        };
        Ok(self.position)
    }
}
