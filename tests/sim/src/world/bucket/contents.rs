//! What can be restored from the bucket. This follows the description of the off-site format, and
//! knows from the faults which bytes are wrong. Of the product it uses only the links of pages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use outrider_proto::ids::{ChunkId, PointId};
use outrider_proto::record::Record;
use outrider_proto::tree;
use serde::Deserialize;

use super::server::{Access, ObjectVersion, Server};

/// A view of the bucket.
#[derive(Clone, Copy)]
pub(super) struct Contents<'a> {
    pub(super) server: &'a Server,
    /// Leaves out the faults that no listing shows and no verification has met.
    pub(super) ignores_hidden_faults: bool,
    /// Leaves out the versions that a credential can delete before this time.
    pub(super) locked_until_ms: u64,
}

#[derive(Deserialize)]
struct Root {
    point: PointId,
    manifest: String,
    /// Their keys.
    #[serde(skip)]
    pack_keys: Vec<String>,
}

impl<'a> Contents<'a> {
    pub(super) fn actual(server: &'a Server) -> Self {
        Self { server, ignores_hidden_faults: false, locked_until_ms: 0 }
    }

    pub(super) fn points(self) -> BTreeSet<PointId> {
        self.roots("points/").iter().map(|root| root.point).collect()
    }

    /// Whether the packs that one root names hold all records of the point.
    pub(super) fn is_complete(self, point: PointId) -> bool {
        let roots = self.roots(&format!("points/{point}"));
        roots.iter().any(|root| self.walk(root, &root.pack_keys).is_some())
    }

    /// All records of a point, if any packs hold them.
    pub(super) fn gather(self, point: PointId) -> Option<Vec<ChunkId>> {
        self.walk(self.roots(&format!("points/{point}")).first()?, &["packs/".to_owned()])
    }

    /// The key of a pack that a root names, and that the product has deleted.
    pub(super) fn lost_pack(self) -> Option<String> {
        let mut named = self.roots("points/").into_iter().flat_map(|root| root.pack_keys);
        named.find(|key| {
            !self.server.objects.contains_key(key) && !self.server.attacked.contains(key)
        })
    }

    /// The keys of the packs that no root names, no running copy has leased, and no lock protects.
    pub(super) fn garbage(self, now_ms: u64) -> Vec<String> {
        if !self.versions("points/").iter().all(|it| it.is_flawless() && !it.is_foreign) {
            return Vec::new();
        }
        let named = self.roots("points/").into_iter().flat_map(|root| root.pack_keys);
        let leased = self.versions("leases/copy").into_iter().flat_map(|it| pack_keys(&it.content));
        let needed: BTreeSet<_> = named.chain(leased).collect();
        let unlocked = self
            .server
            .objects
            .iter()
            .filter(|(_, it)| it.iter().all(|v| v.locked_until_ms < now_ms));
        unlocked
            .map(|(key, _)| key.clone())
            .filter(|key| key.starts_with("packs/") && !needed.contains(key))
            .collect()
    }

    fn walk(self, root: &Root, prefixes: &[String]) -> Option<Vec<ChunkId>> {
        let packs = prefixes.iter().flat_map(|prefix| self.versions(prefix));
        let records: BTreeMap<_, _> = packs.flat_map(|pack| self.records(pack)).collect();
        let mut pages = vec![root.manifest.parse::<ChunkId>().expect("an id")];
        let mut needed = pages.clone();
        while let Some(id) = pages.pop() {
            let page = Record::decode(records.get(&id)?.clone()).ok()?;
            if let Ok(chunks) = tree::page_slots(&page, 1) {
                for chunk in chunks {
                    match chunk.records().all(|id| records.contains_key(&id)) {
                        true => needed.extend(chunk.records()),
                        false => needed.push(chunk.id),
                    }
                }
                continue;
            }
            for link in tree::children(&page).ok()? {
                needed.push(link.id);
                pages.extend((link.level > 0).then_some(link.id));
            }
        }
        needed.iter().all(|id| records.contains_key(id)).then_some(needed)
    }

    fn roots(self, prefix: &str) -> Vec<Root> {
        let parse = |bytes: Bytes| {
            let (header, packs) = bytes[8..].split_at(number(&bytes[4..]));
            Root {
                pack_keys: pack_keys(packs),
                ..serde_json::from_slice(header).expect("a header")
            }
        };
        self.versions(prefix)
            .into_iter()
            .filter_map(|it| self.read(it, 0..it.content.len()))
            .map(parse)
            .collect()
    }

    fn records(self, pack: &ObjectVersion) -> Vec<(ChunkId, Bytes)> {
        let (len, mut records, mut offset) = (pack.content.len(), Vec::new(), 0);
        let index = self
            .read(pack, len.saturating_sub(8)..len)
            .and_then(|end| self.read(pack, len - 24 - 36 * number(&end)..len));
        for entry in index.unwrap_or_default().as_chunks::<36>().0 {
            let (id, end) =
                (ChunkId(*entry.first_chunk().expect("an id")), offset + number(&entry[32..]));
            records.extend(self.read(pack, offset..end).map(|bytes| (id, bytes)));
            offset = end;
        }
        records
    }

    fn versions(self, prefix: &str) -> Vec<&'a ObjectVersion> {
        let objects = self.server.objects.range(prefix.to_owned()..);
        objects.take_while(|(key, _)| key.starts_with(prefix)).flat_map(|(_, it)| it).collect()
    }

    /// The bytes, if a read returns them as the product has uploaded them.
    fn read(self, version: &ObjectVersion, range: Range<usize>) -> Option<Bytes> {
        let is_intact =
            version.access == Access::Online && !version.rot.iter().any(|at| range.contains(at));
        let is_excused =
            self.ignores_hidden_faults && !version.is_verified && !version.is_listed_as_archived();
        let counts = !version.is_foreign && version.locked_until_ms >= self.locked_until_ms;
        (counts && (is_intact || is_excused)).then(|| version.content.slice(range))
    }
}

fn number(bytes: &[u8]) -> usize {
    u32::from_le_bytes(*bytes.first_chunk().expect("four bytes")) as usize
}

fn pack_keys(digests: &[u8]) -> Vec<String> {
    digests.chunks(16).map(|digest| format!("packs/{}", hex::encode(digest))).collect()
}
