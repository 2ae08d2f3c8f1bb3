//! A QEMU VM whose guest never runs. Its disk can be backed up, and it uses no processor time.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use outrider_prerequisites::have;

/// The QEMU process. It ends when this value is dropped.
#[derive(Debug)]
pub struct IdleVm {
    child: Child,
    /// The VM's disk, a raw image.
    pub disk: PathBuf,
}

impl IdleVm {
    /// Starts a VM with a disk of this content, and its monitor in `sockets`. If QEMU is missing,
    /// the test is reported as skipped.
    #[must_use]
    pub fn start(dir: &Path, sockets: &Path, name: &str, content: &[u8]) -> Option<Self> {
        let disk = dir.join(format!("{name}.raw"));
        std::fs::write(&disk, content).expect("a disk");
        Self::start_as(name, uuid::Uuid::new_v4(), disk, &sockets.join(format!("{name}.qmp")))
    }

    /// Like [`Self::start`], with a UUID, a raw image that exists, and the path of the monitor.
    #[must_use]
    pub fn start_as(name: &str, uuid: uuid::Uuid, disk: PathBuf, monitor: &Path) -> Option<Self> {
        if !have(&["qemu-system-x86_64", "qemu-img", "qemu-nbd"]) {
            return None;
        }
        std::fs::create_dir_all(monitor.parent().expect("a folder")).expect("a folder");
        let child = Command::new("qemu-system-x86_64")
            .args([
                "-S",
                "-M",
                "q35",
                "-accel",
                "tcg",
                "-m",
                "64",
                "-display",
                "none",
                "-nodefaults",
            ])
            .args(["-name", name, "-uuid", &uuid.to_string()])
            .arg("-blockdev")
            .arg(format!(
                "driver=raw,node-name=disk0,file.driver=file,file.filename={}",
                disk.display()
            ))
            .args(["-device", "virtio-blk-pci,drive=disk0"])
            .arg("-qmp")
            .arg(format!("unix:{},server=on,wait=off", monitor.display()))
            .stdin(Stdio::null())
            .spawn()
            .expect("QEMU starts");
        Some(Self { child, disk })
    }
}

impl Drop for IdleVm {
    fn drop(&mut self) {
        // This fails only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
