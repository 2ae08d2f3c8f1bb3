//! Narrows a request to the VM that it names, so that its cost does not grow with the cluster.

use outrider_wmi::NS_CLUSTER;
use uuid::Uuid;

use crate::model::Vm;

/// Properties whose value begins with the GUID of a VM, of one of its checkpoints or reference
/// points, or of a job.
const GUID_PROPERTIES: [&str; 4] = ["Name", "SystemName", "VirtualSystemIdentifier", "InstanceID"];

/// Rules out VMs whose objects cannot have the required properties. The objects of the others still
/// have to be checked.
#[derive(Debug, Default)]
pub(super) struct VmFilter {
    guid: Option<Uuid>,
    /// Name of a cluster group or resource, in lower case. It contains the name of its role.
    cluster_name: Option<String>,
}

impl VmFilter {
    /// For objects that have all these properties, each given as name and value.
    pub(super) fn new(namespace: &str, required: &[(&str, &str)]) -> Self {
        let of_cluster = namespace.eq_ignore_ascii_case(NS_CLUSTER);
        let mut filter = Self::default();
        for (property, value) in required {
            let is = |name: &&str| property.eq_ignore_ascii_case(name);
            let has_guid = if of_cluster { is(&"VmID") } else { GUID_PROPERTIES.iter().any(is) };
            if of_cluster && is(&"Name") {
                filter.cluster_name = Some(value.to_lowercase());
            } else if has_guid {
                let first = value.trim_start_matches("Microsoft:").split('\\').next();
                filter.guid = first.and_then(|guid| guid.parse().ok()).or(filter.guid);
            }
        }
        filter
    }

    pub(super) fn admits(&self, vm: &Vm) -> bool {
        let has_guid = self.admits_id(vm.id)
            || vm.checkpoints.iter().any(|checkpoint| self.admits_id(checkpoint.id))
            || vm.reference_points.iter().any(|point| self.admits_id(point.id));
        let role_name = vm.group.name.as_ref().unwrap_or(&vm.name);
        has_guid
            && self
                .cluster_name
                .as_ref()
                .is_none_or(|name| name.contains(&role_name.to_lowercase()))
    }

    pub(super) fn admits_id(&self, id: Uuid) -> bool {
        self.guid.is_none_or(|guid| guid == id)
    }
}
