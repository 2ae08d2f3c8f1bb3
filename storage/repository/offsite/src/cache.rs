//! What this machine remembers about a target. Whoever has the target's key can write anything
//! there, so decisions to stop renewing an object rest on these local facts alone. Losing them costs
//! requests, never data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use outrider_process::io::fs::{self, FsError};
use parking_lot::{Mutex, MutexGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::RwLock;

use crate::blocking;
use crate::damage::Defect;
use crate::format::Digest;
use crate::sightings::Sightings;

const FACTS_FILE: &str = "facts-2";
/// The facts in a cache of 0.2.0. They are its only record of damage.
const LEGACY_FACTS_FILE: &str = "facts-1";
/// Absent in caches up to 0.4.0.
const SIGHTINGS_FILE: &str = "sightings-1";
const OBJECTS_DIR: &str = "objects";

/// Facts that this machine has seen for itself.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LocalFacts {
    /// Lock dates that the target has confirmed, each with the id of its version. 0: no lock.
    pub(crate) locks: BTreeMap<Digest, (Option<String>, u64)>,
    /// The stamp that each pack had when it was last listed.
    pub(crate) stamps: BTreeMap<Digest, Digest>,
    /// For objects with several versions: the stamp of all, and whether their contents differ.
    pub(crate) comparisons: BTreeMap<Digest, (Digest, bool)>,
    /// Packs that this machine has uploaded.
    pub(crate) uploaded: BTreeSet<Digest>,
    /// Objects that a damage mark, the coordinators or a failed read call damaged.
    pub(crate) damaged: BTreeMap<Digest, Defect>,
    /// Packs whose live records were, or are being, repacked.
    pub(crate) retired: BTreeSet<Digest>,
    /// Packs of removed roots that no kept root has named since. They need no grace period.
    pub(crate) released: BTreeSet<Digest>,
    /// Roots, each with the later root that this machine wrote for the same point.
    pub(crate) superseded: BTreeMap<Digest, Digest>,
    /// Whether no pack can have become sparse since the last repacking.
    pub(crate) is_repacked: bool,
    /// Whether the last upload of a pack was refused for lack of space.
    pub(crate) was_full: bool,
    /// Whether an object has turned out lost, damaged, replaced or unlocked since the last survey.
    #[serde(skip)]
    pub(crate) needs_survey: bool,
    #[serde(skip)]
    pub(crate) sightings: Sightings,
}

impl LocalFacts {
    /// `None` if no file is intact. Blocks.
    fn load(dir: &Path) -> Option<Self> {
        read_checked(&dir.join(FACTS_FILE)).or_else(|| {
            type Digests = BTreeSet<Digest>;
            let legacy: (BTreeMap<Digest, u64>, _, Digests, _, _, _) =
                read_checked(&dir.join(LEGACY_FACTS_FILE))?;
            let (_locks_by_name, uploaded, damaged, retired, released, superseded) = legacy;
            let damaged = damaged.into_iter().map(|digest| (digest, Defect::Corrupt)).collect();
            Some(Self { uploaded, damaged, retired, released, superseded, ..Self::default() })
        })
    }
}

fn read_checked<T: DeserializeOwned>(path: &Path) -> Option<T> {
    let file = std::fs::read(path).ok()?;
    let (digest, content) = file.split_first_chunk()?;
    (Digest::of(content).0 == *digest).then(|| postcard::from_bytes(content).ok())?
}

fn write_checked(path: &Path, content: &[u8]) {
    let file = [&Digest::of(content).0[..], content].concat();
    if let Err(error) = fs::write_atomic(path, &file) {
        tracing::warn!(%error, "an off-site cache cannot be written");
    }
}

/// The facts, and copies of pack indexes and roots, which their readers check against their names.
#[derive(Clone)]
pub(crate) struct Cache {
    dir: Option<PathBuf>,
    facts: Arc<Mutex<LocalFacts>>,
    saving: Arc<Mutex<()>>,
    /// Shared by copies that write their roots; exclusive for a deletion without a lease.
    pub(crate) publishing: Arc<RwLock<()>>,
}

impl Cache {
    /// Without a folder, only the facts are kept, in memory. Blocks.
    pub(crate) fn open(dir: Option<PathBuf>) -> Result<Self, FsError> {
        let mut facts = LocalFacts::default();
        if let Some(dir) = &dir {
            fs::create_dir_durable(&dir.join(OBJECTS_DIR))?;
            facts = LocalFacts::load(dir).unwrap_or_default();
            facts.sightings = read_checked(&dir.join(SIGHTINGS_FILE)).unwrap_or_default();
        }
        let facts = Arc::new(Mutex::new(facts));
        Ok(Self { dir, facts, saving: Arc::default(), publishing: Arc::default() })
    }

    pub(crate) fn has_folder_of(&self, other: &Self) -> bool {
        self.dir.is_some() && self.dir == other.dir
    }

    /// A folder for temporary files.
    pub(crate) fn scratch_dir(&self) -> PathBuf {
        self.dir.clone().unwrap_or_else(std::env::temp_dir)
    }

    pub(crate) fn facts(&self) -> MutexGuard<'_, LocalFacts> {
        self.facts.lock()
    }

    pub(crate) async fn save_facts(&self) {
        let cache = self.clone();
        self.in_dir(move |dir| {
            let _saving = cache.saving.lock();
            let sightings = postcard::to_vec(&cache.facts().sightings).ok()?;
            write_checked(&dir.join(SIGHTINGS_FILE), &sightings);
            let facts = postcard::to_vec(&*cache.facts()).ok()?;
            write_checked(&dir.join(FACTS_FILE), &facts);
            Some(())
        })
        .await;
    }

    pub(crate) async fn get(&self, digest: Digest) -> Option<Bytes> {
        self.in_dir(move |dir| std::fs::read(path(dir, digest)).ok().map(Bytes::from)).await
    }

    pub(crate) async fn put(&self, digest: Digest, content: Bytes) {
        self.in_dir(move |dir| std::fs::write(path(dir, digest), content).ok()).await;
    }

    /// Forgets objects that the target no longer has.
    pub(crate) async fn forget(&self, gone: BTreeSet<Digest>) {
        {
            let mut facts = self.facts();
            for digest in &gone {
                facts.locks.remove(digest);
                facts.stamps.remove(digest);
                facts.comparisons.remove(digest);
                facts.uploaded.remove(digest);
                facts.damaged.remove(digest);
                facts.retired.remove(digest);
                facts.released.remove(digest);
                facts.superseded.remove(digest);
            }
        }
        self.in_dir(move |dir| {
            for digest in gone {
                let _ = std::fs::remove_file(path(dir, digest));
            }
            Some(())
        })
        .await;
    }

    async fn in_dir<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        let dir = self.dir.clone()?;
        blocking(move || work(&dir)).await
    }
}

fn path(dir: &Path, digest: Digest) -> PathBuf {
    dir.join(OBJECTS_DIR).join(digest.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_legacy_file_keeps_its_damage_but_not_its_lock_dates() {
        let (dir, pack) = (tempfile::tempdir().unwrap(), Digest([7; 16]));
        // One lock until 9, no upload, one damaged pack, and nothing else.
        let content = [&[1][..], &pack.0, &[9, 0, 1], &pack.0, &[0, 0, 0, 1]].concat();
        let file = [&Digest::of(&content).0[..], &content].concat();
        std::fs::write(dir.path().join(LEGACY_FACTS_FILE), file).unwrap();
        let facts = LocalFacts::load(dir.path()).unwrap();
        assert!(facts.damaged.contains_key(&pack) && facts.locks.is_empty());
    }
}
