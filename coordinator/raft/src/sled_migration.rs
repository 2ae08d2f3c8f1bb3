//! Reads format 1, a sled database in `data_dir/db`, and migrates it to the current log. The
//! emptied database stays as a guard, with a format number that its former program refuses.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use openraft::{BasicNode, SnapshotMeta, Vote};
use outrider_process::io::disk::Disk;
use outrider_process::io::fs::{self, FsError};
use outrider_state::parsing::parse_state;
use serde::de::DeserializeOwned;

use crate::admission::{ReturnBounds, StoredParticipation};
use crate::log::HardState;
use crate::log::replay::LogCorruption;
use crate::replica::AppliedState;
use crate::store::{
    FORMAT, FolderState, InitialContent, MARKER, RaftStoreError, create, decode, encode,
};
use crate::{Entry, LogId};

/// Creates the member's folder from the sled database. Returns the database for [`finish`], or
/// `None` if it is only a guard.
pub(super) fn migrate(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
) -> Result<Option<SledDatabase>, RaftStoreError> {
    let failed = |error| store_error(data_dir, error);
    let Some((database, contents)) = read(data_dir).map_err(failed)? else { return Ok(None) };
    // From here on, the former program would continue with a state that was left behind.
    database.refuse().map_err(failed)?;

    let SledContents { snapshot, vote, purged, committed, returning } = contents;
    let content = InitialContent {
        heard: HardState { vote, purged, highest: purged },
        committed,
        snapshot,
        entries: Some(Box::new(database.entries(purged).map(|entry| entry.map_err(failed)))),
        kept: returning.map(StoredParticipation::Returning),
    };
    create(disk, data_dir, content)?;

    tracing::info!(from = %database.path.display(), "migrated the sled database");
    Ok(Some(database))
}

/// Empties the sled database once the member's folder exists. sled releases its lock only some time
/// after it was closed, so a database that is still open is passed in.
pub(super) fn finish(data_dir: &Path, opened: Option<SledDatabase>) -> Result<(), RaftStoreError> {
    let failed = |error| store_error(data_dir, error);
    let database = match opened {
        Some(database) => database,
        None => SledDatabase::open(&data_dir.join(MARKER)).map_err(failed)?,
    };

    database.refuse().map_err(failed)?;
    database.clear().map_err(failed)
}

/// The state in the sled database, with all entries applied. `None` if it is only a guard.
pub(super) fn inspect(data_dir: &Path) -> Result<Option<FolderState>, RaftStoreError> {
    let failed = |error| store_error(data_dir, error);
    let Some((database, contents)) = read(data_dir).map_err(failed)? else { return Ok(None) };

    let mut applied = contents.snapshot.map(|(_, applied)| applied).unwrap_or_default();
    for entry in database.entries(contents.purged) {
        let entry = entry.map_err(failed)?;
        if Some(entry.log_id) > applied.last {
            applied.apply(entry);
        }
    }
    Ok(Some(FolderState { applied, vote: contents.vote, damage: None }))
}

fn read(data_dir: &Path) -> Result<Option<(SledDatabase, SledContents)>, SledError> {
    let database = SledDatabase::open(&data_dir.join(MARKER))?;
    if database.is_guard()? {
        return Ok(None);
    }
    let contents = database.contents()?;
    Ok(Some((database, contents)))
}

fn store_error(data_dir: &Path, error: SledError) -> RaftStoreError {
    let path = data_dir.join(MARKER);
    match error {
        SledError::Fs(error) => error.into(),
        SledError::Sled(source) => RaftStoreError::Sled { path, source },
        SledError::Damaged(what) => LogCorruption { path, offset: 0, what }.into(),
        SledError::Newer(found) => RaftStoreError::Newer { path, found },
    }
}

/// Why the old database cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum SledError {
    #[error(transparent)]
    Fs(#[from] FsError),
    #[error(transparent)]
    Sled(sled::Error),
    /// sled panicked, as it does on some databases, or a record cannot be read.
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    #[error("it has format {0}")]
    Newer(u32),
}

impl From<sled::Error> for SledError {
    fn from(error: sled::Error) -> Self {
        match error {
            sled::Error::Corruption { .. } => Self::Damaged("a checksum is wrong"),
            error => Self::Sled(error),
        }
    }
}

/// An open database of format 1, or a guard.
pub(super) struct SledDatabase {
    path: PathBuf,
    db: sled::Db,
    meta: sled::Tree,
    snapshot: sled::Tree,
    log: sled::Tree,
}

/// The contents besides entries.
struct SledContents {
    snapshot: Option<(SnapshotMeta<u64, BasicNode>, AppliedState)>,
    vote: Option<Vote<u64>>,
    purged: Option<LogId>,
    committed: Option<LogId>,
    returning: Option<ReturnBounds>,
}

impl SledDatabase {
    /// Opens or creates the database.
    ///
    /// # Errors
    /// [`SledError`].
    pub(super) fn open(path: &Path) -> Result<Self, SledError> {
        // sled panics if large values of the database were lost.
        let opened = catch_unwind(AssertUnwindSafe(|| {
            let db = sled::Config::new().path(path).cache_capacity(16 << 20).open()?;
            let tree = |name: &str| db.open_tree(name);
            let (meta, snapshot, log) = (tree("meta")?, tree("snapshot")?, tree("log")?);
            Ok::<_, sled::Error>(Self { path: path.to_owned(), db, meta, snapshot, log })
        }));
        let old = opened.map_err(|_| SledError::Damaged("sled cannot read it"))??;
        match old.get::<u32>(&old.meta, "format")? {
            Some(format) if format > FORMAT => Err(SledError::Newer(format)),
            _ => Ok(old),
        }
    }

    /// Whether the database is only a guard: it was migrated, or created for that purpose.
    pub(super) fn is_guard(&self) -> Result<bool, SledError> {
        let format = self.get::<u32>(&self.meta, "format")?;
        let empty = self.log.is_empty() && self.snapshot.is_empty() && self.meta.len() == 1;
        Ok(format == Some(FORMAT) && empty)
    }

    /// Makes the program of format 1 refuse the database. Durable when it returns.
    ///
    /// # Errors
    /// [`SledError`].
    pub(super) fn refuse(&self) -> Result<(), SledError> {
        self.meta.insert("format", encode(&FORMAT))?;
        self.sync()
    }

    /// Reads everything except the entries.
    ///
    /// # Errors
    /// [`SledError`].
    fn contents(&self) -> Result<SledContents, SledError> {
        let meta = self.get(&self.snapshot, "meta")?;
        let content = self.snapshot.get("content")?;
        let content = content.map(|json| parse_state(&mut &json[..])).transpose();
        let content = content.map_err(|_| UNREADABLE)?;
        if meta.is_some() != content.is_some() {
            return Err(SledError::Damaged("half of the snapshot is missing"));
        }
        Ok(SledContents {
            snapshot: meta.zip(content),
            vote: self.get(&self.meta, "vote")?,
            purged: self.get(&self.meta, "purged")?,
            committed: self.get::<Option<LogId>>(&self.meta, "committed")?.flatten(),
            returning: self.get(&self.meta, "returning")?,
        })
    }

    /// The entries in order, without purged ones.
    fn entries(&self, purged: Option<LogId>) -> impl Iterator<Item = Result<Entry, SledError>> {
        // Purging marks entries before it removes them, so some may still be there.
        let from = purged.map_or(0, |id| id.index + 1).to_be_bytes();
        self.log.range(from..).values().map(|entry| parse(&entry?))
    }

    /// Removes what was migrated. The guard stays. Durable when it returns.
    ///
    /// # Errors
    /// [`SledError`].
    fn clear(&self) -> Result<(), SledError> {
        self.log.clear()?;
        self.snapshot.clear()?;
        for key in self.meta.iter().keys() {
            let key = key?;
            if key != "format" {
                self.meta.remove(key)?;
            }
        }
        self.sync()
    }

    fn get<T: DeserializeOwned>(
        &self,
        tree: &sled::Tree,
        name: &str,
    ) -> Result<Option<T>, SledError> {
        tree.get(name)?.map(|bytes| parse(&bytes)).transpose()
    }

    /// Syncs the files as well, because sled's own flush does not reach the disk.
    fn sync(&self) -> Result<(), SledError> {
        self.db.flush()?;
        sync_tree(&self.path)?;
        Ok(fs::sync_dir(self.path.parent().unwrap_or(Path::new(".")))?)
    }
}

const UNREADABLE: SledError = SledError::Damaged("a record does not read back");

fn parse<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, SledError> {
    decode(bytes).map_err(|_| UNREADABLE)
}

fn sync_tree(dir: &Path) -> Result<(), FsError> {
    for entry in std::fs::read_dir(dir).map_err(FsError::io("read", dir))? {
        let path = entry.map_err(FsError::io("read", dir))?.path();
        if path.is_dir() {
            sync_tree(&path)?;
        } else {
            // Windows can sync only files that are open for writing.
            let file = std::fs::OpenOptions::new().write(true).open(&path);
            file.and_then(|file| file.sync_all()).map_err(FsError::io("sync", &path))?;
        }
    }
    fs::sync_dir(dir)
}
