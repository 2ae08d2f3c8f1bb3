//! Linux: a systemd unit.

use std::path::{Path, PathBuf};

use outrider_node::config::HypervisorKind;
use outrider_setup::config::{ProcessRole, load};

use crate::InstallError;
use crate::machine::{self, Machine, ServiceStatus, StepOutcome};
use crate::paths::InstallPaths;
use crate::plan::InstallStep;

const UNIT: &str = "outrider-node.service";
/// What `ProtectSystem=full` makes read-only.
const SYSTEM_FOLDERS: [&str; 7] = ["/etc", "/usr", "/boot", "/efi", "/bin", "/sbin", "/lib"];
/// Puts the program on the path, unless a package has done that.
const COMMAND_LINK: &str = "/usr/local/bin/outrider";

/// This machine, or an image of one below another root folder. In an image the service is enabled
/// but not started.
pub(crate) struct Linux {
    paths: InstallPaths,
    root: PathBuf,
}

impl Linux {
    pub(crate) fn new(root: Option<PathBuf>) -> Self {
        let root = root.unwrap_or_else(|| PathBuf::from("/"));
        Self { paths: InstallPaths::linux(&root), root }
    }

    fn is_live(&self) -> bool {
        self.root == Path::new("/")
    }

    fn unit_file(&self) -> PathBuf {
        self.root.join("etc/systemd/system").join(UNIT)
    }

    /// The link that `systemctl enable` creates. In an image it is created directly.
    fn link(&self) -> PathBuf {
        self.root.join("etc/systemd/system/multi-user.target.wants").join(UNIT)
    }

    /// `restore_in_place`, if the agent is that of a machine.
    fn in_place_folders(&self) -> Option<Vec<PathBuf>> {
        let config: outrider_node::Config = load(ProcessRole::Node, &self.paths.config).ok()?;
        matches!(config.hypervisor, HypervisorKind::None).then_some(config.machine.restore_in_place)
    }

    fn systemctl(&self, args: &[&str]) -> Result<String, InstallError> {
        machine::run("systemctl", args)
    }
}

/// The unit file. The service may read every disk and write where restores need it, but it cannot
/// change the system itself. A machine's agent restores files with all their permissions, and
/// `in_place` may name folders of the system. It also reads the kernel's log, for the errors of XFS.
fn unit(program: &Path, config: &Path, in_place: Option<&[PathBuf]>) -> String {
    let is_system = |folder: &PathBuf| {
        folder == Path::new("/") || SYSTEM_FOLDERS.iter().any(|it| folder.starts_with(it))
    };
    let protect = if in_place.unwrap_or_default().iter().any(is_system) { "no" } else { "full" };
    let restrict = if in_place.is_some() { "no" } else { "yes" };
    let quote = |path: &Path| {
        let text = path.display().to_string().replace('\\', "\\\\").replace('"', "\\\"");
        // Escapes specifiers and variables.
        format!("\"{}\"", text.replace('%', "%%").replace('$', "$$"))
    };
    format!(
        "# Written by `outrider node install`.\n\
         [Unit]\n\
         Description=Outrider node agent\n\
         Wants=network-online.target\n\
         After=network-online.target\n\
         StartLimitIntervalSec=0\n\
         \n\
         [Service]\n\
         Type=exec\n\
         ExecStart={program} node --config {config}\n\
         Restart=on-failure\n\
         RestartSec=10\n\
         # Jobs close their files and say so; another host continues with them.\n\
         TimeoutStopSec=60\n\
         # VMs that a restore has started are no part of it, also where they are in its control group.\n\
         KillMode=process\n\
         UMask=0077\n\
         LimitNOFILE=65536\n\
         OOMScoreAdjust=200\n\
         NoNewPrivileges=yes\n\
         ProtectSystem={protect}\n\
         # For the hook that keeps reverts to snapshots working.\n\
         ReadWritePaths=-/etc/libvirt\n\
         ProtectKernelTunables=yes\n\
         ProtectKernelModules=yes\n\
         ProtectKernelLogs={restrict}\n\
         ProtectControlGroups=yes\n\
         # Not ProtectClock, which on older systemd also denies access to block devices.\n\
         CapabilityBoundingSet=~CAP_SYS_TIME CAP_WAKE_ALARM\n\
         ProtectHostname=yes\n\
         RestrictSUIDSGID={restrict}\n\
         RestrictRealtime=yes\n\
         RestrictNamespaces=yes\n\
         RestrictAddressFamilies=AF_UNIX AF_INET AF_INET6 AF_NETLINK\n\
         LockPersonality=yes\n\
         MemoryDenyWriteExecute=yes\n\
         SystemCallArchitectures=native\n\
         \n\
         [Install]\n\
         WantedBy=multi-user.target\n",
        program = quote(program),
        config = quote(config),
    )
}

impl Machine for Linux {
    fn paths(&self) -> &InstallPaths {
        &self.paths
    }

    fn paths_inside(&self) -> InstallPaths {
        InstallPaths::linux(Path::new("/"))
    }

    fn check_rights(&self) -> Result<(), InstallError> {
        if !self.is_live() {
            return Ok(());
        }
        if !rustix::process::geteuid().is_root() {
            return Err(InstallError::NotRoot);
        }
        // The check of sd_booted(3).
        if !Path::new("/run/systemd/system").is_dir() {
            return Err(InstallError::NoSystemd);
        }
        Ok(())
    }

    fn hypervisor(&self) -> &'static str {
        if self.is_live() && outrider_backends::has_libvirt() { "libvirt" } else { "qemu" }
    }

    fn cluster(&self) -> Option<String> {
        None
    }

    fn is_windows(&self) -> bool {
        false
    }

    fn service(&self) -> Result<ServiceStatus, InstallError> {
        if !self.unit_file().exists() {
            return Ok(ServiceStatus::Absent);
        }
        if !self.is_live() {
            return Ok(ServiceStatus::Unknown);
        }
        // For a stopped service the command fails, and prints the state to standard output.
        let output = std::process::Command::new("systemctl")
            .args(["is-active", UNIT])
            .output()
            .map_err(InstallError::system("run systemctl"))?;
        Ok(match String::from_utf8_lossy(&output.stdout).trim() {
            "active" => ServiceStatus::Running,
            "activating" | "deactivating" | "reloading" => ServiceStatus::Changing,
            _ => ServiceStatus::Stopped,
        })
    }

    fn start(&self) -> Result<(), InstallError> {
        if self.is_live() { self.systemctl(&["start", UNIT]).map(drop) } else { Ok(()) }
    }

    fn stop(&self) -> Result<(), InstallError> {
        if self.is_live() { self.systemctl(&["stop", UNIT]).map(drop) } else { Ok(()) }
    }

    fn apply(&self, step: &InstallStep) -> Result<StepOutcome, InstallError> {
        use std::os::unix::fs::PermissionsExt;
        match step {
            InstallStep::Folder { path, private } => {
                let outcome = machine::folder(path)?;
                if *private {
                    let owner_only = std::fs::Permissions::from_mode(0o700);
                    // The configuration folder may hold files of other roles. Those restrict access
                    // to their own files.
                    if *path != self.paths.config_dir {
                        std::fs::set_permissions(path, owner_only)
                            .map_err(InstallError::file("restrict access to", path))?;
                    }
                }
                Ok(outcome)
            }
            InstallStep::Program { from, to } => {
                let outcome = machine::program(from, to)?;
                std::fs::set_permissions(to, std::fs::Permissions::from_mode(0o755))
                    .map_err(InstallError::file("set the permissions of", to))?;
                if self.is_live() && !Path::new("/usr/bin/outrider").exists() {
                    // Whatever has that name stays, and the service does not need it.
                    let _ = std::os::unix::fs::symlink(to, COMMAND_LINK);
                }
                Ok(outcome)
            }
            InstallStep::Config { path, content } => machine::config(path, content),
            InstallStep::Service { .. } => {
                let inside = self.paths_inside();
                let text =
                    unit(&inside.program, &inside.config, self.in_place_folders().as_deref());
                let file = self.unit_file();
                let same = std::fs::read_to_string(&file).is_ok_and(|found| found == text);
                if !same {
                    machine::folder(file.parent().unwrap_or(Path::new("/")))?;
                    outrider_process::io::fs::write_atomic(&file, text.as_bytes())?;
                }
                if self.is_live() {
                    self.systemctl(&["daemon-reload"])?;
                    self.systemctl(&["enable", "--quiet", UNIT])?;
                } else if !self.link().is_symlink() {
                    machine::folder(self.link().parent().unwrap_or(Path::new("/")))?;
                    std::os::unix::fs::symlink(
                        Path::new("/etc/systemd/system").join(UNIT),
                        self.link(),
                    )
                    .map_err(InstallError::file("create", &self.link()))?;
                }
                Ok(if same { StepOutcome::Unchanged } else { StepOutcome::Changed })
            }
            InstallStep::EventSource | InstallStep::Firewall { .. } => Ok(StepOutcome::Unchanged),
        }
    }

    fn undo(&self, step: &InstallStep) -> Result<StepOutcome, InstallError> {
        match step {
            InstallStep::Service { .. } => {
                if self.unit_file().exists() && self.is_live() {
                    self.systemctl(&["disable", "--quiet", UNIT])?;
                }
                machine::remove_file(&self.link())?;
                let removed = machine::remove_file(&self.unit_file())?;
                if removed == StepOutcome::Changed && self.is_live() {
                    self.systemctl(&["daemon-reload"])?;
                }
                Ok(removed)
            }
            InstallStep::Config { path, .. } => machine::remove_file(path),
            InstallStep::Program { to, .. } => self.remove_program(to),
            InstallStep::Folder { path, .. } => Ok(machine::remove_if_empty(path)),
            InstallStep::EventSource | InstallStep::Firewall { .. } => Ok(StepOutcome::Unchanged),
        }
    }

    fn remove_program(&self, path: &Path) -> Result<StepOutcome, InstallError> {
        if std::fs::read_link(COMMAND_LINK).is_ok_and(|target| target == path) {
            machine::remove_file(COMMAND_LINK.as_ref())?;
        }
        machine::remove_file(path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_system_is_writable_only_if_files_may_be_replaced_there() {
        for (folder, level) in [("/srv", "full"), ("/etc/nginx", "no"), ("/", "no")] {
            let text = unit(Path::new("/a"), Path::new("/b"), Some(&[folder.into()]));
            assert!(text.contains(&format!("ProtectSystem={level}\n")), "{folder}");
        }
    }

    #[test]
    fn whatever_ends_the_agent_ends_no_vm() {
        let text = unit(Path::new("/a"), Path::new("/b"), None);
        let kill: Vec<&str> = text.lines().filter(|line| line.starts_with("KillMode")).collect();
        assert_eq!(kill, ["KillMode=process"]);
    }

    #[test]
    fn systemd_understands_the_unit() {
        let dir = tempfile::tempdir().expect("a folder");
        let program = dir.path().join("with space").join("outrider");
        std::fs::create_dir_all(program.parent().expect("a parent")).expect("made");
        std::fs::copy("/bin/true", &program).expect("a program");
        let file = dir.path().join(UNIT);
        std::fs::write(&file, unit(&program, &dir.path().join("node.toml"), None))
            .expect("written");
        if !outrider_prerequisites::have(&["systemd-analyze"]) {
            return;
        }
        let verified =
            std::process::Command::new("systemd-analyze").arg("verify").arg(&file).output();
        let output = verified.expect("systemd-analyze runs");
        let stderr = String::from_utf8_lossy(&output.stderr);
        // Other broken units of this machine do not matter here.
        let ours: Vec<&str> = stderr.lines().filter(|line| line.contains("outrider")).collect();
        assert!(ours.is_empty(), "{ours:?}");
    }
}
