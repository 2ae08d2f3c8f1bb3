//! Chooses the recovery points of a scan. Damaged, suspect and infected ones count like all others:
//! they are the reason to scan.

use outrider_api as api;
use outrider_proto::error_code::{BAD_REQUEST, SCAN_REFUSED};
use outrider_proto::ids::{PointId, VmKey};
use outrider_proto::status::status;
use outrider_state::State;
use outrider_state::scans::{MAX_SCAN_POINTS, SkippedWorkload};
use tonic::Status;

use crate::api::operator::refusals::named;
use crate::api::operator::{group_named, names};

#[derive(Default)]
pub(super) struct ScanSelection {
    /// Empty unless a group is scanned.
    pub(super) group: String,
    pub(super) vms: Vec<(VmKey, Vec<PointId>)>,
    pub(super) skipped: Vec<SkippedWorkload>,
}

pub(super) fn select(state: &State, request: &api::ScanRequest) -> Result<ScanSelection, Status> {
    let api::ScanRequest { point, vm, group, newest_only, .. } = request;
    let mut selection = ScanSelection::default();
    let unclear = || status(&BAD_REQUEST, "name one of `point`, `vm` and `group`");

    match (point.as_str(), vm.as_str(), group.as_str()) {
        ("", "", "") => return Err(unclear()),
        ("" | "latest", vm, "") if !vm.is_empty() => {
            let key = names::vm_to_restore(state, vm).map_err(named)?;
            if state.points.of(&key).next().is_none() {
                return Err(named(names::no_points(state, vm)));
            }
            selection.add(state, &key, points_of(state, &key, *newest_only || !point.is_empty()));
        }
        (point, vm, "") => {
            let point = names::point(state, point, vm).map_err(named)?;
            selection.add(state, &point.vm, vec![point.id]);
        }
        ("", "", group) => {
            let id = group_named(state, group)?;
            selection.group.clone_from(&state.groups[&id].name);
            // A database stands for its WAL archive.
            for key in state.members(id).iter().filter(|key| !key.is_log()) {
                selection.add(state, key, points_of(state, key, *newest_only));
            }
        }
        _ => return Err(unclear()),
    }

    selection.check()?;
    Ok(selection)
}

fn points_of(state: &State, vm: &VmKey, is_newest_only: bool) -> Vec<PointId> {
    let history = state.history(vm);
    let older_count = if is_newest_only { history.len().saturating_sub(1) } else { 0 };

    history.iter().skip(older_count).map(|point| point.id).collect()
}

impl ScanSelection {
    fn add(&mut self, state: &State, vm: &VmKey, points: Vec<PointId>) {
        let profile = state.kind_of(vm).profile();
        let reason = if !profile.has_disks {
            format!("a {} has no files to scan", profile.noun)
        } else if points.is_empty() {
            "it has no recovery point".to_owned()
        } else {
            return self.vms.push((vm.clone(), points));
        };

        let listed_name = state.vms.get(vm).map(|listed| &listed.name);
        let name = listed_name.or_else(|| Some(&state.points.of(vm).next()?.vm_name));
        let vm_name = name.cloned().unwrap_or_default();
        self.skipped.push(SkippedWorkload { vm: vm.clone(), vm_name, reason });
    }

    fn check(&self) -> Result<(), Status> {
        let point_count: usize = self.vms.iter().map(|(_, points)| points.len()).sum();

        let problem = match self.skipped.as_slice() {
            _ if point_count > MAX_SCAN_POINTS => format!(
                "a scan has at most {MAX_SCAN_POINTS} recovery points, not {point_count}; scan \
                 single VMs, or add --newest"
            ),
            _ if point_count > 0 => return Ok(()),
            [only] => format!("{:?} cannot be scanned: {}", only.vm_name, only.reason),
            _ => format!("protection group {:?} has no recovery point with files", self.group),
        };
        Err(status(&SCAN_REFUSED, problem))
    }
}
