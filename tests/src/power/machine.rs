//! A virtual machine whose power can be cut: QEMU with a kernel, busybox, the files of one task,
//! and disks.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use outrider_prerequisites::{have, program};
use outrider_qemulab::initramfs::Archive;
use outrider_qemulab::machine::{CPU, KERNEL_OPTIONS};
use outrider_qemulab::process::Process;
use outrider_qemulab::{Error, Installation};

use crate::wait::within;

/// Kernel modules of the machine; their dependencies are added automatically.
const MODULES: [&str; 8] = [
    "crc32c_generic",
    "ext4",
    "xfs",
    "virtio_pci",
    "virtio_blk",
    "virtio_net",
    "virtio_rng",
    "nls_ascii",
];
/// Timeout that allows for an emulated machine on a busy computer.
pub const MACHINE_TIMEOUT: Duration = Duration::from_secs(400);
/// Number of console lines that a failure shows.
const MAX_CONSOLE_LINES: usize = 40;

/// The tools that the tests need: QEMU with a kernel, busybox, and `mkfs` for both file systems.
#[derive(Debug, Clone)]
pub struct Tools {
    /// QEMU and kernel.
    pub installation: Installation,
    busybox: PathBuf,
}

impl Tools {
    /// Finds the tools. If one is missing, the test is reported as skipped.
    #[must_use]
    pub fn find() -> Option<Self> {
        let installation = Installation::for_test()?;
        if !have(&["busybox", "mkfs.xfs"]) {
            return None;
        }
        let busybox = program("busybox")?;
        Some(Self { installation, busybox })
    }

    /// Builds an initramfs that runs `job` (shell commands); `more` adds further files.
    ///
    /// # Errors
    /// Errors of the files and tools.
    pub fn initramfs(
        &self,
        job: &str,
        more: impl FnOnce(&mut Archive) -> Result<(), Error>,
    ) -> Result<Vec<u8>, Error> {
        self.initramfs_with(&[], job, more)
    }

    /// Likewise with further kernel modules.
    ///
    /// # Errors
    /// Errors of the files and tools.
    pub fn initramfs_with(
        &self,
        modules: &[&str],
        job: &str,
        more: impl FnOnce(&mut Archive) -> Result<(), Error>,
    ) -> Result<Vec<u8>, Error> {
        let mut archive = Archive::default();
        let busybox = std::fs::read(&self.busybox).map_err(|source| Error::File {
            action: "reading",
            path: self.busybox.clone(),
            source,
        })?;
        archive.file("bin/busybox", 0o755, &busybox);
        archive.file("init", 0o755, include_bytes!("init.sh"));
        archive.file("job", 0o755, job.as_bytes());
        archive.modules(&self.installation, &[&MODULES, modules].concat())?;
        more(&mut archive)?;
        Ok(archive.finish())
    }
}

/// A disk of a machine.
#[derive(Debug, Clone, Copy)]
pub enum AttachedDisk<'a> {
    /// The socket of an NBD server: see [`super::disk::Disk`].
    Socket(&'a Path),
    /// A raw image.
    Image(&'a Path),
}

/// A loopback port of this machine that is forwarded to the same port of the guest.
#[derive(Debug, Clone, Copy)]
pub enum Port {
    /// TCP.
    Tcp(u16),
    /// UDP.
    Udp(u16),
}

/// A running machine. Dropping it cuts its power.
#[derive(Debug)]
pub struct Machine {
    process: Process,
    console: PathBuf,
}

impl Machine {
    /// Starts the machine. Its console output goes to `NAME.console` in `dir`.
    ///
    /// # Errors
    /// [`Error::Start`], and errors of the files.
    pub fn start(
        tools: &Tools,
        dir: &Path,
        name: &str,
        initramfs: &[u8],
        disks: &[AttachedDisk<'_>],
        ports: &[Port],
    ) -> Result<Self, Error> {
        let file = |extension: &str| dir.join(format!("{name}.{extension}"));
        let (memory, console) = (file("initramfs"), file("console"));
        std::fs::write(&memory, initramfs).map_err(|source| Error::File {
            action: "writing",
            path: memory.clone(),
            source,
        })?;
        let accel = std::env::var("OUTRIDER_QEMU_ACCEL").unwrap_or_else(|_| "tcg".to_owned());
        let mut line: Vec<OsString> = vec![tools.installation.qemu.clone().into()];
        let mut pair = |option: &str, value: String| line.extend([option.into(), value.into()]);
        pair("-machine", "q35".to_owned());
        pair("-accel", accel);
        pair("-cpu", CPU.to_owned());
        pair("-smp", "1".to_owned());
        pair("-m", "1024".to_owned());
        pair("-display", "none".to_owned());
        pair("-kernel", tools.installation.kernel.display().to_string());
        pair("-initrd", memory.display().to_string());
        pair("-append", format!("{KERNEL_OPTIONS} loglevel=4 panic=-1"));
        pair("-serial", format!("file:{}", console.display()));
        pair("-device", "virtio-rng-pci".to_owned());
        for (number, disk) in disks.iter().enumerate() {
            let backend = match disk {
                AttachedDisk::Socket(path) => {
                    format!("driver=nbd,server.type=unix,server.path={}", path.display())
                }
                AttachedDisk::Image(path) => {
                    format!("driver=raw,file.driver=file,file.filename={}", path.display())
                }
            };
            pair("-blockdev", format!("{backend},node-name=disk{number}"));
            // Zeroes are written as normal data, because the disk's history has only writes and
            // flushes.
            let device = "virtio-blk-pci,discard=off,write-zeroes=off";
            pair("-device", format!("{device},drive=disk{number}"));
        }
        if !ports.is_empty() {
            // The guest has no default route, so outside itself it reaches only this machine's
            // loopback. ("restrict=on" would also drop responses over UDP.)
            let mut network = "user,id=net".to_owned();
            for port in ports {
                let (kind, port) = match port {
                    Port::Tcp(port) => ("tcp", port),
                    Port::Udp(port) => ("udp", port),
                };
                network += &format!(",hostfwd={kind}:127.0.0.1:{port}-10.0.2.15:{port}");
            }
            pair("-netdev", network);
            pair("-device", "virtio-net-pci,netdev=net".to_owned());
        }
        line.extend(["-nodefaults", "-no-user-config", "-no-reboot"].map(OsString::from));
        let process = Process::start(&line, &file("qemu"))?;
        Ok(Self { process, console })
    }

    /// The console output so far.
    #[must_use]
    pub fn console(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.console).unwrap_or_default()).into_owned()
    }

    /// The last lines of the console output.
    #[must_use]
    pub fn tail(&self) -> String {
        let text = self.console();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(MAX_CONSOLE_LINES)..].join("\n")
    }

    /// Whether the machine is running.
    pub fn runs(&mut self) -> bool {
        self.process.runs()
    }

    /// Waits until the machine has powered itself off.
    pub async fn off(&mut self) {
        within(MACHINE_TIMEOUT, "the machine turns itself off", async || {
            if self.process.runs() { Err(self.tail()) } else { Ok(()) }
        })
        .await;
    }

    /// Kills QEMU. The guest loses its memory, and all data that it had not yet written to its
    /// disks.
    pub fn pull_plug(&mut self) {
        self.process.kill();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("---- console of the machine\n{}", self.tail());
        }
    }
}
