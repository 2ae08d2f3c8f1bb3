//! A libvirtd in namespaces of its own, with the usual paths. It never outlives the test.

use std::ffi::OsString;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use outrider_tests::eventually;

/// The folder of all hosts' images, as the hosts see it.
pub(crate) const IMAGES: &str = "/var/lib/libvirt/images";
/// The user and group of QEMU, as set in `daemon.sh`.
pub(crate) const QEMU_OWNER: &str = "65534:65534";
/// A bridge without DHCP and firewall rules, which would need more programs.
const NETWORK: &str = "<network><name>default</name><bridge name='virbr0'/></network>";

pub(crate) struct Daemon {
    keeper: Child,
    dir: PathBuf,
}

impl Daemon {
    /// Whether daemons can be started. If not, the calling test is reported as skipped.
    pub(crate) fn is_possible() -> bool {
        let programs = [
            "libvirtd",
            "virsh",
            "virt-install",
            "virt-clone",
            "qemu-io",
            "swtpm_setup",
            "nsenter",
            "ip",
        ];
        if !outrider_prerequisites::have(&programs) {
            return false;
        }
        let bridge =
            ["--mount", "--uts", "--net", "ip", "link", "add", "name", "test", "type", "bridge"];
        let works =
            Command::new("unshare").args(bridge).output().is_ok_and(|out| out.status.success());
        if !works || !Path::new("/dev/net/tun").exists() {
            outrider_prerequisites::unsupported("root, with namespaces, bridges and tap devices");
            return false;
        }
        true
    }

    pub(crate) async fn start(dir: &Path, images: &Path, name: &str) -> Self {
        std::fs::create_dir_all(dir).expect("a folder");
        let mut keeper = Command::new("unshare")
            .args(["--mount", "--uts", "--net", "sh", "-c", include_str!("daemon.sh"), "daemon.sh"])
            .args([dir, images, name.as_ref()])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare runs");
        let mut line = String::new();
        BufReader::new(keeper.stdout.take().expect("piped")).read_line(&mut line).expect("a line");
        assert_eq!(line, "started\n");
        let daemon = Self { keeper, dir: dir.to_owned() };
        daemon.ready().await;
        let network = dir.join("network.xml");
        std::fs::write(&network, NETWORK).expect("written");
        daemon.virsh(&format!("net-define {}; net-start default", network.display()));
        daemon
    }

    async fn ready(&self) {
        eventually("libvirtd answers", async || self.try_virsh("list")).await;
    }

    /// Ends the daemon, and waits for the next one. Domains keep running.
    pub(crate) async fn restart(&self) {
        self.restart_by("TERM").await;
    }

    /// Like [`Self::restart`], by a crash.
    pub(crate) async fn kill(&self) {
        self.restart_by("KILL").await;
    }

    async fn restart_by(&self, signal: &str) {
        let pid = || std::fs::read_to_string(self.dir.join("run/libvirtd.pid")).unwrap_or_default();
        let old = pid();
        self.run(&["sh", "-c", "kill -$0 $1", signal, &old]);
        eventually("libvirtd has restarted", async || match pid() {
            new if new == old || new.is_empty() => Err(new),
            _ => Ok(()),
        })
        .await;
        self.ready().await;
    }

    /// The address of this daemon for other hosts.
    pub(crate) fn uri(&self) -> String {
        format!("qemu+unix:///system?socket={}/run/libvirt/libvirt-sock", self.dir.display())
    }

    /// The folder in which the test sees this host's files.
    pub(crate) fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.keeper.id()).into()
    }

    /// Runs a program with this host's files, and with the test's network.
    pub(crate) fn runner(&self) -> Vec<OsString> {
        ["nsenter", "--mount", "--uts", "--target", &self.keeper.id().to_string()]
            .map(OsString::from)
            .into()
    }

    pub(crate) fn try_run(&self, command: &[&str]) -> Result<String, String> {
        let runner = self.runner();
        let output =
            Command::new(&runner[0]).args(&runner[1..]).args(command).stdin(Stdio::null()).output();
        let output = output.expect("nsenter runs");
        match output.status.success() {
            true => Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned()),
            false => Err(format!("{command:?}: {}", String::from_utf8_lossy(&output.stderr))),
        }
    }

    pub(crate) fn run(&self, command: &[&str]) -> String {
        self.try_run(command).unwrap_or_else(|error| panic!("{error}"))
    }

    pub(crate) fn try_virsh(&self, command: &str) -> Result<String, String> {
        self.try_run(&["virsh", "--quiet", "--connect", "qemu:///system", command])
    }

    pub(crate) fn virsh(&self, command: &str) -> String {
        self.try_virsh(command).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Creates and starts a domain with the defaults of `virt-install`, apart from its size.
    pub(crate) fn install(&self, name: &str, memory_mib: u32, options: &str) {
        let command = format!(
            "virt-install --connect qemu:///system --quiet --import --osinfo debian11 --noautoconsole --virt-type qemu --vcpus 1 \
             --name {name} --memory {memory_mib} {options}"
        );
        self.run(&command.split_whitespace().collect::<Vec<_>>());
    }

    /// The top image of a domain's disk.
    pub(crate) fn disk(&self, vm: &str, target: &str) -> String {
        let list = self.virsh(&format!("domblklist {vm}"));
        let path = list.lines().find_map(|line| line.trim().strip_prefix(target));
        path.unwrap_or_else(|| panic!("no {target} in {list}")).trim().to_owned()
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // Closes its standard input first.
        let _ = self.keeper.wait();
        if std::thread::panicking() {
            let log = std::fs::read_to_string(self.dir.join("libvirtd.log")).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            eprintln!(
                "---- {}\n{}",
                self.dir.display(),
                lines[lines.len().saturating_sub(15)..].join("\n")
            );
        }
    }
}
