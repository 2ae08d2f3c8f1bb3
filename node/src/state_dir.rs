//! The folder for what the agent must not lose, and the move of its records from other folders.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use outrider_process::io::fs::{FsError, create_dir_durable, sync_dir, write_private};
use uuid::Uuid;

use crate::config::Config;

/// Folder with the records of standbys.
pub(crate) const STANDBYS: &str = "standbys";
/// Folder with the records of rollbacks whose VM cannot move to another host.
pub(crate) const ROLLBACKS: &str = "rollbacks";
/// The folders of records, those of the backends too. The name of each entry begins with an id.
const FOLDERS: [&str; 12] = [
    STANDBYS,
    ROLLBACKS,
    "autostart",
    "disk-layouts",
    "shutdowns",
    "hooks",
    "restores",
    "restore-folders",
    "restored-images",
    "libvirt",
    "held",
    "definitions",
];
/// The QEMU backend's list of clones.
const CLONES: &str = "copies.json";

impl Config {
    /// `state_dir`, or its default.
    #[must_use]
    pub fn state_dir(&self) -> PathBuf {
        self.state_dir.clone().unwrap_or_else(|| self.default_state_dir())
    }

    /// The folder that has the standbys' records now. Only the agent moves them, at its start, so
    /// a command beside it may still find them in a former folder.
    #[must_use]
    pub fn standby_state_dir(&self) -> PathBuf {
        let mut folders = [self.state_dir()].into_iter().chain(self.former_state_dirs());
        folders.find(|dir| dir.join(STANDBYS).is_dir()).unwrap_or_else(|| self.state_dir())
    }

    /// `identity_dir` is the one durable folder that every configuration names.
    fn default_state_dir(&self) -> PathBuf {
        self.identity_dir.join("state")
    }

    fn former_state_dirs(&self) -> impl Iterator<Item = PathBuf> {
        [self.default_state_dir(), self.scratch_dir.clone()]
            .into_iter()
            .chain(self.qemu.scratch.clone())
    }
}

/// Whether a state folder has the only record of a standby, or of the start action that a failover
/// has taken from an original. Blocks.
#[must_use]
pub fn has_standby_records(state_dir: &Path) -> bool {
    [STANDBYS, "autostart"].iter().any(|folder| {
        let mut entries = fs::read_dir(state_dir.join(folder)).into_iter().flatten().flatten();
        entries.any(|entry| entry.path().extension().is_some_and(|extension| extension == "json"))
    })
}

/// Creates the state folder, moves all records into it, and returns it. After a crash, the next
/// call goes on. Blocks.
pub(crate) fn prepare(config: &Config) -> Result<PathBuf, FsError> {
    let dir = config.state_dir();
    match create_dir_durable(&dir) {
        Err(FsError::Io { source, .. })
            if config.state_dir.is_none()
                && matches!(
                    source.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem
                ) =>
        {
            tracing::warn!(
                "identity_dir is read-only, so the agent's records stay in scratch_dir: do not \
                 clear it, or set state_dir"
            );
            return Ok(config.scratch_dir.clone());
        }
        created => created?,
    }
    for former in config.former_state_dirs() {
        if former.join(CLONES).is_file() {
            move_entry(&former.join(CLONES), &dir.join(CLONES))?;
        }
        for name in FOLDERS.into_iter().filter(|name| former.join(name).is_dir()) {
            // A scratch folder may be shared with other programs.
            move_folder(&former.join(name), &dir.join(name), |name| {
                name.split('.').next().is_some_and(|stem| Uuid::try_parse(stem).is_ok())
            })?;
        }
    }
    Ok(dir)
}

fn move_folder(from: &Path, to: &Path, is_own: fn(&str) -> bool) -> Result<(), FsError> {
    let names: Result<Vec<_>, _> =
        fs::read_dir(from).and_then(|all| all.map(|entry| Ok(entry?.file_name())).collect());
    for name in names.map_err(FsError::io("list", from))? {
        if name.to_str().is_some_and(is_own) {
            create_dir_durable(to)?;
            move_entry(&from.join(&name), &to.join(&name))?;
        }
    }
    Ok(())
}

/// Copies and then removes, because the folders may be on different volumes. Overwrites nothing.
fn move_entry(from: &Path, to: &Path) -> Result<(), FsError> {
    if is_same(from, to) {
        return Ok(());
    }
    let found = from.symlink_metadata().map_err(FsError::io("read", from))?;
    if found.is_dir() {
        create_dir_durable(to)?;
        fs::set_permissions(to, found.permissions()).map_err(FsError::io("protect", to))?;
        move_folder(from, to, |_| true)?;
        // It stays if something in it has stayed.
        let _ = outrider_process::io::fs::remove_empty_folder(from);
    } else if found.is_file() {
        let content = fs::read(from).map_err(FsError::io("read", from))?;
        match fs::read(to) {
            Err(error) if error.kind() == ErrorKind::NotFound => write_private(to, &content)?,
            Err(error) => return Err(FsError::io("read", to)(error)),
            Ok(there) if there == content => {}
            Ok(_) => {
                let (ignored, used) = (from.display(), to.display());
                tracing::warn!(%ignored, %used, "a record exists twice: delete the outdated one");
                return Ok(());
            }
        }
        fs::remove_file(from).map_err(FsError::io("remove", from))?;
        tracing::info!(from = %from.display(), to = %to.display(), "moved a record to state_dir");
    }
    from.parent().map_or(Ok(()), sync_dir)
}

/// Also through a link or a bind mount.
#[cfg(unix)]
fn is_same(a: &Path, b: &Path) -> bool {
    use std::os::unix::fs::MetadataExt;
    let id = |path: &Path| path.metadata().ok().map(|file| (file.dev(), file.ino()));
    id(a) == id(b)
}

#[cfg(not(unix))]
fn is_same(a: &Path, b: &Path) -> bool {
    a.canonicalize().ok() == b.canonicalize().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ID: &str = "0191f2f4-0000-7000-8000-000000000000";

    #[test]
    fn records_follow_the_state_folder_and_nothing_is_lost_or_overwritten() {
        let home = tempfile::tempdir().expect("a folder");
        let at = |path: &str| home.path().join(path.replace("ID", ID));
        let read = |path: &str| fs::read_to_string(at(path)).unwrap_or_default();
        let mut config: Config = serde_json::from_value(serde_json::json!({
            "name": "a", "fabric": ID, "realm": "a", "coordinators": [],
            "identity_dir": at("id"), "scratch_dir": at("tmp"),
        }))
        .expect("a configuration");
        for (path, content) in [
            ("tmp/standbys/ID.json", "standby"),
            ("tmp/libvirt/ID/frozen", "frozen"),
            ("tmp/libvirt/images/disk", "foreign"),
            ("tmp/hooks/ID.json", "copied before a crash"),
            ("id/state/hooks/ID.json", "copied before a crash"),
            ("tmp/restores/ID.json", "stale"),
            ("id/state/restores/ID.json", "current"),
        ] {
            fs::create_dir_all(at(path).parent().expect("a parent")).expect("created");
            fs::write(at(path), content).expect("written");
        }
        assert_eq!(config.standby_state_dir(), at("tmp"));
        for (setting, dir) in [(None, "id/state"), (None, "id/state"), (Some(at("own")), "own")] {
            config.state_dir = setting;
            assert_eq!(prepare(&config).expect("moved"), at(dir));
            assert_eq!(config.standby_state_dir(), at(dir));
            let records =
                ["standbys/ID.json", "libvirt/ID/frozen", "hooks/ID.json", "restores/ID.json"];
            let found = |dir| records.map(|record| read(&format!("{dir}/{record}")));
            assert_eq!(found(dir), ["standby", "frozen", "copied before a crash", "current"]);
            assert_eq!(found("tmp"), ["", "", "", "stale"]);
            assert_eq!(read("tmp/libvirt/images/disk"), "foreign");
        }
    }
}
