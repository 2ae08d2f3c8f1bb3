//! Runs a command of this program as LocalSystem, in a scheduled task of Windows.
//!
//! A task has no standard input or output, so its request and its report are files.

use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_process::io::fs::write_atomic;

use crate::InstallError;

const TIMEOUT: Duration = Duration::from_secs(2 * 3600);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Runs `outrider ARGUMENTS FILE` with the request in that file, and returns what it gives to [`report`].
pub async fn run(
    task: &str,
    arguments: &str,
    request: &[u8],
    on_start: impl FnOnce(),
) -> Result<Vec<u8>, InstallError> {
    let folder = tempfile::tempdir().map_err(InstallError::system("create a temporary folder"))?;
    let file = folder.path().join("request");
    write_atomic(&file, request)?;
    let program = std::env::current_exe().map_err(InstallError::system("find this program"))?;
    let command = format!("\"{}\" {arguments} \"{}\"", program.display(), file.display());
    // The start time is never in the future, so only `/Run` starts the task.
    schtasks(&[
        "/Create", "/F", "/TN", task, "/RU", "SYSTEM", "/SC", "ONCE", "/ST", "00:00", "/TR",
        &command,
    ])
    .await?;
    let report = async {
        schtasks(&["/Run", "/TN", task]).await?;
        on_start();
        let report = tokio::time::timeout(TIMEOUT, read_when_written(&report_path(&file))).await;
        report.map_err(|_| InstallError::NoTaskReport)
    };
    let report = report.await;
    schtasks(&["/Delete", "/F", "/TN", task]).await?;
    report
}

/// In the task: answers the request in this file.
pub fn report(request: &Path, report: &[u8]) -> Result<(), InstallError> {
    Ok(write_atomic(&report_path(request), report)?)
}

fn report_path(request: &Path) -> PathBuf {
    request.with_extension("report")
}

async fn read_when_written(file: &Path) -> Vec<u8> {
    loop {
        match tokio::fs::read(file).await {
            Ok(bytes) => return bytes,
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

async fn schtasks(args: &[&str]) -> Result<(), InstallError> {
    let output = tokio::process::Command::new("schtasks").args(args).output().await;
    let output = output.map_err(InstallError::system("run schtasks"))?;
    if output.status.success() {
        return Ok(());
    }
    Err(InstallError::TaskRefused(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}
