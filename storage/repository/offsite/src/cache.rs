//! What this machine remembers about a target. Whoever has the target's key can write anything
//! there, so decisions to stop renewing an object rest on these local facts alone. Losing them costs
//! requests, never data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use outrider_process::io::fs::{self, FsError};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

use crate::blocking;
use crate::format::Digest;

const FACTS_FILE: &str = "facts-1";
const OBJECTS_DIR: &str = "objects";

/// Facts that this machine has seen for itself.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct LocalFacts {
    /// Lock dates that the target has confirmed.
    pub(crate) locks: BTreeMap<Digest, u64>,
    /// Packs that this machine has uploaded.
    pub(crate) uploaded: BTreeSet<Digest>,
    /// Objects that failed their verification.
    pub(crate) damaged: BTreeSet<Digest>,
    /// Packs whose live records were, or are being, repacked.
    pub(crate) retired: BTreeSet<Digest>,
    /// Packs of removed roots. They need no grace period.
    pub(crate) released: BTreeSet<Digest>,
    /// Roots, each with the later root that this machine wrote for the same point.
    pub(crate) superseded: BTreeMap<Digest, Digest>,
    /// Whether no pack can have become sparse since the last repacking.
    pub(crate) is_repacked: bool,
}

impl LocalFacts {
    /// Whether a new root may name a pack.
    pub(crate) fn is_usable(&self, pack: &Digest) -> bool {
        !self.damaged.contains(pack) && !self.retired.contains(pack)
    }
}

/// The facts, and copies of pack indexes and roots, which their readers check against their names.
#[derive(Clone)]
pub(crate) struct Cache {
    dir: Option<PathBuf>,
    facts: Arc<Mutex<LocalFacts>>,
    saving: Arc<Mutex<()>>,
}

impl Cache {
    /// Without a folder, only the facts are kept, in memory. Blocks.
    pub(crate) fn open(dir: Option<PathBuf>) -> Result<Self, FsError> {
        let mut facts = None;
        if let Some(dir) = &dir {
            fs::create_dir_durable(&dir.join(OBJECTS_DIR))?;
            facts = std::fs::read(dir.join(FACTS_FILE)).ok().and_then(|file| {
                let (digest, content) = file.split_first_chunk()?;
                (Digest::of(content).0 == *digest).then(|| postcard::from_bytes(content).ok())?
            });
        }
        let facts = Arc::new(Mutex::new(facts.unwrap_or_default()));
        Ok(Self { dir, facts, saving: Arc::default() })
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
            let content = postcard::to_stdvec(&*cache.facts()).ok()?;
            let file = [&Digest::of(&content).0[..], &content].concat();
            let written = fs::write_atomic(&dir.join(FACTS_FILE), &file);
            written
                .map_err(|error| tracing::warn!(%error, "an off-site cache cannot be written"))
                .ok()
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
