//! Finds items in B-trees, and logical addresses on the volume.

use std::collections::{BTreeMap, HashMap};
use std::ops::RangeInclusive;
use std::sync::Arc;

use parking_lot::Mutex;

use super::damaged;
use crate::guest::GuestError;
use crate::guest::bytes::{slice, u8_at, u16_at, u32_at, u64_at};
use crate::guest::window::Window;

const HEADER_BYTES: usize = 101;
const KEY_BYTES: usize = 17;
const MAX_LEVEL: u8 = 7;
const MAX_CACHED_NODES: usize = 256;
const CHUNK_ITEMS: (u64, u8) = (256, 228);
/// RAID 0, 10, 5 and 6.
const STRIPED: u64 = 0x1c8;

/// Object, type and offset.
type Key = (u64, u8, u64);
/// Takes the offset of a key, and its item.
type Visit<'a> = dyn FnMut(u64, &[u8]) -> Result<(), GuestError> + 'a;

/// The logical address of a node, and the transaction that wrote it.
#[derive(Clone, Copy)]
pub(super) struct NodePointer(pub(super) u64, pub(super) u64);

pub(super) struct Trees {
    pub(super) window: Window,
    pub(super) node_bytes: usize,
    /// Other checksums are not verified.
    pub(super) has_crc32c: bool,
    /// By logical address: the length, and the places of the first and the last copy.
    chunks: BTreeMap<u64, (u64, [u64; 2])>,
    cache: Mutex<HashMap<u64, Arc<[u8]>>>,
}

impl Trees {
    pub(super) fn open(window: Window, superblock: &[u8]) -> Result<Self, GuestError> {
        let (node_bytes, has_crc32c) =
            (u32_at(superblock, 148) as usize, u16_at(superblock, 196) == 0);
        let (chunks, cache) = Default::default();
        let mut trees = Self { window, node_bytes, has_crc32c, chunks, cache };
        let mut system = slice(superblock, 811, u32_at(superblock, 160) as usize)
            .filter(|_| trees.is_sound(superblock) && (4096..=65536).contains(&node_bytes))
            .ok_or_else(|| damaged("its superblock has a wrong checksum or size"))?;
        while let Some(item) = system.get(KEY_BYTES..) {
            trees.chunks.insert(key_at(system, 0).2, chunk(item)?);
            system = item.get(48 + 32 * usize::from(u16_at(item, 44))..).unwrap_or_default();
        }
        let mut chunks = BTreeMap::new();
        let root = NodePointer(u64_at(superblock, 88), u64_at(superblock, 164));
        trees.items(root, CHUNK_ITEMS, &mut |address, item| {
            chunks.insert(address, chunk(item)?);
            Ok(())
        })?;
        Ok(Self { chunks, ..trees })
    }

    /// The offsets on the volume of the first and the last copy of a logical range. They differ
    /// with the profile DUP.
    pub(super) fn places(&self, address: u64, len: u64) -> Result<[u64; 2], GuestError> {
        match self.chunks.range(..=address).next_back() {
            Some((start, (size, copies))) if (address - start).saturating_add(len) <= *size => {
                Ok(copies.map(|copy| copy.saturating_add(address - start)))
            }
            _ => Err(damaged(format!("no chunk holds address {address}"))),
        }
    }

    /// Passes the items of one object and type, in order.
    pub(super) fn items(
        &self,
        root: NodePointer,
        of: (u64, u8),
        each: &mut Visit<'_>,
    ) -> Result<(), GuestError> {
        self.items_within(root, of, 0..=u64::MAX, each)
    }

    /// Likewise, only those whose keys have these offsets.
    pub(super) fn items_within(
        &self,
        root: NodePointer,
        (object, kind): (u64, u8),
        offsets: RangeInclusive<u64>,
        each: &mut Visit<'_>,
    ) -> Result<(), GuestError> {
        let keys = (object, kind, *offsets.start())..=(object, kind, *offsets.end());
        self.walk(root, MAX_LEVEL, &keys, each)
    }

    /// The last of these items, with the offset of its key.
    pub(super) fn item(
        &self,
        root: NodePointer,
        of: (u64, u8),
    ) -> Result<Option<(u64, Vec<u8>)>, GuestError> {
        let mut last = None;
        self.items(root, of, &mut |offset, item| {
            last = Some((offset, item.to_vec()));
            Ok(())
        })?;
        Ok(last)
    }

    fn walk(
        &self,
        NodePointer(address, generation): NodePointer,
        max_level: u8,
        keys: &RangeInclusive<Key>,
        each: &mut Visit<'_>,
    ) -> Result<(), GuestError> {
        let node = self.node(address)?;
        let (count, level) = (u32_at(&node, 96) as usize, u8_at(&node, 100));
        let step = KEY_BYTES + if level == 0 { 8 } else { 16 };
        let body = &node[HEADER_BYTES..];
        if u64_at(&node, 80) != generation || level > max_level || count > body.len() / step {
            return Err(damaged(format!("node {address} is not the one that its parent names")));
        }
        self.window.charge(count as u64)?;
        for index in 0..count {
            let (key, value) = (key_at(body, index * step), index * step + KEY_BYTES);
            if key > *keys.end() {
                break;
            }
            if level == 0 && keys.contains(&key) {
                let (at, len) = (u32_at(body, value), u32_at(body, value + 4));
                self.window.charge(len.into())?;
                let item = slice(body, at as usize, len as usize);
                each(key.2, item.ok_or_else(|| damaged("an item lies outside its node"))?)?;
            } else if level > 0
                && (index + 1 == count || key_at(body, (index + 1) * step) > *keys.start())
            {
                let child = NodePointer(u64_at(body, value), u64_at(body, value + 8));
                self.walk(child, level - 1, keys, each)?;
            }
        }
        Ok(())
    }

    fn node(&self, address: u64) -> Result<Arc<[u8]>, GuestError> {
        if let Some(node) = self.cache.lock().get(&address) {
            return Ok(node.clone());
        }

        let read_copy = |place| {
            let node: Arc<[u8]> = self.window.bytes(place, self.node_bytes)?.into();
            if !self.is_sound(&node) || u64_at(&node, 48) != address {
                return Err(damaged(format!("node {address} has a wrong checksum or address")));
            }
            Ok(node)
        };
        let [first_copy, last_copy] = self.places(address, self.node_bytes as u64)?;
        let node = match read_copy(first_copy) {
            Err(GuestError::Damaged { .. }) => read_copy(last_copy)?,
            other => other?,
        };

        let mut cache = self.cache.lock();
        if cache.len() >= MAX_CACHED_NODES {
            cache.clear();
        }
        cache.insert(address, node.clone());
        Ok(node)
    }

    fn is_sound(&self, block: &[u8]) -> bool {
        !self.has_crc32c || crc32c::crc32c(&block[32..]) == u32_at(block, 0)
    }
}

fn key_at(bytes: &[u8], at: usize) -> Key {
    (u64_at(bytes, at), u8_at(bytes, at + 8), u64_at(bytes, at + 9))
}

fn chunk(item: &[u8]) -> Result<(u64, [u64; 2]), GuestError> {
    if u64_at(item, 24) & STRIPED != 0 && u16_at(item, 44) > 1 {
        return Err(GuestError::unsupported("Btrfs", "it is striped over several devices"));
    }
    let last_stripe = usize::from(u16_at(item, 44).saturating_sub(1));
    Ok((u64_at(item, 0), [0, last_stripe].map(|stripe| u64_at(item, 56 + 32 * stripe))))
}
