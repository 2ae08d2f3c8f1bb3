//! The iSCSI target of `outrider point serve`, and the hidden command that is its process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args as ClapArgs;
use outrider_export::iscsi::daemon::{self, DaemonHandle};
use outrider_terminal::{CommandError, CommandResult};
use uuid::Uuid;

#[derive(Debug, ClapArgs)]
pub(crate) struct Args {
    /// The folder of the overlays
    dir: PathBuf,
    /// The recovery point
    point: Uuid,
    /// Where to listen
    address: SocketAddr,
    /// The NBD socket of a disk
    #[arg(long)]
    socket: Vec<PathBuf>,
    /// The sector size of that disk, in bytes
    #[arg(long, value_parser = clap::value_parser!(u32).range(512..))]
    sector: Vec<u32>,
}

pub(super) async fn run(args: Args) -> CommandResult {
    let disks = args.socket.into_iter().zip(args.sector).collect();
    daemon::run(&args.dir, args.point, args.address, disks).await?;
    Ok(ExitCode::SUCCESS)
}

/// Offers the disks, each an NBD socket and its sector size, as the target of this folder.
pub(super) async fn offer(
    dir: &Path,
    point: &str,
    address: SocketAddr,
    disks: impl Iterator<Item = (&PathBuf, u32)>,
) -> Result<DaemonHandle, CommandError> {
    let mut command = tokio::process::Command::new(std::env::current_exe()?);
    command.args(["point", "iscsi-daemon"]).arg(dir.canonicalize()?);
    command.args([point, &address.to_string()]);
    for (socket, sector) in disks {
        command.arg("--socket").arg(socket).arg(format!("--sector={sector}"));
    }
    DaemonHandle::attach(dir, address, command).await.map_err(|error| {
        CommandError::from(error).during(format!("cannot offer an iSCSI target at {address}"))
    })
}
