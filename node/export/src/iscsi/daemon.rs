//! An iSCSI target over NBD exports, in a process of its own.
//!
//! ```text
//! initiator -> daemon -> diskN.sock        command -> iscsi.sock -> daemon
//! ```
//!
//! The daemon runs for as long as a command is attached to its control socket or an initiator is
//! logged in. So initiators outlast a command that is killed, the next command in the same folder
//! takes the daemon over, and none stays behind unused.
//!
//! On the control socket the daemon sends its portal address in a line. When the command has closed
//! its side, the daemon either exits, or sends `IN_USE` and continues.

use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_URL_SAFE, Engine};
use outrider_process::io::fs;
use outrider_process::runtime::blocking;
use outrider_process::secret::Secret;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::time::{Instant, timeout};

use super::nbd_unit::NbdUnit;
use super::{IscsiTarget, LogicalUnit, serve};

const CONTROL_SOCKET: &str = "iscsi.sock";
const LOG_FILE: &str = "iscsi.log";
const SECRET_FILE: &str = "chap-secret";
const IN_USE: &[u8] = b"in use\n";
/// The initiator of Windows takes secrets of 12 to 16 characters; these bytes become 16.
const SECRET_BYTES: usize = 12;
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long initiators may take to log out when the command ends.
const LOGOUT_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// A command's hold on the daemon of a folder.
pub struct DaemonHandle {
    control: BufReader<UnixStream>,
    secret_file: PathBuf,
    /// `None` if an earlier command started it.
    process: Option<Child>,
}

impl DaemonHandle {
    /// Attaches to the daemon of `dir`, a private folder that the caller has locked. If there is
    /// none, starts `daemon`, a program that calls [`run`].
    ///
    /// # Errors
    /// The daemon does not start, or the one that runs has another address.
    pub async fn attach(dir: &Path, address: SocketAddr, mut daemon: Command) -> io::Result<Self> {
        let (secret_file, log) = (dir.canonicalize()?.join(SECRET_FILE), dir.join(LOG_FILE));
        if !secret_file.try_exists()? {
            let secret = BASE64_URL_SAFE.encode(Secret::<SECRET_BYTES>::random().expose());
            fs::write_private(&secret_file, secret.as_bytes()).map_err(io::Error::other)?;
        }
        let until = Instant::now() + START_TIMEOUT;
        let mut process: Option<Child> = None;
        loop {
            if let Ok((control, portal)) =
                connect(&secret_file.with_file_name(CONTROL_SOCKET)).await
            {
                if portal != address.to_string() {
                    return Err(io::Error::other(format!(
                        "initiators are connected to the target of this folder at {portal}; use that address"
                    )));
                }
                return Ok(Self { control, secret_file, process });
            }
            let Some(started) = &mut process else {
                // In a group of its own, so that Ctrl-C does not cut initiators off.
                daemon.process_group(0).stdin(Stdio::null()).stdout(Stdio::null());
                process = Some(daemon.stderr(File::create(&log)?).spawn()?);
                continue;
            };
            if started.try_wait()?.is_some() {
                let logged = std::fs::read_to_string(&log)?;
                return Err(io::Error::other(
                    logged.trim().trim_start_matches("error: ").to_owned(),
                ));
            }
            if Instant::now() >= until {
                started.kill().await?;
                return Err(io::Error::other(format!("it did not start within {START_TIMEOUT:?}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The file with the CHAP secret.
    #[must_use]
    pub fn secret_file(&self) -> &Path {
        &self.secret_file
    }

    /// Ends the daemon. Returns false if it stays, because initiators are logged in.
    pub async fn stop(mut self) -> bool {
        let mut answer = Vec::new();
        // These fail only if the daemon has exited.
        let _ = self.control.shutdown().await;
        let _ = self.control.read_to_end(&mut answer).await;
        let stopped = answer != IN_USE;
        if let Some(process) = self.process.as_mut().filter(|_| stopped) {
            let _ = process.wait().await;
        }
        stopped
    }
}

/// Connects to a control socket; returns the daemon's portal address with it.
async fn connect(socket: &Path) -> io::Result<(BufReader<UnixStream>, String)> {
    let mut control = BufReader::new(UnixStream::connect(socket).await?);
    let mut portal = String::new();
    if timeout(START_TIMEOUT, control.read_line(&mut portal)).await?? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((control, portal.trim_end().to_owned()))
}

/// The daemon: offers `disks`, each an NBD socket and its sector size in bytes, as LUN 1, 2 and so
/// on. Returns when it is no longer used.
///
/// # Errors
/// The address is in use, or an export cannot be reached.
pub async fn run(
    dir: &Path,
    id: uuid::Uuid,
    address: SocketAddr,
    disks: Vec<(PathBuf, u32)>,
) -> io::Result<()> {
    let listener = TcpListener::bind(address).await?;
    let secret = std::fs::read_to_string(dir.join(SECRET_FILE))?.trim().to_owned();
    let connect_all = move || {
        let unit = |(socket, sector): &(PathBuf, u32)| {
            Ok(Arc::new(NbdUnit::connect(socket, *sector)?) as Arc<dyn LogicalUnit>)
        };
        disks.iter().map(unit).collect::<io::Result<_>>()
    };
    let units = blocking::spawn(connect_all).await??;
    let server = serve(listener, IscsiTarget { id, secret, units, first_lun: 1, exclusive: false });

    let socket = dir.canonicalize()?.join(CONTROL_SOCKET);
    // That of an earlier daemon. If it cannot be removed, binding fails.
    let _ = std::fs::remove_file(&socket);
    let control = UnixListener::bind(&socket)?;
    let (mut command, _) = timeout(START_TIMEOUT, control.accept()).await??;
    loop {
        // A command that was killed fails these calls, which is the same as detaching.
        let _ = command.write_all(format!("{address}\n").as_bytes()).await;
        let _ = tokio::io::copy(&mut command, &mut tokio::io::sink()).await;
        if timeout(LOGOUT_TIMEOUT, server.idle()).await.is_ok() {
            break;
        }
        let _ = command.write_all(IN_USE).await;
        let _ = command.shutdown().await;
        tokio::select! {
            accepted = control.accept() => command = accepted?.0,
            () = server.idle() => break,
        }
    }
    // The port is free before a command learns that the daemon is gone.
    server.stop().await;
    Ok(())
}
