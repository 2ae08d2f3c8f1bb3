//! Keeps the new ids of imported chunks on disk: they can be too many for memory, and a repeated
//! import continues with them.

use std::path::{Path, PathBuf};

use fjall::{Database, Keyspace, KeyspaceCreateOptions};
use outrider_repository::import::IdCache;

/// A cache in a folder, which one process can have open.
pub struct ImportCache {
    ids: Keyspace,
    _database: Database,
}

impl ImportCache {
    /// The user's folder for caches, or else that for temporary files.
    #[must_use]
    pub fn default_parent() -> PathBuf {
        let var = |name| std::env::var_os(name).map(PathBuf::from).filter(|it| it.is_absolute());
        let named = var("XDG_CACHE_HOME").or_else(|| var("LOCALAPPDATA"));
        named.or_else(|| Some(var("HOME")?.join(".cache"))).unwrap_or_else(std::env::temp_dir)
    }

    /// Opens or creates it. Blocks.
    ///
    /// # Errors
    /// The folder is in use, damaged, or cannot be written.
    pub fn open(dir: &Path) -> Result<Self, fjall::Error> {
        let database = Database::builder(dir).worker_threads(1).open()?;
        Ok(Self {
            ids: database.keyspace("ids", KeyspaceCreateOptions::default)?,
            _database: database,
        })
    }
}

impl IdCache for ImportCache {
    fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        Some(self.ids.get(key).ok()??.to_vec())
    }

    fn insert(&mut self, key: &[u8], value: Vec<u8>) {
        // Without the entry, the chunk is read again.
        let _ = self.ids.insert(key, value);
    }
}
