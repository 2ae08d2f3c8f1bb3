//! The NBD server in a QEMU. Each QEMU has only one. The agent creates its socket and passes it to
//! QEMU, which then needs no permission to create files. The socket also identifies the server as
//! Outrider's.

use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;

use crate::error::QemuError;
use crate::inventory::machine::Machine;
use crate::monitor::commands::{self, ListenAddress};
use crate::monitor::qmp::{Qmp, QmpError};

/// Name under which the listening socket is passed.
const LISTENER_FD_NAME: &str = "outrider-nbd";

/// The socket of this QEMU's server: beside the monitor, with a short name, because the length of a
/// socket's path is limited.
pub(crate) fn socket(machine: &Machine) -> PathBuf {
    let digits = machine.vm.0.simple().to_string();
    machine.qmp.socket().with_file_name(format!("{}.nbd", &digits[..16]))
}

/// Starts the server unless it is running.
pub(crate) async fn ensure(machine: &Machine) -> Result<(), QemuError> {
    let path = socket(machine);
    // The file exists while the server runs, and also after its QEMU was killed.
    if path.exists() && UnixStream::connect(&path).is_ok() {
        return Ok(());
    }
    let failed = |reason: std::io::Error| QemuError::File {
        doing: "listen at",
        path: path.clone(),
        reason: reason.to_string(),
    };
    remove(&path);
    let listener = UnixListener::bind(&path).map_err(failed)?;
    machine.qmp.execute_with(commands::getfd(LISTENER_FD_NAME), OwnedFd::from(listener)).await?;
    let address = ListenAddress::Fd { str: LISTENER_FD_NAME };
    match machine.qmp.execute(commands::nbd_server_start(address)).await {
        Ok(_) => Ok(()),
        Err(e) => {
            remove(&path);
            if let Err(e) = machine.qmp.execute(commands::closefd(LISTENER_FD_NAME)).await {
                tracing::debug!(vm = machine.name, error = %e, "the passed socket is closed already");
            }
            match e {
                QmpError::Refused { desc, .. } if desc.contains("already running") => {
                    Err(QemuError::NbdServerInUse { vm: machine.name.clone() })
                }
                e => Err(e.into()),
            }
        }
    }
}

/// Stops the server if it is Outrider's and has no exports left.
pub(crate) async fn stop_if_idle(machine: &Machine) -> Result<(), QmpError> {
    let path = socket(machine);
    if !path.exists() {
        return Ok(());
    }
    if export_ids(&machine.qmp).await?.is_empty() {
        match machine.qmp.execute(commands::nbd_server_stop()).await {
            Ok(_) => {}
            Err(e) if e.is_refusal() => tracing::debug!(error = %e, "no NBD server to stop"),
            Err(e) => return Err(e),
        }
        remove(&path);
    }
    Ok(())
}

fn remove(path: &std::path::Path) {
    if let Err(e) = std::fs::remove_file(path)
        && e.kind() != std::io::ErrorKind::NotFound
    {
        tracing::warn!(path = %path.display(), error = %e, "one of the agent's sockets could not be removed");
    }
}

/// The ids of all exports, including those of other programs.
pub(crate) async fn export_ids(qmp: &Qmp) -> Result<Vec<String>, QmpError> {
    let exports = qmp.execute(commands::query_block_exports()).await?;
    Ok(exports.into_iter().map(|export| export.id).collect())
}
