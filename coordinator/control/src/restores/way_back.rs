//! Plans what becomes of the present state of a VM that a restore overwrites.

use outrider_api as api;
use outrider_proto::ids::VmKey;
use outrider_proto::risk::Risk;
use outrider_state::State;
use outrider_state::facts::DiskInfo;
use outrider_state::jobs::{Restore, RestorePurpose, WayBackChoice};

use super::{Findings, Planner};
use crate::schedule::churn;
use crate::way_back::{is_wanted, obstacle, version_obstacle};

const DISCARD: &str = "--discard";

impl Planner<'_> {
    /// If the state cannot be stored, a replacement keeps the old files, and a rollback is refused.
    pub(super) fn plan_way_back(&self, restore: &mut Restore, findings: &mut Findings) {
        let state = self.inputs.state;
        let Some(vm) = overwritten_vm(restore) else { return };
        if restore.options.way_back == WayBackChoice::Skip || restore.options.is_failback() {
            return;
        }

        let old_release = version_obstacle(state, &restore.host);
        let Some(reason) = old_release.clone().or_else(|| obstacle(state, self.inputs.live, vm))
        else {
            return;
        };

        if !restore.is_rollback() {
            if !restore.options.keep_replaced {
                findings.warnings.push(format!(
                    "The files of the replaced VM are kept, because its present state cannot be \
                     stored: {reason}."
                ));
            }
            restore.options.keep_replaced = true;
            restore.options.way_back = WayBackChoice::Skip;
            return;
        }

        let harm = format!(
            "a rollback would lose the VM's present state, which cannot be stored: {reason}"
        );
        let refusal = Risk::new(harm, DISCARD).refusal();
        findings.obstacles.push(refusal.to_string());

        // The job meets any other obstacle itself, after it has completed an interrupted rollback.
        if old_release.is_some() {
            findings.risks.push(refusal);
        }
    }
}

/// What a plan and its job show. `None` if no state is stored.
pub(super) fn outline(state: &State, restore: &Restore) -> Option<api::WayBackPlan> {
    let vm = overwritten_vm(restore).filter(|_| is_wanted(state, restore))?;
    let size_of =
        |disks: &[DiskInfo]| disks.iter().map(|disk| disk.size_bytes).fold(0, u64::saturating_add);

    // A host reports no size for a disk that a restore has hidden or is serving.
    let reported_bytes = state.vms.get(vm).map_or(0, |vm| size_of(&vm.disks));
    let point_bytes = state.points.get(&restore.point).map_or(0, |point| size_of(&point.disks));

    Some(api::WayBackPlan {
        is_held: restore.options.way_back == WayBackChoice::Hold,
        expected_bytes: None,
        max_bytes: reported_bytes.max(point_bytes),
    })
}

/// How much new data the way back of a restore that starts now has, bytes. `None` if that is unknown.
pub(super) fn expected_bytes(state: &State, restore: &Restore, now_ms: u64) -> Option<u64> {
    let max_bytes = outline(state, restore)?.max_bytes;

    Some(churn::since_last_backup(state, overwritten_vm(restore)?, now_ms)?.min(max_bytes))
}

fn overwritten_vm(restore: &Restore) -> Option<&VmKey> {
    match restore.options.purpose.as_ref()? {
        RestorePurpose::Replace(vm) => Some(vm),
        RestorePurpose::Recover | RestorePurpose::Copy | RestorePurpose::Test => None,
    }
}
