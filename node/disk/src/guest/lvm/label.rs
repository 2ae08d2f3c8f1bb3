//! The label of a physical volume, in one of its first four sectors, and the group description that
//! it points to.

use super::super::GuestError;
use super::super::bytes::{slice, u32_at, u64_at};
use super::super::window::Window;

const SECTOR: u64 = 512;
/// Maximum length of a volume group's description in bytes.
const MAX_TEXT: u64 = 16 << 20;
/// Length in bytes of a metadata area's header. A description that wraps around continues after it.
const HEADER: u64 = 512;
const AREA: &[u8; 16] = b" LVM2 x[5A%r0N*>";

fn bad(detail: &str) -> GuestError {
    GuestError::damaged("an LVM physical volume", detail)
}

/// CRC-32 with LVM's initial value and without the final inversion.
fn checksum(bytes: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new_with_initial(!0xf597_a6cf);
    hasher.update(bytes);
    !hasher.finalize()
}

/// Returns the volume's id and the description of its group.
pub(super) fn read(volume: &Window) -> Result<(String, String), GuestError> {
    let head = volume.bytes(0, 4 * SECTOR as usize)?;
    let label = head.as_chunks::<{ SECTOR as usize }>().0.iter().find(|sector| {
        sector.starts_with(b"LABELONE") && checksum(&sector[20..]) == u32_at(*sector, 16)
    });
    let label = label.ok_or_else(|| bad("the checksum of its label is wrong"))?;
    let header = label.get(u32_at(label, 20) as usize..).unwrap_or_default();
    let id = slice(header, 0, 32).map(|id| String::from_utf8_lossy(id).into_owned());
    let id = id.ok_or_else(|| bad("its label is cut off"))?;
    // Two lists of (offset, length), each terminated by zeros: data areas, then metadata areas.
    let mut areas = header.get(40..).unwrap_or_default().as_chunks::<16>().0.iter();
    areas.by_ref().find(|area| u64_at(*area, 0) == 0);
    for area in areas.take_while(|area| u64_at(*area, 0) != 0) {
        if let Some(text) = description(volume, u64_at(area, 0), u64_at(area, 8))? {
            return Ok((id, text));
        }
    }
    // A member without a description is described by the other members.
    Ok((id, String::new()))
}

fn description(volume: &Window, start: u64, len: u64) -> Result<Option<String>, GuestError> {
    let header = volume.bytes(start, HEADER as usize)?;
    if slice(&header, 4, 16) != Some(AREA) || checksum(&header[4..]) != u32_at(&header, 0) {
        return Err(bad("the header of its metadata is damaged"));
    }
    let (offset, size) = (u64_at(&header, 40), u64_at(&header, 48));
    if size == 0 {
        return Ok(None);
    }
    if size > MAX_TEXT || offset < HEADER || offset >= len || size > len - HEADER {
        return Err(bad("the description of its volume group is outside of its metadata"));
    }
    let whole = size.min(len - offset);
    let mut text = volume.bytes(start + offset, whole as usize)?;
    text.extend(volume.bytes(start + HEADER, (size - whole) as usize)?);
    if checksum(&text) != u32_at(&header, 56) {
        return Err(bad("the checksum of the description of its volume group is wrong"));
    }
    let end = text.iter().position(|b| *b == 0).unwrap_or(text.len());
    Ok(Some(String::from_utf8_lossy(&text[..end]).into_owned()))
}
