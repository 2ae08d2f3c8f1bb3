//! The checks before a switch of sides. A dry run, the operation and the survey run the same ones.

use std::path::Path;
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, PowerState, StartPlan};
use outrider_proto::model::parse;
use outrider_proto::rpc::{PlanItem, StandbyAction, StandbyWork};

use super::record::{Phase, Record, RecordFile};
use super::{Host, support};
use crate::job::{JobError, record_file};
use crate::restore::RestoreReader;

/// The part of a plan that this host knows. Changes nothing.
pub(crate) async fn preview(
    hypervisor: &Arc<dyn Hypervisor>,
    (name, state_dir, lease): (&str, &Path, &Lease),
    vm: &str,
    reader: Option<&RestoreReader>,
    work: &StandbyWork,
) -> Result<Vec<PlanItem>, JobError> {
    Host { hypervisor, lease, state_dir }.plan(name, vm, reader, work).await
}

/// Fails with the obstacles of a plan, or returns its warnings.
pub(super) fn enforce(items: Vec<PlanItem>) -> Result<Vec<String>, JobError> {
    let (mut obstacles, mut warnings) = (Vec::new(), Vec::new());
    for PlanItem { kind, text } in items {
        match kind.as_str() {
            PlanItem::OBSTACLE => obstacles.push(text),
            PlanItem::WARNING => warnings.push(text),
            _ => {}
        }
    }
    if obstacles.is_empty() {
        Ok(warnings)
    } else {
        Err(JobError::HostUnsuitable(obstacles.join("; ")))
    }
}

fn lines(plan: StartPlan, needs_network: bool) -> Vec<PlanItem> {
    let lacks = plan.missing.iter().map(|it| PlanItem::lack(it, needs_network));
    plan.networks.into_iter().map(|it| PlanItem::new("network", it)).chain(lacks).collect()
}

impl Host<'_> {
    pub(super) async fn plan(
        self,
        name: &str,
        vm: &str,
        reader: Option<&RestoreReader>,
        work: &StandbyWork,
    ) -> Result<Vec<PlanItem>, JobError> {
        let (side, support) =
            (parse("StandbyWork", "guid", &work.guid)?, support(self.hypervisor)?);
        match work.action() {
            StandbyAction::ConfirmOff => match self.hypervisor.local_vm(side).await {
                Ok(vm) if vm.power != PowerState::Off => {
                    let power = vm.power.as_str();
                    let text = format!("VM {:?} is {power} on host {name}: turn it off", vm.name);
                    Ok(vec![PlanItem::new(PlanItem::OBSTACLE, text)])
                }
                // A cluster without quorum unregisters its VMs.
                Err(error) if !error.is_absent() => Err(error.into()),
                _ => Ok(Vec::new()),
            },
            StandbyAction::CheckShutdown => {
                Ok(support.disks_at_rest(side).await.map(|_| Vec::new())?)
            }
            StandbyAction::CheckReturn => {
                let mut items = lines(support.plan_start(side).await?, true);
                if let Some(reader) = reader.filter(|_| !work.point_id.is_empty()) {
                    items.extend(self.plan_failback(name, reader, work, None).await?.items);
                }
                Ok(items)
            }
            action => match record_file::read::<Record>(RecordFile::path(self.state_dir, vm))
                .await?
            {
                Some(record) => {
                    let mut items =
                        self.plan_standby(&record, action == StandbyAction::CheckStandby).await?;
                    items.extend(record.failure.map(|it| PlanItem::new(PlanItem::OBSTACLE, it)));
                    Ok(items)
                }
                None => Ok(Vec::new()),
            },
        }
    }

    /// In a disaster, a VM without its network is better than none.
    pub(super) async fn plan_standby(
        self,
        record: &Record,
        needs_network: bool,
    ) -> Result<Vec<PlanItem>, JobError> {
        let (Some(contents), files) = (&record.contents, record.disk_paths()) else {
            return Ok(Vec::new());
        };
        let mut items =
            Vec::from_iter(files.iter().map(|it| PlanItem::new("disk", it.to_string_lossy())));
        if record.phase == Phase::FailedOver {
            return Ok(items);
        }
        let new = record.new_vm(self.hypervisor, contents, files, true).await?;
        let effects = self.hypervisor.restore_effects(&new).await?;
        let mut plan = support(self.hypervisor)?.plan_new(&new).await?;
        plan.missing.extend(effects.missing);
        items.extend(lines(plan, needs_network));
        let conversions = effects
            .conversions
            .into_iter()
            .map(|it| format!("disk {}, the {}, is a {} on the standby", it.disk, it.from, it.to));
        let changes = conversions.chain(contents.adjustments.clone());
        items.extend(changes.map(|it| PlanItem::new(PlanItem::WARNING, it)));
        Ok(items)
    }
}
