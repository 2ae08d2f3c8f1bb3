//! Reads an encrypted volume as its disks hold it. The kernel does not give out the key, so only
//! this can go back under the LUKS header. Blocks.

use std::io;
use std::path::PathBuf;

use outrider_disk::block_file::ByteSource;

use super::device::Device;
use super::inventory::DeviceInventory;
use super::span::Span;
use super::volume::Volume;

/// This much of a LUKS header changes with each new key.
const HEADER_BYTES: usize = 4096;

#[derive(Clone)]
pub(super) struct Ciphertext {
    volume: Span,
    places: Vec<(Span, PathBuf)>,
    headers: Vec<(PathBuf, Vec<u8>)>,
}

impl Ciphertext {
    /// `None` if the volume is not encrypted, or has no fixed place.
    pub(super) fn of(volume: &Volume, inventory: &DeviceInventory) -> Option<Self> {
        inventory.nodes().find(|it| it.kind == "crypt" && it.carries(volume.number))?;
        let path = |device| Some(PathBuf::from(&inventory.node(device)?.name));
        let volume = Span::whole(volume.number, volume.size);
        let (mut places, mut headers) = (Vec::new(), Vec::new());
        for span in volume.resolve()? {
            places.push((span, path(span.device)?));
            if let Some(container) = span.container.and_then(path) {
                let header = Device::read_once(&container, 0, HEADER_BYTES).ok()?;
                headers.push((container, header));
            }
        }
        Some(Self { volume, places, headers })
    }

    /// No trace of the volume shows `pvmove` or `cryptsetup reencrypt`.
    pub(super) fn is_unmoved(&self) -> bool {
        self.volume.resolve().is_some_and(|now| now.iter().eq(self.places.iter().map(|it| &it.0)))
            && self.headers.iter().all(|(path, header)| {
                Device::read_once(path, 0, HEADER_BYTES).is_ok_and(|now| now == *header)
            })
    }
}

impl ByteSource for Ciphertext {
    fn size(&self) -> io::Result<u64> {
        Ok(self.volume.len)
    }

    fn read_exact_at(&self, mut offset: u64, mut buf: &mut [u8]) -> io::Result<()> {
        for (span, path) in &self.places {
            let len = span.len.saturating_sub(offset).min(buf.len() as u64) as usize;
            if len > 0 {
                Device::open(path)?.read_exact_at(span.offset + offset, &mut buf[..len])?;
            }
            (offset, buf) = (offset.saturating_sub(span.len), &mut buf[len..]);
        }
        if buf.is_empty() { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
    }
}
