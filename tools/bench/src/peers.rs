//! Backups and restores of the same disks by other backup programs, if they are installed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use clap::ValueEnum;

use outrider_terminal::CommandError;

/// A program to compare with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Peer {
    /// restic
    Restic,
    /// BorgBackup
    Borg,
    /// rustic
    Rustic,
}

impl Peer {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Restic => "restic",
            Self::Borg => "borg",
            Self::Rustic => "rustic",
        }
    }
}

/// A repository of another program, with its fastest settings for disk images that still compress
/// and encrypt. It is removed when it is dropped.
pub(super) struct Repository {
    pub(super) peer: Peer,
    dir: tempfile::TempDir,
    backups: u32,
}

impl Repository {
    pub(super) fn create(peer: Peer, inside: &Path) -> Result<Self, CommandError> {
        let dir = tempfile::tempdir_in(std::path::absolute(inside)?)?;
        let repository = Self { peer, dir, backups: 0 };
        let arguments = match peer {
            Peer::Restic => "init",
            Peer::Borg => "init -e repokey-blake2",
            Peer::Rustic => {
                "init --set-compression 1 --set-chunker fixed_size --set-chunk-size 1MiB"
            }
        };
        repository.run(arguments, inside, &repository.path())?;
        Ok(repository)
    }

    /// Backs a folder up. Returns the time until the backup is durable.
    pub(super) fn back_up(&mut self, folder: &Path) -> Result<Duration, CommandError> {
        self.backups += 1;
        let arguments = match self.peer {
            Peer::Restic | Peer::Rustic => "backup .".to_owned(),
            Peer::Borg => format!(
                "create --sparse -C zstd,1 --chunker-params fixed,4194304 ::{} .",
                self.backups
            ),
        };
        self.run(&arguments, folder, &self.path())
    }

    /// Restores the latest backup. Returns the time until its files are durable.
    pub(super) fn restore(&self) -> Result<Duration, CommandError> {
        let target = tempfile::tempdir_in(self.dir.path())?;
        let arguments = match self.peer {
            Peer::Restic => "restore latest --sparse --target .".to_owned(),
            Peer::Borg => format!("extract --sparse ::{}", self.backups),
            Peer::Rustic => "restore latest .".to_owned(),
        };
        self.run(&arguments, target.path(), target.path())
    }

    /// Removes all backups but the latest. Returns the time until their space is free.
    pub(super) fn prune(&self) -> Result<Duration, CommandError> {
        let steps: &[&str] = match self.peer {
            Peer::Restic => &["forget --keep-last 1 --prune"],
            Peer::Borg => &["prune --keep-last 1", "compact"],
            Peer::Rustic => &[
                "forget --keep-last 1 --prune --instant-delete --fast-repack --max-repack unlimited",
            ],
        };
        steps.iter().map(|step| self.run(step, self.dir.path(), &self.path())).sum()
    }

    pub(super) fn path(&self) -> PathBuf {
        self.dir.path().join("repository")
    }

    /// Runs the program in `folder`, and makes what is in `written` durable.
    fn run(
        &self,
        arguments: &str,
        folder: &Path,
        written: &Path,
    ) -> Result<Duration, CommandError> {
        let name = self.peer.name();
        let mut command = Command::new(name);
        for variable in ["RESTIC_REPOSITORY", "BORG_REPO", "RUSTIC_REPOSITORY"] {
            command.env(variable, self.path());
        }
        for variable in ["RESTIC_PASSWORD", "BORG_PASSPHRASE", "RUSTIC_PASSWORD"] {
            command.env(variable, "bench");
        }
        for variable in ["RESTIC_CACHE_DIR", "BORG_BASE_DIR", "RUSTIC_CACHE_DIR", "HOME"] {
            command.env(variable, self.dir.path().join("cache"));
        }
        command.args(arguments.split(' ')).current_dir(folder).stdin(Stdio::null());
        let began = Instant::now();
        let ended = command.output().map_err(|e| {
            CommandError::from(e)
                .during(format!("{name} could not be started"))
                .hint("Install it, or leave out --beside.")
        })?;
        if !ended.status.success() {
            return Err(CommandError::new(format!("`{name} {arguments}` failed"))
                .because(String::from_utf8_lossy(&ended.stderr).trim().to_owned()));
        }
        for file in super::files::below(written) {
            std::fs::File::open(file)?.sync_all()?;
        }
        Ok(began.elapsed())
    }
}
