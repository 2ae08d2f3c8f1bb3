//! Hosts and their VMs.

use outrider_proto::rpc;
use outrider_proto::rpc::groups_client::GroupsClient;
use outrider_proto::rpc::operator_client::OperatorClient;
use outrider_proto::rpc::revocations_client::RevocationsClient;
use tonic::Status;

use super::Operator;
use crate::call::{ask, ask_once};

impl Operator {
    /// All hosts.
    pub async fn hosts(&self) -> Result<Vec<rpc::Host>, Status> {
        Ok(ask!(self, list_hosts, rpc::ListHostsRequest {})?.hosts)
    }

    /// Orphans of backups on a host (empty: on all hosts) that no recorded cleanup task accounts
    /// for.
    pub async fn orphans(&self, host: &str) -> Result<rpc::ListOrphansReply, Status> {
        ask!(self, list_orphans, rpc::ListOrphansRequest { host: host.to_owned() })
    }

    /// Starts or cancels the retirement of a host.
    pub async fn retire_host(
        &self,
        host: &str,
        cancel: bool,
    ) -> Result<rpc::RetireHostReply, Status> {
        ask!(self, retire_host, rpc::RetireHostRequest { host: host.to_owned(), cancel })
    }

    /// Removes a host from the fabric.
    pub async fn forget_host(
        &self,
        host: &str,
        force: bool,
    ) -> Result<rpc::ForgetHostReply, Status> {
        ask_once!(self, forget_host, rpc::ForgetHostRequest { host: host.to_owned(), force })
    }

    /// Marks a host as compromised.
    pub async fn distrust_host(
        &self,
        request: rpc::DistrustHostRequest,
    ) -> Result<rpc::DistrustHostReply, Status> {
        ask_once!(self, RevocationsClient, distrust_host, request)
    }

    /// All VMs, or those with this name. An empty name selects all.
    pub async fn vms(&self, name: &str) -> Result<Vec<rpc::Vm>, Status> {
        let request = rpc::ListVmsRequest { name: name.to_owned() };
        Ok(ask!(self, list_vms, request)?.vms)
    }

    /// Marks the orphans of a deleted VM as settled by the operator.
    pub async fn settle_vm(&self, vm: &str) -> Result<rpc::Vm, Status> {
        let request = rpc::SettleVmRequest { vm: vm.to_owned() };
        ask!(self, settle_vm, request)
    }

    /// Starts a VM that is off.
    pub async fn start_vm(&self, vm: &str) -> Result<rpc::StartVmReply, Status> {
        ask_once!(self, start_vm, rpc::StartVmRequest { vm: vm.to_owned() })
    }

    /// Gives up a VM's change tracking until its next backup. The host removes it soon.
    pub async fn release_vm(&self, vm: &str) -> Result<rpc::Vm, Status> {
        let request = rpc::ReleaseVmRequest { vm: vm.to_owned() };
        ask_once!(self, release_vm, request)
    }

    /// Removes a deleted VM from the list.
    pub async fn forget_vm(&self, vm: &str) -> Result<rpc::ForgetVmReply, Status> {
        let request = rpc::ForgetVmRequest { vm: vm.to_owned() };
        ask_once!(self, GroupsClient, forget_vm, request)
    }

    /// Lets a VM continue the history of one that is gone.
    pub async fn inherit_vm(&self, vm: &str, from: &str) -> Result<rpc::InheritVmReply, Status> {
        let request = rpc::InheritVmRequest { vm: vm.to_owned(), from: from.to_owned() };
        ask_once!(self, GroupsClient, inherit_vm, request)
    }

    /// Leaves a disk out of a VM's backups, or takes it in again.
    pub async fn exclude_disk(&self, request: rpc::ExcludeDiskRequest) -> Result<rpc::Vm, Status> {
        ask!(self, exclude_disk, request)
    }

    /// Records whether the guardian certificates of a VM are stored elsewhere.
    pub async fn confirm_guardians(
        &self,
        request: rpc::ConfirmGuardiansRequest,
    ) -> Result<rpc::Vm, Status> {
        ask!(self, confirm_guardians, request)
    }
}
