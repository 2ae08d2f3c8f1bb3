//! The checks before a switch of sides. A dry run, the operation and the survey run the same ones.

use std::path::Path;
use std::sync::Arc;

use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{Hypervisor, PowerState, StartPlan, VmDisk, paths};
use outrider_process::io::fs::free_space;
use outrider_proto::ids::VmGuid;
use outrider_proto::model::parse;
use outrider_proto::rpc::{PlanItem, StandbyAction, StandbyWork};

use super::record::{Phase, Record, RecordFile, StandbyDisk};
use super::{Host, support};
use crate::job::{JobError, record_file};
use crate::restore::{RestoreReader, blocking};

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
    for PlanItem { kind, text, .. } in items {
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

pub(super) fn released(path: &Path) -> String {
    format!(
        "{} is below a snapshot, or detached: the standby gets a new file, and this one stays \
         with its overlays until you delete them",
        path.display()
    )
}

/// What has happened to the files of an idle standby since the last survey. Blocks.
fn tampered(record: &Record, is_forced: bool) -> Vec<PlanItem> {
    let Record { phase: Phase::Idle, guid: Some(_), stamps, .. } = record else {
        return Vec::new();
    };
    let found = record.disk_paths().into_iter().zip(stamps).filter_map(|(path, stamp)| {
        let what = match path.metadata().and_then(|it| Ok((it.len(), it.modified()?))) {
            Ok(now) if is_forced || now == *stamp => return None,
            Ok(_) => "it was written to outside Outrider".to_owned(),
            Err(error) => error.to_string(),
        };
        let text = format!("{}: {what}; run `outrider standby resync`", path.display());
        Some(PlanItem::new(PlanItem::OBSTACLE, text))
    });
    found.collect()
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
                support.disks_at_rest(side).await?;
                self.plan_shutdown(side, work).await
            }
            StandbyAction::CheckReturn => {
                let mut items = lines(support.plan_start(side).await?, true);
                if let Some(reader) = reader.filter(|_| !work.point_id.is_empty()) {
                    items.extend(self.plan_shutdown(side, work).await?);
                    items.extend(self.plan_failback(name, reader, work, None).await?.items);
                } else {
                    let disks = self.hypervisor.local_vm(side).await?.disks;
                    items.extend(disks.into_iter().map(|it| PlanItem::new("disk", it.path)));
                }
                Ok(items)
            }
            action => match record_file::read::<Record>(RecordFile::path(self.state_dir, vm))
                .await?
            {
                Some(record)
                    if record.phase == Phase::FailedOver
                        && action == StandbyAction::CheckStandby =>
                {
                    self.plan_leaving(&record, !work.point_id.is_empty()).await
                }
                Some(record) => {
                    let mut items =
                        self.plan_standby(&record, action == StandbyAction::CheckStandby).await?;
                    let is_forced = work.options.as_ref().is_some_and(|it| it.force);
                    let own = record.clone();
                    items.extend(blocking(move || tampered(&own, is_forced)).await?);
                    items.extend(record.failure.map(|it| PlanItem::new(PlanItem::OBSTACLE, it)));
                    Ok(items)
                }
                None => Ok(Vec::new()),
            },
        }
    }

    async fn plan_shutdown(
        self,
        vm: VmGuid,
        work: &StandbyWork,
    ) -> Result<Vec<PlanItem>, JobError> {
        let power = self.hypervisor.local_vm(vm).await?.power;
        let (kind, next) = match work.options.as_ref().is_some_and(|it| it.turn_off) {
            _ if !matches!(power, PowerState::Saved | PowerState::Paused) => return Ok(Vec::new()),
            true => (PlanItem::WARNING, "its memory is discarded"),
            false => (PlanItem::OBSTACLE, "--turn-off discards its memory"),
        };
        Ok(vec![PlanItem::new(kind, format!("the original is {}: {next}", power.as_str()))])
    }

    /// What an administrator has done to the disks of a standby that has taken over.
    async fn plan_leaving(
        self,
        record: &Record,
        is_overwritten: bool,
    ) -> Result<Vec<PlanItem>, JobError> {
        let (Some(vm), mut items) = (record.guid, Vec::new()) else { return Ok(Vec::new()) };
        let attached = match self.hypervisor.local_vm(vm).await {
            Err(error) if error.is_absent() => return Ok(items),
            vm => vm?.disks,
        };
        let (has_ids, mut needed) = (self.hypervisor.capabilities().stable_disk_ids, 0);
        for (disk, path) in record.disks().iter().zip(record.disk_paths()) {
            let (kind, text) = match self.attachment(&attached, disk, &path) {
                Some(it) if !paths::is_same(it.path.as_ref(), &path) => {
                    (PlanItem::WARNING, "was moved, or has checkpoints, which are merged")
                }
                Some(it) if has_ids || it.slot == disk.manifest.slot => continue,
                Some(_) => (PlanItem::OBSTACLE, "has another slot now: move it back"),
                None => {
                    items.push(PlanItem::new(PlanItem::WARNING, released(&path)));
                    needed += disk.manifest.size;
                    let folder = record.folder.clone();
                    let fits = move || free_space(&folder).is_ok_and(|free| free >= needed);
                    if !is_overwritten || blocking(fits).await? {
                        continue;
                    }
                    (PlanItem::OBSTACLE, "may not fit twice: free space, or merge its snapshots")
                }
            };
            items.push(PlanItem::new(kind, format!("the standby's {} {text}", path.display())));
        }
        Ok(items)
    }

    /// How the VM uses a disk of its standby: directly, or below checkpoints that are merged when
    /// it is unregistered.
    pub(super) fn attachment<'d>(
        self,
        attached: &'d [VmDisk],
        disk: &StandbyDisk,
        path: &Path,
    ) -> Option<&'d VmDisk> {
        let has_ids = self.hypervisor.capabilities().stable_disk_ids;
        let above = attached.iter().find(|it| has_ids && it.disk_id == Some(disk.manifest.disk_id));
        attached.iter().find(|it| paths::is_same(it.path.as_ref(), path)).or(above)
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
