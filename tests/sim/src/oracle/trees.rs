//! Learns what each recovery point needs from the pages and root records on the network.

use std::sync::Arc;

use super::{Facts, Oracle, PointContent};

const HEADER_LEN: usize = 136;
const PAGE: u8 = 2;
const ROOT: u8 = 3;
const HOLE: [u8; 32] = [0; 32];

/// The level and the id of a child. Data has level 0.
pub(super) type Link = (u8, [u8; 32]);

impl Oracle {
    /// A machine sends this sealed record to a storage node.
    pub(crate) fn record_sent(&self, record: &[u8]) {
        let (facts, clear) = (&mut *self.facts.lock(), &record[HEADER_LEN..]);
        match record[5] {
            PAGE => {
                let (links, patched) = links(clear);
                facts.links.insert(field(record, 24), links);
                facts.patched.insert(field(record, 24), patched);
            }
            ROOT => {
                let (point, manifest) = (field(clear, 8), field(clear, 96));
                let mut content =
                    PointContent { domain: field(record, 56), ..PointContent::default() };
                facts.walk(manifest, &mut content);
                facts.uploads.entry((point, manifest)).or_insert_with(|| Arc::new(content));
            }
            _ => {}
        }
    }

    /// The data chunks below a root record that was sent, in their order.
    pub(crate) fn chunks(&self, point: [u8; 16], manifest: [u8; 32]) -> Vec<[u8; 32]> {
        self.facts.lock().uploads[&(point, manifest)].chunks.clone()
    }
}

impl Facts {
    fn walk(&self, page: [u8; 32], content: &mut PointContent) {
        content.pages.push(page);
        for (level, id) in self.links.get(&page).into_iter().flatten() {
            match level {
                0 => content.chunks.push(*id),
                _ => self.walk(*id, content),
            }
        }
    }
}

/// A manifest has level 0, and a level in front of each id. In version 2, a list of patches follows:
/// each replaces a child with two records. Also returns the replaced ids.
fn links(clear: &[u8]) -> (Vec<Link>, Vec<[u8; 32]>) {
    let count = u32::from_le_bytes(field(clear, 4)) as usize;
    let link = |index: usize| match clear[2] {
        0 => (clear[8 + index * 33], field(clear, 9 + index * 33)),
        level => (level - 1, field(clear, 8 + index * 32)),
    };
    let mut slots: Vec<Vec<Link>> = (0..count).map(|index| vec![link(index)]).collect();
    let mut patched = Vec::new();
    if clear[0] == 2 {
        let list = &clear[8 + count * 32..];
        for patch in list[4..].chunks(65).take(u32::from_le_bytes(field(list, 0)) as usize) {
            patched.push(link(patch[0].into()).1);
            slots[usize::from(patch[0])] = vec![(0, field(patch, 1)), (0, field(patch, 33))];
        }
    }
    (slots.into_iter().flatten().filter(|(_, id)| *id != HOLE).collect(), patched)
}

fn field<const LEN: usize>(bytes: &[u8], offset: usize) -> [u8; LEN] {
    *bytes[offset..].first_chunk().expect("a whole record")
}
