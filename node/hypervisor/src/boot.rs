//! Checks whether a restored VM boots. A VM counts as booted only after a positive sign.

use std::path::{Path, PathBuf};
use std::time::Duration;

use async_trait::async_trait;
use outrider_proto::ids::VmGuid;
use outrider_proto::model::GuestPort;

use crate::HypervisorError;
use crate::lease::Lease;

/// Maximum number of console lines in a report.
pub const CONSOLE_LINES: usize = 12;

/// Starts a VM and reports whether it boots.
#[async_trait]
pub trait BootTest: Send + Sync {
    /// Why [`Self::boot_vm`] cannot do this check for any VM. Called before a restore writes
    /// anything.
    fn boot_obstacle(&self, check: &BootCheck) -> Option<&'static str>;

    /// Starts a VM and watches it until it has booted, it ends, or the check times out. The VM then
    /// stays as it is, whatever the result.
    ///
    /// # Errors
    /// The VM could not be started or queried. A VM that does not boot is not an error.
    async fn boot_vm(
        &self,
        lease: &Lease,
        vm: VmGuid,
        check: &BootCheck,
    ) -> Result<BootReport, HypervisorError>;

    /// Stores a picture of a running VM's screen as `stem` plus the extension of its format, and
    /// returns that path. `None` if there is no picture; the log has the reason.
    async fn save_screenshot(&self, vm: VmGuid, stem: &Path) -> Option<PathBuf>;
}

/// How a boot is checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootCheck {
    /// Timeout of the check.
    pub timeout: Duration,
    /// Text that must appear on a serial console. When given, no other sign counts.
    pub text: Option<String>,
    /// Whether a screen that no longer changes counts as a sign. It is a weak one: a boot loader's
    /// menu does not change either.
    pub screen: bool,
    /// A port that must accept a connection. When given, no other sign counts.
    pub port: Option<GuestPort>,
}

/// A sign that a VM has booted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootEvidence {
    /// The guest agent answered.
    GuestAgent,
    /// The heartbeat integration service is in contact.
    Heartbeat,
    /// This line appeared on a serial console.
    Console(String),
    /// The guest accepted a connection to this TCP port.
    Port(u16),
    /// The screen shows a picture of this size that no longer changes.
    Screen {
        /// Width of the screen in pixels.
        width: u32,
        /// Height of the screen in pixels.
        height: u32,
    },
}

impl std::fmt::Display for BootEvidence {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::GuestAgent => f.write_str("its guest agent answers"),
            Self::Heartbeat => f.write_str("its heartbeat service is in contact"),
            Self::Console(line) => write!(f, "its serial console says {line:?}"),
            Self::Port(port) => write!(f, "it accepts connections on port {port}"),
            Self::Screen { width, height } => write!(
                f,
                "its screen shows a settled picture of {width} x {height}, which a boot loader's menu would, too"
            ),
        }
    }
}

/// The observations during the boot of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BootReport {
    /// The sign that the VM has booted; `None` when no sign was seen.
    pub evidence: Option<BootEvidence>,
    /// How long the VM was watched.
    pub elapsed: Duration,
    /// Why the VM ended or stopped by itself, as far as known.
    pub ended: Option<String>,
    /// Signs that did not appear or could not be checked, one clause each.
    pub missing_evidence: Vec<String>,
    /// The last lines of the VM's console.
    pub console: Vec<String>,
    /// File with a picture of the VM's screen.
    pub screenshot: Option<PathBuf>,
}

impl BootReport {
    /// One sentence for the report.
    #[must_use]
    pub fn sentence(&self, vm: &str) -> String {
        let seconds = self.elapsed.as_secs_f64();
        if let Some(sign) = &self.evidence {
            return format!("VM {vm:?} has booted: after {seconds:.1} s {sign}");
        }
        let mut out = match &self.ended {
            Some(how) => {
                format!(
                    "VM {vm:?} was restored and started and did not boot: after {seconds:.1} s {how}"
                )
            }
            None => {
                format!(
                    "VM {vm:?} was restored and runs, but was not seen to boot within {seconds:.1} s"
                )
            }
        };
        if !self.missing_evidence.is_empty() {
            out += &format!("; {}", self.missing_evidence.join("; "));
        }
        if !self.console.is_empty() {
            out += &format!("; its console ends with: {}", self.console.join(" | "));
        }
        if let Some(picture) = &self.screenshot {
            out += &format!("; its screen is in {}", picture.display());
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sign_makes_it_booted_and_the_sign_is_named() {
        let mut booting = BootReport {
            elapsed: Duration::from_millis(61_500),
            missing_evidence: vec!["its guest agent did not answer".into()],
            console: vec!["a".into(), "No bootable device.".into()],
            screenshot: Some("/vms/web.screen.png".into()),
            ..BootReport::default()
        };
        let reported = booting.sentence("web");
        for part in ["not seen to boot within 61.5 s", "agent", "a | No bootable", "web.screen.png"]
        {
            assert!(reported.contains(part), "{reported}");
        }
        booting.ended = Some("its QEMU ended".into());
        assert!(booting.sentence("web").contains("did not boot: after 61.5 s its QEMU ended"));
        booting.evidence = Some(BootEvidence::Console("web login:".into()));
        let reported = booting.sentence("web");
        assert_eq!(
            reported,
            "VM \"web\" has booted: after 61.5 s its serial console says \"web login:\""
        );
    }
}
