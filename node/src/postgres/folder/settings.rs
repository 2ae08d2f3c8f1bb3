//! Writes the settings of a recovery, and keeps a copy away from the original server.

use std::io;
use std::path::Path;

use outrider_postgres::WalFile;
use tokio::fs;
use tokio::io::AsyncWriteExt;

use super::{AUTO_CONF, DataFolder, PENDING_CONTROL, PLAIN_CONF, SETTINGS};
use crate::postgres::configuration::{ACCESS_FILES, Configuration, is_data_folder};

/// A copy must not take the changes that production has subscribed to, nor write to its log files.
const COPY_CONF: &str =
    "archive_mode = 'off'\nmax_logical_replication_workers = '0'\nlog_directory = 'log'\n";
/// These would lead a server to the files of the original one.
/// Each has the file or folder that takes their place in the recovered folder.
const PATH_SETTINGS: [(&str, &str); 3] = [
    ("data_directory", ""),
    ("external_pid_file", "external.pid"),
    ("stats_temp_directory", "pg_stat_tmp"),
];
const WITHHELD_SEGMENT: &str = "pg_wal/outrider-first-segment";

impl DataFolder {
    /// Follows a limit that was raised after the base backup, or else the recovery would fail. The
    /// setting stays, because prepared transactions outlast a restart.
    pub(super) async fn allow_prepared_transactions(&mut self, limit: u32) -> io::Result<()> {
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

    /// Renames the WAL file in which the recovery begins, and returns a `restore_command` that undoes
    /// that. So a start without the recovery's settings fails before it changes anything. It would
    /// otherwise be a crash recovery, which stays on the base backup's timeline. Patroni tries one.
    async fn withhold_first_segment(&self) -> io::Result<Option<String>> {
        let label = self.path.join("backup_label");
        if cfg!(windows) || !label.exists() {
            return Ok(None);
        }

        let label = fs::read(label).await?;
        let Some(name) = first_segment(&String::from_utf8_lossy(&label)) else { return Ok(None) };
        let segment = format!("pg_wal/{name}");
        match fs::rename(self.path.join(&segment), self.path.join(WITHHELD_SEGMENT)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result?,
        }

        // After a failure of the command, PostgreSQL looks in `pg_wal`.
        Ok(Some(format!("test ! -e {WITHHELD_SEGMENT} || mv {WITHHELD_SEGMENT} {segment}; exit 1")))
    }

    pub(super) async fn configure(
        &mut self,
        stop: &str,
        timeline: &str,
        archives: bool,
    ) -> io::Result<()> {
        let restore = self.withhold_first_segment().await?.unwrap_or_else(|| "exit 1".to_owned());
        // PostgreSQL leaves the signal behind if a cluster manager has added `standby.signal`.
        let remove = if cfg!(windows) { "del" } else { "rm -f recovery.signal" };
        // The backup may have the settings of an earlier recovery, or of a replica.
        let unset =
            ["", "_lsn", "_name", "_time", "_xid"].map(|it| format!("recovery_target{it} = ''\n"));
        // As a hot standby, it would show old rows, and pause where a limit was raised.
        let settings = format!(
            "{}recovery_target_inclusive = on\n{stop}\nrecovery_target_timeline = '{timeline}'\n\
             recovery_target_action = promote\nrecovery_min_apply_delay = 0\n\
             restore_command = '{restore}'\narchive_cleanup_command = ''\nhot_standby = off\n\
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
        self.lacks_access_rules = !self.path.join("pg_hba.conf").exists();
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
        Ok(())
    }

    /// Overrides the paths of the original server that [`detach`] cannot comment out, because an
    /// included file outside the folder sets them. PostgreSQL ignores `data_directory` in
    /// `postgresql.auto.conf`.
    pub(super) async fn override_paths(&mut self, configuration: &Configuration) -> io::Result<()> {
        let mut lines = String::new();
        for (setting, name) in PATH_SETTINGS {
            if configuration.value(setting).is_some() {
                let folder = fs::canonicalize(&self.path).await?;
                let path = folder.join(name).display().to_string();
                let quoted = path.replace('\\', r"\\").replace('\'', "''");
                lines += &format!("\n{setting} = '{quoted}'\n");
                self.overridden_paths.push(setting);
            }
        }

        let mut file =
            fs::File::options().append(true).open(self.path.join("postgresql.conf")).await?;
        file.write_all(lines.as_bytes()).await?;
        file.flush().await
    }
}

/// From the first line of a `backup_label`: `START WAL LOCATION: 0/2000028 (file NAME)`.
fn first_segment(label: &str) -> Option<String> {
    let (_, name) = label.lines().next()?.strip_suffix(')')?.split_once("(file ")?;
    matches!(name.parse(), Ok(WalFile::Segment(..))).then(|| name.to_owned())
}

/// Comments out the settings that would lead a server to the files of the original one.
pub(super) async fn detach(configuration: &Path) -> io::Result<()> {
    let (old, mut new) = (fs::read(configuration).await?, Vec::new());
    for line in old.split_inclusive(|byte| *byte == b'\n') {
        let setting = line.trim_ascii_start().to_ascii_lowercase();
        let named = line.split(|byte| *byte == b'\'').nth(1).map(String::from_utf8_lossy);
        let has_own_file = ACCESS_FILES.iter().any(|(name, default)| {
            setting.starts_with(name.as_bytes())
                && named.as_deref().is_some_and(|path| yields_to_default(path.as_ref(), default))
        });
        if has_own_file
            || PATH_SETTINGS.iter().any(|(name, _)| setting.starts_with(name.as_bytes()))
        {
            new.push(b'#');
        }
        new.extend_from_slice(line);
    }
    fs::write(configuration, new).await
}

/// Whether the recovered folder's own file takes the place of this one: it is gone, or it is the
/// same file in the original's data folder, which may be deleted later.
fn yields_to_default(path: &Path, default_name: &str) -> bool {
    let is_of_original = path.ends_with(default_name) && path.parent().is_some_and(is_data_folder);
    path.has_root() && (is_of_original || !path.exists())
}
