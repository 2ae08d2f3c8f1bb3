//! Parent locators: where the parent of a differencing VHD may be.

use std::path::{Path, PathBuf};

use super::Fields;
use crate::fields::put;
use crate::parent_paths;

/// Size of a locator in the dynamic header, in bytes.
pub(crate) const ENTRY_LEN: usize = 24;

/// Longest path that is read, in bytes; Windows allows 32,767 UTF-16 units.
const MAX_TEXT: u32 = 64 << 10;

const RELATIVE: &[u8; 4] = b"W2ru";
const ABSOLUTE: &[u8; 4] = b"W2ku";

/// A locator: the kind of its path, and where the path is stored in the file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LocatorEntry {
    pub(crate) code: [u8; 4],
    /// Bytes reserved for the path. The specification counts sectors here, but Windows writes
    /// bytes. Reading does not need it.
    pub(crate) space: u32,
    pub(crate) length: u32,
    pub(crate) offset: u64,
}

impl LocatorEntry {
    pub(crate) fn parse(fields: &Fields<'_>, at: usize) -> Self {
        Self {
            code: fields.array(at),
            space: fields.u32(at + 4),
            length: fields.u32(at + 8),
            offset: fields.u64(at + 16),
        }
    }

    pub(crate) fn encode(&self, out: &mut [u8]) {
        put(out, 0, &self.code);
        put(out, 4, &self.space.to_be_bytes());
        put(out, 8, &self.length.to_be_bytes());
        put(out, 16, &self.offset.to_be_bytes());
    }

    /// File offset and length of the path. `None` unless the locator has a Windows path of valid
    /// length.
    pub(crate) fn text_range(&self) -> Option<(u64, usize)> {
        let known = [RELATIVE, ABSOLUTE].contains(&&self.code);
        (known && (2..=MAX_TEXT).contains(&self.length))
            .then_some((self.offset, self.length as usize))
    }
}

/// The locations of the parent that a differencing VHD records.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ParentPaths {
    /// Relative to the child's folder (`W2ru`).
    pub relative: Option<String>,
    /// Absolute on the machine that wrote it (`W2ku`).
    pub absolute: Option<String>,
}

impl ParentPaths {
    /// Stores the path of a locator.
    pub(crate) fn set(&mut self, code: [u8; 4], text: &[u8]) {
        let units = text.as_chunks::<2>().0.iter().map(|c| u16::from_le_bytes(*c));
        let units: Vec<u16> = units.take_while(|unit| *unit != 0).collect();
        let text = Some(String::from_utf16_lossy(&units)).filter(|text| !text.is_empty());
        match &code {
            RELATIVE => self.relative = text,
            ABSOLUTE => self.absolute = text,
            _ => {}
        }
    }

    /// The paths in the encoding of locators: UTF-16, little-endian.
    pub(crate) fn texts(&self) -> Vec<([u8; 4], Vec<u8>)> {
        let encode = |text: &String| text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        [(*RELATIVE, &self.relative), (*ABSOLUTE, &self.absolute)]
            .into_iter()
            .filter_map(|(code, text)| Some((code, text.as_ref().map(encode)?)))
            .collect()
    }

    /// The locations where the parent may be, in search order.
    pub(crate) fn candidates(&self, child: &Path, name: &str) -> Vec<PathBuf> {
        let mut out = Vec::new();
        out.extend(self.relative.as_deref().map(|path| parent_paths::below(child, path)));
        out.extend(self.absolute.as_deref().map(PathBuf::from));
        let names = [self.relative.as_deref(), self.absolute.as_deref(), Some(name)];
        parent_paths::beside(child, &names, &mut out);
        out
    }
}
