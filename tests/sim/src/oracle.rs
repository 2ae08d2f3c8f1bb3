//! Judges what happens to the data. It uses nothing of the product.
//!
//! The oracle knows what each recovery point needs, and what each disk holds. When the last copy of
//! something goes, it also knows whether a fault took it or the product did.

mod copies;
mod disks;
mod ledger;
pub(crate) mod retention;
mod trees;

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub(crate) use self::ledger::{Item, Ledger, Place};

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Violation {
    /// Name of the invariant.
    pub invariant: String,
    /// What happened.
    pub text: String,
}

/// What an upload stores.
#[derive(Default)]
struct PointContent {
    domain: [u8; 16],
    /// Pages and the manifest.
    pages: Vec<[u8; 32]>,
    chunks: Vec<[u8; 32]>,
}

/// The oracle. Cheap to clone.
#[derive(Clone)]
pub struct Oracle {
    true_ms: Arc<dyn Fn() -> u64 + Send + Sync>,
    facts: Arc<Mutex<Facts>>,
}

#[derive(Default)]
struct Facts {
    /// The children of each page and manifest.
    links: BTreeMap<[u8; 32], Vec<trees::Link>>,
    /// The ids of the patched chunks of each leaf. The product keeps such a chunk if it has it whole.
    patched: BTreeMap<[u8; 32], Vec<[u8; 32]>>,
    /// By point and manifest, because each attempt of a job may store another disk.
    uploads: BTreeMap<([u8; 16], [u8; 32]), Arc<PointContent>>,
    points: BTreeMap<[u8; 16], CompletePoint>,
    disks: BTreeMap<String, Ledger>,
    /// For each node, the fewest copies that one of its records had at a commit.
    fewest_copies: BTreeMap<String, usize>,
    /// Nodes that the fabric refuses for good. Their disks do not count.
    removed: BTreeSet<String>,
    /// Items of which a fault took the last copy.
    destroyed: BTreeSet<Item>,
    violations: Vec<Violation>,
    reached: BTreeSet<&'static str>,
}

/// A point that was reported complete.
struct CompletePoint {
    content: Arc<PointContent>,
    items: BTreeSet<Item>,
    is_deleted: bool,
    /// Whether a node has removed it after its deletion. The removal record may reach the others much later.
    was_removed: bool,
    locked_until_ms: u64,
    /// What faults have taken for good.
    lost: BTreeSet<Item>,
}

impl Oracle {
    /// The rare states that [`Oracle::reached`] can report.
    pub const RARE_STATES: &[&str] = &[
        "a power cut lost unsynced records",
        "a storage node reopened with a higher incarnation",
        "a fault left one copy of a record",
        "a fault took the last copy of a record",
        "a corrupt record was repaired",
        "compaction moved a record",
        "compaction lacked space",
        "a node waited for its disk",
        "a surplus copy was erased",
        "garbage was erased",
        "garbage was erased while a point was damaged",
        "the root record of a deleted point was removed",
    ];

    /// `true_ms` gives the true time, which no machine knows.
    pub fn new(true_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self { true_ms: Arc::new(true_ms), facts: Arc::default() }
    }

    /// The product has reported a point as complete. A repeated report changes nothing.
    pub fn completed(&self, point: [u8; 16], manifest: [u8; 32]) {
        let facts = &mut *self.facts.lock();
        if facts.points.contains_key(&point) {
            return;
        }
        let content = Arc::clone(&facts.uploads[&(point, manifest)]);
        let records = content.pages.iter().chain(&content.chunks).copied().map(Item::Record);
        let mut items: BTreeSet<Item> = records.chain([Item::Root(point)]).collect();
        let lost: BTreeSet<Item> =
            items.iter().copied().filter(|i| facts.copies(*i) == 0).collect();
        let is_excused = |item: &&Item| facts.destroyed.contains(item) || facts.has_corrupt(**item);
        if let Some(item) = lost.iter().find(|item| !is_excused(item)) {
            let text = format!("{} is reported complete, but no disk has {item}", name(point));
            facts.violate("complete means restorable", text);
        }
        facts.note_reliance(&items);
        items.insert(Item::Keys(content.domain));
        let complete = CompletePoint {
            content,
            items,
            is_deleted: false,
            was_removed: false,
            locked_until_ms: 0,
            lost,
        };
        facts.points.insert(point, complete);
        facts.note_losses();
    }

    /// The product has confirmed a lock until this true time.
    pub fn locked(&self, point: [u8; 16], until_ms: u64) {
        if let Some(point) = self.facts.lock().points.get_mut(&point) {
            point.locked_until_ms = point.locked_until_ms.max(until_ms);
        }
    }

    /// Whether a lock has not ended, and the faults have left a disk that knows of it.
    #[must_use]
    pub fn is_locked(&self, point: [u8; 16]) -> bool {
        self.facts.lock().is_locked(point, (self.true_ms)())
    }

    /// Whether a disk counts down a lock of the point, confirmed or not.
    pub(crate) fn has_stored_lock(&self, point: [u8; 16]) -> bool {
        self.facts.lock().has_stored_lock(point, (self.true_ms)())
    }

    /// Whether a point was deleted, and no disk has its root record any more.
    #[must_use]
    pub fn is_removed(&self, point: [u8; 16]) -> bool {
        let facts = self.facts.lock();
        facts.points.get(&point).is_some_and(|known| known.was_removed)
            && facts.copies(Item::Root(point)) == 0
    }

    /// An operator or a retention policy has deleted a point. A lock still protects it.
    pub fn deleted(&self, point: [u8; 16]) {
        if let Some(point) = self.facts.lock().points.get_mut(&point) {
            point.is_deleted = true;
        }
    }

    /// An operator has deleted a point without a delay, which is right only if these nodes lack a part.
    pub fn given_up(&self, point: [u8; 16], nodes: &[String]) {
        if !self.must_be_readable(nodes).contains(&point) {
            self.deleted(point);
        }
    }

    /// A fault has taken the only record of a commit, so the root record looks like that of a failed job.
    pub fn commit_lost(&self, point: [u8; 16]) {
        if let Some(known) = self.facts.lock().points.get_mut(&point) {
            known.lost.insert(Item::Root(point));
        }
    }

    /// A deleted point is listed again. An outdated state may list one that is gone.
    pub fn undeleted(&self, point: [u8; 16]) {
        let facts = &mut *self.facts.lock();
        let Some(known) = facts.points.get(&point) else { return };
        let is_left = |item: &Item| {
            matches!(item, Item::Keys(_)) || facts.copies(*item) > 0 || known.lost.contains(item)
        };
        let is_intact = known.items.iter().all(is_left);
        facts.points.entry(point).and_modify(|known| known.is_deleted &= !is_intact);
    }

    /// The product has reported that these nodes have removed a point.
    pub fn removed(&self, point: [u8; 16], nodes: &[String]) {
        let facts = &mut *self.facts.lock();
        let keeps = |node: &&String| facts.copies_on(slice::from_ref(node), Item::Root(point)) > 0;
        if let Some(node) = nodes.iter().find(keeps) {
            let text = format!("{node} still has the root record of {}", name(point));
            facts.violate("nothing is called removed that is not", text);
        }
    }

    /// The coordinators have read all these nodes, and have the keys of these dedup domains.
    pub fn keys_known(&self, members: &[String], domains: &[[u8; 16]]) {
        for id in self.must_be_readable(members) {
            let facts = &mut *self.facts.lock();
            if !domains.contains(&facts.points[&id].content.domain) {
                facts.violate("keys are kept", format!("no key decrypts {}", name(id)));
            }
        }
    }

    /// Whether faults have destroyed all copies of something that a complete point needs or needed.
    #[must_use]
    pub fn has_lost_data(&self) -> bool {
        self.facts.lock().points.values().any(|point| !point.lost.is_empty())
    }

    /// All violations so far.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        self.facts.lock().violations.clone()
    }

    /// The points that are not deleted, and of which the faults have left everything on these nodes.
    #[must_use]
    pub fn must_be_readable(&self, members: &[String]) -> Vec<[u8; 16]> {
        let facts = self.facts.lock();
        let is_there =
            |item: &Item| matches!(item, Item::Keys(_)) || facts.copies_on(members, *item) > 0;
        let needed = facts.needed((self.true_ms)());
        let intact = needed.filter(|(_, p)| p.lost.is_empty() && p.items.iter().all(is_there));
        intact.map(|(id, _)| *id).collect()
    }

    /// Why the disks of these nodes are not as they should be some time after the last fault: a record
    /// has too few copies, or that of a deleted point is still there. A lock that a disk has brought back
    /// makes a deleted point `listed` again.
    #[must_use]
    pub fn unsettled(
        &self,
        members: &[String],
        replicas: usize,
        listed: &[[u8; 16]],
    ) -> Option<String> {
        let (facts, now) = (self.facts.lock(), (self.true_ms)());
        for (id, point) in facts.needed(now).filter(|(_, point)| point.lost.is_empty()) {
            // A lock may bring back a point whose root record some nodes have replaced for good.
            let is_replicated = |item: &&Item| match item {
                Item::Record(_) => true,
                Item::Root(_) => !point.was_removed,
                Item::Keys(_) => false,
            };
            for item in point.items.iter().filter(is_replicated) {
                let copies = facts.copies_on(members, *item);
                if (1..replicas.min(members.len())).contains(&copies) {
                    return Some(format!(
                        "{item} of {} has {copies} of {replicas} copies",
                        name(*id)
                    ));
                }
            }
        }
        facts.garbage(members, listed, now).or_else(|| facts.uncommitted(members))
    }

    /// The rare states that have occurred.
    #[must_use]
    pub fn reached(&self) -> BTreeSet<&'static str> {
        self.facts.lock().reached.clone()
    }

    pub(crate) fn reach(&self, state: &'static str) {
        self.facts.lock().reached.insert(state);
    }

    /// The pages and manifests of the points that are not deleted.
    pub(crate) fn pages(&self) -> Vec<Item> {
        let facts = self.facts.lock();
        let pages = facts.needed((self.true_ms)()).flat_map(|(_, point)| &point.content.pages);
        pages.copied().map(Item::Record).collect()
    }
}

impl Facts {
    /// The points that the product has to keep. Without its root record, a point can be forgotten.
    fn needed(&self, now_ms: u64) -> impl Iterator<Item = (&[u8; 16], &CompletePoint)> {
        self.points.iter().filter(move |(id, point)| {
            (!point.is_deleted || self.is_locked(**id, now_ms))
                && !point.lost.contains(&Item::Root(**id))
        })
    }

    fn is_locked(&self, point: [u8; 16], now_ms: u64) -> bool {
        self.points.get(&point).is_some_and(|known| known.locked_until_ms > now_ms)
            && self.has_stored_lock(point, now_ms)
    }

    fn has_stored_lock(&self, point: [u8; 16], now_ms: u64) -> bool {
        self.ledgers().any(|disk| disk.locks.get(&point).is_some_and(|end| *end > now_ms))
    }

    /// A record of a deleted point that nothing else refers to. While any tree is incomplete, the
    /// product may keep what could lie below its lost page.
    fn garbage(&self, members: &[String], listed: &[[u8; 16]], now_ms: u64) -> Option<String> {
        let is_deleted = |id: &[u8; 16]| {
            self.points.get(id).is_some_and(|point| point.is_deleted && !listed.contains(id))
                && !self.is_locked(*id, now_ms)
        };
        let mut referenced = BTreeSet::<[u8; 32]>::new();
        for ((id, _), content) in self.uploads.iter().filter(|((id, _), _)| !is_deleted(id)) {
            if self.points.contains_key(id) || self.copies(Item::Root(*id)) > 0 {
                if content
                    .pages
                    .iter()
                    .any(|page| self.copies_on(members, Item::Record(*page)) == 0)
                {
                    return None;
                }
                referenced.extend(content.pages.iter().chain(&content.chunks));
                referenced
                    .extend(content.pages.iter().filter_map(|it| self.patched.get(it)).flatten());
            }
        }
        self.points.iter().filter(|(id, _)| is_deleted(id)).find_map(|(id, point)| {
            let own = point.content.pages.iter().chain(&point.content.chunks);
            let mut own = own.filter(|id| !referenced.contains(*id)).copied().map(Item::Record);
            let item = own.find(|item| self.copies_on(members, *item) > 0)?;
            Some(format!("{item} of the deleted {} still takes space", name(*id)))
        })
    }

    /// The root record of a backup that was never reported complete, which keeps its data. Without its
    /// keys, the product cannot tell what it is.
    fn uncommitted(&self, members: &[String]) -> Option<String> {
        let (&(id, _), _) = self.uploads.iter().find(|((id, _), content)| {
            !self.points.contains_key(id)
                && !self.destroyed.contains(&Item::Keys(content.domain))
                && self.copies_on(members, Item::Root(*id)) > 0
        })?;
        Some(format!("the uncommitted {} still has its root record", name(id)))
    }

    fn violate(&mut self, invariant: &str, text: String) {
        self.violations.push(Violation { invariant: invariant.to_owned(), text });
    }
}

fn name(point: [u8; 16]) -> String {
    format!("point {}", hex::encode(&point[..4]))
}
