use outrider_hypervisor::facts::{
    ClusterGroupState, ClusterNodeState, ReplicaSide, ReplicationHealth, ReplicationRelationship,
    ReplicationState, StorageVolume,
};
use outrider_hypervisor::{PowerState, VmDisk};
use outrider_proto::ids::CheckpointId;

use super::*;
use crate::backup::consistency::tests::state;

const GIB: u64 = 1 << 30;

fn vm() -> VmState {
    state(PowerState::Running, true)
}

fn situation(require_all_disks: bool) -> PrecheckContext<'static> {
    PrecheckContext {
        foreign: &[],
        require_all_disks,
        redirected_waited: false,
        space: SpaceRequirement::Unknown,
    }
}

fn obstacle(state: &VmState) -> Option<Obstacle> {
    check(state, situation(false)).0
}

fn disk(path: &str, format: DiskFileFormat, uncapturable: Option<&'static str>) -> VmDisk {
    let slot = "0\\1".to_owned();
    VmDisk { disk_id: None, size: 0, slot, path: path.to_owned(), format, uncapturable }
}

fn volume(free: u64, disk_bytes: u64) -> StorageVolume {
    let folder = "/csv/v1".into();
    StorageVolume {
        folder,
        free,
        disk_bytes,
        access: VolumeAccess::Direct,
        usual: VolumeAccess::Direct,
    }
}

#[test]
fn a_healthy_vm_has_no_obstacle() {
    let mut vm = vm();
    vm.volumes = vec![volume(GIB, 0)];
    assert_eq!(check(&vm, situation(true)), (None, vec![]));
}

/// At least 1 GiB, and disk size x churn x window, for each volume and the disks on it.
#[test]
fn too_little_space_names_the_volume_and_the_need() {
    for (free, disk_bytes, needs_mib) in [(GIB - 1, 0, "1024"), (4 * GIB, 100 * GIB, "5120")] {
        let mut vm = vm();
        vm.volumes = vec![volume(100 * GIB, 100 * GIB), volume(free, disk_bytes)];
        let found = obstacle(&vm).expect("too little");
        assert_eq!((found.code, found.temporary), (error_code::LOW_SPACE, false));
        let says = found.message.contains("/csv/v1") && found.message.contains(needs_mib);
        assert!(says, "{}", found.message);
    }
    let mut vm = vm();
    // Disks on another volume need no space on this one.
    vm.volumes = vec![volume(2 * GIB, 10 * GIB), volume(100 * GIB, 1000 * GIB)];
    assert_eq!(obstacle(&vm), None);
}

#[test]
fn space_follows_from_what_was_measured_unless_the_group_sets_it() {
    const TIB: u64 = 1 << 40;
    for (set, measured, disk_bytes, needed) in [
        (0, 0, 2 << 20, GIB),
        (0, 0, TIB, TIB / 20),
        (0, 3 * GIB, TIB, 3 * GIB),
        (0, 1, TIB, GIB),
        (0, 9 * TIB, 2 * GIB, 2 * GIB),
        (5 << 20, 3 * GIB, TIB, 5 << 20),
    ] {
        assert_eq!(SpaceRequirement::of(set, measured).on(disk_bytes), needed);
    }
}

#[test]
fn a_disk_that_cannot_be_captured_is_a_warning_unless_the_group_insists() {
    let mut vm = vm();
    vm.vm.disks = vec![
        disk("PhysicalDrive2", DiskFileFormat::Device, Some("it is a pass-through disk")),
        disk("FC0", DiskFileFormat::Device, Some("it is a virtual Fibre Channel adapter")),
    ];
    let insisted = check(&vm, situation(true)).0.expect("an obstacle");
    assert_eq!((insisted.code, insisted.temporary), (error_code::DISK_UNSUPPORTED, false));
    let (none, warnings) = check(&vm, situation(false));
    assert_eq!(none, None);
    assert!(warnings[0].contains("pass-through") && warnings[1].contains("FC0"), "{warnings:?}");
}

#[test]
fn a_vhd_set_is_no_obstacle_but_explains_a_refused_checkpoint() {
    let mut vm = vm();
    assert_eq!(vhd_set_refusal(&vm, "refused"), None);
    vm.vm.disks =
        vec![disk(r"C:\q.vhds", DiskFileFormat::VhdSet, Some("it is shared between VMs"))];
    assert_eq!(obstacle(&vm), None);
    let found = vhd_set_refusal(&vm, "refused").expect("an obstacle");
    assert!(!found.temporary && found.message.contains("VHD set"), "{}", found.message);
}

#[test]
fn another_products_checkpoint_is_waited_for_and_never_touched() {
    let foreign =
        [Checkpoint { id: CheckpointId::random(), name: "Other 7".into(), path: String::new() }];
    let found = check(&vm(), PrecheckContext { foreign: &foreign, ..situation(false) }).0;
    let found = found.expect("an obstacle");
    assert!(found.temporary && found.message.contains("Other 7"));
}

type Change = fn(&mut VmState);

/// Which obstacles are waited for and which are not, each with
/// its own message.
#[test]
fn conflicting_operations_and_unusable_hosts_have_a_sentence_each() {
    let table: [(&str, Change, bool, &str); 16] = [
        ("planned", |s| s.vm.realized = false, true, "planned"),
        ("migrating", |s| (s.busy, s.operation) = (true, VmOperation::Migrating), true, "migrated"),
        (
            "storage",
            |s| (s.busy, s.operation) = (true, VmOperation::MovingStorage),
            true,
            "storage",
        ),
        ("merging", |s| (s.busy, s.operation) = (true, VmOperation::Merging), true, "merged"),
        (
            "backup",
            |s| (s.busy, s.operation) = (true, VmOperation::BackingUp),
            true,
            "another backup",
        ),
        ("export", |s| (s.busy, s.operation) = (true, VmOperation::Exporting), true, "exported"),
        ("unnamed", |s| (s.busy, s.operation) = (true, VmOperation::None), true, "busy"),
        (
            "queued",
            |s| {
                s.facts.group =
                    Some(ClusterGroupState { queued: true, ..ClusterGroupState::default() });
            },
            true,
            "queue",
        ),
        (
            "locked",
            |s| {
                s.facts.group =
                    Some(ClusterGroupState { locked: true, ..ClusterGroupState::default() });
            },
            true,
            "locked",
        ),
        (
            "unmonitored",
            |s| {
                s.facts.group =
                    Some(ClusterGroupState { unmonitored: true, ..ClusterGroupState::default() });
            },
            true,
            "isolated",
        ),
        (
            "draining",
            |s| {
                s.facts.host.node =
                    ClusterNodeState { draining: true, ..ClusterNodeState::default() }
            },
            true,
            "drained",
        ),
        (
            "isolated",
            |s| {
                s.facts.host.node =
                    ClusterNodeState { isolated: true, ..ClusterNodeState::default() }
            },
            true,
            "isolated",
        ),
        (
            "quarantined",
            |s| {
                s.facts.host.node =
                    ClusterNodeState { quarantined: true, ..ClusterNodeState::default() }
            },
            true,
            "quarantine",
        ),
        ("2012 R2", |s| s.facts.host.build = Some(9600), false, "2012 R2"),
        ("2012", |s| s.facts.host.build = Some(9200), false, "Server 2012:"),
        (
            "no access",
            |s| s.volumes = vec![StorageVolume { access: VolumeAccess::None, ..volume(GIB, 0) }],
            true,
            "cannot be reached",
        ),
    ];
    let mut sentences = Vec::new();
    for (name, change, passes, says) in table {
        let mut vm = vm();
        change(&mut vm);
        let found = obstacle(&vm).unwrap_or_else(|| panic!("{name}: no obstacle"));
        assert_eq!(found.temporary, passes, "{name}: {}", found.message);
        assert!(found.message.contains(says), "{name}: {}", found.message);
        sentences.push(found.message);
    }
    // The operation matters only while the VM is busy.
    let mut idle = vm();
    idle.operation = VmOperation::Critical;
    assert_eq!(obstacle(&idle), None);
    // VMs keep running on paused nodes.
    idle.facts.host.node.paused = true;
    assert_eq!(obstacle(&idle), None);
}

/// Each forbidden state of the receiving side has its own message. The sending side is refused
/// only while it changes sides.
#[test]
fn a_replica_is_refused_with_the_exact_reason() {
    use ReplicationState as S;
    let table = [
        (S::ReadyForInitial, "initial replication has not begun"),
        (S::InitialRunning, "initial replication is running"),
        (S::ResyncRequired, "has to be resynchronised"),
        (S::Resynchronizing, "being resynchronised"),
        (S::ResyncSuspended, "resynchronisation of its replica is suspended"),
        (S::FailoverRunning, "failover to it is in progress"),
        (S::Recovered, "completed or cancelled"),
        (S::FailbackRunning, "failback"),
        (S::DiskUpdate, "disks of its replica are being changed"),
        (S::DiskUpdateCritical, "changing the disks of its replica failed"),
        (S::Critical, "critical state"),
    ];
    let with = |side, state, health| {
        let mut vm = vm();
        vm.facts.replication = vec![ReplicationRelationship { side, state, health }];
        vm
    };
    for side in [ReplicaSide::Replica, ReplicaSide::Extended] {
        for (state, says) in table {
            let found = obstacle(&with(side, state, ReplicationHealth::Ok)).expect("refused");
            assert!(found.temporary, "retried with back-off: {}", found.message);
            assert_eq!(found.code, error_code::REPLICA_STATE);
            assert!(found.message.contains(says), "{state:?}: {}", found.message);
        }
        for good in [S::Replicating, S::Synced, S::Committed, S::Suspended, S::Other(17)] {
            assert_eq!(obstacle(&with(side, good, ReplicationHealth::Warning)), None, "{good:?}");
            let ill = obstacle(&with(side, good, ReplicationHealth::Critical)).expect("refused");
            assert!(ill.message.contains("health of its replication is critical"));
        }
    }
    let primary = |state, health| with(ReplicaSide::Primary, state, health);
    assert!(obstacle(&primary(S::FailoverRunning, ReplicationHealth::Ok)).is_some());
    for state in [S::InitialRunning, S::ResyncRequired, S::Critical] {
        let vm = primary(state, ReplicationHealth::Critical);
        let (none, warnings) = check(&vm, situation(false));
        assert_eq!(none, None, "the primary does not depend on its replica");
        assert!(warnings[0].contains("critical"), "{warnings:?}");
    }
    let hit = replica::collision(
        &with(ReplicaSide::Replica, S::Replicating, ReplicationHealth::Ok),
        "32775",
    );
    assert!(hit.is_some_and(|o| o.temporary && o.message.contains("replication log")));
    assert_eq!(replica::collision(&vm(), "32775"), None);
}

/// Redirected mode matters only if it is not the volume's normal mode, and only
/// for a limited time.
#[test]
fn a_redirected_volume_is_waited_for_only_when_that_is_not_its_normal_mode() {
    let mut vm = vm();
    vm.volumes = vec![StorageVolume { access: VolumeAccess::Redirected, ..volume(GIB, 0) }];
    let found = obstacle(&vm).expect("usually direct");
    assert!(found.temporary && found.message.contains("redirected"), "{}", found.message);
    let later = PrecheckContext { redirected_waited: true, ..situation(false) };
    let (none, warnings) = check(&vm, later);
    assert_eq!(none, None);
    assert!(warnings[0].contains("redirected"));
    vm.volumes[0].usual = VolumeAccess::Redirected;
    assert_eq!(check(&vm, situation(false)), (None, vec![]));
}

/// It is unknown whether this setting blocks recovery checkpoints. A warning
/// is safe either way, because the run is tried.
#[test]
fn disabled_checkpoints_are_a_warning() {
    let mut vm = vm();
    vm.facts.user_snapshots = UserCheckpointType::Disabled;
    vm.facts.shielded = true;
    let (none, warnings) = check(&vm, situation(false));
    assert_eq!(none, None);
    assert!(warnings[0].contains("disabled") && warnings[1].contains("shielded"), "{warnings:?}");
}

/// Version 6.2 and functional level 9. Otherwise everything is read, and the
/// reason is reported.
#[test]
fn change_tracking_needs_its_version_and_level() {
    let table = [
        ("10.0", Some(11), true),
        ("6.2", Some(9), true),
        ("6.1", Some(9), false),
        ("5.0", Some(9), false),
        ("10.0", Some(8), false),
        ("10.0", None, true),
        ("", None, true),
    ];
    for (version, level, tracked) in table {
        let mut vm = vm();
        vm.vm.version = version.into();
        vm.facts.host.functional_level = level;
        let found = untracked(&vm);
        assert_eq!(found.is_none(), tracked, "{version} {level:?}: {found:?}");
        assert_eq!(obstacle(&vm), None, "it is read in full, not refused");
    }
}

/// Both sides of a replication have the same GUID, but a run never continues with the other side.
#[test]
fn a_run_for_one_side_of_a_replication_does_not_take_the_other() {
    use outrider_hypervisor::ReplicaRole;
    use outrider_proto::ids::VmRole;
    let mut state = vm();
    assert_eq!(replica::other_role(&state, VmRole::Primary), None);
    state.vm.replica = ReplicaRole::Replica;
    assert_eq!(replica::other_role(&state, VmRole::Replica), None);
    let reported = replica::other_role(&state, VmRole::Primary).expect("the other one");
    assert!(
        reported.message.contains("NAME@replica") && !reported.temporary,
        "{}",
        reported.message
    );
    assert!(untracked(&state).is_some_and(|t| t.contains("replication writes")));
    state.vm.replica = ReplicaRole::TestReplica;
    assert!(replica::other_role(&state, VmRole::Replica).is_some());
}

/// File servers need names, not addresses.
#[test]
fn a_disk_on_a_file_server_that_is_named_by_address_gets_a_warning() {
    let mut vm = vm();
    vm.vm.disks = vec![disk(r"\\10.0.0.7\vms\a.vhdx", DiskFileFormat::Vhdx, None)];
    let (none, warnings) = check(&vm, situation(true));
    assert_eq!(none, None);
    assert!(warnings[0].contains("named by address"), "{warnings:?}");
}
