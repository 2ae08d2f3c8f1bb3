//! Follows the copies on all disks, and blames each loss on a fault or on the product.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::ledger::{self, Item, Ledger, Place};
use super::{Facts, Oracle, name};

/// Number of state backups that a node has to keep.
const KEPT_STATE_BACKUPS: usize = 2;

impl Oracle {
    /// `storage remove` has succeeded. This counts as erasing the node's copies; if the operator has accepted a
    /// loss, only those of the `locked` points. Corruption that no read has found yet is an excuse.
    pub fn node_removed(&self, node: &str, accepts_loss: bool, locked: &[[u8; 16]]) {
        let (facts, now) = (&mut *self.facts.lock(), (self.true_ms)());
        let before = facts.disk(node).clone();
        for item in before.records() {
            let is_locked = locked.iter().any(|id| facts.points[id].items.contains(&item));
            if (!accepts_loss || is_locked)
                && matches!(item, Item::Record(_))
                && !facts.has_corrupt(item)
            {
                facts.check_last_copy(node, item, "was removed with", now);
            }
        }
        facts.removed.insert(node.to_owned());
        facts.after_fault(before.copies.into_keys());
    }

    pub(crate) fn ledger(&self, node: &str) -> Ledger {
        self.facts.lock().disk(node).clone()
    }

    /// A fault has emptied a disk, or set it back.
    pub(crate) fn disk_replaced(&self, node: &str, content: Ledger) {
        let mut facts = self.facts.lock();
        let before = std::mem::replace(facts.disk(node), content);
        facts.after_fault(before.copies.into_keys());
    }

    /// A fault corrupts a node's copy, if it has an intact one. Returns its position.
    pub(crate) fn corrupted(&self, node: &str, item: Item) -> Option<Place> {
        let mut facts = self.facts.lock();
        let place = facts.disk(node).copies.remove(&item)?;
        facts.disk(node).corrupt.insert((item, place));
        facts.after_fault([item]);
        Some(place)
    }

    /// A running node has changed a row of a table.
    pub(crate) fn row_changed(&self, node: &str, table: &str, key: &[u8], value: Option<&[u8]>) {
        if let Some((item, place)) = ledger::read_row(table, key, value) {
            self.facts.lock().set_copy(node, item, place, (self.true_ms)());
        }
    }

    /// A node has recovered these rows. It has erased any copy that they lack.
    pub(crate) fn store_opened<'a>(
        &self,
        node: &str,
        rows: impl Iterator<Item = (&'a str, &'a [u8], &'a [u8])>,
    ) {
        let (facts, now) = (&mut *self.facts.lock(), (self.true_ms)());
        let before = facts.disk(node).records().into_iter().map(|item| (item, None));
        let mut copies: BTreeMap<Item, Option<Place>> = before.collect();
        copies.extend(rows.filter_map(|(table, key, row)| ledger::read_row(table, key, Some(row))));
        for (item, place) in copies {
            facts.set_copy(node, item, place, now);
        }
    }

    /// A node has handled a part of a state backup, or a key record.
    pub(crate) fn state_written(&self, node: &str, folder: &Path) {
        let facts = &mut *self.facts.lock();
        let (keys, backups) = (ledger::key_records(folder), ledger::state_backups(folder));
        let disk = facts.disk(node);
        let is_gone = |item: &Item| matches!(item, Item::Keys(_)) && !keys.contains(item);
        let has_lost_keys = disk.copies.keys().any(is_gone);
        disk.state_backups.extend(backups.iter().cloned());
        let mut newest = disk.state_backups.iter().rev().take(KEPT_STATE_BACKUPS);
        let has_lost_backups = newest.any(|name| !backups.contains(name));
        disk.copies.extend(keys.iter().map(|item| (*item, Place::default())));
        facts.destroyed.retain(|item| !keys.contains(item));
        if has_lost_keys {
            facts.violate("keys are kept", format!("{node} has erased a key record"));
        }
        if has_lost_backups {
            facts.violate("state backups are kept", format!("{node} has erased one of the newest"));
        }
    }

    /// The leader has sent a lock to a node. A node that knows the lock does not begin it again.
    pub(crate) fn lock_delivered(&self, node: &str, point: [u8; 16], duration_ms: u64) {
        let end = (self.true_ms)().saturating_add(duration_ms);
        self.facts.lock().disk(node).locks.insert(point, end);
    }
}

impl Facts {
    pub(super) fn ledgers(&self) -> impl Iterator<Item = &Ledger> {
        self.disks.iter().filter(|(node, _)| !self.removed.contains(*node)).map(|(_, disk)| disk)
    }

    pub(super) fn copies(&self, item: Item) -> usize {
        self.ledgers().filter(|disk| disk.copies.contains_key(&item)).count()
    }

    pub(super) fn copies_on(&self, nodes: &[String], item: Item) -> usize {
        let disks = nodes.iter().filter_map(|node| self.disks.get(node));
        disks.filter(|disk| disk.copies.contains_key(&item)).count()
    }

    pub(super) fn has_corrupt(&self, item: Item) -> bool {
        self.ledgers().any(|disk| disk.corrupt.iter().any(|(corrupt, _)| *corrupt == item))
    }

    /// Excuses the points that need what faults have destroyed.
    pub(super) fn note_losses(&mut self) {
        for point in self.points.values_mut() {
            point.lost.extend(point.items.intersection(&self.destroyed));
        }
    }

    pub(super) fn disk(&mut self, node: &str) -> &mut Ledger {
        self.disks.entry(node.to_owned()).or_default()
    }

    pub(super) fn after_fault(&mut self, affected: impl IntoIterator<Item = Item>) {
        for item in affected {
            match self.copies(item) {
                0 => {
                    self.destroyed.insert(item);
                    self.reached.insert("a fault took the last copy of a record");
                }
                1 => drop(self.reached.insert("a fault left one copy of a record")),
                _ => {}
            }
        }
        self.note_losses();
    }

    /// Records where a node now finds an item.
    fn set_copy(&mut self, node: &str, item: Item, place: Option<Place>, now_ms: u64) {
        let disk = self.disk(node);
        let Some(place) = place.filter(|place| !disk.corrupt.contains(&(item, *place))) else {
            if disk.copies.contains_key(&item) {
                self.erase(node, item, now_ms);
            }
            return;
        };
        let was_corrupt = disk.corrupt.iter().any(|(corrupt, _)| *corrupt == item);
        match disk.copies.insert(item, place) {
            None if was_corrupt => drop(self.reached.insert("a corrupt record was repaired")),
            Some(old) if old != place => drop(self.reached.insert("compaction moved a record")),
            _ => {}
        }
        if !self.removed.contains(node) {
            self.destroyed.remove(&item);
        }
    }

    fn erase(&mut self, node: &str, item: Item, now_ms: u64) {
        let must_keep = matches!(item, Item::Root(point) if self.must_keep(node, point, now_ms));
        if let Item::Root(point) = item
            && let Some(point) = self.points.get_mut(&point)
        {
            // An outdated state lists it in the meantime.
            point.is_deleted |= point.was_removed;
            point.was_removed = point.is_deleted;
        }
        if !self.removed.contains(node) {
            let is_needed = self.needed(now_ms).any(|(_, point)| point.items.contains(&item));
            let is_damaged = self.needed(now_ms).any(|(_, point)| !point.lost.is_empty());
            self.reached.insert(match item {
                Item::Root(point) if must_keep => {
                    let text = format!("{node} has removed the locked {}", name(point));
                    return self.violate("a lock ends no sooner than its time", text);
                }
                Item::Root(_) => "the root record of a deleted point was removed",
                _ if is_needed => "a surplus copy was erased",
                _ if is_damaged => "garbage was erased while a point was damaged",
                _ => "garbage was erased",
            });
            self.check_last_copy(node, item, "has erased", now_ms);
        }
        self.disk(node).copies.remove(&item);
    }

    /// A lock may bring back a removed point. A node that does not know it follows the removal record.
    fn must_keep(&self, node: &str, point: [u8; 16], now_ms: u64) -> bool {
        self.is_locked(point, now_ms)
            && (!self.points[&point].was_removed
                || self.disks[node].locks.get(&point).is_some_and(|end| *end > now_ms))
    }

    /// Called before a node's copy goes.
    fn check_last_copy(&mut self, node: &str, item: Item, action: &str, now_ms: u64) {
        if self.copies(item) > 1 {
            return;
        }
        // The product cannot know what lies below a lost page. It may take such a record for that of a
        // deleted point, if one has it, too.
        let needed: BTreeSet<[u8; 16]> = self.needed(now_ms).map(|(id, _)| *id).collect();
        let is_shared = self.uploads.iter().any(|((id, _), content)| {
            let mut records = content.pages.iter().chain(&content.chunks);
            !needed.contains(id) && records.any(|id| Item::Record(*id) == item)
        });
        let owner = needed.into_iter().find(|id| {
            let point = &self.points[id];
            let lacks_page =
                point.content.pages.iter().any(|page| point.lost.contains(&Item::Record(*page)));
            point.items.contains(&item) && !(lacks_page && is_shared)
        });
        if let Some(point) = owner {
            let text = format!("{node} {action} the last copy of {item} of {}", name(point));
            self.violate("the last copy stays", text);
        }
    }
}
