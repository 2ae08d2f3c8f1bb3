//! The options that choose recovery points: by id, by VM, or by protection group.

use clap::Args;
use outrider_client::Operator;
use outrider_proto::rpc;
use outrider_terminal::CommandError;

// A command adds further ways to choose with `group = "which"`.
#[derive(Debug, Args)]
#[group(id = "which", required = true, multiple = false)]
pub(super) struct PointArgs {
    /// A recovery point; may be given several times
    #[arg(long)]
    pub(super) point: Vec<String>,
    /// The latest point of a VM (name or id); may be given several times
    #[arg(long)]
    pub(super) vm: Vec<String>,
    /// The latest points of all VMs of a protection group
    #[arg(long)]
    pub(super) group: Option<String>,
}

impl PointArgs {
    pub(super) fn is_several(&self) -> bool {
        self.point.len() + self.vm.len() > 1 || self.group.is_some()
    }

    /// The first point and the first VM. What was not given is empty.
    pub(super) fn first(&self) -> (String, String) {
        let first = |texts: &[String]| texts.first().cloned().unwrap_or_default();
        (first(&self.point), first(&self.vm))
    }

    /// A request to restore the points, without options.
    pub(super) fn request(&self) -> rpc::RestoresRequest {
        let vm = |vm: &String| rpc::WantedVm { vm: vm.clone(), ..Default::default() };
        let point = |id: &String| rpc::WantedVm { point_id: id.clone(), ..Default::default() };
        rpc::RestoresRequest {
            group: self.group.clone().unwrap_or_default(),
            vms: self.vm.iter().map(vm).chain(self.point.iter().map(point)).collect(),
            ..rpc::RestoresRequest::default()
        }
    }

    /// The ids of the points that a restore would use, and the names of the VMs that have none.
    pub(super) async fn resolve(
        &self,
        operator: &Operator,
    ) -> Result<(Vec<String>, Vec<String>), CommandError> {
        let (mut ids, mut without) = (self.point.clone(), Vec::new());
        if ids.is_empty() {
            for restore in operator.plan_restores(self.request()).await?.restores {
                match restore.point {
                    Some(point) => ids.push(point.point_id),
                    None => without.push(restore.vm_name),
                }
            }
        }
        Ok((ids, without))
    }
}
