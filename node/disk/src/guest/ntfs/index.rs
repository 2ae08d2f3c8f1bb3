//! Directories: the index `$I30` of file names, which is a tree. Its nodes are read in storage
//! order, because the order of names does not matter here and a damaged tree then cannot cause a
//! loop.

use super::super::bytes::{slice, u8_at, u16_at, u32_at, u64_at};
use super::super::file_system::DeferBlock;
use super::super::{Entry, FileId, FileKind, GuestError, Name};
use super::file::File;
use super::record::{Body, fix_up, kind};
use super::runs::Run;
use super::{Ntfs, reparse};

/// `$I30`
const NAME: [u16; 4] = [b'$' as u16, b'I' as u16, b'3' as u16, b'0' as u16];
/// Maximum size in bytes of the bitmap of index nodes: 2^24 nodes of 4 KiB are 64 GiB of names.
const MAX_BITMAP: u64 = 2 << 20;
/// Records with lower numbers are the file system's own files.
const FIRST_USER: u64 = 16;
/// The bit of a directory among the attributes of a name.
const IS_DIRECTORY: u32 = 0x1000_0000;
/// The namespace of a short name that duplicates a long one.
const DOS_ONLY: u8 = 2;
const DIRECTORY: &str = "a directory";

impl Ntfs {
    /// Passes the names of a directory, but for those in the nodes that `defer` takes.
    pub(super) fn index(
        &self,
        file: &File,
        each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
        defer: Option<&mut DeferBlock<'_>>,
    ) -> Result<(), GuestError> {
        if !file.directory {
            return Err(GuestError::damaged(DIRECTORY, "its record is not one of a directory"));
        }
        self.index_entries(file, &NAME, DIRECTORY, &mut |entry| name_in(entry, each), defer)
    }

    /// Passes each entry of the index with this name. `what` names the file in errors.
    pub(super) fn index_entries(
        &self,
        file: &File,
        name: &[u16],
        what: &'static str,
        each: &mut dyn FnMut(&[u8]) -> Result<(), GuestError>,
        mut defer: Option<&mut DeferBlock<'_>>,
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

            let offset = number * size;
            if let Some(defer) = &mut defer
                && offset + size <= body.initialized
                && let Some(place) = self.place_in_one_run(&runs, offset, size)
            {
                defer(self.window.range_on_disk(place, size)?)?;
                continue;
            }

            let mut node = vec![0; size as usize];
            self.plain(&runs, body, offset, &mut node, true)?;
            stored_entries(node, what, each)?;
        }
        Ok(())
    }

    /// Where a range of an attribute begins on the volume, unless it is in several runs.
    fn place_in_one_run(&self, runs: &[Run], offset: u64, len: u64) -> Option<u64> {
        let cluster = u64::from(self.boot.cluster);
        let run = runs.get(runs.partition_point(|run| run.vcn + run.count <= offset / cluster))?;
        let first_cluster = run.lcn?;
        let within = offset.checked_sub(run.vcn.checked_mul(cluster)?)?;
        (within + len <= run.count * cluster).then_some(first_cluster * cluster + within)
    }
}

/// Passes the names in a node of a directory's index, given as it is stored.
pub(super) fn names_in_node(
    node: Vec<u8>,
    each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    stored_entries(node, DIRECTORY, &mut |entry| name_in(entry, each))
}

/// Passes the name in an entry, unless it is a second, short one or that of a file of NTFS itself.
fn name_in(
    entry: &[u8],
    each: &mut dyn FnMut(Entry) -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    let cut_off = || GuestError::damaged(DIRECTORY, "a name of its index is cut off");
    let key = slice(entry, 16, u16_at(entry, 10).into()).ok_or_else(cut_off)?;
    let name = slice(key, 66, usize::from(u8_at(key, 64)) * 2).ok_or_else(cut_off)?;
    // The record's number, with its sequence number in the upper 16 bits.
    let id = u64_at(entry, 0);
    if u8_at(key, 65) == DOS_ONLY || id & 0xffff_ffff_ffff < FIRST_USER {
        return Ok(());
    }

    let attributes = u32_at(key, 56);
    let kind = if reparse::is_link(attributes, u32_at(key, 60)) {
        FileKind::Symlink
    } else if attributes & IS_DIRECTORY != 0 {
        FileKind::Directory
    } else {
        FileKind::File
    };
    each(Entry { name: Name::from_utf16le(name), id: FileId(id), kind })
}

/// Reads the entries of a node outside the record, given as it is stored.
fn stored_entries(
    mut node: Vec<u8>,
    what: &'static str,
    each: &mut dyn FnMut(&[u8]) -> Result<(), GuestError>,
) -> Result<(), GuestError> {
    let bad = |detail: &str| GuestError::damaged(what, detail);
    if !node.starts_with(b"INDX") {
        return Err(bad("a node of its index does not begin with INDX"));
    }
    fix_up(&mut node).map_err(|error| bad(&format!("a node of its index {error}")))?;
    entries(node.get(24..).unwrap_or_default(), what, each)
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
