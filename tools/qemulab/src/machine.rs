//! The command line of a VM.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::image::Format;

/// QEMU's processor for guests, without the features that are slow to emulate.
pub const CPU: &str = "max,erms=off,fsrm=off,la57=off,smap=off";
/// Options of the kernel of a guest that holds only test data. On a busy host, an emulated timer may
/// fail its check. The rest saves time: with random addresses, QEMU translates each process anew.
pub const KERNEL_OPTIONS: &str =
    "console=ttyS0 no_timer_check mitigations=off cryptomgr.notests norandmaps init_on_alloc=0";

/// The form in which disks appear on the command line. All of them are in common use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Shape {
    /// `-blockdev driver=qcow2,node-name=...`
    #[default]
    Blockdev,
    /// `-blockdev {"driver":"qcow2",...}`, as libvirt writes it.
    Json,
    /// `-drive file=...,format=...,if=none`
    Drive,
}

/// A disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// The image.
    pub path: PathBuf,
    /// Its format.
    pub format: Format,
}

/// The definition of a VM, as the cluster manager stores it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// `-name`.
    pub name: String,
    /// `-uuid`.
    pub guid: Uuid,
    /// Disks, in the order of their devices.
    pub disks: Vec<Disk>,
    /// How the disks appear on the command line.
    pub shape: Shape,
    /// Whether there is a port for the guest agent.
    pub agent: bool,
    /// Memory in MiB.
    pub memory: u32,
    /// Seconds without a command after which a guest turns itself off; 0 means never.
    pub idle: u64,
}

/// Addresses and folders of a host.
#[derive(Debug, Clone)]
pub struct HostPaths {
    /// The host's own address, which receives migrations.
    pub address: std::net::IpAddr,
    /// Folder with the sockets for Outrider: `NAME.qmp` and `NAME.qga`.
    pub sockets: PathBuf,
    /// Folder of the cluster manager: monitors, serial ports, logs.
    pub control: PathBuf,
}

impl HostPaths {
    /// Socket of the cluster manager's monitor.
    #[must_use]
    pub fn monitor(&self, vm: &str) -> PathBuf {
        self.control.join(format!("{vm}.qmp"))
    }

    /// Socket of the serial port for commands.
    #[must_use]
    pub fn control_socket(&self, vm: &str) -> PathBuf {
        self.control.join(format!("{vm}.steer"))
    }

    /// Log of everything that the guest printed to the command port on this host.
    #[must_use]
    pub fn serial_log(&self, vm: &str) -> PathBuf {
        self.control.join(format!("{vm}.said"))
    }

    /// Log of the kernel's console.
    #[must_use]
    pub fn console(&self, vm: &str) -> PathBuf {
        self.control.join(format!("{vm}.console"))
    }

    /// Log of QEMU itself.
    #[must_use]
    pub fn log(&self, vm: &str) -> PathBuf {
        self.control.join(format!("{vm}.log"))
    }
}

/// The boot files and settings that all VMs of a cluster share.
#[derive(Debug, Clone)]
pub struct BootFiles {
    /// The emulator.
    pub qemu: PathBuf,
    /// "kvm" or "tcg".
    pub accel: &'static str,
    /// Kernel.
    pub kernel: PathBuf,
    /// The initramfs.
    pub initramfs: PathBuf,
}

impl Machine {
    /// The complete command line. `incoming` is for a VM that waits for its migration.
    #[must_use]
    pub fn command_line(
        &self,
        boot: &BootFiles,
        places: &HostPaths,
        incoming: bool,
    ) -> Vec<OsString> {
        let mut line = CommandLine(vec![boot.qemu.clone().into()]);
        line.pair("-name", &self.name);
        line.pair("-uuid", self.guid);
        line.pair("-machine", "q35");
        line.pair("-accel", boot.accel);
        line.pair("-cpu", CPU);
        // Before QEMU 9, an emulated guest can lose writes to its memory in a live migration if
        // the size is a multiple of 64 pages.
        line.pair("-m", format!("{}k", self.memory * 1024 + 8));
        line.pair("-display", "none");
        for flag in ["-nodefaults", "-no-user-config"] {
            line.0.push(flag.into());
        }
        line.pair("-kernel", boot.kernel.display());
        line.pair("-initrd", boot.initramfs.display());
        let idle = self.idle;
        line.pair(
            "-append",
            format!(
                "{KERNEL_OPTIONS} loglevel=5 panic=0 outrider.disks={} outrider.idle={idle}",
                self.disks.len()
            ),
        );
        for (number, disk) in self.disks.iter().enumerate() {
            self.disk(&mut line, number, disk);
        }
        let name = &self.name;
        line.monitor("qmp-outrider", &places.sockets.join(format!("{name}.qmp")));
        line.monitor("qmp-cluster", &places.monitor(name));
        if self.agent {
            line.socket("qga", &places.sockets.join(format!("{name}.qga")), "");
            line.pair("-device", "virtio-serial-pci");
            line.pair("-device", "virtserialport,chardev=qga,name=org.qemu.guest_agent.0");
        }
        line.pair("-device", "virtio-rng-pci");
        let console = places.console(name);
        line.pair("-chardev", format!("file,id=console,append=on,path={}", escaped(&console)));
        line.pair("-serial", "chardev:console");
        let said = format!(",logappend=on,logfile={}", escaped(&places.serial_log(name)));
        line.socket("steer", &places.control_socket(name), &said);
        line.pair("-serial", "chardev:steer");
        if incoming {
            line.pair("-incoming", "defer");
        }
        line.0
    }

    fn disk(&self, line: &mut CommandLine, number: usize, disk: &Disk) {
        let (node, format, path) = (format!("disk{number}"), disk.format.as_str(), &disk.path);
        match self.shape {
            Shape::Blockdev => line.pair(
                "-blockdev",
                format!(
                    "driver={format},node-name={node},file.driver=file,file.filename={}",
                    escaped(path)
                ),
            ),
            Shape::Json => line.pair(
                "-blockdev",
                serde_json::json!({
                    "driver": format,
                    "node-name": node,
                    "discard": "unmap",
                    "file": { "driver": "file", "filename": path },
                }),
            ),
            Shape::Drive => line.pair(
                "-drive",
                format!("file={},format={format},if=none,id={node}", escaped(path)),
            ),
        }
        line.pair("-device", format!("virtio-blk-pci,drive={node},id=virtio-{node}"));
    }
}

struct CommandLine(Vec<OsString>);

impl CommandLine {
    fn pair(&mut self, option: &str, value: impl std::fmt::Display) {
        self.0.push(option.into());
        self.0.push(value.to_string().into());
    }

    fn socket(&mut self, id: &str, path: &Path, more: &str) {
        let path = escaped(path);
        self.pair("-chardev", format!("socket,id={id},path={path},server=on,wait=off{more}"));
    }

    fn monitor(&mut self, id: &str, path: &Path) {
        self.socket(id, path, "");
        self.pair("-mon", format!("chardev={id},mode=control"));
    }
}

/// A path as part of an option. Commas separate options, so they are doubled.
fn escaped(path: &Path) -> String {
    path.display().to_string().replace(',', ",,")
}
