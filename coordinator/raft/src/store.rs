//! Opens, creates and inspects a member's database folder.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError};
use std::time::SystemTime;

use openraft::{RaftLogId, SnapshotMeta, Vote};
use outrider_process::io::disk::{Disk, SystemDisk};
use outrider_process::io::fs::{self, FsError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::admission::{Admission, StoredParticipation};
use crate::log::replay::{LogCorruption, ReplayError, ReplayedLog, replay};
use crate::log::writer::LogWriter;
use crate::log::{HardState, Record};
use crate::log_store::LogStore;
use crate::replica::{AppliedState, Replica};
use crate::sled_migration::{SledDatabase, SledError};
use crate::snapshots::{SnapshotError, Snapshots};
use crate::state_machine::StateMachine;
use crate::{Entry, LogId, sled_migration};

/// Format version of what this release stores. Commit 50ea187 wrote format 1.
pub(super) const FORMAT: u32 = 2;

/// The member's folder in the data folder.
const DIR: &str = "raft";
/// Name of the member's folder until it is complete.
const STAGING_DIR: &str = "raft.new";
/// File in the member's folder. It exists once older programs refuse the data folder and the
/// migrated data is removed from [`sled_migration::DIR`].
const GUARD_FILE: &str = "guarded";
/// Number of entries that are migrated in one write.
const MIGRATION_BATCH: usize = 64;

/// Why a database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RaftStoreError {
    /// An I/O error.
    #[error("the coordinator's database cannot be used")]
    Fs(#[from] FsError),
    /// sled cannot open the database.
    #[error(
        "cannot open {path}, the database of an older release; check the disk and the permissions"
    )]
    Old {
        /// Path of the data directory.
        path: PathBuf,
        /// The underlying error.
        source: sled::Error,
    },
    /// Some data is missing from the disk, and no other member has it.
    #[error(
        "the coordinator's database is damaged, and there is no other coordinator that could restore it. Nothing was \
         changed. `outrider coordinator recover --kit FILE` rebuilds it from the storage nodes; `outrider coordinator \
         force-new` continues with what can still be read here"
    )]
    Damaged(#[source] LogCorruption),
    /// The database was written by a later release.
    #[error(
        "the database in {path} has format {found}, this program reads up to {FORMAT}; use the release that wrote it"
    )]
    Newer {
        /// Path of the data directory.
        path: PathBuf,
        /// The format of the database.
        found: u32,
    },
    /// A database already exists. It is not overwritten.
    #[error("{path} exists already; move it away first, and keep it")]
    Exists {
        /// The existing file or folder.
        path: PathBuf,
    },
}

/// The two storage halves that openraft needs, and the state to read from.
pub struct RaftStore {
    pub log: LogStore,
    pub machine: StateMachine,
    pub replica: Replica,
    pub(super) admission: Admission,
}

/// What can be read from a folder.
#[derive(Debug)]
pub struct FolderState {
    /// The state with all entries of the log applied, including those at the end that a quorum
    /// may not have confirmed.
    pub applied: AppliedState,
    /// The latest vote.
    pub vote: Option<Vote<u64>>,
    /// The first unreadable part. Everything after it is missing as well.
    pub damage: Option<LogCorruption>,
}

impl RaftStore {
    /// Opens or creates the database of a data folder. The database of an older release is migrated
    /// first.
    ///
    /// `members` is the number of members in the configuration. If there are others, a damaged
    /// database is set aside and this member gets the data from them. It votes only afterwards.
    ///
    /// # Errors
    /// [`RaftStoreError`]. A retry does not help until an operator has acted.
    pub fn open(data_dir: &Path, members: usize) -> Result<Self, RaftStoreError> {
        Self::open_on(&system_disk(), data_dir, members)
    }

    pub(super) fn open_on(
        disk: &Arc<dyn Disk>,
        data_dir: &Path,
        members: usize,
    ) -> Result<Self, RaftStoreError> {
        let dir = data_dir.join(DIR);
        remove_unfinished(data_dir)?;
        let begin_anew = |damage: LogCorruption, what: &str| {
            if members < 2 {
                return Err(RaftStoreError::Damaged(damage));
            }
            let kept = set_aside(data_dir, what, "damaged")?;
            tracing::error!(
                %damage,
                kept = %kept.display(),
                "this coordinator's database is damaged. Its files are kept; the other coordinators restore this member, and \
                 it does not vote before. Check this machine's disk"
            );
            create(disk, data_dir, InitialContent::default())
        };
        let mut old = None;
        if !exists(&dir)? {
            match migrate_from_sled(disk, data_dir)? {
                Ok(opened) => old = opened,
                Err(damage) => begin_anew(damage, sled_migration::DIR)?,
            }
        }
        let opened = match OpenedFolder::read(disk, &dir)? {
            Ok(opened) => opened,
            Err(damage) => {
                begin_anew(damage, DIR)?;
                OpenedFolder::read(disk, &dir)?.map_err(RaftStoreError::Damaged)?
            }
        };
        let opened = if opened.kept == Some(StoredParticipation::Contradicted) {
            // Windows cannot rename a folder with open files.
            drop(opened);
            let kept = set_aside(data_dir, DIR, "contradicted")?;
            tracing::warn!(
                kept = %kept.display(),
                "the other coordinators went on without entries that this one holds: its database is kept, and it joins again"
            );
            create(disk, data_dir, InitialContent::default())?;
            OpenedFolder::read(disk, &dir)??
        } else {
            opened
        };
        guard(data_dir, &dir, old)?;
        opened.resume(disk, &dir).map_err(|error| FsError::io("write", &dir)(error).into())
    }

    /// Creates the database of a data folder that has none, from a given state. The next start
    /// continues from it as a member that knows everything it has promised.
    ///
    /// `applied.last` is the position in the log from which the fabric continues. Its term must be
    /// above every term that a member of the fabric may have seen. Otherwise former members could
    /// take this one for one that was rolled back, or lead it. `applied.membership` lists the voters
    /// from now on.
    ///
    /// # Durability
    /// Everything is on disk when this returns. A crash leaves all of it or nothing.
    ///
    /// # Errors
    /// [`RaftStoreError::Exists`] unless the folder has no database; [`RaftStoreError::Fs`].
    pub fn create(data_dir: &Path, applied: AppliedState) -> Result<(), RaftStoreError> {
        for name in [DIR, sled_migration::DIR] {
            let path = data_dir.join(name);
            if exists(&path)? {
                return Err(RaftStoreError::Exists { path });
            }
        }
        remove_unfinished(data_dir)?;
        let last = applied.last;
        let vote = last.map(|id| Vote::new(id.leader_id.term, id.leader_id.node_id));
        let meta = SnapshotMeta {
            last_log_id: last,
            last_membership: applied.membership.clone(),
            snapshot_id: "created".to_owned(),
        };
        let heard = HardState { vote, purged: last, highest: last };
        let content =
            InitialContent { heard, snapshot: Some((meta, applied)), ..InitialContent::default() };
        create(&system_disk(), data_dir, content)
    }

    /// Reads the contents of a data folder, damaged or not, without changing anything. No
    /// coordinator may be running on it.
    ///
    /// # Errors
    /// [`RaftStoreError`]. [`RaftStoreError::Damaged`] if no state can be read.
    pub fn look(data_dir: &Path) -> Result<FolderState, RaftStoreError> {
        let dir = data_dir.join(DIR);
        if !exists(&dir)? {
            return inspect_sled(data_dir);
        }
        let replay = read_log(&dir)?;
        let (_, applied) = match Snapshots::open(&system_disk(), &dir) {
            Ok(opened) => opened,
            Err(error) => return Err(snapshot_error(&dir, error)?.into()),
        };
        let mut applied = applied.unwrap_or_default();
        let mut damage = replay.damage;
        let next = applied.last.map_or(0, |id| id.index + 1);
        if replay.index.heard.purged.is_some_and(|purged| purged.index >= next) {
            return Err(RaftStoreError::Damaged(no_snapshot(&dir)));
        }
        for found in replay.index.find(next..) {
            match found.read() {
                Ok(entry) => drop(applied.apply(entry)),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    let what = "an entry cannot be read";
                    damage.get_or_insert(LogCorruption { path: dir.clone(), offset: 0, what });
                    break;
                }
                Err(error) => return Err(FsError::io("read", &dir)(error).into()),
            }
        }
        Ok(FolderState { applied, vote: replay.index.heard.vote, damage })
    }

    /// Renames a member's databases within the data folder, so that a new one can be created.
    /// Nothing is deleted. `why` becomes part of the names.
    ///
    /// # Errors
    /// [`RaftStoreError::Fs`].
    pub fn set_aside(data_dir: &Path, why: &str) -> Result<Vec<PathBuf>, RaftStoreError> {
        let mut kept = Vec::new();
        for name in [DIR, sled_migration::DIR] {
            if exists(&data_dir.join(name))? {
                kept.push(set_aside(data_dir, name, why)?);
            }
        }
        Ok(kept)
    }
}

/// A folder that was read and is not damaged.
struct OpenedFolder {
    replay: ReplayedLog,
    snapshots: Snapshots,
    applied: AppliedState,
    kept: Option<StoredParticipation>,
}

impl OpenedFolder {
    fn read(
        disk: &Arc<dyn Disk>,
        dir: &Path,
    ) -> Result<Result<Self, LogCorruption>, RaftStoreError> {
        let mut replay = read_log(dir)?;
        if let Some(damage) = replay.damage.take() {
            return Ok(Err(damage));
        }
        let (snapshots, applied) = match Snapshots::open(disk, dir) {
            Ok(opened) => opened,
            Err(error) => return snapshot_error(dir, error).map(Err),
        };
        let applied = applied.unwrap_or_default();
        if replay.index.heard.purged.map(|id| id.index) > applied.last.map(|id| id.index) {
            return Ok(Err(no_snapshot(dir)));
        }
        match StoredParticipation::load(dir) {
            Ok(kept) => Ok(Ok(Self { replay, snapshots, applied, kept })),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                let what = "it does not read back as it was written";
                Ok(Err(LogCorruption { path: StoredParticipation::path(dir), offset: 0, what }))
            }
            Err(error) => Err(FsError::io("read", dir)(error).into()),
        }
    }

    fn resume(self, disk: &Arc<dyn Disk>, dir: &Path) -> io::Result<RaftStore> {
        let Self { replay, snapshots, applied, kept } = self;
        snapshots.tidy()?;
        let new = replay.index.is_new() && applied.last.is_none();
        let log =
            LogStore::new(LogWriter::resume(Arc::clone(disk), dir, replay)?, snapshots.coverage())?;
        let replica = Replica::new(applied);
        let admission = Admission::new(dir.to_owned(), log.clone(), replica.clone(), kept, new);
        let machine = StateMachine::new(snapshots, replica.clone());
        Ok(RaftStore { log, machine, replica, admission })
    }
}

fn read_log(dir: &Path) -> Result<ReplayedLog, RaftStoreError> {
    replay(dir).map_err(|error| match error {
        ReplayError::Io(error) => FsError::io("read the Raft log in", dir)(error).into(),
        ReplayError::Newer(found) => RaftStoreError::Newer { path: dir.to_owned(), found },
    })
}

fn no_snapshot(dir: &Path) -> LogCorruption {
    let what = "the snapshot is missing that older entries went into";
    LogCorruption { path: dir.join("snapshot"), offset: 0, what }
}

/// Converts a snapshot error into damage, or into an error that does not mean damage.
fn snapshot_error(dir: &Path, error: SnapshotError) -> Result<LogCorruption, RaftStoreError> {
    match error {
        SnapshotError::Damaged(path) => {
            Ok(LogCorruption { path, offset: 0, what: "it does not read back as it was written" })
        }
        SnapshotError::Newer { path, .. } => Err(RaftStoreError::Newer { path, found: FORMAT + 1 }),
        SnapshotError::Fs(error) => Err(error.into()),
        SnapshotError::Io(error) => Err(FsError::io("use the snapshot in", dir)(error).into()),
        error @ (SnapshotError::Received(_) | SnapshotError::Contradicts) => {
            Err(FsError::io("use the snapshot in", dir)(io::Error::other(error)).into())
        }
    }
}

impl From<LogCorruption> for RaftStoreError {
    fn from(damage: LogCorruption) -> Self {
        Self::Damaged(damage)
    }
}

/// The initial content of a new folder.
#[derive(Default)]
struct InitialContent<'a> {
    heard: HardState,
    committed: Option<LogId>,
    snapshot: Option<(SnapshotMeta<u64, openraft::BasicNode>, AppliedState)>,
    entries: Option<Box<dyn Iterator<Item = Result<Entry, SledError>> + 'a>>,
    kept: Option<StoredParticipation>,
}

/// Creates a member's folder. A crash leaves all of it or nothing.
fn create(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
    content: InitialContent<'_>,
) -> Result<(), RaftStoreError> {
    let dir = data_dir.join(STAGING_DIR);
    let io = |error| FsError::io("write", &dir)(error);
    fs::create_dir_durable(&dir)?;
    let mut writer = LogWriter::create(Arc::clone(disk), &dir, content.heard).map_err(io)?;
    let mut entries = content.entries.into_iter().flatten().peekable();
    let mut last = content.heard.purged;
    while entries.peek().is_some() {
        let batch = entries.by_ref().take(MIGRATION_BATCH).map(|entry| entry.map(Record::Entry));
        let batch = batch.collect::<Result<Vec<_>, _>>().map_err(|e| sled_error(data_dir, e))?;
        if let Some(Record::Entry(entry)) = batch.last() {
            last = Some(*entry.get_log_id());
        }
        writer.write(&batch).map_err(io)?;
    }
    writer.index().write().unwrap_or_else(PoisonError::into_inner).committed = content.committed;
    writer.mark().map_err(io)?;
    drop(writer);
    let applied = content.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
    if let Some((meta, applied)) = &content.snapshot {
        let written = Snapshots::open(disk, &dir).and_then(|(new, _)| new.write(meta, applied));
        if let Err(error) = written {
            return Err(snapshot_error(&dir, error)?.into());
        }
    }
    if let Some(kept) = content.kept {
        kept.save(&dir)?;
    }
    // Verify the result now. Later, an incomplete folder would count as damage, and the old
    // database would be gone.
    let written = OpenedFolder::read(disk, &dir)??;
    if written.replay.index.last() != last || written.applied.last != applied {
        let what = "it does not hold what was written";
        return Err(LogCorruption { path: dir, offset: 0, what }.into());
    }
    // Windows cannot rename a folder with open files.
    drop(written);
    disk.sync_dir(&dir).map_err(io)?;
    let name = data_dir.join(DIR);
    Ok(disk.rename(&dir, &name).map_err(FsError::io("name", &name))?)
}

/// Creates the folder of a member that has none, migrating the database of an older release if
/// there is one.
fn migrate_from_sled(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
) -> Result<Result<Option<SledDatabase>, LogCorruption>, RaftStoreError> {
    let path = data_dir.join(sled_migration::DIR);
    if !exists(&path)? {
        return create(disk, data_dir, InitialContent::default()).map(|()| Ok(None));
    }
    let read = || {
        let old = SledDatabase::open(&path)?;
        if old.is_guard()? {
            return Ok(None);
        }
        let contents = old.contents()?;
        Ok(Some((old, contents)))
    };
    let (old, contents) = match read() {
        Ok(Some(read)) => read,
        Ok(None) => {
            let what = "the folder is missing, and this data folder had one";
            return Ok(Err(LogCorruption { path: data_dir.join(DIR), offset: 0, what }));
        }
        Err(SledError::Damaged(what)) => return Ok(Err(LogCorruption { path, offset: 0, what })),
        Err(error) => return Err(sled_error(data_dir, error)),
    };
    // Refuse older programs from here on. They would continue with a state that this release has
    // left behind.
    old.refuse().map_err(|e| sled_error(data_dir, e))?;
    let applied = contents.snapshot.as_ref().and_then(|(meta, _)| meta.last_log_id);
    let heard =
        HardState { vote: contents.vote, purged: contents.purged, highest: contents.purged };
    let moved = create(
        disk,
        data_dir,
        InitialContent {
            heard,
            committed: contents.committed,
            snapshot: contents.snapshot,
            entries: Some(Box::new(old.entries(contents.purged))),
            kept: contents.returning.map(StoredParticipation::Returning),
        },
    );
    match moved {
        Err(RaftStoreError::Damaged(damage)) => return Ok(Err(damage)),
        moved => moved?,
    }
    tracing::info!(from = %path.display(), snapshot = ?applied, "moved the database of an older release over");
    Ok(Ok(Some(old)))
}

/// Ensures that older programs refuse the data folder, and that the migrated data no longer takes
/// space.
fn guard(data_dir: &Path, dir: &Path, old: Option<SledDatabase>) -> Result<(), RaftStoreError> {
    let guarded = dir.join(GUARD_FILE);
    if exists(&guarded)? {
        return Ok(());
    }
    let made = || {
        let old =
            old.map_or_else(|| SledDatabase::open(&data_dir.join(sled_migration::DIR)), Ok)?;
        old.refuse()?;
        old.clear()
    };
    made().map_err(|error| sled_error(data_dir, error))?;
    Ok(fs::write_atomic(&guarded, b"")?)
}

fn inspect_sled(data_dir: &Path) -> Result<FolderState, RaftStoreError> {
    let path = data_dir.join(sled_migration::DIR);
    let missing = || {
        let what = "there is no database of a coordinator";
        RaftStoreError::Damaged(LogCorruption { path: data_dir.to_owned(), offset: 0, what })
    };
    if !exists(&path)? {
        return Err(missing());
    }
    let read = || {
        let old = SledDatabase::open(&path)?;
        if old.is_guard()? {
            return Ok(None);
        }
        let contents = old.contents()?;
        let mut applied = contents.snapshot.map(|(_, applied)| applied).unwrap_or_default();
        for entry in old.entries(contents.purged) {
            let entry = entry?;
            if Some(entry.log_id) > applied.last {
                applied.apply(entry);
            }
        }
        Ok(Some(FolderState { applied, vote: contents.vote, damage: None }))
    };
    read().map_err(|error| sled_error(data_dir, error))?.ok_or_else(missing)
}

fn sled_error(data_dir: &Path, error: SledError) -> RaftStoreError {
    let path = data_dir.join(sled_migration::DIR);
    match error {
        SledError::Fs(error) => error.into(),
        SledError::Sled(source) => RaftStoreError::Old { path, source },
        SledError::Damaged(what) => LogCorruption { path, offset: 0, what }.into(),
        SledError::Newer(found) => RaftStoreError::Newer { path, found },
    }
}

fn system_disk() -> Arc<dyn Disk> {
    Arc::new(SystemDisk)
}

fn set_aside(data_dir: &Path, name: &str, why: &str) -> Result<PathBuf, RaftStoreError> {
    let now = SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let path = data_dir.join(name);
    for number in now.. {
        let kept = data_dir.join(format!("{name}-{why}-{number}"));
        if !exists(&kept)? {
            fs::rename(&path, &kept)?;
            return Ok(kept);
        }
    }
    unreachable!("there are more numbers than folders")
}

fn remove_unfinished(data_dir: &Path) -> Result<(), RaftStoreError> {
    let dir = data_dir.join(STAGING_DIR);
    match std::fs::remove_dir_all(&dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(FsError::io("remove", &dir)(error).into())
        }
        _ => Ok(()),
    }
}

fn exists(path: &Path) -> Result<bool, FsError> {
    path.try_exists().map_err(FsError::io("look for", path))
}

pub(super) fn decode<T: DeserializeOwned>(mut json: &[u8]) -> serde_json::Result<T> {
    outrider_state::parsing::parse_state(&mut json)
}

pub(super) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut json = Vec::new();
    outrider_state::parsing::write_stored(value, &mut json).expect("our types have text keys only");
    json
}
