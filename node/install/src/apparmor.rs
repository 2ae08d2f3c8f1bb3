//! Lets the QEMU of a confined libvirt domain connect to the socket of an instant recovery. libvirt
//! compiles a domain's profile at each start, so nothing has to be reloaded.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use outrider_process::io::fs::update_private;

use crate::InstallError;
use crate::machine::{self, StepOutcome};

const RULES: &str = include_str!("../../../packaging/apparmor/outrider");
/// What the profiles of all domains include.
const ABSTRACTION: &str = "abstractions/libvirt-qemu";
const DROP_IN_FOLDER: &str = "abstractions/libvirt-qemu.d";
/// The administrator's additions. Older versions of libvirt include only this file.
const LOCAL_FILE: &str = "local/abstractions/libvirt-qemu";
const INCLUDE: &str = "include if exists <abstractions/libvirt-qemu.d/outrider>";

/// The AppArmor policy of a machine whose libvirt has profiles.
pub(crate) struct AppArmorPolicy {
    folder: PathBuf,
}

impl AppArmorPolicy {
    /// `root` is that of an image; `None` means this machine.
    pub(crate) fn find(root: Option<&Path>) -> Option<Self> {
        let folder = root.unwrap_or(Path::new("/")).join("etc/apparmor.d");
        folder.join(ABSTRACTION).is_file().then_some(Self { folder })
    }

    pub(crate) fn describe(&self) -> String {
        format!("AppArmor rules {}", self.rules().display())
    }

    /// Returns the description if the machine was changed. Existing rules may have been edited, and
    /// are kept.
    pub(crate) fn install(&self) -> Result<Option<String>, InstallError> {
        let lacks_rules = !self.rules().exists();
        if lacks_rules {
            write(&self.rules(), RULES)?;
        }
        let local = self.read(LOCAL_FILE)?;
        let lacks_include =
            !self.read(ABSTRACTION)?.contains(DROP_IN_FOLDER) && !local.contains(INCLUDE);
        if lacks_include {
            let separator = if local.is_empty() || local.ends_with('\n') { "" } else { "\n" };
            write(&self.folder.join(LOCAL_FILE), &format!("{local}{separator}{INCLUDE}\n"))?;
        }
        Ok((lacks_rules || lacks_include).then(|| self.describe()))
    }

    /// Returns the description if the rules were there.
    pub(crate) fn uninstall(&self) -> Result<Option<String>, InstallError> {
        let local = self.read(LOCAL_FILE)?;
        let others: String =
            local.split_inclusive('\n').filter(|line| line.trim() != INCLUDE).collect();
        if others != local {
            write(&self.folder.join(LOCAL_FILE), &others)?;
        }
        let removed = machine::remove_file(&self.rules())?;
        Ok((removed == StepOutcome::Changed).then(|| self.describe()))
    }

    fn rules(&self) -> PathBuf {
        self.folder.join(DROP_IN_FOLDER).join("outrider")
    }

    fn read(&self, name: &str) -> Result<String, InstallError> {
        let path = self.folder.join(name);
        match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            text => text.map_err(InstallError::file("read", &path)),
        }
    }
}

fn write(path: &Path, text: &str) -> Result<(), InstallError> {
    path.parent().map(machine::folder).transpose()?;
    Ok(update_private(path, text.as_bytes())?)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::Command;

    use super::*;

    /// Whether libvirt's profile of a domain has the rule. It must compile; nothing is loaded.
    fn permits_socket(parser: &Path, policy: &AppArmorPolicy) -> bool {
        let parse = |action: &str| {
            let output = Command::new(parser)
                .args([
                    "--config-file=/dev/null",
                    "--skip-kernel-load",
                    "--skip-cache",
                    action,
                    "--base",
                ])
                .args([&policy.folder, &policy.folder.join("libvirt/TEMPLATE.qemu")])
                .output()
                .expect("apparmor_parser runs");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            String::from_utf8_lossy(&output.stdout).into_owned()
        };
        parse("--quiet");
        let is_rule = |line: &str| {
            line.contains("(/var/lib/libvirt/qemu/outrider-*.nbd)") && line.contains("rwa:rwa")
        };
        parse("--debug").lines().any(is_rule)
    }

    #[test]
    fn the_profile_of_a_domain_gets_the_rule_and_keeps_those_of_the_administrator() {
        let Some(tools) = outrider_prerequisites::cached("apparmor") else { return };
        let parser = tools.join("apparmor_parser");
        for included in [LOCAL_FILE, DROP_IN_FOLDER] {
            let root = tempfile::tempdir().expect("a folder");
            assert!(AppArmorPolicy::find(Some(root.path())).is_none());
            let copied =
                Command::new("cp").arg("-r").arg(tools.join("etc")).arg(root.path()).status();
            assert!(copied.expect("cp runs").success());
            let policy = AppArmorPolicy::find(Some(root.path())).expect("libvirt's profiles");
            let packaged = policy.read(ABSTRACTION).expect("read");
            let rules = packaged.split_inclusive('\n').filter(|line| !line.contains(ABSTRACTION));
            let abstraction =
                format!("{}include if exists <{included}>\n", rules.collect::<String>());
            write(&policy.folder.join(ABSTRACTION), &abstraction).expect("written");
            let own = "/srv/images/** rwk, # without a line break";
            write(&policy.folder.join(LOCAL_FILE), own).expect("written");

            assert!(policy.install().expect("installed").is_some());
            assert!(permits_socket(&parser, &policy), "through {included}");
            assert_eq!(policy.install().expect("repeated"), None);
            assert!(policy.uninstall().expect("removed").is_some());
            assert!(!permits_socket(&parser, &policy));
            assert_eq!(policy.read(LOCAL_FILE).expect("read").trim_end(), own);
        }
    }
}
