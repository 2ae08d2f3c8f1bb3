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
use crate::sled_migration::SledDatabase;
use crate::snapshots::{SnapshotError, Snapshots};
use crate::state_machine::StateMachine;
use crate::{Entry, LogId, sled_migration};

/// Format version of what this release stores. Format 1 is a sled database.
pub(super) const FORMAT: u32 = 2;

/// The member's folder in the data folder.
const DIR: &str = "raft";
/// Name of the member's folder until it is complete.
const STAGING_DIR: &str = "raft.new";
/// File in the data folder. It shows that there has been a member's folder, so that its loss is
/// noticed. Folders from before 0.7 have a sled database of this name instead.
pub(super) const MARKER: &str = "db";
const MARKER_TEXT: &str = "The database of this coordinator is in the folder raft.\n";
/// File in the member's folder. It exists once [`MARKER`] holds nothing that has to be migrated.
const MIGRATED_FILE: &str = "guarded";
/// Number of entries that are migrated in one write.
const MIGRATION_BATCH: usize = 64;

/// Why a database cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum RaftStoreError {
    /// An I/O error.
    #[error("the coordinator's database cannot be used")]
    Fs(#[from] FsError),
    /// sled cannot open the database.
    #[error("cannot open {path}, a database of format 1; check the disk and the permissions")]
    Sled {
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
    /// Opens or creates the database of a data folder. A sled database is migrated first.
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
        let mut migrated = None;
        if !exists(&dir)? {
            match create_missing(disk, data_dir) {
                Ok(database) => migrated = database,
                Err(RaftStoreError::Damaged(damage)) => begin_anew(damage, MARKER)?,
                Err(error) => return Err(error),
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
        mark(data_dir, migrated)?;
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
        for name in [DIR, MARKER] {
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
            let marker = data_dir.join(MARKER);
            let found = if marker.is_dir() { sled_migration::inspect(data_dir)? } else { None };
            let what = "there is no database of a coordinator";
            return found
                .ok_or(LogCorruption { path: data_dir.to_owned(), offset: 0, what }.into());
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
        for name in [DIR, MARKER] {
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
pub(super) struct InitialContent<'a> {
    pub(super) heard: HardState,
    pub(super) committed: Option<LogId>,
    pub(super) snapshot: Option<(SnapshotMeta<u64, openraft::BasicNode>, AppliedState)>,
    pub(super) entries: Option<Box<dyn Iterator<Item = Result<Entry, RaftStoreError>> + 'a>>,
    pub(super) kept: Option<StoredParticipation>,
}

/// Creates a member's folder. A crash leaves all of it or nothing.
pub(super) fn create(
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
        let batch = batch.collect::<Result<Vec<_>, _>>()?;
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

/// Creates the folder of a member that has none. Returns the sled database that it was made from.
fn create_missing(
    disk: &Arc<dyn Disk>,
    data_dir: &Path,
) -> Result<Option<SledDatabase>, RaftStoreError> {
    let marker = data_dir.join(MARKER);
    if !exists(&marker)? {
        create(disk, data_dir, InitialContent::default())?;
        return Ok(None);
    }
    if marker.is_dir()
        && let Some(migrated) = sled_migration::migrate(disk, data_dir)?
    {
        return Ok(Some(migrated));
    }

    let what = "the folder is missing, and this data folder had one";
    Err(LogCorruption { path: data_dir.join(DIR), offset: 0, what }.into())
}

/// Completes a migration, and records that the data folder has a member's folder.
fn mark(data_dir: &Path, migrated: Option<SledDatabase>) -> Result<(), RaftStoreError> {
    let marker = data_dir.join(MARKER);
    let migrated_file = data_dir.join(DIR).join(MIGRATED_FILE);
    if !exists(&migrated_file)? {
        if marker.is_dir() {
            sled_migration::finish(data_dir, migrated)?;
        }
        fs::write_atomic(&migrated_file, b"")?;
    }

    if !exists(&marker)? {
        fs::write_atomic(&marker, MARKER_TEXT.as_bytes())?;
    }
    Ok(())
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
