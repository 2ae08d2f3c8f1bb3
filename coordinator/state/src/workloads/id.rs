//! The key of a workload, as opposed to the [`VmKey`] of one of its instances.

use std::fmt;

use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

use crate::State;

/// The permanent id of a workload. It is stored and shown as the key of the first instance.
///
/// That instance may be long gone, so nothing can be looked up under this id. Ask
/// [`State::current_instance`] first.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct WorkloadId(VmKey);

impl fmt::Display for WorkloadId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

impl State {
    /// The workload that a current or former instance belongs to.
    pub fn workload_id(&self, instance: &VmKey) -> WorkloadId {
        let first = self.workloads.instances(instance).first();

        WorkloadId(first.unwrap_or(instance).clone())
    }

    /// The instance under which the workload's points and settings are stored. It may be gone or
    /// forgotten. An id stays valid after `vm inherit` has joined its workload to an older one.
    pub fn current_instance<'a>(&'a self, workload: &'a WorkloadId) -> &'a VmKey {
        self.workloads.current(&workload.0)
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::World;

    #[test]
    fn the_id_of_a_workload_outlives_its_instances_and_is_stored_as_the_first_key() {
        let mut world = World::new();
        let first = world.vm(1, "hv1");
        let second = world.vm(2, "hv1");
        let workload = world.state.workload_id(&first);
        assert_ne!(world.state.workload_id(&second), workload);

        world.state.workloads.link(&first, &second);

        assert_eq!(world.state.workload_id(&second), workload);
        assert_eq!(world.state.current_instance(&workload), &second);
        assert_eq!(serde_json::json!(workload), serde_json::json!(first));
    }
}
