//! Off-site copies that have stopped, or that a change would stop.

use outrider_proto::rpc;
use outrider_proto::rpc::preview_copy_loss_request::Change;
use serde::Deserialize;
use utoipa::ToSchema;

use crate::view::view;

view! {
    /// Off-site copies that stop. Those that exist stay on their targets.
    CopyLoss from |loss: rpc::CopyLoss| {
        vms: Vec<StoppedCopy>,
        /// Copy policies whose group is deleted.
        orphaned_policies: Vec<String>,
    }
}

view! {
    /// A VM, and a target to which it is no longer copied.
    StoppedCopy from |copy: rpc::StoppedCopy| {
        vm: String,
        name: String,
        target: String,
    }
}

/// Exactly one change, by names or ids. `POST /groups/preview` is for the settings of groups.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct CopyLossRequest {
    pub delete_group: Option<String>,
    pub remove_target: Option<String>,
    pub remove_policy: Option<String>,
    /// The copy policy that gets `group`.
    pub move_policy: Option<String>,
    pub group: String,
    pub forget_vm: Option<String>,
    /// The VM that continues the history of `from`.
    pub inherit_vm: Option<String>,
    pub from: String,
}

#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct ConfirmCopyStopRequest {
    /// Names or ids; empty: all VMs that are no longer copied to the target.
    pub vms: Vec<String>,
}

impl From<CopyLossRequest> for rpc::PreviewCopyLossRequest {
    fn from(r: CopyLossRequest) -> Self {
        let (group, from) = (r.group, r.from);
        let changes = [
            r.delete_group.map(Change::DeleteGroup),
            r.remove_target.map(Change::RemoveTarget),
            r.remove_policy.map(Change::RemovePolicy),
            r.move_policy.map(|policy| Change::MovePolicy(rpc::CopyPolicyMove { policy, group })),
            r.forget_vm.map(Change::ForgetVm),
            r.inherit_vm.map(|vm| Change::InheritVm(rpc::InheritVmRequest { vm, from })),
        ];
        let mut named = changes.into_iter().flatten();
        Self { change: named.next().filter(|_| named.next().is_none()) }
    }
}
