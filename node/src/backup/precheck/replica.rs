//! Hyper-V Replica. Hyper-V fails backups of the receiving side
//! while it works on the replica. Each of these states has its own message. All of them are
//! temporary, although some need an administrator's action.

use outrider_hypervisor::facts::{
    ReplicaSide, ReplicationHealth, ReplicationRelationship, ReplicationState,
};
use outrider_hypervisor::{ReplicaRole, VmState};
use outrider_proto::error_code;
use outrider_proto::ids::VmRole;

use super::Obstacle;

pub(super) fn obstacle(state: &VmState) -> Option<Obstacle> {
    let of = |r: &ReplicationRelationship| {
        let (what, remedy) = if r.side.receives() { receiving(r)? } else { sending(r)? };
        let vm = &state.vm.name;
        let sentence = format!("VM {vm:?} cannot be backed up now: {what}; {remedy}");
        Some(Obstacle { code: error_code::REPLICA_STATE, message: sentence, temporary: true })
    };
    state.facts.replication.iter().find_map(of)
}

/// Why a run for a VM in one role cannot continue with the role that the host reports now. Both
/// sides of a replication have the same GUID, but separate histories.
#[must_use]
pub(crate) fn other_role(state: &VmState, wanted: VmRole) -> Option<Obstacle> {
    let role = |replica| match replica {
        ReplicaRole::None => VmRole::Primary,
        ReplicaRole::Replica => VmRole::Replica,
        ReplicaRole::TestReplica => VmRole::TestReplica,
    };
    let found = role(state.vm.replica);
    let word = |role| match role {
        VmRole::Primary => "the VM itself",
        VmRole::Replica => "the receiving side of a replication",
        VmRole::TestReplica => "a test failover",
    };
    (found != wanted).then(|| Obstacle {
        code: error_code::REPLICA_STATE,
        temporary: false,
        message: format!(
            "VM {:?} is {} now, this run is for {}: the two have recovery points of their own; back up the one that is meant \
             (a replica is named \"NAME@replica\")",
            state.vm.name,
            word(found),
            word(wanted)
        ),
    })
}

/// Obstacles on the receiving side. Its backups are at best crash-consistent, and impossible in
/// these states.
fn receiving(r: &ReplicationRelationship) -> Option<(&'static str, &'static str)> {
    Some(match r.state {
        ReplicationState::ReadyForInitial => (
            "its initial replication has not begun",
            "start it at the primary (Start-VMInitialReplication)",
        ),
        ReplicationState::InitialRunning => {
            ("its initial replication is running", "wait until it has completed")
        }
        ReplicationState::ResyncRequired => (
            "its replica has to be resynchronised",
            "resynchronise it at the primary (Resume-VMReplication -Resynchronize)",
        ),
        ReplicationState::Resynchronizing => {
            ("its replica is being resynchronised", "wait until that has ended")
        }
        ReplicationState::ResyncSuspended => (
            "the resynchronisation of its replica is suspended",
            "resume it at the primary (Resume-VMReplication -Resynchronize)",
        ),
        ReplicationState::FailoverRunning => {
            ("a failover to it is in progress", "wait until it has ended")
        }
        ReplicationState::Recovered => (
            "a failover to it waits to be completed or cancelled",
            "complete it (Complete-VMFailover) or cancel it (Stop-VMFailover)",
        ),
        ReplicationState::FailbackRunning => {
            ("a failback of it is in progress", "wait until it has ended")
        }
        ReplicationState::DiskUpdate => {
            ("the disks of its replica are being changed", "wait until that has ended")
        }
        ReplicationState::DiskUpdateCritical => (
            "changing the disks of its replica failed",
            "look at the replication's health on both sides and resume it",
        ),
        ReplicationState::Critical => (
            "its replication is in a critical state",
            "look at the replication's health on both sides and resume it (Resume-VMReplication)",
        ),
        // In any state, Hyper-V refuses backups while it reports the replica's health as critical.
        _ if r.health == ReplicationHealth::Critical => (
            "the health of its replication is critical",
            "look at the replication's health on both sides and resume it (Resume-VMReplication)",
        ),
        _ => return None,
    })
}

/// Obstacles on the sending side. It is captured like any other VM, except while it changes sides.
fn sending(r: &ReplicationRelationship) -> Option<(&'static str, &'static str)> {
    match (r.side, r.state) {
        (ReplicaSide::Primary, ReplicationState::FailoverRunning) => {
            Some(("a planned failover of it is in progress", "wait until it has ended"))
        }
        (ReplicaSide::Primary, ReplicationState::FailbackRunning) => {
            Some(("a failback of it is in progress", "wait until it has ended"))
        }
        _ => None,
    }
}

pub(super) fn warning(state: &VmState) -> Option<String> {
    let ill = |r: &&ReplicationRelationship| {
        r.side == ReplicaSide::Primary
            && (r.health == ReplicationHealth::Critical || r.state == ReplicationState::Critical)
    };
    state.facts.replication.iter().find(ill).map(|_| {
        format!(
            "the replication of VM {:?} is in a critical state; its backup does not depend on it; resume it \
             (Resume-VMReplication)",
            state.vm.name
        )
    })
}

/// Hyper-V applies the replication log every few seconds to minutes and fails backups meanwhile,
/// without a state that shows it. A refusal of this kind on the receiving side is therefore a
/// collision, which is temporary.
#[must_use]
pub(crate) fn collision(state: &VmState, reported: &str) -> Option<Obstacle> {
    state.facts.replication.iter().any(|r| r.side.receives()).then(|| Obstacle {
        code: error_code::REPLICA_STATE,
        temporary: true,
        message: format!(
            "VM {:?} cannot be backed up now: its host is applying the replication log, or an earlier apply was cancelled or \
             failed; the run is repeated; if that does not help, look at the replication's health ({reported})",
            state.vm.name
        ),
    })
}
