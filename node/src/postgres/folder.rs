//! Prepares a data folder in which PostgreSQL recovers to a moment. The folder gets all the WAL that
//! this takes, so the server needs neither the fabric nor a key.

mod settings;
mod stop;
mod unpack;

use std::io;
use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use outrider_postgres::{ConsistencyPoint, RecoveryPlan, WalScanner, history_text};
use outrider_process::io::fs::FsError;
use outrider_process::io::private;
use outrider_process::runtime::blocking;
use outrider_proto::ids::PointId;
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt};

use self::stop::{StopPoint, check_log};
use super::configuration::{Configuration, ForeignFile, MissingFile};
use super::server::is_running;
use crate::restore::space::reserve;

const BUFFER_BYTES: usize = 1 << 20;
/// The file of `pg_subscription`, unless a `VACUUM FULL` has rewritten it.
const SUBSCRIPTION_CATALOG: &str = "global/6100";
/// PostgreSQL removes it after the recovery, so that later backups and replicas do not inherit it.
pub(super) const SETTINGS: &str = "outrider-recovery.conf";
pub(super) const AUTO_CONF: &str = "postgresql.auto.conf";
/// It gets its name last, so that no server starts in an unfinished folder.
const CONTROL: &str = "global/pg_control";
const PENDING_CONTROL: &str = "global/pg_control.pending";
const MAX_RESERVED_TIMELINES: u32 = 1000;
/// For a backup without a configuration. A recovery needs room for all prepared transactions.
pub(super) const PLAIN_CONF: &str = "listen_addresses = ''\nmax_prepared_transactions = 1000\n";

/// Why a folder was not prepared.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FolderError {
    #[error("a PostgreSQL server uses {}: name a new or an empty folder", .0.display())]
    InUse(PathBuf),
    #[error("{} is not empty: name a new or an empty folder", .0.display())]
    NotEmpty(PathBuf),
    #[error(
        "that is inside the data folder {}, whose base backups would include it: name a folder \
         elsewhere",
        .0.display()
    )]
    InsideDataFolder(PathBuf),
    #[error("WAL file {0} has an invalid record: name an earlier time, and make a base backup")]
    InvalidRecord(String),
    #[error(
        "WAL file {0} is of an unknown PostgreSQL version: upgrade Outrider, or recover by hand \
         with `outrider postgres fetch`"
    )]
    UnknownFormat(String),
    #[error(
        "the base backup has commits after that time, so the clocks of the servers differ: name a \
         later time, or an earlier base backup with --point"
    )]
    BaseTooNew,
    #[error(transparent)]
    Io(#[from] FsError),
}

/// Where the points of a plan are read.
pub trait PointReader {
    /// Why a file was not read.
    type Error: From<FolderError>;

    /// Writes a WAL file of a point; without a name, its stream.
    fn read(
        &mut self,
        point: PointId,
        file: &str,
        output: &mut (dyn AsyncWrite + Send + Unpin),
    ) -> impl Future<Output = Result<(), Self::Error>>;
}

/// How a recovery ends.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoveryTarget {
    /// `None`: with the last segment of the plan.
    pub time: Option<jiff::Timestamp>,
    /// The server archives as its configuration says.
    pub keeps_archiving: bool,
}

/// A folder that was empty. It is emptied again unless it is kept.
#[derive(Debug)]
pub struct DataFolder {
    path: PathBuf,
    is_new: bool,
    /// What was created directly in it.
    created: Vec<PathBuf>,
    /// Number of the WAL files that were fetched.
    pub wal_files: u64,
    /// The size of their used parts.
    pub wal_bytes: u64,
    /// The volume reaches its reserve if the replay adds as much data as the log holds.
    pub may_fill_volume: bool,
    /// Replaying them creates tablespaces in these folders, as on the original server.
    pub tablespaces: Vec<String>,
    /// The base backup has no `postgresql.conf`, or only the one that an earlier recovery wrote.
    pub lacks_configuration: bool,
    /// The base backup has no `pg_hba.conf`, and the configuration names no other file.
    pub lacks_access_rules: bool,
    /// An included file sets these to paths of the original server, so `postgresql.conf` ends with
    /// others.
    pub overridden_paths: Vec<&'static str>,
    /// The server has or had subscriptions to logical replication at the time of its base backup.
    pub may_subscribe: bool,
    /// A configuration file names synchronous standbys, for which each commit waits.
    pub names_standbys: bool,
    /// The server does not start without these.
    pub missing_files: Vec<MissingFile>,
    /// The server needs these, and they go away with the data folder of the original.
    pub foreign_files: Vec<ForeignFile>,
    /// What the reader has failed at.
    pub unread: Option<UnreadPart>,
}

/// The part of a plan that could not be read.
#[derive(Debug)]
pub enum UnreadPart {
    /// The base backup.
    Base,
    /// This WAL file, and the time of the last commit before it in Unix milliseconds, or 0.
    Wal(String, u64),
}

impl DataFolder {
    /// Writes nothing yet.
    ///
    /// # Errors
    /// [`FolderError`].
    pub fn check(path: &Path) -> Result<Self, FolderError> {
        let is_new = match std::fs::read_dir(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            _ if path.join("postmaster.pid").exists() => {
                return Err(FolderError::InUse(path.into()));
            }
            entries => match entries.map_err(FsError::io("read", path))?.next() {
                Some(_) => return Err(FolderError::NotEmpty(path.into())),
                None => false,
            },
        };
        let absolute = std::path::absolute(path).map_err(FsError::io("resolve", path))?;
        let existing = absolute.ancestors().find_map(|folder| folder.canonicalize().ok());
        let mut parents = existing.iter().flat_map(|folder| folder.ancestors());
        if let Some(data_folder) = parents.find(|folder| is_running(folder)) {
            return Err(FolderError::InsideDataFolder(data_folder.into()));
        }

        let (path, created) = (path.to_owned(), Vec::new());
        Ok(Self {
            path,
            is_new,
            created,
            wal_files: 0,
            wal_bytes: 0,
            may_fill_volume: false,
            tablespaces: Vec::new(),
            lacks_configuration: false,
            lacks_access_rules: false,
            overridden_paths: Vec::new(),
            may_subscribe: false,
            names_standbys: false,
            missing_files: Vec::new(),
            foreign_files: Vec::new(),
            unread: None,
        })
    }

    /// Writes the base backup, the WAL and the settings.
    ///
    /// # Errors
    /// That of the reader.
    pub async fn fill<R: PointReader>(
        &mut self,
        reader: &mut R,
        plan: &RecoveryPlan,
        target: RecoveryTarget,
    ) -> Result<(), R::Error> {
        let root = self.path.clone();
        let failed = |error| R::Error::from(FsError::io("write to", &root)(error).into());
        self.create().await.map_err(failed)?;
        let (mut to, from) = tokio::io::duplex(BUFFER_BYTES);
        let mut is_unread = false;
        let reading = async {
            reader.read(plan.base, "", &mut to).await.inspect_err(|_| is_unread = true)?;
            to.shutdown().await.map_err(failed)
        };
        tokio::try_join!(reading, async { self.unpack(from).await.map_err(failed) })
            .inspect_err(|_| self.unread = is_unread.then_some(UnreadPart::Base))?;

        let (mut log, mut timeline) = (WalScanner::default(), plan.base_timeline);
        log.target_us = target.time.map_or(u64::MAX, |it| it.as_microsecond().cast_unsigned());
        if !plan.is_base_complete {
            log.consistency = self.consistency_point().await.map_err(failed)?;
        }
        // A crashed server has not written its last file to the end.
        let last_file = plan.log.last().and_then(|part| part.files().last());
        'log: for part in &plan.log {
            for name in Vec::from_iter(part.files()) {
                let (stop, commit_ms) = (log.behind_target, log.last_commit_us / 1000);
                let (mut to, from) = tokio::io::duplex(BUFFER_BYTES);
                let reading = async {
                    reader
                        .read(part.point, &name, &mut to)
                        .await
                        .inspect_err(|_| is_unread = true)?;
                    to.shutdown().await.map_err(failed)
                };
                let writing = async { self.write_wal(&name, from, &mut log).await.map_err(failed) };
                tokio::try_join!(reading, writing).inspect_err(|_| {
                    self.unread = is_unread.then(|| UnreadPart::Wal(name.clone(), commit_ms));
                })?;
                self.wal_files += 1;
                // The new timeline descends from that of the file in which the recovery stops.
                let stops_earlier = stop != 0 && stop == log.behind_target;
                if !(stops_earlier && target.time.is_some()) {
                    timeline = part.start.timeline;
                }
                log.end_segment(timeline);
                check_log(&log, &name, last_file.as_ref() == Some(&name))?;
                if log.last_commit_us > log.target_us {
                    break 'log;
                }
            }
        }

        let stop = StopPoint::choose(&log, target, plan);
        let replayed = log.tablespaces.iter().filter(|(lsn, _)| stop.replays(*lsn));
        self.tablespaces = replayed.map(|(_, path)| path.clone()).collect();
        stop.cut_log(&self.path.join("pg_wal")).await.map_err(failed)?;
        self.write_histories(plan, timeline).await.map_err(failed)?;
        self.allow_prepared_transactions(log.max_prepared_transactions).await.map_err(failed)?;
        let timeline = if timeline == plan.base_timeline {
            "current".to_owned()
        } else {
            timeline.to_string()
        };
        self.configure(&stop.setting(), &timeline, target.keeps_archiving).await.map_err(failed)?;
        self.inspect_configuration().await.map_err(failed)?;
        self.may_fill_volume = self.check_space(self.wal_bytes).await.is_err();
        self.finish().await.map_err(failed)
    }

    async fn inspect_configuration(&mut self) -> io::Result<()> {
        let path = self.path.clone();
        let reading = blocking::spawn(move || Configuration::read(&path));
        let configuration = reading.await.map_err(io::Error::other)?;

        self.override_paths(&configuration).await?;

        let subscriptions = fs::metadata(self.path.join(SUBSCRIPTION_CATALOG)).await;
        self.may_subscribe = subscriptions.is_ok_and(|file| file.len() > 0);
        self.lacks_access_rules &= configuration.value("hba_file").is_none();
        self.names_standbys = configuration.value("synchronous_standby_names").is_some();
        self.missing_files = configuration.missing_files;
        self.foreign_files = configuration.foreign_files;
        Ok(())
    }

    async fn consistency_point(&self) -> io::Result<ConsistencyPoint> {
        let label = fs::read(self.path.join("backup_label")).await?;
        let control = fs::read(self.path.join(PENDING_CONTROL)).await?;
        ConsistencyPoint::of_backup(&String::from_utf8_lossy(&label), &control)
            .ok_or_else(|| io::Error::other("the label of the base backup has no start position"))
    }

    async fn create(&mut self) -> io::Result<()> {
        let path = self.path.clone();
        let create = move || private::ensure_folder(&path).and_then(|()| private::restrict(&path));
        blocking::spawn(create).await.map_err(io::Error::other)??;

        // Of two commands for one folder, the second fails here.
        fs::File::create_new(self.path.join(SETTINGS)).await?;
        self.entry(SETTINGS);
        fs::create_dir_all(self.entry("pg_wal/archive_status")).await
    }

    /// The path of something that is about to be created.
    fn entry(&mut self, name: impl AsRef<Path>) -> PathBuf {
        let top = name.as_ref().iter().next().map(|top| self.path.join(top));
        self.created.extend(top.filter(|top| !self.created.contains(top)));
        self.path.join(name)
    }

    /// The unused rest of a segment takes no space.
    async fn write_wal(
        &mut self,
        name: &str,
        mut content: impl AsyncRead + Unpin,
        log: &mut WalScanner,
    ) -> io::Result<()> {
        let mut file = create_private(&self.path.join("pg_wal").join(name)).await?;
        let (mut buffer, zeros, mut size) = (vec![0; BUFFER_BYTES], vec![0; BUFFER_BYTES], 0);
        while let len @ 1.. = content.read(&mut buffer).await? {
            log.feed(&buffer[..len]);
            if buffer[..len] != zeros[..len] {
                self.check_space(len as u64).await?;
                file.seek(io::SeekFrom::Start(size)).await?;
                file.write_all(&buffer[..len]).await?;
                file.flush().await?;
                self.wal_bytes += len as u64;
            }
            size += len as u64;
        }
        file.set_len(size).await?;
        self.mark_archived(name).await
    }

    /// Production often uses the same volume, and shuts down when it cannot write its WAL.
    async fn check_space(&self, bytes: u64) -> io::Result<()> {
        let path = self.path.clone();
        let Ok(Err(shortage)) = blocking::spawn(move || reserve::check(&path, bytes)).await else {
            return Ok(());
        };

        let why = format!(
            "the recovery does not fit on this volume beside the {} that are reserved for running \
             servers: free space there, or name a folder on another volume",
            ByteSize(shortage.volume.reserve_bytes())
        );
        Err(io::Error::new(io::ErrorKind::StorageFull, why))
    }

    async fn mark_archived(&self, name: &str) -> io::Result<()> {
        fs::write(self.path.join(format!("pg_wal/archive_status/{name}.done")), "").await
    }

    /// The files of later timelines make PostgreSQL choose a number that the archive does not have.
    async fn write_histories(&self, plan: &RecoveryPlan, timeline: u32) -> io::Result<()> {
        let ancestors = plan.history.partition_point(|it| it.timeline < timeline);
        let last = plan.last_timeline.min(timeline.saturating_add(MAX_RESERVED_TIMELINES));
        for number in timeline.max(plan.base_timeline.saturating_add(1))..=last {
            let name = format!("{number:08X}.history");
            let text = history_text(&plan.history[..ancestors]);
            fs::write(self.path.join("pg_wal").join(&name), text).await?;
            self.mark_archived(&name).await?;
        }
        Ok(())
    }

    /// Makes the folder durable, and only then startable.
    async fn finish(&self) -> io::Result<()> {
        // After a power failure, PostgreSQL would take a file that was not written for an empty table.
        #[cfg(target_os = "linux")]
        {
            let folder = fs::File::open(&self.path).await?.into_std().await;
            blocking::spawn(move || rustix::fs::syncfs(folder))
                .await
                .map_err(io::Error::other)??;
        }
        fs::rename(self.path.join(PENDING_CONTROL), self.path.join(CONTROL)).await
    }

    /// PostgreSQL does not run as root. So root passes all files to the folder's owner, or else to
    /// this user if it exists.
    ///
    /// # Errors
    /// [`FolderError::Io`].
    pub fn pass_to(&self, user: &str) -> Result<(), FolderError> {
        Ok(pass_to(&self.path, user).map_err(FsError::io("change the owner of", &self.path))?)
    }

    /// Leaves the folder to the operator.
    pub fn keep(mut self) {
        self.created.clear();
    }
}

impl Drop for DataFolder {
    fn drop(&mut self) {
        for path in &self.created {
            let _ =
                outrider_process::io::fs::remove_tree(path).or_else(|_| std::fs::remove_file(path));
        }
        if self.is_new && !self.created.is_empty() {
            let _ = outrider_process::io::fs::remove_empty_folder(&self.path);
        }
    }
}

async fn create_private(path: &Path) -> io::Result<fs::File> {
    let mut options = fs::File::options();
    #[cfg(unix)]
    options.mode(0o600);
    options.write(true).create(true).truncate(true).open(path).await
}

#[cfg(unix)]
fn pass_to(folder: &Path, user: &str) -> io::Result<()> {
    use std::os::unix::fs::{MetadataExt, lchown};
    fn change(path: &Path, (uid, gid): (u32, u32)) -> io::Result<()> {
        if path.symlink_metadata()?.is_dir() {
            std::fs::read_dir(path)?.try_for_each(|entry| change(&entry?.path(), (uid, gid)))?;
        }
        lchown(path, Some(uid), Some(gid))
    }
    let owner = Some(folder.metadata()?).map(|it| (it.uid(), it.gid())).filter(|it| it.0 != 0);
    let named = uzers::get_user_by_name(user).map(|it| (it.uid(), it.primary_group_id()));
    match owner.or(named) {
        // The folder itself may be a link.
        Some(owner) if uzers::get_effective_uid() == 0 => change(&folder.join("."), owner),
        _ => Ok(()),
    }
}

#[cfg(not(unix))]
fn pass_to(_folder: &Path, _user: &str) -> io::Result<()> {
    Ok(())
}
