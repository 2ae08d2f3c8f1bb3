//! Small JSON files in `state_dir`, in which a job leaves what the agent has to know after a crash.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use outrider_process::causes::with_causes;
use outrider_process::io::fs::{create_dir_durable, sync_dir, write_private};
use outrider_process::runtime::blocking;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::JobError;

/// `None` if the file does not exist.
pub(crate) async fn read<T: DeserializeOwned + Send + 'static>(
    path: PathBuf,
) -> Result<Option<T>, JobError> {
    access("read", path, |path| match std::fs::read(path) {
        Err(error) if is_absent(&error) => Ok(None),
        text => Ok(Some(serde_json::from_slice(&text?)?)),
    })
    .await
}

/// Replaces the file atomically and durably, and creates its folder.
pub(crate) async fn write(path: PathBuf, record: &impl Serialize) -> Result<(), JobError> {
    let text = serde_json::to_vec_pretty(record);
    access("write", path, |path| {
        let (text, created) = (text?, path.parent().map_or(Ok(()), create_dir_durable));
        let written = created.and_then(|()| write_private(path, &text));
        written.map_err(|error| io::Error::other(with_causes(&error)))
    })
    .await
}

/// Removes the file durably. A failure is only logged: a record that stays makes the agent repeat a
/// step that can be repeated.
pub(crate) async fn remove(path: PathBuf) {
    let removed = access("remove", path, |path| match std::fs::remove_file(path) {
        Ok(()) => path.parent().map_or(Ok(()), sync_dir).map_err(io::Error::other),
        Err(error) if is_absent(&error) => Ok(()),
        Err(error) => Err(error),
    });
    if let Err(error) = removed.await {
        tracing::warn!(%error, "cannot remove a job's record");
    }
}

/// The records in a folder.
pub(crate) async fn list(folder: PathBuf) -> Result<Vec<PathBuf>, JobError> {
    let mut files = access("list", folder, |folder| match std::fs::read_dir(folder) {
        Err(error) if is_absent(&error) => Ok(Vec::new()),
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    })
    .await?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "json"));
    Ok(files)
}

fn is_absent(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

async fn access<T: Send + 'static>(
    doing: &'static str,
    path: PathBuf,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> Result<T, JobError> {
    let file = path.clone();
    let done = blocking::spawn(move || work(&file)).await;
    done.unwrap_or_else(|panic| Err(panic.into())).map_err(JobError::file(doing, &path))
}
