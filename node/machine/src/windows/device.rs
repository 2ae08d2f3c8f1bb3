//! Reads and queries a disk, a volume or a shadow copy.

use std::fs::File;
use std::io;
use std::mem::offset_of;
use std::os::windows::fs::{FileExt, OpenOptionsExt};
use std::os::windows::io::AsRawHandle;
use std::path::Path;

use outrider_disk::block_file::ByteSource;
use windows::Win32::Foundation::{ERROR_MORE_DATA, HANDLE};
use windows::Win32::Storage::FileSystem::IOCTL_VOLUME_GET_VOLUME_DISK_EXTENTS;
use windows::Win32::System::IO::DeviceIoControl;
use windows::Win32::System::Ioctl::{
    DISK_EXTENT, DISK_GEOMETRY_EX, FSCTL_ALLOW_EXTENDED_DASD_IO, FSCTL_GET_VOLUME_BITMAP,
    IOCTL_DISK_GET_DRIVE_GEOMETRY_EX, IOCTL_DISK_GET_LENGTH_INFO, VOLUME_BITMAP_BUFFER,
    VOLUME_DISK_EXTENTS,
};

use crate::frozen::read_aligned;

const REPLY_BYTES: usize = 64 << 10;

pub(super) struct ShadowCopy {
    file: File,
    size: u64,
    sector: u32,
}

impl ShadowCopy {
    pub(super) fn open(device: &Path, sector: u32) -> io::Result<Self> {
        let file = File::open(device)?;
        // For the sectors behind the file system. If it is needed and fails, so does their read.
        let _ = control(&file, FSCTL_ALLOW_EXTENDED_DASD_IO, &[]);
        let size = u64::from_le_bytes(field(&control(&file, IOCTL_DISK_GET_LENGTH_INFO, &[])?, 0)?);
        Ok(Self { file, size, sector })
    }

    /// A part of the allocation bitmap, which is not empty. `first_cluster` is a multiple of 8.
    pub(super) fn bitmap(&self, first_cluster: u64) -> io::Result<Vec<u8>> {
        let reply = control(&self.file, FSCTL_GET_VOLUME_BITMAP, &first_cluster.to_le_bytes())?;
        // Windows may round the start down.
        let start =
            u64::from_le_bytes(field(&reply, offset_of!(VOLUME_BITMAP_BUFFER, StartingLcn))?);
        let skipped = first_cluster.checked_sub(start).filter(|bits| bits % 8 == 0);
        match skipped.and_then(|bits| {
            reply.get(offset_of!(VOLUME_BITMAP_BUFFER, Buffer) + (bits / 8) as usize..)
        }) {
            None | Some([]) => Err(io::Error::other("Windows returned another part of the bitmap")),
            Some(bits) => Ok(bits.to_vec()),
        }
    }

    fn read(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        read_aligned(self.sector, offset, buf, |offset, buf| {
            match self.file.seek_read(buf, offset)? {
                len if len == buf.len() => Ok(()),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            }
        })
    }
}

impl ByteSource for ShadowCopy {
    fn size(&self) -> io::Result<u64> {
        Ok(self.size)
    }

    /// The second read shows that the shadow copy has outlived the first.
    fn read_exact_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let read = self.read(offset, buf);
        self.read(0, &mut [0]).map_err(|_| {
            io::Error::other("its shadow copy has overflowed or was deleted; run `vssadmin resize shadowstorage`, and check the System event log")
        })?;
        read
    }
}

pub(super) fn disk_size(disk: &str) -> io::Result<u64> {
    let reply = query(disk, IOCTL_DISK_GET_DRIVE_GEOMETRY_EX)?;
    field(&reply, offset_of!(DISK_GEOMETRY_EX, DiskSize)).map(u64::from_le_bytes)
}

/// The numbers of the disks that hold a volume.
pub(super) fn disks_of(guid_path: &str) -> io::Result<Vec<u32>> {
    let reply = query(guid_path.trim_end_matches('\\'), IOCTL_VOLUME_GET_VOLUME_DISK_EXTENTS)?;
    let count =
        u32::from_le_bytes(field(&reply, offset_of!(VOLUME_DISK_EXTENTS, NumberOfDiskExtents))?);
    let first = offset_of!(VOLUME_DISK_EXTENTS, Extents) + offset_of!(DISK_EXTENT, DiskNumber);
    (0..count as usize)
        .map(|n| field(&reply, first + n * size_of::<DISK_EXTENT>()).map(u32::from_le_bytes))
        .collect()
}

fn query(device: &str, code: u32) -> io::Result<Vec<u8>> {
    control(&File::options().access_mode(0).open(device)?, code, &[])
}

fn field<const N: usize>(reply: &[u8], offset: usize) -> io::Result<[u8; N]> {
    reply
        .get(offset..)
        .and_then(<[u8]>::first_chunk)
        .copied()
        .ok_or(io::ErrorKind::UnexpectedEof.into())
}

/// A longer reply is cut off.
#[expect(unsafe_code, reason = "a call of the Windows API")]
fn control(device: &File, code: u32, request: &[u8]) -> io::Result<Vec<u8>> {
    // Some drivers need aligned buffers, as the heap gives them.
    let (request, mut reply, mut len) = (request.to_vec(), vec![0_u8; REPLY_BYTES], 0);
    // SAFETY: the handle is open and not overlapped, and both buffers have the stated lengths.
    let result = unsafe {
        DeviceIoControl(
            HANDLE(device.as_raw_handle()),
            code,
            (!request.is_empty()).then_some(request.as_ptr().cast()),
            request.len() as u32,
            Some(reply.as_mut_ptr().cast()),
            reply.len() as u32,
            Some(&raw mut len),
            None,
        )
    };
    reply.truncate(len as usize);
    match result {
        Err(error) if error.code() != ERROR_MORE_DATA.to_hresult() => Err(error.into()),
        _ => Ok(reply),
    }
}
