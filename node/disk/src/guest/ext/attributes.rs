//! Extended attributes: behind the fields of an inode, and in one block.

use super::super::GuestError;
use super::super::bytes::{u8_at, u16_at, u32_at};
use super::super::xattr::{
    ACCESS_ACL, DEFAULT_ACL, ExtendedAttributes, MAX_VALUE_BYTES, damaged, field,
};
use super::Ext;
use super::inline::MAGIC;
use super::inode::Inode;

const BLOCK_HEADER_BYTES: usize = 32;
/// The tags of a named user and a named group.
const TAGS_WITH_ID: [u16; 2] = [2, 8];

impl Ext {
    pub(super) fn attributes(&self, inode: &Inode) -> Result<ExtendedAttributes, GuestError> {
        let mut all = ExtendedAttributes::default();
        if let Some(area) = inode.extra().strip_prefix(&MAGIC.to_le_bytes()) {
            self.add_attributes(area, 0, &mut all)?;
        }
        if inode.attribute_block() != 0 {
            let block = self.block(inode.attribute_block())?;
            if u32_at(&block, 0) != MAGIC {
                return Err(damaged("their block has a wrong signature"));
            }
            self.add_attributes(&block, BLOCK_HEADER_BYTES, &mut all)?;
        }
        Ok(all)
    }

    fn add_attributes(
        &self,
        area: &[u8],
        mut at: usize,
        all: &mut ExtendedAttributes,
    ) -> Result<(), GuestError> {
        while u32_at(area, at) != 0 {
            let name = field(area, at + 16, u8_at(area, at).into())?;
            let len = u32_at(area, at + 8) as usize;
            let value = match u32_at(area, at + 4) {
                _ if len > MAX_VALUE_BYTES => return Err(damaged("a value is too long")),
                _ if len == 0 => Vec::new(),
                0 => field(area, u16_at(area, at + 2).into(), len)?.to_vec(),
                number => {
                    let mut value = vec![0; len];
                    self.content(&self.inode(number.into())?, 0, &mut value, true)?;
                    value
                }
            };
            match u8_at(area, at + 1) {
                1 => all.add([b"user.", name], &value)?,
                2 => all.add_acl(ACCESS_ACL, acl_entries(&value))?,
                3 => all.add_acl(DEFAULT_ACL, acl_entries(&value))?,
                4 => all.add([b"trusted.", name], &value)?,
                6 => all.add([b"security.", name], &value)?,
                _ => {}
            }
            at += (16 + name.len()).next_multiple_of(4);
        }
        Ok(())
    }
}

fn acl_entries(value: &[u8]) -> impl Iterator<Item = (u16, u16, u32)> {
    let mut at = 4;
    std::iter::from_fn(move || {
        let entry = value.get(at..).filter(|it| !it.is_empty())?;
        let has_id = TAGS_WITH_ID.contains(&u16_at(entry, 0));
        at += if has_id { 8 } else { 4 };
        Some((u16_at(entry, 0), u16_at(entry, 2), if has_id { u32_at(entry, 4) } else { u32::MAX }))
    })
}
