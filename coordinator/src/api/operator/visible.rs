//! The fabric at one moment, as one caller may see it.
//!
//! The console reads VMs, groups, jobs and recovery points through a [`VisibleState`]. For a caller who is
//! scoped to groups, those of other groups do not exist: their names and ids are unknown.

use std::collections::BTreeMap;
use std::sync::Arc;

use outrider_api as api;
use outrider_control::protection::{Condition, Protection, ProtectionOverview};
use outrider_proto::ids::{GroupId, JobId, VmKey};
use outrider_state::State;
use outrider_state::inventory::vms::Vm;
use outrider_state::points::Point;
use tonic::Status;

use super::refusals::{named, unknown_job};
use super::{OperatorService, inventory, names, points};
use crate::access::actor::scope;

/// A VM with its protection.
pub type ListedVm<'s> = (&'s VmKey, &'s Vm, Option<&'s Protection>);

/// What one caller may see.
pub struct VisibleState {
    pub state: State,
    /// Covers all VMs, and may be slightly older than the state.
    overview: Arc<ProtectionOverview>,
}

impl OperatorService {
    /// What the caller may see now.
    pub fn visible_state(&self) -> VisibleState {
        let overview = self.leader.protection();
        VisibleState { state: scope().visible(self.read(State::clone)), overview }
    }
}

impl VisibleState {
    /// The VMs with their protection. It is `None` for a VM that has just appeared.
    pub fn vms(&self) -> impl Iterator<Item = ListedVm<'_>> {
        // Both maps have the same order, so one pass over each suffices.
        let mut judged = self.overview.vms.iter().peekable();
        self.state.listed().map(move |(key, vm)| {
            while judged.next_if(|(other, _)| *other < key).is_some() {}
            (key, vm, judged.next_if(|(other, _)| *other == key).map(|(_, found)| found))
        })
    }

    /// Those of a name, an id or a GUID. Former instances count only if no listed VM matches.
    pub fn vms_named(&self, name: &str) -> Result<Vec<ListedVm<'_>>, Status> {
        let state = &self.state;
        let spelling = names::vm_spelling(state, name).map_err(named)?;
        let mut keys = names::vms_spelled(state, &spelling);
        if keys.is_empty() {
            return Err(named(names::NameError::UnknownVm(name.to_owned())));
        }

        let is_listed = |key: &VmKey| state.listed_instance(key) == key;
        if keys.iter().any(is_listed) {
            keys.retain(is_listed);
        }
        let vms = keys.iter().filter_map(|key| state.vms.get_key_value(key));
        Ok(vms.map(|(key, vm)| (key, vm, self.overview.vms.get(key))).collect())
    }

    /// Number of VMs in each condition that occurs.
    pub fn counts(&self) -> BTreeMap<Condition, usize> {
        let mut counts = BTreeMap::new();
        for protection in self.vms().filter_map(|(_, _, protection)| protection) {
            *counts.entry(protection.condition).or_default() += 1;
        }
        counts
    }

    /// The first `most` VMs in the wanted conditions: the worst first, then by name.
    pub fn worst(&self, wanted: fn(Condition) -> bool, most: usize) -> Vec<api::Vm> {
        let visible = self.overview.worst(wanted).filter(|key| self.state.vms.contains_key(*key));
        self.show_vms(visible.take(most))
    }

    pub fn show_vms<'k>(&self, keys: impl IntoIterator<Item = &'k VmKey>) -> Vec<api::Vm> {
        inventory::view::vms(&self.state, &self.overview, keys.into_iter().cloned().collect())
    }

    pub fn show_point(&self, point: &Point) -> api::RecoveryPoint {
        points::view::recovery_point(&self.state, point)
    }

    /// The VM of this name or id, also if only its recovery points are left.
    pub fn vm(&self, name: &str) -> Result<VmKey, Status> {
        names::vm_with_points(&self.state, name).map_err(named)
    }

    /// Checks that a VM has this key or GUID.
    pub fn knows_id(&self, id: &str) -> Result<(), Status> {
        let is =
            |key: &VmKey| key.to_string() == id || key.guid.to_string().eq_ignore_ascii_case(id);
        let known = self.state.vms.keys().any(is);
        if known { Ok(()) } else { Err(named(names::NameError::UnknownVm(id.to_owned()))) }
    }

    pub fn group(&self, name: &str) -> Result<GroupId, Status> {
        super::group_named(&self.state, name)
    }

    /// A copy policy's name as the state spells it.
    pub fn copy_policy(&self, name: &str) -> Result<String, Status> {
        names::copy_policy_spelling(&self.state, name).map_err(named)
    }

    /// A host's name as the state spells it.
    pub fn host(&self, name: &str) -> Result<String, Status> {
        names::host_spelling(&self.state, name).map_err(named)
    }

    pub fn job(&self, id: &str) -> Result<JobId, Status> {
        names::job(&self.state, id).map_err(named)?.ok_or_else(|| unknown_job(&id))
    }

    /// The point of this id, or else the newest undamaged one of the VM.
    pub fn point(&self, id: &str, vm: &str) -> Result<&Point, Status> {
        self.requested_point(id, vm, false)
    }

    /// The same, for a request that may ask for the VM's last clean point instead.
    pub fn requested_point(&self, id: &str, vm: &str, last_clean: bool) -> Result<&Point, Status> {
        names::requested_point(&self.state, id, vm, last_clean).map_err(named)
    }
}
