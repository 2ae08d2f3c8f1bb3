//! Plans how a checkpoint is taken and which consistency it has: a pure function of the VM's facts
//! and the group's policy.
//!
//! The plan is a list of ways, best first. The next way is tried only after the guest itself failed
//! to quiesce, which the host cannot know in advance. Everything else is decided here. A way that
//! gives less than the group's minimum is never in the list.
//!
//! The plan also covers hosts up to Server 2012 R2, although they are refused as sources (see
//! `precheck`): it explains what backups there would be like.

use outrider_hypervisor::facts::{GuestKind, HyperVRelease, ReplicaSide, ServiceState, VmFacts};
use outrider_hypervisor::{PowerState, ReplicaRole, VmState, tracks_changes};
use outrider_proto::rpc::Consistency;

/// How often a guest is asked to quiesce before the next way is tried: its writers sometimes fail
/// for temporary reasons.
const QUIESCE_ATTEMPTS: u32 = 2;

/// The policy of the protection group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConsistencyPolicy {
    /// The preferred consistency.
    pub wanted: Consistency,
    /// The minimum consistency; the backup fails below it.
    pub minimum: Consistency,
    /// Whether guests may be quiesced.
    pub quiesce: bool,
    /// Whether a running VM may be saved for a short time.
    pub offline: bool,
}

/// How the VM is prepared for the checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PreparationMethod {
    /// The guest quiesces first.
    Quiesce,
    /// The disks are captured in their current state, without the guest's help.
    Plain,
    /// The VM is already off or saved.
    AsItIs,
    /// The VM is saved, captured, and resumed.
    SaveFirst,
}

/// One way of taking the checkpoint, and the resulting consistency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointStrategy {
    /// How the checkpoint is taken.
    pub method: PreparationMethod,
    /// The consistency of the checkpoint.
    pub gives: Consistency,
    /// How often this way is tried.
    pub attempts: u32,
    /// Why this way is used: stored and shown with the recovery point.
    pub reason: String,
}

/// An unmet condition for a better consistency.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnmetCondition {
    /// The unmet condition.
    pub condition: String,
    /// What the operator can do about it.
    pub remedy: &'static str,
}

/// The ways to try, best first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsistencyPlan {
    /// Contains at least one way.
    pub ways: Vec<CheckpointStrategy>,
    /// Why the plan contains nothing better.
    pub unmet: Vec<UnmetCondition>,
}

/// No way reaches the minimum: the unmet conditions, each with its remedy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "VM {vm:?} cannot be backed up with the consistency that its group requires ({minimum}): {}",
    describe(conditions)
)]
pub struct ConsistencyError {
    /// Name of the VM.
    pub vm: String,
    /// Text form of the minimum.
    pub minimum: &'static str,
    /// Contains at least one condition.
    pub conditions: Vec<UnmetCondition>,
}

fn describe(conditions: &[UnmetCondition]) -> String {
    let one = |c: &UnmetCondition| format!("{} ({})", c.condition, c.remedy);
    conditions.iter().map(one).collect::<Vec<_>>().join("; ")
}

/// Rank for the comparison with a minimum; higher is better.
fn rank(consistency: Consistency) -> u8 {
    match consistency {
        Consistency::Unspecified => 0,
        Consistency::Crash => 1,
        Consistency::SavedState => 2,
        Consistency::FileSystem => 3,
        // The guest left the disks of a VM that is off in a clean state.
        Consistency::Application | Consistency::Off => 4,
    }
}

/// Text form used in manifests and sentences.
#[must_use]
pub fn text(consistency: Consistency) -> &'static str {
    match consistency {
        Consistency::Unspecified => "UNSPECIFIED",
        Consistency::Crash => "CRASH",
        Consistency::FileSystem => "FILE_SYSTEM",
        Consistency::Application => "APPLICATION",
        Consistency::SavedState => "SAVED_STATE",
        Consistency::Off => "OFF",
    }
}

/// The inverse of [`text`].
#[must_use]
pub fn from_text(text_form: &str) -> Consistency {
    [
        Consistency::Crash,
        Consistency::FileSystem,
        Consistency::Application,
        Consistency::SavedState,
        Consistency::Off,
    ]
    .into_iter()
    .find(|c| text(*c) == text_form)
    .unwrap_or(Consistency::Unspecified)
}

/// Plans the ways of taking a checkpoint.
///
/// # Errors
/// [`ConsistencyError`] when no way reaches the minimum.
pub fn plan(state: &VmState, want: ConsistencyPolicy) -> Result<ConsistencyPlan, ConsistencyError> {
    let ConsistencyPlan { ways, mut unmet } = all_strategies(state, want);
    let (enough, too_little): (Vec<CheckpointStrategy>, Vec<CheckpointStrategy>) =
        ways.into_iter().partition(|w| rank(w.gives) >= rank(want.minimum));
    if enough.is_empty() {
        // If no condition explains the failure, list the ways that fall short of the minimum.
        if unmet.is_empty() {
            unmet.extend(too_little.iter().map(|w| UnmetCondition {
                condition: format!("{}, which gives {} only", w.reason, text(w.gives)),
                remedy: "accept it with `outrider group edit GROUP --minimum LEVEL`",
            }));
        }
        return Err(ConsistencyError {
            vm: state.vm.name.clone(),
            minimum: text(want.minimum),
            conditions: unmet,
        });
    }
    Ok(ConsistencyPlan { ways: enough, unmet })
}

fn all_strategies(state: &VmState, want: ConsistencyPolicy) -> ConsistencyPlan {
    let way = |method, gives, reason: &str| CheckpointStrategy {
        method,
        gives,
        attempts: if method == PreparationMethod::Quiesce { QUIESCE_ATTEMPTS } else { 1 },
        reason: reason.to_owned(),
    };
    let only = |way, condition: &str, remedy| ConsistencyPlan {
        ways: vec![way],
        unmet: vec![UnmetCondition { condition: condition.to_owned(), remedy }],
    };
    if let Some((gives, reason)) = state.facts.consistency {
        let mut ways = vec![way(PreparationMethod::Plain, gives, reason)];
        if state.facts.has_vss_writers && want.quiesce {
            let reason = "the VSS writers prepared a copy backup";
            ways.insert(0, way(PreparationMethod::Quiesce, Consistency::Application, reason));
        }
        return ConsistencyPlan { ways, unmet: vec![] };
    }
    if is_replica(state) {
        return only(
            way(
                PreparationMethod::Plain,
                Consistency::Crash,
                "a replica is written to by its host: never better than crash-consistent",
            ),
            "it is a replica",
            "protect the primary VM, or accept crash consistency",
        );
    }
    match state.vm.power {
        PowerState::Off => {
            return ConsistencyPlan {
                ways: vec![way(PreparationMethod::AsItIs, Consistency::Off, "the VM was off")],
                unmet: vec![],
            };
        }
        PowerState::Saved if state.facts.guest.kind == GuestKind::QemuAgent => {
            return only(
                way(
                    PreparationMethod::AsItIs,
                    Consistency::Crash,
                    "the VM was saved, and its memory is not part of the point",
                ),
                "it is saved",
                "start it, or accept crash consistency",
            );
        }
        PowerState::Saved => {
            return only(
                way(
                    PreparationMethod::AsItIs,
                    Consistency::SavedState,
                    "the VM was saved, its memory is part of the point",
                ),
                "it is saved",
                "start it, or accept a saved state",
            );
        }
        PowerState::Running | PowerState::Paused | PowerState::Other => {}
    }
    let release = state.facts.host.release();
    let mut unmet = unmet_for_quiescing(state, want, release);
    let mut ways = Vec::new();
    let better_than_crash = want.wanted == Consistency::Unspecified
        || rank(want.wanted) > rank(Consistency::SavedState);
    if unmet.is_empty() && (better_than_crash || release == HyperVRelease::Server2012) {
        let (gives, reason) = quiesced_consistency(&state.facts);
        ways.push(way(PreparationMethod::Quiesce, gives, reason));
    }
    let save = || {
        way(
            PreparationMethod::SaveFirst,
            Consistency::SavedState,
            &because("saved for a moment", &unmet),
        )
    };
    let may_save = want.offline && state.vm.power == PowerState::Running;
    let not_allowed = UnmetCondition {
        condition: "saving it for a moment is not allowed".into(),
        remedy: "allow it with `outrider group edit GROUP --allow-offline`",
    };
    if want.wanted == Consistency::SavedState {
        // The policy requires this way, so no lesser one replaces it.
        return if may_save {
            ConsistencyPlan {
                ways: vec![way(
                    PreparationMethod::SaveFirst,
                    Consistency::SavedState,
                    "saved for a moment, as the group asks for",
                )],
                unmet: vec![],
            }
        } else if want.offline {
            only_unmet("it is paused: it can be saved only while it runs", "resume it")
        } else {
            ConsistencyPlan { ways: vec![], unmet: vec![not_allowed] }
        };
    }
    if release == HyperVRelease::Server2012 {
        // These hosts cannot checkpoint a running VM without its guest: the writer saves the VM.
        if may_save {
            ways.push(save());
        } else if ways.is_empty() {
            unmet.push(not_allowed);
        }
        return ConsistencyPlan { ways, unmet };
    }
    if may_save && rank(want.minimum) == rank(Consistency::SavedState) {
        ways.push(save());
    }
    let reason = if want.wanted == Consistency::Crash {
        "the group requires no more".to_owned()
    } else {
        because("the disks as they were in that moment", &unmet)
    };
    ways.push(way(PreparationMethod::Plain, Consistency::Crash, &reason));
    ConsistencyPlan { ways, unmet }
}

fn only_unmet(condition: &str, remedy: &'static str) -> ConsistencyPlan {
    ConsistencyPlan {
        ways: vec![],
        unmet: vec![UnmetCondition { condition: condition.to_owned(), remedy }],
    }
}

fn because(what: &str, unmet: &[UnmetCondition]) -> String {
    if unmet.is_empty() { what.to_owned() } else { format!("{what}: {}", describe(unmet)) }
}

fn is_replica(state: &VmState) -> bool {
    state.vm.replica != ReplicaRole::None
        || state.facts.replication.iter().any(|r| r.side.receives() || r.side == ReplicaSide::Test)
}

/// The consistency after quiescing, which depends on the kind of guest.
fn quiesced_consistency(facts: &VmFacts) -> (Consistency, &'static str) {
    match facts.guest.kind {
        GuestKind::Windows => (Consistency::Application, "VSS writers quiesced the guest"),
        GuestKind::Unix => {
            (Consistency::FileSystem, "the guest's daemon froze its mounted file systems")
        }
        GuestKind::QemuAgent => {
            (Consistency::FileSystem, "the QEMU guest agent froze the guest's mounted file systems")
        }
        // It is unknown whether applications took part.
        GuestKind::Unknown => (
            Consistency::FileSystem,
            "the guest was quiesced, and does not report its operating system (no Data Exchange service)",
        ),
    }
}

/// The conditions for quiescing that the host can check. Conditions that only the guest can check
/// (dynamic disks, FAT, failing writers) appear as a failure of the guest.
fn unmet_for_quiescing(
    state: &VmState,
    want: ConsistencyPolicy,
    release: HyperVRelease,
) -> Vec<UnmetCondition> {
    let mut unmet = Vec::new();
    let mut add = |condition: String, remedy| unmet.push(UnmetCondition { condition, remedy });
    if state.vm.power == PowerState::Paused {
        add(
            "it is paused: no code runs in it that could prepare it".into(),
            "resume it, or accept crash consistency",
        );
    }
    if !want.quiesce {
        add(
            "quiescing is switched off for its group".into(),
            "switch it on with `outrider group edit GROUP --no-quiesce=false`",
        );
    }
    let backup = state.facts.guest.backup;
    if state.vm.power != PowerState::Paused
        && let Some((condition, remedy)) = service_obstacle(backup, state.facts.guest.kind)
    {
        add(condition.to_owned(), remedy);
    }
    if release == HyperVRelease::Server2016 && !tracks_changes(&state.vm.version) {
        add(
            format!(
                "its configuration version is {}: production checkpoints need 6.2 or later",
                state.vm.version
            ),
            "upgrade it with Update-VMVersion while it is off",
        );
    }
    if release < HyperVRelease::Server2016 {
        if release == HyperVRelease::Server2012R2 && state.facts.scsi == Some(false) {
            add(
                "it has no SCSI controller, which the host's writer needs (event 10103)".into(),
                "add one while it is off; it may stay empty",
            );
        }
        if state.facts.checkpoints_beside_disks == Some(false) {
            add(
                "its checkpoint files are on another volume than its disks".into(),
                "set the checkpoint location to the volume of its disks",
            );
        }
    }
    unmet
}

fn service_obstacle(
    service: ServiceState,
    guest: GuestKind,
) -> Option<(&'static str, &'static str)> {
    let install = match guest {
        GuestKind::Windows => {
            "start the Hyper-V Volume Shadow Copy Requestor service in the guest, or install its integration services"
        }
        GuestKind::Unix => {
            "install and start the guest's hv_vss_daemon (hyperv-daemons, linux-cloud-tools)"
        }
        GuestKind::QemuAgent => return of_qemu(service),
        GuestKind::Unknown => {
            "install or start the integration services in the guest, or accept crash consistency"
        }
    };
    Some(match service {
        ServiceState::Running | ServiceState::RunningOlderProtocol => return None,
        ServiceState::Disabled => (
            "its backup (volume shadow copy) integration service is switched off",
            "switch it on with Enable-VMIntegrationService",
        ),
        ServiceState::Incompatible => (
            "the guest's backup integration service is too old for this host",
            "update the integration services in the guest",
        ),
        ServiceState::LostContact => {
            ("the guest's backup integration service stopped answering", install)
        }
        ServiceState::NoContact | ServiceState::Unknown => {
            ("the guest's backup integration service does not answer", install)
        }
    })
}

fn of_qemu(service: ServiceState) -> Option<(&'static str, &'static str)> {
    (!service.answers()).then_some((
        "its QEMU guest agent is not connected",
        "install qemu-guest-agent in the guest and give the VM its channel (docs/operations/libvirt.md, docs/operations/qemu.md), or accept crash consistency",
    ))
}

#[cfg(test)]
pub(crate) mod tests;
