//! Checks of the configuration that its types cannot express.

use super::{Config, HypervisorKind};
use crate::error::NodeError;
use crate::hooks;
use outrider_proto::source::{is_shared_disk, shared_disk_name};

impl Config {
    /// Finds settings with which the agent cannot start. Reads nothing but the configuration.
    ///
    /// # Errors
    /// [`NodeError`]: the file has to be corrected.
    pub fn validate(&self) -> Result<(), NodeError> {
        let wrong = |key, value: &str, reason: &str| {
            Err(NodeError::Config { key, value: value.to_owned(), reason: reason.to_owned() })
        };
        if self.fabric.parse::<outrider_proto::ids::FabricId>().is_err() {
            let reason = "expected the fabric's UUID, as `outrider fabric init` printed it";
            return wrong("fabric", &self.fabric, reason);
        }
        if self.coordinators.is_empty() {
            return wrong("coordinators", "[]", "expected at least one \"ip:port\"");
        }
        if let Some((value, reason)) = hooks::first_invalid(&self.commands) {
            return wrong("commands", &value, &reason);
        }
        if let Some((name, flaw)) =
            self.streams.iter().find_map(|(name, it)| Some((name, it.flaw(name)?)))
        {
            return wrong("streams", name, &flaw);
        }
        for (disk, mounts) in &self.machine.shared {
            let Some(name) = shared_disk_name(&self.name, disk) else {
                return wrong(
                    "[machine] shared",
                    disk,
                    "only the nodes of a guest cluster have shared disks; join with a token that was created with --cluster",
                );
            };
            let is_own = |path| self.machine.volumes.as_ref().is_some_and(|own| own.contains(path));
            if !is_shared_disk(&self.name, &name)
                || mounts.is_empty()
                || mounts.iter().any(|it| it.is_relative() || it.starts_with("/dev") || is_own(it))
            {
                return wrong(
                    "[machine] shared",
                    disk,
                    "expected a name of letters, digits and `-`, and absolute mount points that are not in `volumes`",
                );
            }
        }
        let (volumes, percent) =
            (self.machine.volumes.as_deref().unwrap_or_default(), self.machine.snapshot_percent);
        if let Some(path) = self.machine.exclude.iter().find(|it| volumes.contains(it)) {
            let why = "it is also in `[machine] volumes`; remove it from one of them";
            return wrong("[machine] exclude", &path.to_string_lossy(), why);
        }
        match self.hypervisor {
            HypervisorKind::Hyperv if cfg!(not(windows)) => Err(NodeError::NoHyperV),
            HypervisorKind::Qemu | HypervisorKind::Libvirt if cfg!(not(unix)) => {
                Err(NodeError::Qemu(
                    "its monitors are Unix sockets, which this system does not have".into(),
                ))
            }
            HypervisorKind::Lab if self.lab.is_none() => {
                wrong("[lab] address", "", "it is needed with hypervisor = \"lab\"")
            }
            HypervisorKind::None if self.machine.is_off() => Ok(()),
            HypervisorKind::None if cfg!(not(any(target_os = "linux", windows))) => wrong(
                "hypervisor",
                "none",
                "only the volumes of Linux and Windows machines can be backed up; for streams alone, set `[machine] volumes = []`",
            ),
            HypervisorKind::None if volumes.iter().any(|path| path.is_relative()) => wrong(
                "[machine] volumes",
                &format!("{volumes:?}"),
                "expected the absolute paths of mount points or block devices, such as /srv or D:/",
            ),
            HypervisorKind::None
                if cfg!(unix) && self.machine.exclude.iter().any(|it| it.is_relative()) =>
            {
                wrong(
                    "[machine] exclude",
                    &format!("{:?}", self.machine.exclude),
                    "expected absolute paths, such as /srv, or /dev/NAME for a volume group",
                )
            }
            HypervisorKind::None if percent > 100 => {
                wrong("[machine] snapshot_percent", &percent.to_string(), "expected 0 to 100")
            }
            HypervisorKind::None => Ok(()),
            _ if !volumes.is_empty() => wrong(
                "hypervisor",
                &format!("{:?}", self.hypervisor).to_lowercase(),
                "[machine] volumes are backed up only with \"none\"",
            ),
            _ => Ok(()),
        }
    }
}
