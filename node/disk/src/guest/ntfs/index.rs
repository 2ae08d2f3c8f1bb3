//! Directories: the index `$I30` of file names, which is a tree. Its nodes are read in storage
//! order, because the order of names does not matter here and a damaged tree then cannot cause a
//! loop.

use super::super::bytes::{slice, u8_at, u16_at, u32_at, u64_at};
use super::super::{GuestError, Name};
use super::Ntfs;
use super::file::File;
use super::record::{Body, fix_up, kind};

/// `$I30`
const NAME: [u16; 4] = [b'$' as u16, b'I' as u16, b'3' as u16, b'0' as u16];
/// Maximum size in bytes of the bitmap of index nodes: 2^24 nodes of 4 KiB are 64 GiB of names.
const MAX_BITMAP: u64 = 2 << 20;

/// A file name stored in a directory.
pub(super) struct IndexName {
    /// Record number, with the record's sequence number in the upper 16 bits.
    pub(super) id: u64,
    pub(super) name: Name,
    pub(super) attributes: u32,
    pub(super) reparse_tag: u32,
    /// A short name that duplicates a long one.
    pub(super) dos_only: bool,
}

impl Ntfs {
    pub(super) fn index(
        &self,
        file: &File,
        each: &mut dyn FnMut(IndexName) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        let bad = |detail: &str| GuestError::damaged("a directory", detail);
        self.index_entries(file, &NAME, "a directory", &mut |entry| {
            let key = slice(entry, 16, u16_at(entry, 10).into())
                .ok_or_else(|| bad("a name of its index is cut off"))?;
            let name = slice(key, 66, usize::from(u8_at(key, 64)) * 2)
                .ok_or_else(|| bad("a name of its index is cut off"))?;
            each(IndexName {
                id: u64_at(entry, 0),
                name: Name::from_utf16le(name),
                attributes: u32_at(key, 56),
                reparse_tag: u32_at(key, 60),
                dos_only: u8_at(key, 65) == 2,
            })
        })
    }

    /// Passes each entry of the index with this name. `what` names the file in errors.
    pub(super) fn index_entries(
        &self,
        file: &File,
        name: &[u16],
        what: &'static str,
        each: &mut dyn FnMut(&[u8]) -> Result<(), GuestError>,
    ) -> Result<(), GuestError> {
        let bad = |detail: &str| GuestError::damaged(what, detail);
        let root = match file.attribute(kind::INDEX_ROOT, name).map(|a| &a.body) {
            Some(Body::Resident(root)) => root,
            _ => return Err(bad("it has no index")),
        };
        let node = root.get(16..).ok_or_else(|| bad("its index is cut off"))?;
        entries(node, what, each)?;
        let Some(allocation) = file.attribute(kind::INDEX_ALLOCATION, name) else {
            return Ok(());
        };
        let Body::NonResident(body) = &allocation.body else {
            return Err(bad("its index nodes are resident"));
        };
        let size = u64::from(u32_at(root, 8));
        if !(512..=65536).contains(&size) || size % 512 != 0 {
            return Err(bad("its index nodes have an impossible size"));
        }
        let bitmap =
            file.attribute(kind::BITMAP, name).ok_or_else(|| bad("its index has no bitmap"))?;
        let bitmap = self.value(bitmap, MAX_BITMAP)?;
        let runs = self.runs(body)?;
        for number in 0..body.size / size {
            let Some(byte) = bitmap.get((number / 8) as usize) else { break };
            if byte >> (number % 8) & 1 == 0 {
                continue;
            }
            let mut node = vec![0; size as usize];
            self.plain(&runs, body, number * size, &mut node, true)?;
            if !node.starts_with(b"INDX") {
                return Err(bad("a node of its index does not begin with INDX"));
            }
            fix_up(&mut node).map_err(|e| bad(&format!("a node of its index {e}")))?;
            entries(&node[24..], what, each)?;
        }
        Ok(())
    }
}

/// Reads the entries of a node, which begins with the index header.
fn entries(
    node: &[u8],
    what: &'static str,
    each: &mut dyn FnMut(&[u8]) -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    const LAST: u16 = 2;
    let bad = |detail: &str| GuestError::damaged(what, detail);
    let (mut at, end) = (u32_at(node, 0) as usize, u32_at(node, 4) as usize);
    if end > node.len() {
        return Err(bad("a node of its index is cut off"));
    }
    loop {
        let len = usize::from(u16_at(node, at + 8));
        let entry = slice(&node[..end], at, len)
            .filter(|_| len >= 16 && len % 8 == 0)
            .ok_or_else(|| bad("an entry of its index is cut off"))?;
        if u16_at(entry, 12) & LAST != 0 {
            return Ok(());
        }
        each(entry)?;
        at += len;
    }
}
