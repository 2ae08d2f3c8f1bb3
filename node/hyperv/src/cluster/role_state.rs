//! Says whether the cluster runs a VM, for a coordinator that cannot ask the VM's own host.

use outrider_hypervisor::{HypervisorError, RoleState};
use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;

use super::{Cluster, ClusterView, owner_of};

/// States of a resource.
const UNKNOWN: u64 = 0xFFFF_FFFF;
const OFFLINE: u64 = 3;
const FAILED: u64 = 4;

impl Cluster {
    pub(crate) async fn role_state(
        &self,
        vm: VmGuid,
    ) -> Result<Option<RoleState>, HypervisorError> {
        // An operator may have turned the VM on or off a moment ago.
        let cluster = Self { is_cached: false, ..self.clone() };
        let Some(resource) = cluster.vm_resource(vm).await? else { return Ok(None) };

        let view = cluster.view_of(&cluster.nodes().await?, &[]).await?;
        Ok(state_of(&resource, &view))
    }
}

/// The VMs of an isolated node keep running, so only a node that is down overrules its resources.
fn state_of(resource: &Object, view: &ClusterView) -> Option<RoleState> {
    let (_, owner) = owner_of(resource).filter(|_| view.is_current)?;
    if view.hosts.get(&owner) == Some(&false) {
        return Some(RoleState::Stopped);
    }

    match resource.u64("State")? {
        UNKNOWN => None,
        OFFLINE | FAILED => Some(RoleState::Stopped),
        _ => Some(RoleState::Running { node: owner.to_string() }),
    }
}

#[cfg(test)]
mod tests {
    use outrider_wmi::Value;

    use super::*;
    use crate::cluster::VM_RESOURCE;

    const ONLINE: u64 = 2;
    const ONLINE_PENDING: u64 = 129;

    #[test]
    fn a_vm_runs_unless_its_resource_has_stopped_or_its_node_is_down() {
        let running = Some(RoleState::Running { node: "hv1".into() });
        let stopped = Some(RoleState::Stopped);
        let cases = [
            // resource, its node works, this host is in the cluster
            (ONLINE, Some(true), true, &running),
            (ONLINE_PENDING, Some(true), true, &running),
            (ONLINE, None, true, &running),
            (ONLINE, Some(false), true, &stopped),
            (OFFLINE, Some(true), true, &stopped),
            (FAILED, Some(true), true, &stopped),
            (UNKNOWN, Some(true), true, &None),
            (ONLINE, Some(false), false, &None),
        ];

        for (state, is_up, is_current, expected) in cases {
            let private = Object::new("Private", "").with("VmID", VmGuid::random().to_string());
            let resource = Object::new("MSCluster_Resource", "")
                .with("Type", VM_RESOURCE)
                .with("OwnerNode", "hv1")
                .with("State", state as u32)
                .with("PrivateProperties", Value::Object(Box::new(private)));
            let hosts = is_up.map(|is_up| ("hv1".into(), is_up)).into_iter().collect();
            let view = ClusterView { hosts, is_current, ..ClusterView::default() };

            assert_eq!(&state_of(&resource, &view), expected, "{state} {is_up:?} {is_current}");
        }
    }
}
