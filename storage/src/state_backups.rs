//! Backups of the coordinators' state, with one file per record.
//!
//! Records in segments cannot be removed individually, and a new copy is made every 15 minutes.
//! State backups are therefore stored in separate files, so that old ones can be removed. The node
//! reads only their names; the content is sealed.
//!
//! Key records arrive the same way. They have a folder of their own, from which nothing is removed.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use outrider_process::identity::generation::{Generation, GenerationError};
use outrider_process::io::fs::{self, FsError};
use outrider_process::runtime::blocking;
use outrider_proto::record::Record;
use outrider_proto::state_backup::{
    RETAINED_BACKUPS, StateBackupName, StateBackupPiece, is_key_record,
};
use parking_lot::Mutex;

use crate::set_aside::{aside_paths, set_aside};

/// Subfolder of the data folder.
const FOLDER: &str = "state-copies";
/// Subfolder for key records.
const KEY_FOLDER: &str = "keys";
const EXTENSION: &str = "record";

/// Why a record of a copy was not stored.
#[derive(Debug, thiserror::Error)]
pub enum StateBackupError {
    /// The key does not belong to a copy.
    #[error("the key does not name a part of a state backup")]
    Name,
    /// The coordinator is from before a recovery.
    #[error(transparent)]
    Generation(#[from] GenerationError),
    /// The node already has newer state backups.
    #[error(
        "this node holds {RETAINED_BACKUPS} newer backups of the coordinators' state: the coordinator that sent this one was set back in time"
    )]
    Outdated,
    /// The node has another key record under this name.
    #[error("this node holds another key record of that name, and never replaces one")]
    KeyExists,
    /// A folder can be neither listed nor replaced.
    #[error("cannot list {}: check its permissions and its disk", path.display())]
    Unlistable {
        /// The folder.
        path: PathBuf,
        /// The system's error.
        source: std::io::Error,
    },
    /// A file operation failed.
    #[error("the backup of the coordinators' state was not stored")]
    Fs(#[from] FsError),
    /// The node is shutting down.
    #[error("this node is shutting down")]
    Closed,
}

/// The state backups of a storage node.
#[derive(Debug)]
pub struct StateBackups {
    dir: PathBuf,
    key_dir: PathBuf,
    generation: Arc<Generation>,
    /// Keys of all durable records.
    keys: Mutex<BTreeSet<Vec<u8>>>,
    /// Whether a folder that cannot be listed may hold further records.
    has_unlisted_records: bool,
    /// Locked while a record is written.
    writing: Mutex<()>,
}

impl StateBackups {
    /// Opens the state backups in a data folder.
    ///
    /// # Errors
    /// [`StateBackupError::Fs`], [`StateBackupError::Unlistable`].
    pub fn open(data_dir: &Path, generation: Arc<Generation>) -> Result<Self, StateBackupError> {
        let dir = data_dir.join(FOLDER);
        let key_dir = data_dir.join(KEY_FOLDER);
        let has_all_backups = restore_folder(&dir)?;
        let has_all_keys = restore_folder(&key_dir)?;

        fs::create_dir_durable(&dir)?;
        let mut keys = BTreeSet::new();
        for path in list(&dir)? {
            if let Some(key) = key_of(&path).filter(|key| StateBackupName::parse(key).is_some()) {
                keys.insert(key);
            } else if let Err(error) = std::fs::remove_file(&path) {
                tracing::warn!(%error, path = %path.display(), "an incomplete file stays");
            }
        }
        // This folder is created with its first record, so that a node starts on a full disk.
        for path in list(&key_dir)? {
            keys.extend(key_of(&path).filter(|key| is_key_record(key)));
        }

        Ok(Self {
            dir,
            key_dir,
            generation,
            keys: Mutex::new(keys),
            has_unlisted_records: !has_all_backups || !has_all_keys,
            writing: Mutex::default(),
        })
    }

    /// The highest generation of the fabric that this node has seen.
    #[must_use]
    pub fn generation(&self) -> &Generation {
        &self.generation
    }

    /// Number of complete state backups.
    #[must_use]
    pub fn count(&self) -> u64 {
        heads(&self.lock()).count() as u64
    }

    /// Whether the node is known to hold neither a state backup nor a key record.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.has_unlisted_records
            && self.count() == 0
            && !self.lock().iter().any(|key| is_key_record(key))
    }

    /// Keys that start with `prefix`, in order.
    #[must_use]
    pub fn keys(&self, prefix: &[u8]) -> Vec<Vec<u8>> {
        let keys = self.lock();
        let from = keys.range(prefix.to_vec()..);
        from.take_while(|key| key.starts_with(prefix)).cloned().collect()
    }

    /// Reads a record; `None` if it is missing or damaged.
    pub async fn get(&self, key: Vec<u8>) -> Option<Bytes> {
        let path = self.path(&key);
        let read = blocking::spawn(move || std::fs::read(path)).await.ok()?;
        let bytes = Bytes::from(read.ok()?);
        // Decoding checks the hash of the payload.
        Record::decode(bytes.clone()).ok().map(|_| bytes)
    }

    /// Stores a record, which is durable when this returns. If a head completes a copy, all but the
    /// newest state backups are removed.
    ///
    /// # Errors
    /// [`StateBackupError`].
    pub async fn put(
        self: &Arc<Self>,
        key: Vec<u8>,
        record: Bytes,
    ) -> Result<(), StateBackupError> {
        let this = Arc::clone(self);
        let written = blocking::spawn(move || this.write(key, &record)).await;
        written.map_err(|_| StateBackupError::Closed)?
    }

    fn write(&self, key: Vec<u8>, record: &[u8]) -> Result<(), StateBackupError> {
        let _writing = self.writing.lock();
        if is_key_record(&key) {
            return self.write_key_record(key, record);
        }
        let (name, piece) = StateBackupName::parse(&key).ok_or(StateBackupError::Name)?;
        self.generation.admit(name.generation)?;
        if heads(&self.lock()).filter(|other| *other > name).count() >= RETAINED_BACKUPS {
            return Err(StateBackupError::Outdated);
        }
        fs::write_atomic(&self.path(&key), record)?;
        self.lock().insert(key);
        if piece == StateBackupPiece::Head {
            self.prune();
        }
        Ok(())
    }

    /// Stores a key record. An existing file is replaced only if it fails its checksums, and set
    /// aside if it cannot be read.
    fn write_key_record(&self, key: Vec<u8>, record: &[u8]) -> Result<(), StateBackupError> {
        let path = self.path(&key);
        let id_of = |bytes: Vec<u8>| Record::decode(bytes.into()).ok().map(|record| record.id());
        let existing = match std::fs::read(&path) {
            Ok(bytes) => id_of(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "replacing an unreadable key file");
                set_aside(&path)?;
                None
            }
        };

        if existing.is_none() {
            fs::create_dir_durable(&self.key_dir)?;
            fs::write_atomic(&path, record)?;
        } else if existing != id_of(record.to_vec()) {
            return Err(StateBackupError::KeyExists);
        }
        self.lock().insert(key);
        Ok(())
    }

    /// Removes records that are older than the newest complete state backups. If that fails, the
    /// next call tries again.
    fn prune(&self) {
        let keys = self.lock().clone();
        let mut whole: Vec<StateBackupName> = heads(&keys).collect();
        whole.sort_unstable_by(|a, b| b.cmp(a));
        let Some(oldest) = whole.get(RETAINED_BACKUPS - 1).copied() else { return };
        // Heads are removed first, so that a copy without all of its parts never looks complete.
        let old =
            |key: &&Vec<u8>| StateBackupName::parse(key).is_some_and(|(name, _)| name < oldest);
        let old: Vec<Vec<u8>> = keys.iter().filter(old).cloned().collect();
        for key in old {
            let path = self.path(&key);
            match std::fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    tracing::warn!(%error, path = %path.display(), "an old backup of the coordinators' state was not removed");
                    return;
                }
                _ => {
                    self.lock().remove(&key);
                }
            }
        }
    }

    fn path(&self, key: &[u8]) -> PathBuf {
        let mut name = String::with_capacity(key.len() * 2 + 8);
        for byte in key {
            name.push_str(&format!("{byte:02x}"));
        }
        let dir = if is_key_record(key) { &self.key_dir } else { &self.dir };
        dir.join(name).with_extension(EXTENSION)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeSet<Vec<u8>>> {
        self.keys.lock()
    }
}

/// Sets a folder aside if it cannot be listed; the leader then stores its content again. Takes back
/// what the folders that were set aside list now, because after the loss of the coordinators nothing
/// else may have it. Returns whether all of them could be listed.
fn restore_folder(dir: &Path) -> Result<bool, StateBackupError> {
    match list(dir) {
        Err(StateBackupError::Unlistable { source, .. })
            if source.kind() != ErrorKind::PermissionDenied =>
        {
            tracing::error!(
                error = %source,
                path = %dir.display(),
                "setting aside a folder that cannot be listed; check the disk"
            );
            set_aside(dir)?;
        }
        listed => drop(listed?),
    }

    let mut is_complete = true;
    for aside in aside_paths(dir).take_while(|aside| aside.exists()) {
        if let Err(error) = take_back(&aside, dir) {
            tracing::warn!(%error, path = %aside.display(), "this folder stays aside");
            is_complete = false;
        }
    }
    Ok(is_complete)
}

/// Moves the records that `dir` lacks. The empty folder stays, because it keeps its number in use.
fn take_back(aside: &Path, dir: &Path) -> std::io::Result<()> {
    for entry in std::fs::read_dir(aside)? {
        let entry = entry?;
        let home = dir.join(entry.file_name());
        if key_of(&home).is_some() && !home.try_exists()? {
            fs::create_dir_durable(dir).map_err(std::io::Error::other)?;
            fs::rename(&entry.path(), &home).map_err(std::io::Error::other)?;
        }
    }
    Ok(())
}

/// The files of a folder; none if it does not exist.
fn list(dir: &Path) -> Result<Vec<PathBuf>, StateBackupError> {
    let unlistable = |source| StateBackupError::Unlistable { path: dir.to_owned(), source };
    match std::fs::read_dir(dir) {
        Ok(entries) => entries.map(|entry| Ok(entry.map_err(unlistable)?.path())).collect(),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        Err(error) => Err(unlistable(error)),
    }
}

fn heads(keys: &BTreeSet<Vec<u8>>) -> impl Iterator<Item = StateBackupName> {
    keys.iter().filter_map(|key| match StateBackupName::parse(key)? {
        (name, StateBackupPiece::Head) => Some(name),
        _ => None,
    })
}

/// The key of the record in a file; `None` if the file's name is not that of a record.
fn key_of(path: &Path) -> Option<Vec<u8>> {
    path.extension().filter(|extension| *extension == EXTENSION)?;
    decode(path.file_stem()?.to_str()?)
}

fn decode(hex: &str) -> Option<Vec<u8>> {
    let digits = hex.as_bytes().chunks(2);
    digits.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use outrider_proto::ids::{DomainId, FabricId, KeyEpoch, WriterId};
    use outrider_proto::record::Kind;
    use outrider_proto::seal::{DomainKeys, Key32, Sealer};
    use outrider_proto::state_backup::{KEY_RECORDS, key_record_name};

    use super::*;

    fn open(dir: &Path) -> Arc<StateBackups> {
        let generation = Arc::new(Generation::open(dir).expect("a generation"));
        Arc::new(StateBackups::open(dir, generation).expect("opens"))
    }

    fn name(generation: u64, index: u64) -> StateBackupName {
        StateBackupName { generation, term: 1, index, at_unix_ms: 0 }
    }

    async fn copy(
        copies: &Arc<StateBackups>,
        name: StateBackupName,
    ) -> Result<(), StateBackupError> {
        for piece in [StateBackupPiece::Part(0), StateBackupPiece::Part(1), StateBackupPiece::Head]
        {
            copies.put(name.key(piece), Bytes::from_static(b"sealed")).await?;
        }
        Ok(())
    }

    fn files(dir: &Path) -> usize {
        std::fs::read_dir(dir.join(FOLDER)).expect("a folder").count()
    }

    #[tokio::test]
    async fn the_newest_two_backups_stay_and_older_ones_are_deleted() {
        let dir = tempfile::tempdir().expect("a folder");
        let copies = open(dir.path());
        for index in 1..=5 {
            copy(&copies, name(0, index)).await.expect("kept");
            assert_eq!(copies.count(), index.min(2));
        }
        assert_eq!(files(dir.path()), 6, "two state backups of three records");
        let unfinished = name(0, 6).key(StateBackupPiece::Part(0));
        copies.put(unfinished.clone(), Bytes::from_static(b"sealed")).await.expect("kept");
        let older = copy(&copies, name(0, 3)).await.expect_err("two are newer");
        assert!(matches!(older, StateBackupError::Outdated), "{older}");
        drop(copies);

        std::fs::write(dir.path().join(FOLDER).join("68.record.tmp"), b"torn").expect("written");
        let copies = open(dir.path());
        assert_eq!((copies.count(), files(dir.path())), (2, 7));
        // After a recovery, the log has few entries but a new generation.
        copy(&copies, name(1, 1)).await.expect("kept");
        copy(&copies, name(1, 2)).await.expect("kept");
        assert_eq!(
            copies.keys(b"h"),
            [name(1, 1).key(StateBackupPiece::Head), name(1, 2).key(StateBackupPiece::Head)]
        );
        assert!(copies.keys(&unfinished).is_empty() && files(dir.path()) == 6);
        let before = copy(&copies, name(0, 99)).await.expect_err("from before the recovery");
        assert!(before.to_string().contains("outrider coordinator add"), "{before}");
    }

    fn sealed(name: &[u8], content: &[u8]) -> Bytes {
        let keys = DomainKeys {
            domain: DomainId::from_bytes([1; 16]),
            id_key: Key32([2; 32]),
            data_keys: [(KeyEpoch(1), Key32([3; 32]))].into(),
            current: KeyEpoch(1),
        };
        let sealer = Sealer::new(Arc::new(keys), WriterId::of(FabricId::random(), "c1"));
        let id = sealer.id_of(Kind::State, name, content);
        sealer.seal(Kind::State, id, name, content).expect("sealed").bytes().clone()
    }

    #[tokio::test]
    async fn a_key_record_is_never_pruned_and_replaced_only_when_it_is_corrupt() {
        let dir = tempfile::tempdir().expect("a folder");
        let copies = open(dir.path());
        assert!(copies.is_empty());
        let key = key_record_name(DomainId::random(), b"wrapped");
        let record = sealed(&key, b"wrapped");
        copies.put(key.clone(), record.clone()).await.expect("stored");
        assert!(!copies.is_empty());
        copies.put(key.clone(), sealed(&key, b"wrapped")).await.expect("a repeated request");
        let other = copies.put(key.clone(), sealed(&key, b"other")).await.expect_err("refused");
        assert!(matches!(other, StateBackupError::KeyExists), "{other}");
        for generation in 1..=4 {
            copy(&copies, name(generation, 1)).await.expect("stored");
        }
        drop(copies);

        let copies = open(dir.path());
        assert_eq!(copies.keys(KEY_RECORDS), std::slice::from_ref(&key));
        assert_eq!(copies.get(key.clone()).await, Some(record.clone()));
        std::fs::write(copies.path(&key), &record[..record.len() - 1]).expect("written");
        assert_eq!(copies.get(key.clone()).await, None);
        copies.put(key.clone(), record.clone()).await.expect("repaired");
        assert_eq!(copies.get(key).await, Some(record));
    }

    #[tokio::test]
    async fn an_unreadable_key_record_is_set_aside_and_stored_again() {
        let dir = tempfile::tempdir().expect("a folder");
        let copies = open(dir.path());
        let key = key_record_name(DomainId::random(), b"wrapped");
        let record = sealed(&key, b"wrapped");
        let path = copies.path(&key);
        copies.put(key.clone(), record.clone()).await.expect("stored");

        for number in 1..=2 {
            // Reading a folder fails, also for root.
            std::fs::remove_file(&path).expect("removed");
            std::fs::create_dir(&path).expect("created");

            copies.put(key.clone(), record.clone()).await.expect("stored again");
            assert_eq!(copies.get(key.clone()).await, Some(record.clone()));
            assert!(path.with_extension(format!("unreadable-{number}")).is_dir());
        }

        drop(copies);
        assert_eq!(open(dir.path()).keys(KEY_RECORDS), [key]);
    }

    #[tokio::test]
    async fn a_folder_that_cannot_be_listed_is_not_taken_for_an_empty_one() {
        for folder in [FOLDER, KEY_FOLDER] {
            let dir = tempfile::tempdir().expect("a folder");
            std::fs::write(dir.path().join(folder), b"not a folder").expect("written");

            // The second start finds it aside.
            assert!(!open(dir.path()).is_empty(), "{folder}");
            let copies = open(dir.path());
            assert!(!copies.is_empty(), "{folder}");

            let key = key_record_name(DomainId::random(), b"wrapped");
            copies.put(key.clone(), sealed(&key, b"wrapped")).await.expect("stored");
            copy(&copies, name(0, 1)).await.expect("stored");
        }
    }

    #[tokio::test]
    async fn the_records_of_a_folder_that_was_set_aside_return_when_it_can_be_listed() {
        let dir = tempfile::tempdir().expect("a folder");
        let copies = open(dir.path());
        let key = key_record_name(DomainId::random(), b"wrapped");
        let record = sealed(&key, b"wrapped");
        copies.put(key.clone(), record.clone()).await.expect("stored");
        copy(&copies, name(0, 1)).await.expect("stored");
        drop(copies);

        for folder in [FOLDER, KEY_FOLDER] {
            set_aside(&dir.path().join(folder)).expect("renamed");
        }

        let copies = open(dir.path());
        assert_eq!((copies.count(), files(dir.path())), (1, 3));
        assert_eq!(copies.get(key).await, Some(record));
    }
}
