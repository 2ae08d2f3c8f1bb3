//! Why a failover to an intact standby would not work, or would not help. Pure.

use outrider_api::{Remedy, RemedyOperation, advice};
use outrider_proto::ids::VmKey;
use outrider_proto::windows_names::WindowsPath;
use outrider_state::State;
use outrider_state::standby::Standby;

use super::problems::{ABSENCE_GRACE_MS, Problem, Subject};
use crate::instances::{Instances, present};
use crate::remedies::vm_by_id;

impl Subject<'_> {
    /// The original was deleted, so a failover of its group skips the standby. A VM that has only
    /// vanished with its site does not count: its standby is what the operator needs now.
    pub(super) fn orphan_problem(&self) -> Option<Problem> {
        let Self { state, vm, standby, now_ms, .. } = *self;
        let gone_ms = state.vms.get(vm)?.gone_since_ms?;
        if now_ms.abs_diff(gone_ms) <= ABSENCE_GRACE_MS {
            return None;
        }

        let mut namesakes =
            Instances::with_grace(state, &[]).redefinitions(vm, &standby.name, gone_ms);
        let what = if namesakes.next().is_some() {
            format!(
                "its original {vm} was deleted, and the VM that now has its name is another one"
            )
        } else if standby.report.is_dormant {
            format!("no host has its original {vm} any more")
        } else {
            return None;
        };

        let remedy = |operation| Remedy::OperateStandby { vm: vm_by_id(state, vm), operation };
        let next = advice!(
            "delete the standby with {}, or start it with {}",
            remedy(RemedyOperation::Remove),
            remedy(RemedyOperation::UnplannedFailover)
        );
        Some(("orphaned", what, next))
    }

    /// An administrator has moved the idle standby away from the host with its record.
    pub(super) fn stray_problem(&self) -> Option<Problem> {
        let Self { state, standby, .. } = *self;
        let next = format!(
            "move it back to host {0}; if host {0} has registered it again, delete the moved VM, \
             which leaves the disks",
            standby.host
        );
        Some(("misplaced", stray_warning(state, standby)?, next.into()))
    }

    /// The standby is not where its policy wants it, or would be lost with its original.
    pub(super) fn place_problem(&self) -> Option<Problem> {
        let Self { state, vm, standby, .. } = *self;
        let policy = state.standby_policy(vm)?;
        let rebuild = advice!("have it built anew with {}", self.remedy(RemedyOperation::Remove));

        if !policy.hosts.contains(&standby.host) {
            let what = format!(
                "it is on host {}, but its policy names {}",
                standby.host,
                policy.hosts.join(", ")
            );
            let next =
                advice!("{}, or add that host with `outrider standby edit --to-host`", rebuild);
            return Some(("misplaced", what, next));
        }

        let volume = shared_volume(state, vm, standby)?;
        let what = format!("it is on {volume} with its original, so one failure would take both");
        let next = advice!(
            "choose another place with `outrider standby edit --to-host` or `--volume`, and {}",
            rebuild
        );
        Some(("misplaced", what, next))
    }
}

pub(super) fn stray_warning(state: &State, standby: &Standby) -> Option<String> {
    let host = standby.stray_host.as_ref().filter(|host| state.hosts.contains_key(*host))?;

    standby.failover.is_none().then(|| {
        format!("the standby was moved to host {host}, and can start only on host {}", standby.host)
    })
}

/// The volume that holds both sides. A path means the same volume on two hosts only if it is a
/// share, or if a clustered VM uses it in their cluster.
fn shared_volume<'s>(state: &'s State, original: &VmKey, standby: &Standby) -> Option<&'s String> {
    let vm = present(state, original)?;
    let is_in_cluster = vm.clustered && state.hosts.get(&standby.host)?.realm == original.realm;
    let folder = WindowsPath::new(&standby.report.folder);

    vm.traits.volumes.iter().find(|volume| {
        (is_in_cluster || volume.starts_with(r"\\")) && folder.is_within(&WindowsPath::new(volume))
    })
}
