//! Prepares a data folder in which PostgreSQL recovers to a moment. The folder gets all the WAL that
//! this takes, so the server needs neither the fabric nor a key.

use std::io;
use std::path::{Component, Path, PathBuf};

use bytesize::ByteSize;
use outrider_postgres::{
    ConsistencyPoint, RecoveryPlan, TABLESPACE_MAP, TAR_BLOCK, WalScanner, history_text,
};
use outrider_process::io::fs::FsError;
use outrider_process::runtime::blocking;
use outrider_proto::ids::PointId;
use tokio::fs;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncSeekExt, AsyncWrite, AsyncWriteExt, BufReader};

use crate::restore::space::reserve;

const BUFFER_BYTES: usize = 1 << 20;
/// PostgreSQL removes it after the recovery, so that later backups and replicas do not inherit it.
pub(super) const SETTINGS: &str = "outrider-recovery.conf";
pub(super) const AUTO_CONF: &str = "postgresql.auto.conf";
/// It gets its name last, so that no server starts in an unfinished folder.
const CONTROL: &str = "global/pg_control";
const PENDING_CONTROL: &str = "global/pg_control.pending";
const MAX_RESERVED_TIMELINES: u32 = 1000;
/// For a backup without a configuration. A recovery needs room for all prepared transactions.
pub(super) const PLAIN_CONF: &str = "listen_addresses = ''\nmax_prepared_transactions = 1000\n";
/// A copy must not take the changes that production has subscribed to, nor write to its log files.
const COPY_CONF: &str =
    "archive_mode = 'off'\nmax_logical_replication_workers = '0'\nlog_directory = 'log'\n";
/// These would lead a server to the files of the original one.
const PATH_SETTINGS: [&[u8]; 3] =
    [b"data_directory", b"external_pid_file", b"stats_temp_directory"];

/// Why a folder was not prepared.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum FolderError {
    #[error("a PostgreSQL server uses {}: name a new or an empty folder", .0.display())]
    InUse(PathBuf),
    #[error("{} is not empty: name a new or an empty folder", .0.display())]
    NotEmpty(PathBuf),
    #[error("WAL file {0} has an invalid record: name an earlier time")]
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
    /// Replaying them creates tablespaces in these folders, as on the original server.
    pub tablespaces: Vec<String>,
    /// The base backup has no `postgresql.conf`, or only the one that an earlier recovery wrote.
    pub lacks_configuration: bool,
    /// A configuration file names synchronous standbys, for which each commit waits.
    pub names_standbys: bool,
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
        let (path, created) = (path.to_owned(), Vec::new());
        Ok(Self {
            path,
            is_new,
            created,
            wal_files: 0,
            tablespaces: Vec::new(),
            lacks_configuration: false,
            names_standbys: false,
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
        self.write_histories(plan, timeline).await.map_err(failed)?;
        self.allow_prepared_transactions(log.max_prepared_transactions).await.map_err(failed)?;
        let timeline = if timeline == plan.base_timeline {
            "current".to_owned()
        } else {
            timeline.to_string()
        };
        self.configure(&stop.setting(), &timeline, target.keeps_archiving).await.map_err(failed)
    }

    async fn consistency_point(&self) -> io::Result<ConsistencyPoint> {
        let label = fs::read(self.path.join("backup_label")).await?;
        let control = fs::read(self.path.join(PENDING_CONTROL)).await?;
        ConsistencyPoint::of_backup(&String::from_utf8_lossy(&label), &control)
            .ok_or_else(|| io::Error::other("the label of the base backup has no start position"))
    }

    async fn create(&mut self) -> io::Result<()> {
        fs::create_dir_all(&self.path).await?;
        #[cfg(unix)]
        fs::set_permissions(&self.path, std::os::unix::fs::PermissionsExt::from_mode(0o700))
            .await?;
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

    /// Takes only files and folders, so nothing is written outside.
    async fn unpack(&mut self, tar: impl AsyncRead + Unpin) -> io::Result<()> {
        let (mut tar, mut block) = (BufReader::with_capacity(BUFFER_BYTES, tar), [0; TAR_BLOCK]);
        while read_header(&mut tar, &mut block).await? {
            let header = tar::Header::from_byte_slice(&block);
            let (kind, size) = (header.entry_type(), header.entry_size()?);
            let name: PathBuf =
                header.path()?.components().filter(|it| *it != Component::CurDir).collect();
            let is_inside = name.components().all(|it| matches!(it, Component::Normal(_)));
            if !is_inside || !kind.is_dir() && !kind.is_file() {
                let why = format!("{name:?} in the base backup is not a file of a data folder");
                return Err(io::Error::other(why));
            }
            // PostgreSQL would replay the log into the folders of the original server.
            if name == Path::new(TABLESPACE_MAP) && size > 0 {
                return Err(io::Error::other(
                    "the base backup lacks the files of an additional tablespace: name an earlier \
                     one with --point",
                ));
            }

            let path =
                self.entry(if name == Path::new(CONTROL) { PENDING_CONTROL.into() } else { name });
            if kind.is_dir() {
                fs::create_dir_all(path).await?;
                continue;
            }
            self.check_space(size).await?;
            let mut file = create_private(&path).await?;
            if tokio::io::copy_buf(&mut (&mut tar).take(size), &mut file).await? < size {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            if path.extension().is_some_and(|it| it == "conf") {
                detach(&path).await?;
                self.names_standbys |= names_standbys(&fs::read(&path).await?);
            }
            let padding = size.next_multiple_of(TAR_BLOCK as u64) - size;
            tar.read_exact(&mut block[..padding as usize]).await?;
        }
        Ok(())
    }

    /// The unused rest of a segment takes no space.
    async fn write_wal(
        &self,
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

    /// Follows a limit that was raised after the base backup, or else the recovery would fail. The
    /// setting stays, because prepared transactions outlast a restart.
    async fn allow_prepared_transactions(&mut self, limit: u32) -> io::Result<()> {
        /// The offset of `max_prepared_xacts` in `ControlFileData`.
        const LIMIT_OFFSET: usize = 192;

        let control = fs::read(self.path.join(PENDING_CONTROL)).await?;
        let field = control.get(LIMIT_OFFSET..).and_then(<[u8]>::first_chunk);
        if limit <= field.copied().map_or(0, u32::from_ne_bytes) {
            return Ok(());
        }

        let path = self.entry(AUTO_CONF);
        let mut file = fs::File::options().append(true).create(true).open(path).await?;
        file.write_all(format!("\nmax_prepared_transactions = '{limit}'\n").as_bytes()).await?;
        file.flush().await
    }

    async fn configure(&mut self, stop: &str, timeline: &str, archives: bool) -> io::Result<()> {
        let remove = if cfg!(windows) { "del" } else { "rm" };
        // The backup may have the settings of an earlier recovery, or of a replica.
        let unset =
            ["", "_lsn", "_name", "_time", "_xid"].map(|it| format!("recovery_target{it} = ''\n"));
        // As a hot standby, it would show old rows, and pause where a limit was raised.
        let settings = format!(
            "{}recovery_target_inclusive = on\n{stop}\nrecovery_target_timeline = '{timeline}'\n\
             recovery_target_action = promote\nrecovery_min_apply_delay = 0\n\
             restore_command = 'exit 1'\narchive_cleanup_command = ''\nhot_standby = off\n\
             recovery_end_command = '{remove} {SETTINGS}'\n",
            unset.concat()
        );
        fs::write(self.entry(SETTINGS), settings).await?;
        let (auto, include) =
            (self.entry(AUTO_CONF), format!("include_if_exists = '{SETTINGS}'\n"));
        let old = if auto.exists() { fs::read(&auto).await? } else { Vec::new() };
        let own = format!("{COPY_CONF}{include}");
        let mut lines = Vec::from_iter(old.split(|byte| *byte == b'\n'));
        lines.retain(|line| own.lines().all(|own| own.as_bytes() != *line));
        lines.push(if archives { include.as_bytes() } else { own.as_bytes() });
        fs::write(auto, lines.join(&b'\n')).await?;
        // Debian keeps these outside the data folder.
        self.lacks_configuration = match fs::read(self.path.join("postgresql.conf")).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => true,
            content => content? == PLAIN_CONF.as_bytes(),
        };
        for (name, content) in [
            ("postgresql.conf", PLAIN_CONF),
            ("pg_hba.conf", "local all all peer\nlocal replication all peer\n"),
            ("pg_ident.conf", ""),
            ("recovery.signal", ""),
        ] {
            if !self.path.join(name).exists() {
                fs::write(self.entry(name), content).await?;
            }
        }
        if self.path.join("standby.signal").exists() {
            fs::remove_file(self.path.join("standby.signal")).await?;
        }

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
            let _ = std::fs::remove_dir_all(path).or_else(|_| std::fs::remove_file(path));
        }
        if self.is_new && !self.created.is_empty() {
            let _ = std::fs::remove_dir(&self.path);
        }
    }
}

/// Where PostgreSQL ends its recovery. With a target time, it would need a later commit, and replay all
/// that comes before that: the whole of a `DROP DATABASE`, for example. So a record is named instead.
#[derive(Debug, Clone, Copy)]
enum StopPoint {
    EndOfLog,
    Before(u64),
    After(u64),
    Consistency,
}

impl StopPoint {
    fn choose(log: &WalScanner, target: RecoveryTarget, plan: &RecoveryPlan) -> Self {
        // Only checksums show which record is the last complete one.
        let is_end_unknown = log.is_lost && log.last_commit_us <= log.target_us;
        if plan.is_log_behind || is_end_unknown {
            Self::EndOfLog
        } else if target.time.is_some() && log.behind_target != 0 {
            Self::Before(log.behind_target)
        } else if log.last_record != 0 {
            Self::After(log.last_record)
        } else {
            Self::Consistency
        }
    }

    fn replays(self, lsn: u64) -> bool {
        !matches!(self, Self::Before(stop) if stop <= lsn)
    }

    fn setting(self) -> String {
        let at = |lsn: u64| format!("recovery_target_lsn = '{:X}/{:X}'", lsn >> 32, lsn as u32);
        match self {
            Self::EndOfLog => String::new(),
            Self::Before(lsn) => at(lsn) + "\nrecovery_target_inclusive = off",
            Self::After(lsn) => at(lsn),
            Self::Consistency => "recovery_target = 'immediate'".to_owned(),
        }
    }
}

/// Whether a recovery gets through the file that `log` has read last, or stops in it.
fn check_log(log: &WalScanner, file: &str, is_last_file: bool) -> Result<(), FolderError> {
    if log.is_unknown_format {
        return Err(FolderError::UnknownFormat(file.to_owned()));
    }
    if log.is_base_too_new {
        return Err(FolderError::BaseTooNew);
    }
    if log.is_lost && !is_last_file && log.last_commit_us <= log.target_us {
        return Err(FolderError::InvalidRecord(file.to_owned()));
    }
    Ok(())
}

/// Skips zeros up to the next header, and returns whether there is one. PostgreSQL 13 and 14 do not pad
/// their last member, so the zeros at the end of their tars fill no whole number of blocks.
async fn read_header(
    tar: &mut (impl AsyncRead + Unpin),
    header: &mut [u8; TAR_BLOCK],
) -> io::Result<bool> {
    let mut block = Vec::with_capacity(TAR_BLOCK);
    while (&mut *tar).take(TAR_BLOCK as u64).read_to_end(&mut block).await? > 0 {
        if block.iter().any(|byte| *byte != 0) {
            *header = block.try_into().map_err(|_| io::ErrorKind::UnexpectedEof)?;
            return Ok(true);
        }
        block.clear();
    }
    Ok(false)
}

/// Comments out the settings that would lead a server to the files of the original one.
async fn detach(configuration: &Path) -> io::Result<()> {
    let (old, mut new) = (fs::read(configuration).await?, Vec::new());
    for line in old.split_inclusive(|byte| *byte == b'\n') {
        let setting = line.trim_ascii_start().to_ascii_lowercase();
        let named = line.split(|byte| *byte == b'\'').nth(1).map(String::from_utf8_lossy);
        let is_gone = (setting.starts_with(b"hba_file") || setting.starts_with(b"ident_file"))
            && named.is_some_and(|path| path.starts_with('/') && !Path::new(&*path).exists());
        if is_gone || PATH_SETTINGS.iter().any(|name| setting.starts_with(name)) {
            new.push(b'#');
        }
        new.extend_from_slice(line);
    }
    fs::write(configuration, new).await
}

fn names_standbys(configuration: &[u8]) -> bool {
    let text = String::from_utf8_lossy(configuration);
    let value = text
        .lines()
        .rev()
        .find_map(|line| line.trim_start().strip_prefix("synchronous_standby_names"));
    value.is_some_and(|value| !value.trim_start_matches([' ', '\t', '=']).starts_with("''"))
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
        Some(owner) if uzers::get_effective_uid() == 0 => change(&folder.canonicalize()?, owner),
        _ => Ok(()),
    }
}

#[cfg(not(unix))]
fn pass_to(_folder: &Path, _user: &str) -> io::Result<()> {
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tar that ends with the last byte of its last member.
    fn unpadded_tar(members: &[(&str, &str)]) -> Vec<u8> {
        let mut tar = Vec::new();
        for (name, content) in members {
            let mut header = tar::Header::new_ustar();
            header.set_path(name).expect("a short name");
            header.set_size(content.len() as u64);
            if name.ends_with('/') {
                header.set_entry_type(tar::EntryType::Directory);
            }
            tar.resize(tar.len().next_multiple_of(TAR_BLOCK), 0);
            tar.extend(header.as_bytes());
            tar.extend(content.as_bytes());
        }
        tar
    }

    #[tokio::test]
    async fn a_tar_may_end_with_any_number_of_zeros_but_not_within_a_header() {
        let tar = unpadded_tar(&[("backup_manifest", "{}")]);
        for (end, is_complete) in
            [(vec![0; 1024], true), (vec![0; 1534], true), (vec![1; 600], false)]
        {
            let parent = tempfile::tempdir().expect("a folder");
            let mut folder = DataFolder::check(parent.path()).expect("it is empty");
            let unpacked = folder.unpack(&[&tar[..], &end].concat()[..]).await;
            assert_eq!(unpacked.is_ok(), is_complete, "{} bytes", end.len());
        }
    }

    #[tokio::test]
    async fn a_base_backup_that_points_to_the_tablespaces_of_its_server_is_refused() {
        let mut tar = unpadded_tar(&[(TABLESPACE_MAP, "16384 /srv/space\n")]);
        tar.extend([0; 1024]);

        let parent = tempfile::tempdir().expect("a folder");
        let mut folder = DataFolder::check(parent.path()).expect("it is empty");
        let error = folder.unpack(&tar[..]).await.expect_err("refused");
        assert!(error.to_string().contains("tablespace"), "{error}");
    }

    #[tokio::test]
    async fn the_configuration_of_an_earlier_recovery_counts_as_missing() {
        for (content, is_missing) in [(PLAIN_CONF, true), ("archive_mode = on\n", false)] {
            let mut tar =
                unpadded_tar(&[("postgresql.conf", content), ("global/", ""), (CONTROL, "")]);
            tar.extend([0; 1024]);

            let parent = tempfile::tempdir().expect("a folder");
            let mut folder = DataFolder::check(parent.path()).expect("it is empty");
            folder.unpack(&tar[..]).await.expect("unpacked");
            folder.configure("", "current", true).await.expect("configured");
            assert_eq!(folder.lacks_configuration, is_missing);
        }
    }
}
