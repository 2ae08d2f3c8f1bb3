//! The names of standby VMs and of their operations.

use crate::ids::JobId;
use crate::rpc::{MissingResource, PlanItem, StandbyOperation, StandbyPhase, StandbyReport};

/// The option with which a switch may leave data behind, or start doubtful data.
pub const ACCEPT_LOSS: &str = "--accept-loss";

/// How long a standby may lack a recovery point, unless its policy says otherwise.
pub const DEFAULT_MAX_LAG_MS: u64 = 3_600_000;

const INFIX: &str = "-outrider-standby-";
const ID_DIGITS: usize = 8;
/// Hyper-V accepts 100 in all.
const MAX_NAME_CHARS: usize = 70;

/// What a hypervisor calls a standby until its failover. Coordinators do not list a VM of such a name.
#[must_use]
pub fn standby_name(vm: &str, id: JobId) -> String {
    let id = id.0.simple().to_string();
    format!("{vm:.MAX_NAME_CHARS$}{INFIX}{}", &id[id.len() - ID_DIGITS..])
}

/// Whether `name` is the [`standby_name`] of any VM.
#[must_use]
pub fn is_standby_name(name: &str) -> bool {
    name.rsplit_once(INFIX)
        .is_some_and(|(_, id)| id.len() == ID_DIGITS && id.bytes().all(|it| it.is_ascii_hexdigit()))
}

impl StandbyOperation {
    /// Its name in JSON, such as `planned_failover`.
    #[must_use]
    pub fn name(self) -> String {
        self.as_str_name().trim_start_matches("STANDBY_OPERATION_").to_lowercase()
    }

    /// The inverse of [`Self::name`].
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::from_str_name(&format!("STANDBY_OPERATION_{}", name.to_uppercase()))
    }

    /// Whether it moves VMs that work, so that moving none is better than moving some.
    #[must_use]
    pub fn is_planned(self) -> bool {
        matches!(self, Self::PlannedFailover | Self::Failback)
    }

    /// Whether it only looks after a standby, and gives way to all other operations.
    #[must_use]
    pub fn is_routine(self) -> bool {
        matches!(self, Self::Update | Self::Verify | Self::Resync | Self::Test | Self::Fencing)
    }
}

impl std::fmt::Display for StandbyOperation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Verify => f.write_str("verification"),
            Self::Remove => f.write_str("removal"),
            _ => f.write_str(&self.name().replace('_', " ")),
        }
    }
}

impl PlanItem {
    /// The kind of what keeps an operation from succeeding.
    pub const OBSTACLE: &str = "obstacle";
    /// The kind of a note, which is also shown without a dry run.
    pub const WARNING: &str = "warning";
    /// The kind of a cluster's answer that a VM runs. The text is the node.
    pub const RUNNING: &str = "running";
    /// The kind of a cluster's answer that a VM does not run.
    pub const STOPPED: &str = "stopped";

    /// A line of this kind.
    #[must_use]
    pub fn new(kind: &str, text: impl Into<String>) -> Self {
        Self { kind: kind.to_owned(), text: text.into(), full_read_bytes: 0 }
    }

    /// Warns that the last backup reads all of a disk while the VM is off.
    #[must_use]
    pub fn full_read(disk: &str, size_bytes: u64, reason: &str) -> Self {
        let text = format!(
            "the last backup must read all of {disk} ({} MiB) during the downtime, because \
             {reason}",
            size_bytes.div_ceil(1 << 20)
        );
        Self { full_read_bytes: size_bytes, ..Self::new(Self::WARNING, text) }
    }

    /// What a host lacks for a VM.
    #[must_use]
    pub fn lack(missing: &MissingResource, needs_network: bool) -> Self {
        let MissingResource { kind, name, remedy, prevents_start } = missing;
        let is_fatal = *prevents_start || needs_network && kind == "network";
        let text = format!("the host that is to run the VM lacks the {kind} {name}: {remedy}");
        Self::new(if is_fatal { Self::OBSTACLE } else { Self::WARNING }, text)
    }
}

impl StandbyReport {
    /// Whether it could start, but with data that a restore of its original has discarded.
    #[must_use]
    pub fn has_discarded_data(&self) -> bool {
        self.is_discarded && self.phase() == StandbyPhase::Ready
    }
}

impl StandbyPhase {
    /// Its name in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Ready => "ready",
            Self::Broken => "broken",
            Self::Changed => "changed",
            Self::FailedOver => "failed-over",
        }
    }
}
