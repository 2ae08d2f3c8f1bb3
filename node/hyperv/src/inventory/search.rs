//! Searches for any trace of a VM on this host. The coordinators may end duties when a VM is
//! absent, so an uncertain result counts as no answer.

use std::collections::BTreeSet;

use outrider_hypervisor::{HypervisorError, VmSearchResult};
use outrider_proto::ids::VmGuid;
use outrider_wmi::Object;

use crate::cluster::ClusterView;
use crate::wql::{PLANNED, REFERENCE_POINT, SETTINGS, SYSTEM};
use crate::{HyperV, wql};

impl HyperV {
    pub(crate) async fn search_host(
        &self,
        vms: &[VmGuid],
    ) -> Result<Option<VmSearchResult>, HypervisorError> {
        let doing = "look for VMs that no host reports";
        let mut known = BTreeSet::new();
        // Checkpoints and reference points may exist for a while after their VM was removed.
        for class in [SYSTEM, PLANNED, SETTINGS, REFERENCE_POINT] {
            let objects = self.provider.query(doing, &format!("SELECT * FROM {class}")).await?;
            known.extend(objects.iter().filter_map(vm_of));
        }
        Ok(found(vms, &known, self.cluster.view().await?))
    }
}

/// The VM that an object represents or belongs to.
fn vm_of(object: &Object) -> Option<VmGuid> {
    match object.str("VirtualSystemIdentifier") {
        Some(vm) => vm.parse().ok(),
        None => wql::named_guid(object),
    }
}

fn found(vms: &[VmGuid], known: &BTreeSet<VmGuid>, view: ClusterView) -> Option<VmSearchResult> {
    if !view.is_current || view.unidentified > 0 {
        return None;
    }
    let is_known = |vm: &VmGuid| known.contains(vm) || view.owners.contains_key(vm);
    Some(VmSearchResult {
        vms: vms.iter().copied().filter(is_known).collect(),
        cluster_hosts: view.members.iter().map(ToString::to_string).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn guid(n: u128) -> VmGuid {
        VmGuid(uuid::Uuid::from_u128(n))
    }

    #[test]
    fn a_vm_is_known_here_or_to_the_cluster_and_doubt_says_nothing() {
        let sought = [guid(1), guid(2), guid(3)];
        let known = BTreeSet::from([guid(1)]);
        let view = || ClusterView {
            owners: [(guid(2), "hv2".into())].into(),
            is_current: true,
            members: vec!["hv1".into(), "hv2".into()],
            ..ClusterView::default()
        };
        let reported = found(&sought, &known, view()).expect("certain");
        assert_eq!(reported.vms, [guid(1), guid(2)]);
        assert_eq!(reported.cluster_hosts, ["hv1", "hv2"]);
        let cut_off = ClusterView { is_current: false, ..view() };
        assert_eq!(found(&sought, &known, cut_off), None, "a host that is cut off");
        let unread = ClusterView { unidentified: 1, ..view() };
        assert_eq!(
            found(&sought, &known, unread),
            None,
            "a VM of the cluster did not say which it is"
        );
    }

    #[test]
    fn settings_and_checkpoints_show_the_vm_that_they_belong_to() {
        let vm = "11111111-2222-3333-4444-555555555555";
        let settings = Object::new(SETTINGS, "p").with("VirtualSystemIdentifier", vm);
        assert_eq!(vm_of(&settings), vm.parse().ok());
        assert_eq!(vm_of(&Object::new(SYSTEM, "p").with("Name", vm)), vm.parse().ok());
        assert_eq!(vm_of(&Object::new(SYSTEM, "p").with("Name", "HV1")), None, "the host itself");
    }
}
