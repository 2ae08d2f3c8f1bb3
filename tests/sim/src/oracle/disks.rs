//! Judges disks that are absent for a while, and the space that garbage keeps on them.

use std::collections::{BTreeMap, BTreeSet};

use super::ledger::{Item, Ledger};
use super::{Facts, Oracle};

/// A segment is wasteful if less than this part of it is in use, as a divisor.
const MIN_USED_DIVISOR: u64 = 3;

impl Oracle {
    /// Whether a point was reported complete while this node had one of at most `copies` copies of a
    /// record. The fabric then knows that the node is in use.
    #[must_use]
    pub fn has_relied_on(&self, node: &str, copies: usize) -> bool {
        self.facts.lock().fewest_copies.get(node).is_some_and(|fewest| *fewest <= copies)
    }

    /// Whether a node has no record where it looks for them.
    #[must_use]
    pub fn is_blank(&self, node: &str) -> bool {
        self.facts.lock().disk(node).copies.keys().all(|item| matches!(item, Item::Keys(_)))
    }

    /// Takes away the segments of a node, or its `whole` folder. Their copies still count.
    pub(crate) fn unmounted(&self, node: &str, whole: bool) -> Ledger {
        let (facts, mut absent) = (&mut *self.facts.lock(), Ledger::default());
        facts.disk(node).swap(&mut absent, whole);
        facts.disks.insert(absent_disk(node), absent.clone());
        absent
    }

    /// The fabric may go on as if an unmounted disk were lost.
    pub fn give_up_unmounted(&self, node: &str) {
        let facts = &mut *self.facts.lock();
        if let Some(absent) = facts.disks.remove(&absent_disk(node)) {
            facts.after_fault(absent.copies.into_keys());
        }
    }

    /// Brings back what [`Self::unmounted`] has returned.
    pub(crate) fn mounted(&self, node: &str, mut ledger: Ledger, whole: bool) {
        let facts = &mut *self.facts.lock();
        facts.disk(node).swap(&mut ledger, whole);
        if facts.disks.remove(&absent_disk(node)).is_some() {
            facts.reached.insert("a node waited for its disk");
            if let Some(item) = ledger.records().first() {
                let text = format!("{node} has stored {item} below the mount point");
                facts.violate("a node without its disk takes no data", text);
            }
        }
        facts.after_fault(ledger.copies.into_keys());
    }

    /// Those of a node's segments, given with their lengths, that are mostly garbage.
    pub(crate) fn wasteful_segments(
        &self,
        node: &str,
        segments: BTreeMap<u64, u64>,
    ) -> BTreeSet<u64> {
        let facts = &mut *self.facts.lock();
        let disk = facts.disk(node);
        let wasteful = segments
            .into_iter()
            .filter(|(segment, len)| disk.used_in(*segment) < len / MIN_USED_DIVISOR);
        wasteful.map(|(segment, _)| segment).collect()
    }

    /// Garbage collection has left such a segment. `has_room`: all of `min_free` was free.
    pub(crate) fn not_compacted(
        &self,
        node: &str,
        segment: u64,
        has_room: bool,
        is_reported: bool,
    ) {
        let facts = &mut *self.facts.lock();
        let text = format!("{node} keeps segment {segment}, which is mostly garbage");
        if !is_reported {
            facts.violate("a failed compaction is reported", text);
        } else if has_room {
            facts.violate("compaction has room within min_free", text);
        }
        facts.reached.insert("compaction lacked space");
    }
}

impl Facts {
    /// Called with the items of a point that is reported complete.
    pub(super) fn note_reliance(&mut self, items: &BTreeSet<Item>) {
        for item in items {
            let copies = if self.has_corrupt(*item) { usize::MAX } else { self.copies(*item) };
            for (node, _) in self.disks.iter().filter(|(_, disk)| disk.copies.contains_key(item)) {
                let fewest = self.fewest_copies.entry(node.clone()).or_insert(copies);
                *fewest = copies.min(*fewest);
            }
        }
    }
}

fn absent_disk(node: &str) -> String {
    format!("the unmounted disk of {node}")
}
