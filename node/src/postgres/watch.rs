//! Notices that no running primary archives. An idle server sends no file either, so only the data
//! folder shows the difference.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use outrider_postgres::{
    BaseBackup, HEAD_BYTES, LogEntry, WalFile, WalPosition, WalScanner, segment_name,
};
use outrider_process::runtime::blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::server::{has_tablespace, is_running, is_running_primary, lacks_archiver};
use super::source::head;
use super::{WalSource, links};
use crate::stream::StreamError;

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long WAL may wait, or a primary may be absent.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a commit may stay in an unfinished segment. `postgres check` has the same limit.
const MAX_COMMIT_AGE: Duration = Duration::from_secs(15 * 60);
const FILE_NAME: &str = "postgres.json";
const CONTROL: &str = "global/pg_control";
const MAX_SEGMENT_BYTES: u64 = 1 << 30;

/// The server that has archived last, for each stream.
#[derive(Default)]
pub(crate) struct ArchiveWatch {
    file: PathBuf,
    loaded_at: Option<Instant>,
    servers: Mutex<BTreeMap<String, WatchedServer>>,
}

/// What the coordinators learn about a database.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ArchiveReport {
    /// Why its WAL is not archived, or no base backup is possible. Empty: all is well.
    pub(crate) why: String,
    /// The name of a segment on the timeline of the running primary. Empty: none runs and archives.
    pub(crate) primary_file: String,
}

#[derive(Clone, Serialize, Deserialize)]
struct WatchedServer {
    folder: PathBuf,
    #[serde(flatten)]
    progress: ArchiveProgress,
    /// That of the server that had archived before, if it was still running.
    #[serde(default)]
    earlier: Option<PathBuf>,
    #[serde(default)]
    earlier_progress: Option<ArchiveProgress>,
    #[serde(skip)]
    behind_since: Option<Instant>,
    /// It was without a fault at some time since the agent started.
    #[serde(skip)]
    was_healthy: bool,
}

/// How far a server has archived. A 0 stands for unknown.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(default)]
struct ArchiveProgress {
    system: u64,
    timeline: u32,
    /// The end of the first segment that is not archived.
    next_end: u64,
    /// An LSN in that segment.
    next_lsn: u64,
}

/// The fields of `pg_control` that describe the last checkpoint.
struct ControlFile {
    system: u64,
    checkpoint: u64,
    timeline: u32,
}

impl ControlFile {
    fn parse(control: &[u8]) -> Self {
        let field = |offset: usize| control.get(offset..).unwrap_or_default();
        let system = field(0).first_chunk().copied().map_or(0, u64::from_ne_bytes);
        let checkpoint = field(32).first_chunk().copied().map_or(0, u64::from_ne_bytes);
        let timeline = field(48).first_chunk().copied().map_or(0, u32::from_ne_bytes);
        Self { system, checkpoint, timeline }
    }
}

impl ArchiveWatch {
    /// Without the file, a database is not protected until its next segment.
    pub(crate) fn load(state_dir: &Path) -> Self {
        let file = state_dir.join(FILE_NAME);
        let servers = serde_json::from_slice(&std::fs::read(&file).unwrap_or_default());
        let servers = Mutex::new(servers.unwrap_or_default());
        Self { file, loaded_at: Some(Instant::now()), servers }
    }

    /// Whether a server that has archived to this stream still has its data folder.
    pub(crate) async fn is_database(&self, name: &str) -> bool {
        let Some(server) = self.server(name) else { return false };
        let exists = move || server.folders().any(|(folder, _)| folder.join("global").exists());
        blocking::spawn(exists).await.unwrap_or(true)
    }

    /// Refuses a base backup while the running primary keeps data outside its data folder.
    pub(crate) async fn check_layout(&self, name: &str) -> Result<(), StreamError> {
        let Some(server) = self.server(name) else { return Ok(()) };
        let refusal = blocking::spawn(move || {
            let (folder, _) = server.primary()?;
            if has_tablespace(folder) {
                return Some(StreamError::Tablespace);
            }
            links::find_in_folder(folder).map(StreamError::LinkedData)
        });
        refusal.await.ok().flatten().map_or(Ok(()), Err)
    }

    /// Refuses a base backup of another cluster than the primaries that archive here, or of a later
    /// timeline.
    pub(crate) async fn check_origin(
        &self,
        name: &str,
        backup: &BaseBackup,
    ) -> Result<(), StreamError> {
        let Some(server) = self.server(name) else { return Ok(()) };
        let backup = backup.clone();
        let refusal = blocking::spawn(move || server.refusal_of(&backup)).await;
        refusal.ok().flatten().map_or(Ok(()), Err)
    }

    /// Marks the segment of a server that has started to archive beside another one. A replica with
    /// `archive_mode = always` only passes on the segments of that one.
    pub(crate) async fn mark(&self, name: &str, source: &mut WalSource) {
        let (Some(folder), Some(LogEntry::Run(run))) = (&source.server, &mut source.entry) else {
            return;
        };
        let Some((_, primary)) = self.primary_beside(name, folder).await else { return };

        let folder = folder.clone();
        let is_replica = blocking::spawn(move || folder.join("standby.signal").exists()).await;
        run.is_beside = !(is_replica.unwrap_or(false) && run.start.timeline <= primary.timeline);
    }

    /// The server that has archived first, if that is another one and still runs.
    async fn primary_beside(&self, name: &str, own: &Path) -> Option<(PathBuf, ArchiveProgress)> {
        let server = self.server(name).filter(|_| cfg!(target_os = "linux"))?;
        let (folder, progress) = server.folders().next().filter(|(first, _)| *first != own)?;

        let folder = folder.to_owned();
        let running = move || is_running_primary(&folder).then_some((folder, progress));
        blocking::spawn(running).await.ok()?
    }

    fn server(&self, name: &str) -> Option<WatchedServer> {
        self.servers.lock().get(name).cloned()
    }

    pub(crate) async fn archived(&self, name: &str, source: WalSource) {
        let progress = source.entry.as_ref().and_then(ArchiveProgress::after);
        let Some((folder, progress)) = source.server.zip(progress) else { return };
        let (earlier, earlier_progress) = self.primary_beside(name, &folder).await.unzip();
        let mut server = WatchedServer {
            folder,
            progress,
            earlier,
            earlier_progress,
            behind_since: None,
            was_healthy: true,
        };

        let examined_server = server.clone();
        if blocking::spawn(move || examined_server.has_lasting_fault()).await.unwrap_or(false) {
            let previous = self.server(name);
            server.was_healthy = previous.as_ref().is_some_and(|server| server.was_healthy);
            server.behind_since =
                previous.and_then(|server| server.behind_since).or_else(|| Some(Instant::now()));
        }

        let content = {
            let mut servers = self.servers.lock();
            servers.insert(name.to_owned(), server);
            serde_json::to_vec(&*servers).unwrap_or_default()
        };
        if let Err(error) = tokio::fs::write(&self.file, content).await {
            tracing::warn!(%error, "after a restart, the database's server is not watched");
        }
    }

    /// Whether a fault remains after the file that was just archived.
    pub(crate) async fn has_fault(&self, name: &str) -> bool {
        self.server(name).is_some_and(|server| server.behind_since.is_some())
            || self.is_overdue(name).await
    }

    /// Whether a file has waited too long, even if others get through.
    async fn is_overdue(&self, name: &str) -> bool {
        let server = self.server(name);
        let waited = blocking::spawn(move || longest_wait(server?.primary()?.0));
        waited.await.ok().flatten() >= Some(STALL_TIMEOUT)
    }

    /// The report on a stream to which no server has archived, once there was time for that.
    pub(crate) fn missing_server(&self, name: &str) -> Option<ArchiveReport> {
        let is_due = self.loaded_at?.elapsed() >= STALL_TIMEOUT && self.server(name).is_none();
        is_due.then(|| ArchiveReport {
            why: "its agent has not seen a server archive a file".to_owned(),
            primary_file: String::new(),
        })
    }

    /// The report on each stream with a server. A fault is left out until it has lasted.
    pub(crate) async fn poll(&self) -> Vec<(String, ArchiveReport)> {
        let watched = self.servers.lock().clone();
        let mut reports = Vec::new();
        for (name, server) in watched {
            let Ok(report) = blocking::spawn(move || server.examine()).await else { continue };
            let is_overdue = self.is_overdue(&name).await;

            let mut servers = self.servers.lock();
            let Some(WatchedServer { behind_since, was_healthy, .. }) = servers.get_mut(&name)
            else {
                continue;
            };
            let is_behind = !report.why.is_empty();
            *behind_since = is_behind.then(|| behind_since.unwrap_or_else(Instant::now));
            *was_healthy |= !is_behind;
            if is_overdue || behind_since.is_none_or(|since| since.elapsed() >= STALL_TIMEOUT) {
                reports.push((name, report));
            } else if *was_healthy && !report.primary_file.is_empty() {
                reports.push((name, ArchiveReport { why: String::new(), ..report }));
            }
        }
        reports
    }
}

impl WatchedServer {
    /// The server that has archived first comes first.
    fn folders(&self) -> impl Iterator<Item = (&Path, ArchiveProgress)> {
        let earlier_progress = self.earlier_progress.unwrap_or_default();
        let earlier = self.earlier.as_deref().map(|folder| (folder, earlier_progress));
        earlier.into_iter().chain([(self.folder.as_path(), self.progress)])
    }

    /// Production comes before a copy that runs beside it.
    fn primary(&self) -> Option<(&Path, ArchiveProgress)> {
        self.folders().find(|(folder, _)| is_running_primary(folder))
    }

    fn refusal_of(&self, backup: &BaseBackup) -> Option<StreamError> {
        let (primary, _) = self.primary()?;
        let mut refusal = StreamError::OtherCluster(primary.to_owned());

        for (folder, progress) in self.folders().filter(|(folder, _)| is_running_primary(folder)) {
            let control = ControlFile::parse(&head(&folder.join(CONTROL)).ok()?);
            if control.system != backup.system {
                continue;
            }
            if backup.start.timeline <= control.timeline.max(progress.timeline) {
                return None;
            }
            refusal = StreamError::PromotedCopy(folder.to_owned());
        }
        Some(refusal)
    }

    /// Whether there is a fault that a file from `folder` does not disprove.
    fn has_lasting_fault(&self) -> bool {
        if self.earlier.is_some() {
            return !self.examine().why.is_empty();
        }
        self.primary().is_none_or(|(folder, _)| has_tablespace(folder))
    }

    fn examine(&self) -> ArchiveReport {
        let Some((folder, progress)) = self.primary() else {
            return ArchiveReport { why: self.why_no_primary(), primary_file: String::new() };
        };

        if lacks_archiver(folder) {
            let why = format!("the server in {} runs with `archive_mode = off`", folder.display());
            return ArchiveReport { why, primary_file: String::new() };
        }

        let why = match head(&folder.join(CONTROL)) {
            _ if longest_wait(folder).is_some() => {
                format!("files wait in {}", folder.join("pg_wal").display())
            }
            Ok(control) if progress.is_passed_by(&control) || progress.is_bypassed_in(folder) => {
                format!("`archive_mode` or `archive_command` of {} has changed", folder.display())
            }
            Ok(_) if has_tablespace(folder) => StreamError::Tablespace.to_string(),
            Ok(_) if progress.unarchived_commit_age(folder) > Some(MAX_COMMIT_AGE) => format!(
                "commits have waited for more than {} minutes in an unfinished WAL file; set \
                 `archive_timeout = 5min`",
                MAX_COMMIT_AGE.as_secs() / 60
            ),
            Ok(_) => String::new(),
            Err(error) => format!("its agent cannot read {}: {error}", folder.display()),
        };
        let primary_file = match progress.timeline {
            0 => String::new(),
            timeline => segment_name(timeline, 0, MAX_SEGMENT_BYTES),
        };
        ArchiveReport { why, primary_file }
    }

    fn why_no_primary(&self) -> String {
        let folder = self.folder.display();
        let state = match std::fs::read_dir(&self.folder) {
            Err(error) => format!("its agent cannot read {folder}: {error}"),
            Ok(_) if is_running(&self.folder) => format!("the server in {folder} is a replica"),
            Ok(_) => format!("the server in {folder} has stopped"),
        };
        format!("no agent sees a running primary that archives ({state})")
    }
}

impl ArchiveProgress {
    /// A promoted server archives its history file at once, and its first segment much later.
    fn after(entry: &LogEntry) -> Option<Self> {
        match entry {
            LogEntry::Run(run) => Some(Self {
                system: run.system,
                timeline: run.start.timeline,
                next_end: run.end().saturating_add(run.segment_bytes),
                next_lsn: run.end(),
            }),
            LogEntry::History { timeline, switches } => Some(Self {
                system: 0,
                timeline: *timeline,
                next_end: switches.last()?.lsn.saturating_add(MAX_SEGMENT_BYTES),
                next_lsn: switches.last()?.lsn,
            }),
            LogEntry::Base(_) => None,
        }
    }

    /// Whether the last checkpoint in a `pg_control` shows WAL that should have been archived: of
    /// another cluster, of a later timeline, or behind the next segment.
    fn is_passed_by(self, control: &[u8]) -> bool {
        let ControlFile { system, checkpoint, timeline } = ControlFile::parse(control);
        (self.system != 0 && system != self.system)
            || (self.timeline != 0 && timeline > self.timeline)
            || (self.next_end != 0 && checkpoint >= self.next_end)
    }

    /// The age of the first commit in the segment that the server is writing. Unlike the
    /// configuration files, this shows the `archive_timeout` that is in effect.
    fn unarchived_commit_age(self, folder: &Path) -> Option<Duration> {
        let log_folder = folder.join("pg_wal");
        let size = segment_bytes(&log_folder)?;
        let name = segment_name(self.timeline, self.next_lsn, size);
        let mut segment = std::fs::File::open(log_folder.join(&name)).ok()?;
        let mut page = [0; HEAD_BYTES];
        segment.read_exact(&mut page).ok()?;
        // A recycled file has old commits until the server writes to it.
        WalPosition::of_file(&name, &page, size).ok()?;

        let mut scanner = WalScanner::default();
        scanner.feed(&page);
        while scanner.first_commit_ms().is_none() && !scanner.is_lost {
            segment.read_exact(&mut page).ok()?;
            scanner.feed(&page);
        }
        UNIX_EPOCH.elapsed().ok()?.checked_sub(Duration::from_millis(scanner.first_commit_ms()?))
    }

    /// Whether the server counts a later segment as archived. The next checkpoint may be far off.
    fn is_bypassed_in(self, folder: &Path) -> bool {
        let has_only_history = self.system == 0;
        end_of_done_segments(folder).is_some_and(|end| {
            end.timeline == self.timeline && (has_only_history || end.lsn >= self.next_end)
        })
    }
}

fn segment_bytes(log_folder: &Path) -> Option<u64> {
    let files = std::fs::read_dir(log_folder).ok()?.flatten();
    files
        .filter(|file| {
            matches!(file.file_name().to_string_lossy().parse(), Ok(WalFile::Segment(..)))
        })
        .filter_map(|file| Some(file.metadata().ok()?.len()))
        .find(|size| size.is_power_of_two() && *size <= MAX_SEGMENT_BYTES)
}

/// The end of the last segment for which `archive_command` has succeeded.
fn end_of_done_segments(folder: &Path) -> Option<WalPosition> {
    let files = std::fs::read_dir(folder.join("pg_wal/archive_status")).ok()?.flatten();
    let name = files
        .filter_map(|file| Some(file.file_name().to_str()?.strip_suffix(".done")?.to_owned()))
        .filter(|name| matches!(name.parse(), Ok(WalFile::Segment(..))))
        .max()?;

    let segment = folder.join("pg_wal").join(&name);
    let size = segment.metadata().ok()?.len();
    let start = WalPosition::of_file(&name, &head(&segment).ok()?, size).ok()??;
    Some(WalPosition { lsn: start.lsn.saturating_add(size), ..start })
}

/// `None`: no file waits.
fn longest_wait(folder: &Path) -> Option<Duration> {
    let files = std::fs::read_dir(folder.join("pg_wal/archive_status")).ok()?.flatten();
    let ready = files.filter(|file| file.path().extension().is_some_and(|end| end == "ready"));
    let oldest = ready.filter_map(|file| file.metadata().ok()?.modified().ok()).min()?;
    Some(oldest.elapsed().unwrap_or_default())
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use outrider_postgres::{SegmentRun, WalPosition};
    use tempfile::TempDir;
    use tokio::process::{Child, Command};

    use super::*;

    fn control(system: u64, checkpoint: u64, timeline: u32) -> Vec<u8> {
        let mut control = vec![0; 52];
        control[..8].copy_from_slice(&system.to_ne_bytes());
        control[32..40].copy_from_slice(&checkpoint.to_ne_bytes());
        control[48..].copy_from_slice(&timeline.to_ne_bytes());
        control
    }

    /// The data folder of an idle primary that has archived its first segment of 1,024 bytes.
    async fn primary(watch: &ArchiveWatch) -> (TempDir, Child) {
        let folder = tempfile::tempdir().expect("a folder");
        let process = Command::new("sleep")
            .arg("3600")
            .current_dir(&folder)
            .kill_on_drop(true)
            .spawn()
            .expect("it starts");
        let lock = format!("{}\n{}\n", process.id().expect("it runs"), folder.path().display());
        write(&folder, "postmaster.pid", lock.as_bytes());
        write(&folder, CONTROL, &control(7, 2047, 1));
        write(&folder, "pg_wal/archive_status/0.done", b"");

        archive(watch, &folder).await;
        (folder, process)
    }

    async fn archive(watch: &ArchiveWatch, folder: &TempDir) {
        let run = SegmentRun {
            system: 7,
            start: WalPosition { timeline: 1, lsn: 0 },
            segment_bytes: 1024,
            segments: vec![Default::default()],
            ..SegmentRun::default()
        };
        let entry = Some(LogEntry::Run(run));
        let source = WalSource { entry, server: Some(folder.path().into()), scanned: None };
        watch.archived("main", source).await;
    }

    fn write(folder: &TempDir, name: &str, content: &[u8]) {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
        std::fs::write(path, content).expect("written");
    }

    async fn reasons(watch: &ArchiveWatch) -> Vec<String> {
        watch.poll().await.into_iter().map(|(_, report)| report.why).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_server_is_fine_and_one_that_writes_without_archiving_is_not() {
        for (file, content, why) in [
            ("pg_wal/archive_status/1.ready", Vec::new(), "wait"),
            (CONTROL, control(7, 2048, 1), "mode"),
            (CONTROL, control(7, 100, 2), "mode"),
            (CONTROL, control(8, 100, 1), "mode"),
        ] {
            let state = tempfile::tempdir().expect("a folder");
            let (folder, _process) = primary(&ArchiveWatch::load(state.path())).await;
            let watch = ArchiveWatch::load(state.path());
            assert_eq!(reasons(&watch).await, [""]);

            write(&folder, file, &content);
            assert_eq!(reasons(&watch).await, [""]);
            tokio::time::advance(STALL_TIMEOUT).await;
            assert!(reasons(&watch).await[0].contains(why));

            let old = std::fs::File::create(folder.path().join("pg_wal/archive_status/2.ready"));
            old.and_then(|file| file.set_modified(UNIX_EPOCH)).expect("dated");
            assert!(reasons(&ArchiveWatch::load(state.path())).await[0].contains("wait"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_database_needs_a_running_primary() {
        for (file, why) in [("postmaster.pid", "has stopped"), ("standby.signal", "is a replica")] {
            let state = tempfile::tempdir().expect("a folder");
            let watch = ArchiveWatch::load(state.path());
            let (folder, _process) = primary(&watch).await;
            assert_eq!(watch.poll().await[0].1.primary_file, "000000010000000000000000");

            write(&folder, file, b"");
            assert_eq!((watch.poll().await, watch.missing_server("other")), (vec![], None));
            tokio::time::advance(STALL_TIMEOUT).await;
            let (_, report) = watch.poll().await.remove(0);
            assert!(report.why.contains(why) && report.primary_file.is_empty(), "{report:?}");
            assert!(
                watch.missing_server("other").is_some() && watch.missing_server("main").is_none()
            );

            drop(folder);
            assert!(reasons(&watch).await[0].contains("cannot read"));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn production_is_still_watched_after_a_copy_has_archived_beside_it() {
        let state = tempfile::tempdir().expect("a folder");
        let watch = ArchiveWatch::load(state.path());
        let (production, _process) = primary(&watch).await;
        drop(primary(&watch).await);
        assert_eq!(reasons(&watch).await, [""]);

        write(&production, CONTROL, &control(7, 2048, 1));
        assert_eq!(reasons(&watch).await, [""]);
        tokio::time::advance(STALL_TIMEOUT).await;
        assert!(reasons(&watch).await[0].contains("mode"));
    }

    #[tokio::test(start_paused = true)]
    async fn archived_files_do_not_excuse_a_tablespace_or_the_lack_of_a_primary() {
        for (link, why) in [("pg_tblspc/16384", "tablespace"), ("standby.signal", "is a replica")] {
            let state = tempfile::tempdir().expect("a folder");
            let watch = ArchiveWatch::load(state.path());
            let (folder, _process) = primary(&watch).await;
            std::fs::create_dir(folder.path().join("pg_tblspc")).expect("created");
            std::os::unix::fs::symlink(&state, folder.path().join(link)).expect("linked");

            watch.poll().await;
            tokio::time::advance(STALL_TIMEOUT).await;
            archive(&watch, &folder).await;
            assert!(watch.has_fault("main").await);
            assert!(reasons(&watch).await[0].contains(why));
        }
    }

    #[tokio::test]
    async fn another_program_with_the_process_id_of_a_crashed_server_is_not_a_primary() {
        let state = tempfile::tempdir().expect("a folder");
        let (folder, _process) = primary(&ArchiveWatch::load(state.path())).await;
        assert!(is_running_primary(folder.path()));

        let lock = format!("{}\n{}\n", std::process::id(), folder.path().display());
        write(&folder, "postmaster.pid", lock.as_bytes());
        assert!(!is_running_primary(folder.path()));
    }
}
