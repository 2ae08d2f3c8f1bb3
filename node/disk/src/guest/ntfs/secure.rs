//! Security descriptors. A file has its own in an attribute, or shares one in `$Secure`: the index
//! `$SII` gives its place in the stream `$SDS`.

use std::collections::HashMap;

use super::super::bytes::{slice, u16_at, u32_at, u64_at};
use super::super::{GuestError, SecurityDescriptor};
use super::Ntfs;
use super::file::File;
use super::record::kind;

/// Record of `$Secure`.
const SECURE: u64 = 9;
/// Place of the security id in `$STANDARD_INFORMATION`. The short form ends before it.
const ID_OFFSET: usize = 52;
/// Hash, id, offset and length. They precede each descriptor, and are the value in `$SII`.
const ENTRY_HEADER_LEN: usize = 20;
/// Two lists of at most 64 KiB each, and the rest.
const MAX_DESCRIPTOR_LEN: usize = 129 << 10;
/// Bounds the memory for a damaged index. File servers have some thousand descriptors.
const MAX_DESCRIPTORS: usize = 1 << 22;

/// Offset in `$SDS` and length, by security id.
pub(super) type DescriptorIndex = HashMap<u32, (u64, u32)>;

impl Ntfs {
    pub(super) fn descriptor_of(
        &self,
        file: &File,
    ) -> Result<Option<SecurityDescriptor>, GuestError> {
        let information = file.resident(kind::STANDARD_INFORMATION).unwrap_or_default();
        let bytes = match (
            u32_at(information, ID_OFFSET),
            file.attribute(kind::SECURITY_DESCRIPTOR, &[]),
        ) {
            (0, None) => return Ok(None),
            (0, Some(own)) => self.value(own, MAX_DESCRIPTOR_LEN as u64)?,
            (id, _) => self.shared_descriptor(id)?,
        };
        SecurityDescriptor::parse(bytes).map(Some)
    }

    fn shared_descriptor(&self, id: u32) -> Result<Vec<u8>, GuestError> {
        let bad =
            |detail: &str| GuestError::damaged("$Secure", format!("descriptor {id} {detail}"));
        let secure = self.file(SECURE)?;
        let index = match self.descriptors.get() {
            Some(index) => index,
            None => {
                let index = self.descriptor_index(&secure)?;
                self.descriptors.get_or_init(|| index)
            }
        };
        let &(offset, len) = index.get(&id).ok_or_else(|| bad("is not in its index"))?;
        let stream = secure.stream(&utf16("$SDS")).ok_or_else(|| bad("has no stream"))?;
        if !(ENTRY_HEADER_LEN..=MAX_DESCRIPTOR_LEN).contains(&(len as usize)) {
            return Err(bad("has an impossible length"));
        }
        let mut entry = vec![0; len as usize];
        if self.read_content(stream, offset, &mut entry)? != entry.len() || u32_at(&entry, 4) != id
        {
            return Err(bad("is not where the index says"));
        }
        Ok(entry.split_off(ENTRY_HEADER_LEN))
    }

    fn descriptor_index(&self, secure: &File) -> Result<DescriptorIndex, GuestError> {
        let mut index = DescriptorIndex::new();
        let mut each = |entry: &[u8]| {
            let value = slice(entry, u16_at(entry, 0).into(), ENTRY_HEADER_LEN)
                .filter(|_| index.len() < MAX_DESCRIPTORS)
                .ok_or_else(|| GuestError::damaged("$Secure", "its index is invalid"))?;
            index.insert(u32_at(value, 4), (u64_at(value, 8), u32_at(value, 16)));
            Ok(())
        };
        self.index_entries(secure, &utf16("$SII"), "$Secure", &mut each, None)?;
        Ok(index)
    }
}

fn utf16(name: &str) -> Vec<u16> {
    name.encode_utf16().collect()
}
