//! Offers served disks as one iSCSI target, by means of tgt.
//!
//! ```text
//! initiator -> tgtd -> diskN.raw (nbdfuse) -> diskN.sock
//! ```
//!
//! These programs outlive a command that is killed, so initiators stay connected. The next command in
//! the same folder takes them over.

use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use outrider_process::io::fs;
use tokio::process::Command;
use tokio::time::Instant;

use crate::report::Failure;

/// The name for CHAP.
pub(super) const USER: &str = "outrider";
/// The initiator of Windows takes secrets of 12 to 16 characters.
const SECRET_BYTES: usize = 12;
/// How long a program may take to serve.
const START: Duration = Duration::from_secs(30);
/// How long initiators may take to leave.
const LOGOUT: Duration = Duration::from_secs(1);
const LOOK_AGAIN: Duration = Duration::from_millis(25);

/// A target whose files are in the private folder of the overlays.
pub(super) struct Target {
    dir: PathBuf,
    point: String,
    pub(super) address: SocketAddr,
    /// The NBD socket and the sector size of each disk.
    disks: Vec<(PathBuf, u32)>,
}

impl Target {
    /// Offers the disks as LUN 1, 2 and so on.
    pub(super) async fn start(
        dir: &Path,
        point: &str,
        address: SocketAddr,
        disks: Vec<(PathBuf, u32)>,
    ) -> Result<Self, Failure> {
        let target = Self { dir: dir.canonicalize()?, point: point.to_owned(), address, disks };
        // Letting initiators in is the last step, so a target that does it is complete.
        if target.shown().await.is_ok_and(|shown| shown.trim_end().ends_with("ALL")) {
            return target.check_portal().await.map(|()| target);
        }
        target.stop().await;
        if let Err(failure) = target.create().await {
            target.stop().await;
            return Err(failure.during(format!("cannot offer an iSCSI target at {address}")));
        }
        Ok(target)
    }

    pub(super) fn name(&self) -> String {
        format!("iqn.2026-12.invalid.outrider:{}", self.point)
    }

    pub(super) fn secret_file(&self) -> PathBuf {
        self.dir.join("chap-secret")
    }

    /// Removes the target. Returns false if it stays, because initiators are connected.
    pub(super) async fn stop(&self) -> bool {
        let until = Instant::now() + LOGOUT;
        while self.admin("--mode target --op delete --tid 1").await.is_err()
            && self.shown().await.is_ok_and(|shown| !shown.is_empty())
        {
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
        // Each of these steps fails if its object does not exist.
        let _ = self.admin("--mode system --op delete").await;
        for (socket, _) in &self.disks {
            let _ = self
                .command("fusermount3")
                .arg("-uz")
                .arg(socket.with_extension("raw"))
                .output()
                .await;
        }
        true
    }

    async fn create(&self) -> Result<(), Failure> {
        // If tgtd cannot use an address, it listens on all addresses instead.
        drop(TcpListener::bind(self.address)?);
        let mut daemon = self.command("tgtd");
        daemon.args(["--foreground", "--iscsi", &format!("portal={}", self.address)]);
        run_until(daemon, &self.dir.join("tgtd.log"), async || self.shown().await.is_ok()).await?;
        self.check_portal().await?;
        self.admin(&format!("--mode target --op new --tid 1 --targetname {}", self.name())).await?;
        for (lun, (socket, sector)) in (1..).zip(&self.disks) {
            let (file, mut mount) = (socket.with_extension("raw"), self.command("nbdfuse"));
            File::create(&file)?;
            mount.arg(&file).arg("--unix").arg(socket);
            let is_mounted = async || file.metadata().is_ok_and(|file| file.len() > 0);
            run_until(mount, &file.with_extension("fuse.log"), is_mounted).await?;
            // tgt takes a comma in a path for the end of it, so it gets the file's name alone.
            let (unit, name) = (
                format!("--mode logicalunit --tid 1 --lun {lun}"),
                file.file_name().unwrap_or_default().display(),
            );
            self.admin(&format!("{unit} --op new --backing-store {name} --blocksize {sector}"))
                .await?;
            // Windows takes disks with the same id for paths to one disk.
            let id = format!("{:.29}{lun:03x}", self.point.replace('-', ""));
            self.admin(&format!("{unit} --op update --params scsi_id={id},scsi_sn={id}")).await?;
        }
        self.admin(&format!("--mode account --op new --user {USER} --password={}", self.secret()?))
            .await?;
        self.admin(&format!("--mode account --op bind --tid 1 --user {USER}")).await?;
        self.admin("--mode target --op bind --tid 1 --initiator-address ALL").await.map(drop)
    }

    async fn check_portal(&self) -> Result<(), Failure> {
        let shown = self.admin("--mode portal --op show").await?;
        if shown.trim() == format!("Portal: {},1", self.address) {
            return Ok(());
        }
        Err(Failure::refused(format!("the iSCSI target of this folder is not at {}", self.address))
            .because(shown.trim().to_owned())
            .hint("Name the address and port that it was started with."))
    }

    fn secret(&self) -> Result<String, Failure> {
        use base64::prelude::{BASE64_URL_SAFE, Engine};
        let file = self.secret_file();
        if !file.try_exists()? {
            let secret = outrider_process::secret::Secret::<SECRET_BYTES>::random();
            fs::write_private(&file, BASE64_URL_SAFE.encode(secret.expose()).as_bytes())?;
        }
        Ok(std::fs::read_to_string(file)?.trim().to_owned())
    }

    async fn shown(&self) -> Result<String, Failure> {
        self.admin("--mode target --op show").await
    }

    async fn admin(&self, arguments: &str) -> Result<String, Failure> {
        let mut command = self.command("tgtadm");
        let ended = command.args(["--lld", "iscsi"]).args(arguments.split(' ')).output().await?;
        match ended.status.success() {
            true => Ok(String::from_utf8_lossy(&ended.stdout).into_owned()),
            false => Err(Failure::new(String::from_utf8_lossy(&ended.stderr).trim().to_owned())),
        }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        // With a control socket of its own, this tgtd is independent of the system's.
        command
            .current_dir(&self.dir)
            .env("TGT_IPC_SOCKET", self.dir.join("tgt"))
            .stdin(Stdio::null());
        command
    }
}

/// Starts a server, and waits until it serves.
async fn run_until(
    mut command: Command,
    log: &Path,
    serves: impl AsyncFn() -> bool,
) -> Result<(), Failure> {
    const NEEDS: &str = "iSCSI needs root, and the packages tgt, libnbd-bin and fuse3.";
    let what = format!("{} does not start", command.as_std().get_program().display());
    let failure = |why: String| Failure::new(what.clone()).because(why).hint(NEEDS);
    // In a group of its own, so that Ctrl-C does not cut initiators off.
    #[cfg(unix)]
    command.process_group(0);
    command.stdout(Stdio::null()).stderr(File::create(log)?);
    let mut process = command.spawn().map_err(|error| failure(error.to_string()))?;
    let until = Instant::now() + START;
    while !serves().await {
        if process.try_wait()?.is_some() || Instant::now() >= until {
            // This fails if the process has exited.
            let _ = process.kill().await;
            return Err(failure(std::fs::read_to_string(log)?.trim().to_owned()));
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    Ok(())
}
