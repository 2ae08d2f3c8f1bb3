//! One test row for each combination of guest, power state and policy that decides the
//! consistency.

use Consistency::{Application, Crash, FileSystem, Off, SavedState};
use outrider_hypervisor::facts::{
    GuestFacts, HostState, ReplicationHealth, ReplicationRelationship, ReplicationState,
    UserCheckpointType,
};
use outrider_hypervisor::{ReplicaRole, VmSummary};
use outrider_proto::ids::VmGuid;

use super::*;

/// A Windows guest on Server 2022.
pub(crate) fn state(power: PowerState, guest_answers: bool) -> VmState {
    let backup = if guest_answers { ServiceState::Running } else { ServiceState::NoContact };
    let guest = GuestFacts { kind: GuestKind::Windows, backup, ..GuestFacts::default() };
    let host = HostState { build: Some(20348), functional_level: Some(11), ..HostState::default() };
    VmState {
        vm: VmSummary {
            blocker: None,
            images: None,
            guid: VmGuid::random(),
            name: "vm".into(),
            power,
            replica: ReplicaRole::None,
            realized: true,
            clustered: true,
            cluster_owner: Some("h1".into()),
            cluster_group: None,
            generation: 2,
            version: "10.0".into(),
            disks: vec![],
            volumes: vec![],
            notes: String::new(),
        },
        busy: false,
        operation: outrider_hypervisor::VmOperation::None,
        facts: VmFacts { guest, host, scsi: Some(true), ..VmFacts::default() },
        volumes: vec![],
    }
}

/// Application consistency is preferred, any is accepted, and no interruption is allowed.
const ASKED: ConsistencyPolicy =
    ConsistencyPolicy { wanted: Application, minimum: Crash, quiesce: true, offline: false };
const OFFLINE: ConsistencyPolicy = ConsistencyPolicy { offline: true, ..ASKED };

fn on(build: u32) -> impl Fn(&mut VmState) {
    move |s| s.facts.host.build = Some(build)
}

fn with(changes: &[&dyn Fn(&mut VmState)]) -> VmState {
    let mut vm = state(PowerState::Running, true);
    for change in changes {
        change(&mut vm);
    }
    vm
}

fn replica(side: ReplicaSide) -> impl Fn(&mut VmState) {
    move |s| {
        s.vm.power = PowerState::Off;
        s.facts.replication = vec![ReplicationRelationship {
            side,
            state: ReplicationState::Replicating,
            health: ReplicationHealth::Ok,
        }];
    }
}

struct Row {
    /// Requirement or line of the facts.
    id: &'static str,
    vm: VmState,
    want: ConsistencyPolicy,
    /// Expected methods and results, best first; empty when refused.
    expect: Vec<(PreparationMethod, Consistency)>,
    /// Words in the reason of the last way, or in the refusal.
    says: &'static str,
}

fn row(
    id: &'static str,
    changes: &[&dyn Fn(&mut VmState)],
    want: ConsistencyPolicy,
    expect: &[(PreparationMethod, Consistency)],
    says: &'static str,
) -> Row {
    Row { id, vm: with(changes), want, expect: expect.to_vec(), says }
}

#[allow(clippy::too_many_lines, reason = "one table")]
fn table() -> Vec<Row> {
    use PreparationMethod::{AsItIs, Plain, Quiesce, SaveFirst};
    let power = |power| move |s: &mut VmState| s.vm.power = power;
    let backup = |service| move |s: &mut VmState| s.facts.guest.backup = service;
    let kind = |kind| move |s: &mut VmState| s.facts.guest.kind = kind;
    let no_scsi = |s: &mut VmState| s.facts.scsi = Some(false);
    let elsewhere = |s: &mut VmState| s.facts.checkpoints_beside_disks = Some(false);
    let silent = backup(ServiceState::NoContact);
    let asked = |wanted| ConsistencyPolicy { wanted, ..ASKED };
    let least = |minimum| ConsistencyPolicy { minimum, ..ASKED };
    let app = (Quiesce, Application);
    let crash = (Plain, Crash);
    vec![
        row("Windows at rest on 2016+", &[], ASKED, &[app, crash], "in that moment"),
        row(
            "the service may be older",
            &[&backup(ServiceState::RunningOlderProtocol)],
            ASKED,
            &[app, crash],
            "",
        ),
        row("no silent downgrade", &[], least(Application), &[app], "writers"),
        row(
            "service off",
            &[&backup(ServiceState::Disabled)],
            ASKED,
            &[crash],
            "Enable-VMIntegrationService",
        ),
        row("service absent", &[&silent], ASKED, &[crash], "does not answer"),
        row("service too old", &[&backup(ServiceState::Incompatible)], ASKED, &[crash], "too old"),
        row(
            "service lost",
            &[&backup(ServiceState::LostContact)],
            ASKED,
            &[crash],
            "stopped answering",
        ),
        row(
            "Linux with the daemon",
            &[&kind(GuestKind::Unix)],
            ASKED,
            &[(Quiesce, FileSystem), crash],
            "",
        ),
        row(
            "Linux without it",
            &[&kind(GuestKind::Unix), &silent],
            ASKED,
            &[crash],
            "hv_vss_daemon",
        ),
        row(
            "QEMU with the guest agent",
            &[&kind(GuestKind::QemuAgent)],
            ASKED,
            &[(Quiesce, FileSystem), crash],
            "",
        ),
        row(
            "QEMU without it: its own agent is named, not Hyper-V's",
            &[&kind(GuestKind::QemuAgent), &silent],
            ASKED,
            &[crash],
            "qemu-guest-agent",
        ),
        row(
            "Linux is never application-consistent",
            &[&kind(GuestKind::Unix)],
            least(Application),
            &[],
            "FILE_SYSTEM only",
        ),
        row(
            "an unknown guest is not called more than file-system consistent",
            &[&kind(GuestKind::Unknown)],
            ASKED,
            &[(Quiesce, FileSystem), crash],
            "",
        ),
        row("and says so", &[&kind(GuestKind::Unknown)], least(Application), &[], "Data Exchange"),
        row("crash is asked for", &[], asked(Crash), &[crash], "requires no more"),
        row(
            "user checkpoints disabled change no plan",
            &[&|s| s.facts.user_snapshots = UserCheckpointType::Disabled],
            ASKED,
            &[app, crash],
            "",
        ),
        row(
            "nor does their type",
            &[&|s| s.facts.user_snapshots = UserCheckpointType::Standard],
            ASKED,
            &[app, crash],
            "",
        ),
        row("paused", &[&power(PowerState::Paused)], ASKED, &[crash], "paused"),
        row(
            "paused, and more is insisted on",
            &[&power(PowerState::Paused)],
            least(FileSystem),
            &[],
            "resume it",
        ),
        row("saved", &[&power(PowerState::Saved)], ASKED, &[(AsItIs, SavedState)], "memory"),
        row(
            "saved state is not application-consistent",
            &[&power(PowerState::Saved)],
            least(Application),
            &[],
            "start it",
        ),
        row("off", &[&power(PowerState::Off)], least(Application), &[(AsItIs, Off)], "off"),
        row("2012 R2, all conditions", &[&on(9600)], ASKED, &[app, crash], ""),
        row("2012 R2 without SCSI", &[&on(9600), &no_scsi], ASKED, &[crash], "10103"),
        row(
            "2012 R2, checkpoints elsewhere",
            &[&on(9600), &elsewhere],
            ASKED,
            &[crash],
            "another volume",
        ),
        row("2016+ needs no SCSI controller", &[&no_scsi], ASKED, &[app, crash], ""),
        row("nor checkpoints beside the disks", &[&elsewhere], ASKED, &[app, crash], ""),
        row("2012, all conditions", &[&on(9200)], ASKED, &[app], "writers"),
        row(
            "2012, saved only by policy",
            &[&on(9200), &silent],
            OFFLINE,
            &[(SaveFirst, SavedState)],
            "does not answer",
        ),
        row("2008 R2, too", &[&on(7601), &silent], OFFLINE, &[(SaveFirst, SavedState)], ""),
        row(
            "else every unmet condition with its remedy",
            &[&on(9200), &silent],
            ASKED,
            &[],
            "--allow-offline",
        ),
        row(
            "each of them",
            &[&on(9200), &silent, &elsewhere],
            ASKED,
            &[],
            "set the checkpoint location",
        ),
        row(
            "saved when asked for",
            &[],
            ConsistencyPolicy { wanted: SavedState, ..OFFLINE },
            &[(SaveFirst, SavedState)],
            "asks for",
        ),
        row("and never without being allowed", &[], asked(SavedState), &[], "--allow-offline"),
        row(
            "a paused VM is not saved",
            &[&power(PowerState::Paused)],
            ConsistencyPolicy { wanted: SavedState, ..OFFLINE },
            &[],
            "resume",
        ),
        row(
            "allowed, but 2016+ has a better way than interrupting",
            &[&silent],
            OFFLINE,
            &[crash],
            "",
        ),
        row(
            "allowed, and crash is too little",
            &[&silent],
            ConsistencyPolicy { minimum: SavedState, ..OFFLINE },
            &[(SaveFirst, SavedState)],
            "does not answer",
        ),
        row(
            "quiescing off",
            &[],
            ConsistencyPolicy { quiesce: false, ..ASKED },
            &[crash],
            "switched off for its group",
        ),
        row(
            "quiescing off and more insisted on",
            &[],
            ConsistencyPolicy { quiesce: false, ..least(FileSystem) },
            &[],
            "--no-quiesce=false",
        ),
        row(
            "old configuration version",
            &[&|s| s.vm.version = "5.0".into()],
            ASKED,
            &[crash],
            "6.2",
        ),
        row(
            "primary side",
            &[&|s| replica(ReplicaSide::Primary)(s), &power(PowerState::Running)],
            ASKED,
            &[app, crash],
            "",
        ),
        row("replica side", &[&replica(ReplicaSide::Replica)], ASKED, &[crash], "replica"),
        row("extended replica", &[&replica(ReplicaSide::Extended)], ASKED, &[crash], "replica"),
        row(
            "a replica is never better",
            &[&replica(ReplicaSide::Replica)],
            least(Application),
            &[],
            "protect the primary",
        ),
        row(
            "reported by the VM itself",
            &[&|s| s.vm.replica = ReplicaRole::TestReplica],
            ASKED,
            &[crash],
            "",
        ),
        row("what only the guest sees leads to the next way", &[], ASKED, &[app, crash], ""),
        row(
            "a shielded VM is captured as any other",
            &[&|s| s.facts.shielded = true],
            ASKED,
            &[app, crash],
            "",
        ),
    ]
}

#[test]
fn every_row_of_the_requirements_has_its_way() {
    for row in table() {
        let found = plan(&row.vm, row.want);
        let (ways, said) = match &found {
            Ok(plan) => {
                let ways = plan.ways.iter().map(|w| (w.method, w.gives)).collect();
                (ways, plan.ways.last().map(|w| w.reason.clone()).unwrap_or_default())
            }
            Err(no_way) => (Vec::new(), no_way.to_string()),
        };
        assert_eq!(ways, row.expect, "{}: {found:?}", row.id);
        assert!(said.contains(row.says), "{}: {said}", row.id);
    }
}

/// Every refusal lists its conditions, each with a remedy.
#[test]
fn a_refusal_lists_conditions_with_remedies() {
    for row in table().into_iter().filter(|r| r.expect.is_empty()) {
        let no_way = plan(&row.vm, row.want).expect_err(row.id);
        assert!(!no_way.conditions.is_empty(), "{}", row.id);
        for condition in &no_way.conditions {
            assert!(!condition.condition.is_empty() && !condition.remedy.is_empty(), "{}", row.id);
        }
    }
}

/// For every combination of facts: no way is below the minimum, none interrupts a VM without
/// permission, none quiesces a guest where that is switched off, and the ways are ordered from best
/// to worst.
#[test]
fn no_plan_breaks_the_policy() {
    let powers = [
        PowerState::Running,
        PowerState::Off,
        PowerState::Saved,
        PowerState::Paused,
        PowerState::Other,
    ];
    let services = [
        ServiceState::Running,
        ServiceState::RunningOlderProtocol,
        ServiceState::Disabled,
        ServiceState::NoContact,
        ServiceState::Unknown,
    ];
    let kinds = [GuestKind::Windows, GuestKind::Unix, GuestKind::QemuAgent, GuestKind::Unknown];
    let levels = [Consistency::Unspecified, Crash, SavedState, FileSystem, Application];
    let mut plans = 0;
    for power in powers {
        for service in services {
            for kind in kinds {
                for build in [7601, 9200, 9600, 14393, 26100] {
                    let mut vm = state(power, true);
                    vm.facts.guest.backup = service;
                    vm.facts.guest.kind = kind;
                    vm.facts.host.build = Some(build);
                    for wanted in levels {
                        for minimum in levels {
                            for (quiesce, offline) in
                                [(true, true), (true, false), (false, true), (false, false)]
                            {
                                let want = ConsistencyPolicy { wanted, minimum, quiesce, offline };
                                plans += 1;
                                let Ok(plan) = plan(&vm, want) else { continue };
                                let what = format!("{vm:?} {want:?} {plan:?}");
                                assert!(!plan.ways.is_empty(), "{what}");
                                for way in &plan.ways {
                                    assert!(rank(way.gives) >= rank(minimum), "{what}");
                                    assert!(
                                        offline || way.method != PreparationMethod::SaveFirst,
                                        "{what}"
                                    );
                                    assert!(
                                        quiesce || way.method != PreparationMethod::Quiesce,
                                        "{what}"
                                    );
                                    assert!(!way.reason.is_empty(), "{what}");
                                }
                                let worse =
                                    plan.ways.is_sorted_by(|a, b| rank(a.gives) > rank(b.gives));
                                assert!(worse, "{what}");
                            }
                        }
                    }
                }
            }
        }
    }
    assert_eq!(plans, 5 * 5 * 4 * 5 * 25 * 4);
}

#[test]
fn text_forms_round_trip() {
    for c in [Crash, FileSystem, Application, Off, SavedState] {
        assert_eq!(from_text(text(c)), c);
    }
}
