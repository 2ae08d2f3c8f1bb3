//! Counts the replicas of a recovery point in the storage nodes' segment files.
//!
//! It follows `docs/internals/formats/records.md` and uses no code of the product, so it does not share its mistakes.
//! The nodes may be running.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::command::cli;
use crate::{Fabric, eventually};
use outrider_api as api;

const SEGMENT_HEADER: usize = 64;
const ENTRY_PREFIX: usize = 48;
const RECORD_HEADER: usize = 136;
const KIND_PAGE: u8 = 2;
const NODE_MANIFEST: u8 = 3;

/// The id of a record.
pub type Id = [u8; 32];

/// What the disks hold of a recovery point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredReplicas {
    /// Number of records in its tree, without those below missing pages.
    pub records: usize,
    /// Number of them that are intact on no disk.
    pub missing: usize,
    /// The number of intact replicas of the record that has the fewest.
    pub fewest_copies: usize,
}

/// The intact chunks and pages in a node's folder. Pages come with their links.
#[must_use]
pub fn records(folder: &Path) -> BTreeMap<Id, Vec<u8>> {
    let list = || -> BTreeSet<PathBuf> {
        let files = std::fs::read_dir(folder.join("segments")).into_iter().flatten().flatten();
        let numbered = files.filter(|file| file.file_name().to_string_lossy().starts_with('0'));
        numbered.map(|file| file.path()).collect()
    };
    loop {
        let (files, mut found) = (list(), BTreeMap::new());
        for file in &files {
            scan(&std::fs::read(file).unwrap_or_default(), &mut found);
        }
        // Otherwise a segment was sealed or compacted meanwhile.
        if files == list() {
            return found;
        }
    }
}

fn scan(segment: &[u8], found: &mut BTreeMap<Id, Vec<u8>>) {
    let mut rest = segment.get(SEGMENT_HEADER..).unwrap_or_default();
    while rest.len() >= ENTRY_PREFIX && rest.starts_with(b"OSR1") {
        let (len, named) = (number(rest, 4), rest[42] & 1 == 1);
        let Some(record) = rest.get(ENTRY_PREFIX..len) else { return };
        if let Some((header, payload)) = record.split_at_checked(RECORD_HEADER)
            && !named
            && blake3::hash(payload).as_bytes() == &header[100..132]
        {
            let clear = if header[5] == KIND_PAGE { number(header, 16) } else { 0 };
            found.insert(id(&header[24..56]), payload[..clear].to_vec());
        }
        rest = rest.get(len.next_multiple_of(8)..).unwrap_or_default();
    }
}

/// Walks the tree below a manifest, given in hex, through the folders of storage nodes.
#[must_use]
pub fn examine(folders: &[PathBuf], manifest: &str) -> StoredReplicas {
    let disks: Vec<_> = folders.iter().map(|folder| records(folder)).collect();
    let manifest = blake3::Hash::from_hex(manifest).expect("32 bytes in hex");
    let (mut open, mut copies) = (vec![*manifest.as_bytes()], BTreeMap::new());
    while let Some(next) = open.pop() {
        if next == [0; 32] || copies.contains_key(&next) {
            continue;
        }
        let held: Vec<&Vec<u8>> = disks.iter().filter_map(|disk| disk.get(&next)).collect();
        copies.insert(next, held.len());
        if let Some(links) = held.first().filter(|links| !links.is_empty()) {
            // Each link of a manifest begins with its level.
            let level = usize::from(links[1] == NODE_MANIFEST);
            let children = links[8..].chunks(32 + level).take(number(links, 4));
            let mut children: Vec<Id> = children.map(|link| id(&link[level..])).collect();
            // In version 2, patches follow their count: a position, and the two records that stand for it.
            for patch in
                links.get(12 + children.len() * (32 + level)..).unwrap_or_default().chunks(65)
            {
                children[usize::from(patch[0])] = id(&patch[1..33]);
                open.push(id(&patch[33..]));
            }
            open.extend(children);
        }
    }
    StoredReplicas {
        records: copies.len(),
        missing: copies.values().filter(|copies| **copies == 0).count(),
        fewest_copies: copies.into_values().min().unwrap_or(0),
    }
}

fn number(bytes: &[u8], at: usize) -> usize {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize
}

fn id(bytes: &[u8]) -> Id {
    bytes.try_into().expect("32 bytes")
}

impl Fabric {
    /// What the folders of all storage nodes hold of a point.
    #[must_use]
    pub fn on_disk(&self, point: &api::RecoveryPoint) -> StoredReplicas {
        let names: Vec<&str> = self.storage.iter().map(crate::process::Process::name).collect();
        self.on_disks_of(point, &names)
    }

    /// What the folders of these storage nodes hold of a point.
    #[must_use]
    pub fn on_disks_of(&self, point: &api::RecoveryPoint, nodes: &[&str]) -> StoredReplicas {
        let folders: Vec<_> =
            nodes.iter().map(|n| self.storage_dir(self.storage_place(n))).collect();
        examine(&folders, &point.manifest_id)
    }

    /// Asserts that each record of a point is intact on at least so many disks.
    pub fn assert_stored(&self, point: &api::RecoveryPoint, copies: usize) {
        let found = self.on_disk(point);
        let stored = found.records > 2 && found.fewest_copies >= copies.max(1);
        assert!(stored, "{copies} replicas of point {}: {found:?}", point.point_id);
    }

    /// The position of a storage node in [`Fabric::storage`].
    #[must_use]
    pub fn storage_place(&self, name: &str) -> usize {
        self.storage.iter().position(|node| node.name() == name).expect("a storage node")
    }

    /// Kills a storage node and gives it an empty disk.
    pub fn empty_storage(&mut self, place: usize) {
        self.storage[place].kill();
        std::fs::remove_dir_all(self.storage_dir(place)).expect("removed");
    }

    /// Answers a storage node that has started with an empty disk.
    pub async fn accept_empty_storage(&self, name: &str) {
        eventually("the empty disk is accepted", async || {
            let outcome = cli(self, &["storage", "accept-empty", name]);
            // The leader does not ask if it has never seen data there.
            let files =
                std::fs::read_dir(self.storage_dir(self.storage_place(name)).join("segments"));
            let is_filling = files.is_ok_and(|files| files.count() > 1);
            if outcome.code == Some(0) || is_filling { Ok(()) } else { Err(outcome.stderr) }
        })
        .await;
    }

    /// Kills a storage node and takes a snapshot of its disk.
    pub fn snapshot_storage(&mut self, place: usize) {
        self.storage[place].kill();
        let folder = self.storage_dir(place);
        let mut copy = std::process::Command::new("cp");
        copy.arg("-a").arg(&folder).arg(folder.with_extension("snapshot"));
        assert!(copy.status().expect("cp runs").success(), "the snapshot is made");
    }

    /// Kills a storage node and resets its disk to the snapshot.
    pub fn roll_back_storage(&mut self, place: usize) {
        self.empty_storage(place);
        let folder = self.storage_dir(place);
        std::fs::rename(folder.with_extension("snapshot"), folder).expect("there is a snapshot");
    }
}
