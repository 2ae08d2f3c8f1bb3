//! Tells a server that does not archive from one that is idle. Only its data folder shows that.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_postgres::LogEntry;
use outrider_process::runtime::blocking;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::WalSource;
use super::source::{head, is_replica, is_running_primary};

pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How long WAL may wait.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
const FILE_NAME: &str = "postgres.json";

/// The server that has archived last, for each stream.
pub(crate) struct ArchiveWatch {
    file: PathBuf,
    servers: Mutex<BTreeMap<String, WatchedServer>>,
}

#[derive(Clone, Serialize, Deserialize)]
struct WatchedServer {
    folder: PathBuf,
    /// That of the server that had archived before, if it was still running.
    #[serde(default)]
    earlier: Option<PathBuf>,
    /// The end of the first segment that is not archived.
    next_end: u64,
    #[serde(skip)]
    behind_since: Option<Instant>,
}

impl ArchiveWatch {
    /// A lost file costs only the alarm, until the next segment.
    pub(crate) fn load(state_dir: &Path) -> Self {
        let file = state_dir.join(FILE_NAME);
        let servers = serde_json::from_slice(&std::fs::read(&file).unwrap_or_default());
        Self { file, servers: Mutex::new(servers.unwrap_or_default()) }
    }

    /// Marks the segment of a server that has started to archive beside another one.
    pub(crate) async fn mark(&self, name: &str, source: &mut WalSource) {
        if let (Some(own), Some(LogEntry::Run(run))) = (&source.server, &mut source.entry)
            && cfg!(target_os = "linux")
            && let Some(first) = self.first_folder(name).filter(|first| first != own)
        {
            run.is_beside =
                blocking::spawn(move || is_running_primary(&first)).await.unwrap_or(false);
        }
    }

    fn first_folder(&self, name: &str) -> Option<PathBuf> {
        self.servers.lock().get(name).map(|it| it.earlier.as_ref().unwrap_or(&it.folder).clone())
    }

    pub(crate) async fn archived(&self, name: &str, source: WalSource) {
        let run = source.entry.as_ref().and_then(|entry| entry.run());
        let Some((folder, run)) = source.server.zip(run) else { return };
        let next_end = run.end().saturating_add(run.segment_bytes);
        let earlier = self.first_folder(name).filter(|_| run.is_beside);
        let content = {
            let mut servers = self.servers.lock();
            servers.insert(
                name.to_owned(),
                WatchedServer { folder, earlier, next_end, behind_since: None },
            );
            serde_json::to_vec(&*servers).unwrap_or_default()
        };
        if let Err(error) = tokio::fs::write(&self.file, content).await {
            tracing::warn!(%error, "after a restart, stopped archiving is not noticed");
        }
    }

    /// Whether a file has waited too long, even if others get through.
    pub(crate) async fn is_overdue(&self, name: &str) -> bool {
        let server = self.servers.lock().get(name).cloned();
        let waited = blocking::spawn(move || server?.longest_wait()).await.ok().flatten();
        waited >= Some(STALL_TIMEOUT)
    }

    /// For each stream, why it does not archive; empty if it does. Undecided ones are left out.
    pub(crate) async fn poll(&self) -> Vec<(String, String)> {
        let (servers, mut found) = (self.servers.lock().clone(), Vec::new());
        for (name, server) in servers {
            let lag = blocking::spawn(move || server.lag()).await.ok().flatten();
            let is_overdue = self.is_overdue(&name).await;
            let mut servers = self.servers.lock();
            let Some(WatchedServer { behind_since, .. }) = servers.get_mut(&name) else { continue };
            *behind_since = lag.as_ref().map(|_| behind_since.unwrap_or_else(Instant::now));
            if is_overdue || behind_since.is_none_or(|since| since.elapsed() >= STALL_TIMEOUT) {
                found.push((name, lag.unwrap_or_default()));
            }
        }
        found
    }
}

impl WatchedServer {
    /// `None`: no file waits.
    fn longest_wait(&self) -> Option<Duration> {
        let files = std::fs::read_dir(self.folder.join("pg_wal/archive_status")).ok()?.flatten();
        let ready = files.filter(|file| file.path().extension().is_some_and(|it| it == "ready"));
        let oldest = ready.filter_map(|file| file.metadata().ok()?.modified().ok()).min()?;
        Some(oldest.elapsed().unwrap_or_default())
    }

    fn lag(&self) -> Option<String> {
        let (folder, control) = (&self.folder, self.folder.join("global/pg_control"));
        if !folder.join("postmaster.pid").exists() || is_replica(folder) || !control.is_file() {
            return None;
        }
        if self.longest_wait().is_some() {
            return Some(format!("files wait in {}", folder.join("pg_wal").display()));
        }
        let checkpoint = u64::from_ne_bytes(*head(&control).ok()?.get(32..)?.first_chunk()?);
        (checkpoint >= self.next_end).then(|| {
            format!("`archive_mode` or `archive_command` of {} has changed", folder.display())
        })
    }
}

#[cfg(test)]
mod tests {
    use outrider_postgres::SegmentRun;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_idle_server_is_fine_and_one_that_writes_without_archiving_is_not() {
        let checkpoint_at = |lsn: u64| [&[0; 32][..], &lsn.to_ne_bytes()].concat();
        for (file, why) in
            [("pg_wal/archive_status/1.ready", "wait"), ("global/pg_control", "mode")]
        {
            let dir = tempfile::tempdir().expect("a folder");
            let write = |name: &str, lsn| {
                let path = dir.path().join(name);
                std::fs::create_dir_all(path.parent().expect("a folder")).expect("created");
                std::fs::write(path, checkpoint_at(lsn)).expect("written");
            };
            for name in ["postmaster.pid", "global/pg_control", "pg_wal/archive_status/0.done"] {
                write(name, 2047);
            }
            let segments = vec![Default::default()];
            let run = SegmentRun { segment_bytes: 1024, segments, ..SegmentRun::default() };
            let source = WalSource {
                entry: Some(LogEntry::Run(run)),
                server: Some(dir.path().into()),
                scanned: None,
            };
            ArchiveWatch::load(dir.path()).archived("main", source).await;
            let watch = ArchiveWatch::load(dir.path());
            assert_eq!(watch.poll().await, [("main".to_owned(), String::new())]);
            write(file, 2048);
            assert_eq!(watch.poll().await, []);
            tokio::time::advance(STALL_TIMEOUT).await;
            assert!(watch.poll().await[0].1.contains(why));
            let old = std::fs::File::create(dir.path().join("pg_wal/archive_status/2.ready"));
            old.and_then(|it| it.set_modified(std::time::UNIX_EPOCH)).expect("dated");
            assert!(ArchiveWatch::load(dir.path()).poll().await[0].1.contains("wait"));
        }
    }
}
