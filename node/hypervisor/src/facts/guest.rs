//! The guest of a VM, and its integration services.

/// A guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GuestFacts {
    /// The kind of guest.
    pub kind: GuestKind,
    /// Name of the operating system, as the guest reports it.
    pub os: String,
    /// Version of its operating system.
    pub os_version: String,
    /// The backup (volume shadow copy) service.
    pub backup: ServiceState,
    /// The data exchange service, which reports the operating system.
    pub exchange: ServiceState,
    /// Whether the integration services are of another version than the host's.
    pub other_version: Option<bool>,
}

/// Kinds of guests, which differ in how they are quiesced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum GuestKind {
    /// Quiesced by the writers of the volume shadow copy service.
    Windows,
    /// Linux or BSD: a daemon freezes the mounted file systems.
    Unix,
    /// Any guest with the QEMU guest agent. It freezes the mounted file systems and does not report
    /// whether applications took part.
    QemuAgent,
    /// Unknown.
    #[default]
    Unknown,
}

impl GuestKind {
    /// Derives the kind from the name of the operating system.
    #[must_use]
    pub fn of(os: &str) -> Self {
        let os = os.to_ascii_lowercase();
        let is = |words: &[&str]| words.iter().any(|w| os.contains(w));
        if is(&["windows"]) {
            Self::Windows
        } else if is(&[
            "linux", "bsd", "ubuntu", "debian", "red hat", "rhel", "centos", "rocky", "alma",
            "suse", "oracle", "fedora", "photon",
        ]) {
            Self::Unix
        } else {
            Self::Unknown
        }
    }
}

/// State of an integration service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ServiceState {
    /// Works, with a current protocol.
    Running,
    /// Works, with an older protocol that the host still accepts.
    RunningOlderProtocol,
    /// Uses a protocol that the host does not accept.
    Incompatible,
    /// Has never answered: not installed, or not running.
    NoContact,
    /// Has answered before, but does not now.
    LostContact,
    /// Disabled for this VM.
    Disabled,
    /// Unknown.
    #[default]
    Unknown,
}

impl ServiceState {
    /// Derives the state from a component's EnabledState and its first OperationalStatus.
    #[must_use]
    pub fn of(enabled: Option<u64>, status: Option<u64>) -> Self {
        match (enabled, status) {
            (Some(3), _) => Self::Disabled,
            (_, Some(2)) => Self::Running,
            (_, Some(3)) => Self::RunningOlderProtocol,
            (_, Some(7)) => Self::Incompatible,
            (_, Some(12)) => Self::NoContact,
            (_, Some(13)) => Self::LostContact,
            _ => Self::Unknown,
        }
    }

    /// Whether the service can be used.
    #[must_use]
    pub fn answers(self) -> bool {
        matches!(self, Self::Running | Self::RunningOlderProtocol)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The two status numbers of a component.
    #[test]
    fn the_state_of_an_integration_service_follows_from_two_numbers() {
        let table = [
            (Some(2), Some(2), ServiceState::Running, true),
            (Some(2), Some(3), ServiceState::RunningOlderProtocol, true),
            (Some(2), Some(7), ServiceState::Incompatible, false),
            (Some(2), Some(12), ServiceState::NoContact, false),
            (Some(2), Some(13), ServiceState::LostContact, false),
            (Some(3), Some(2), ServiceState::Disabled, false),
            (None, None, ServiceState::Unknown, false),
        ];
        for (enabled, status, expected, answers) in table {
            let found = ServiceState::of(enabled, status);
            assert_eq!((found, found.answers()), (expected, answers), "{enabled:?} {status:?}");
        }
    }

    #[test]
    fn the_kind_of_a_guest_follows_from_the_name_of_its_system() {
        let table = [
            ("Windows Server 2022 Datacenter", GuestKind::Windows),
            ("Ubuntu 22.04.3 LTS", GuestKind::Unix),
            ("Red Hat Enterprise Linux", GuestKind::Unix),
            ("FreeBSD 14.1", GuestKind::Unix),
            ("", GuestKind::Unknown),
            ("TempleOS", GuestKind::Unknown),
        ];
        for (os, expected) in table {
            assert_eq!(GuestKind::of(os), expected, "{os}");
        }
    }
}
