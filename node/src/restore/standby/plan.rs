//! The checks before a switch of sides. A dry run, the operation and the survey run the same ones.

use std::path::Path;
use std::sync::Arc;

use bytesize::ByteSize;
use outrider_hypervisor::lease::Lease;
use outrider_hypervisor::{
    DiskAtRest, Hypervisor, PowerState, RoleState, StartPlan, VmDisk, paths,
};
use outrider_proto::ids::VmGuid;
use outrider_proto::model::parse;
use outrider_proto::rpc::{PlanItem, StandbyAction, StandbyWork};

use super::record::{Contents, Phase, Record, RecordFile, StandbyDisk};
use super::{Host, support};
use crate::hooks::HostHooks;
use crate::job::{JobError, record_file};
use crate::restore::space::reserve;
use crate::restore::space::volumes::HostVolumes;
use crate::restore::{RestoreReader, blocking, in_place};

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

/// Warns if the VM's backups would fail on this host, because it lacks their required hook.
pub(crate) fn missing_hook(hooks: &HostHooks, host: &str, work: &StandbyWork) -> Option<PlanItem> {
    let hook = &work.required_hook;
    let runs_vm = matches!(
        work.action(),
        StandbyAction::CheckStandby | StandbyAction::CheckReturn | StandbyAction::Activate
    );
    if !runs_vm || hook.is_empty() || hooks.contains(hook) {
        return None;
    }

    let text = format!(
        "backups of the running VM fail on host {host}, because that host lacks the required \
         pre-backup hook {hook:?}: add [commands.{hook}] to its node.toml, and restart its agent"
    );
    Some(PlanItem::new(PlanItem::WARNING, text))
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
        "the disk file {} was detached, or has a snapshot on top: the standby gets a new file, and \
         you must delete this one and its snapshots yourself",
        path.display()
    )
}

/// A failback pairs disks by their slots if their ids do not match. It cannot tell a snapshot or a
/// copy of a disk from another disk that has taken its slot.
fn slot_reuse_warning(attached: &[VmDisk], disk: &StandbyDisk) -> Option<PlanItem> {
    let successor = attached.iter().find(|other| other.slot == disk.manifest.slot)?;
    let text = format!(
        "the standby now has {} in slot {}, and a failback writes its data over the original's \
         disk of that slot: if it is another disk, and you want to keep the original's file, \
         replace that with an empty disk first",
        successor.path, successor.slot
    );
    Some(PlanItem::new(PlanItem::WARNING, text))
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

/// With `is_strict`, a missing network or too little memory is an obstacle, and not only a warning.
fn lines(plan: StartPlan, is_strict: bool) -> Vec<PlanItem> {
    let memory = memory_shortage(&plan, is_strict);
    let networks = plan.networks.into_iter().map(|network| PlanItem::new("network", network));
    let lacks = plan.missing.iter().map(|resource| PlanItem::lack(resource, is_strict));
    let warnings = plan.device_notes.into_iter().map(|note| PlanItem::new(PlanItem::WARNING, note));
    networks.chain(lacks).chain(memory).chain(warnings).collect()
}

fn memory_shortage(plan: &StartPlan, is_strict: bool) -> Option<PlanItem> {
    let host_bytes = plan.host_memory_bytes.filter(|bytes| *bytes < plan.vm_memory_bytes)?;
    let text = format!(
        "the VM needs {} of memory, and the host that is to run it has only {}: choose a larger \
         host, or give the VM less memory and back it up",
        ByteSize(plan.vm_memory_bytes),
        ByteSize(host_bytes)
    );
    Some(PlanItem::new(if is_strict { PlanItem::OBSTACLE } else { PlanItem::WARNING }, text))
}

/// A hypervisor pauses a VM whose disk files cannot grow.
async fn space_shortage(record: &Record, is_strict: bool) -> Option<PlanItem> {
    let shortage = reserve::shortage(std::slice::from_ref(&record.folder)).await?;
    let text = format!(
        "{}, so the standby may stop when it writes: free space there",
        reserve::describe(&shortage)
    );
    Some(PlanItem::new(if is_strict { PlanItem::OBSTACLE } else { PlanItem::WARNING }, text))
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
                    let remedy = if vm.power == PowerState::Saved {
                        "discard its saved state with `virsh managedsave-remove` or \
                         `Remove-VMSavedState`"
                    } else {
                        "turn it off"
                    };
                    let text = format!("VM {:?} is {power} on host {name}: {remedy}", vm.name);
                    Ok(vec![PlanItem::new(PlanItem::OBSTACLE, text)])
                }
                // A cluster without quorum unregisters its VMs.
                Err(error) if !error.is_absent() => Err(error.into()),
                _ => Ok(Vec::new()),
            },
            StandbyAction::AskCluster => {
                let Some(cluster) = self.hypervisor.cluster() else { return Ok(Vec::new()) };
                let answer = cluster.role_state(side).await?.map(|state| match state {
                    RoleState::Running { node } => PlanItem::new(PlanItem::RUNNING, node),
                    RoleState::Stopped => PlanItem::new(PlanItem::STOPPED, ""),
                });
                Ok(Vec::from_iter(answer))
            }
            StandbyAction::CheckShutdown => {
                let mut items = self.plan_last_backup(side, work).await?;
                items.extend(self.plan_shutdown(side, work).await?);
                Ok(items)
            }
            StandbyAction::CheckReturn
                if in_place::RecordFile::may_hide_disks(support, self.state_dir, side).await? =>
            {
                let text = "an earlier write into the original's disks has not ended: it is \
                            completed first, and the disks are checked then";
                Ok(vec![PlanItem::new(PlanItem::WARNING, text)])
            }
            StandbyAction::CheckReturn => {
                let mut items = lines(support.plan_start(side).await?, true);
                items.extend(self.pause_warning(name).await);
                if let Some(reader) = reader.filter(|_| !work.point_id.is_empty()) {
                    items.extend(self.plan_shutdown(side, work).await?);
                    let volumes =
                        HostVolumes::new(self.hypervisor.storage_roots().await?, Vec::new());
                    let mut failback = self.plan_failback(name, reader, work, None).await?;
                    failback.prove(name, reader, &volumes).await?;
                    items.extend(failback.items);
                } else {
                    let disks = self.hypervisor.local_vm(side).await?.disks;
                    items.extend(disks.into_iter().map(|it| PlanItem::new("disk", it.path)));
                    if let Some(layout) = self.layout_change(side).await? {
                        let is_accepted = work.options.as_ref().is_some_and(|own| own.accept_loss);
                        let risks = layout.replacement_risks().into_iter();
                        let refusals = risks.filter_map(|risk| risk.unless(is_accepted).err());
                        items.extend(
                            refusals.map(|why| PlanItem::new(PlanItem::OBSTACLE, why.to_string())),
                        );
                    }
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
                    self.plan_leaving(&record, work).await
                }
                Some(record) => {
                    let mut items =
                        self.plan_standby(&record, action == StandbyAction::CheckStandby).await?;
                    let is_forced = work.options.as_ref().is_some_and(|it| it.force);
                    items.extend(self.start_by_hand(&record).await);
                    items.extend(self.pause_warning(name).await);
                    let own = record.clone();
                    items.extend(blocking(move || tampered(&own, is_forced)).await?);
                    items.extend(record.failure.map(|it| PlanItem::new(PlanItem::OBSTACLE, it)));
                    Ok(items)
                }
                // It has taken over, and its failover could not be ended after the shutdown.
                None if action == StandbyAction::CheckStandby
                    && self.hypervisor.local_vm(side).await.is_ok() =>
                {
                    Ok(vec![PlanItem::new(PlanItem::OBSTACLE, self.missing_record(name))])
                }
                None => Ok(Vec::new()),
            },
        }
    }

    /// Hyper-V starts a VM on a paused node, whose administrator may be about to restart it.
    async fn pause_warning(self, name: &str) -> Option<PlanItem> {
        let is_paused = self.hypervisor.cluster()?.is_paused().await.ok()?;

        is_paused.then(|| {
            let text = format!(
                "host {name} is paused in its cluster, and the VM starts there: resume that node, \
                 or move the VM to another one afterwards"
            );
            PlanItem::new(PlanItem::WARNING, text)
        })
    }

    /// A failover registers the standby anew, which it cannot do while someone has it running.
    async fn start_by_hand(self, record: &Record) -> Option<PlanItem> {
        let guid = record.guid.filter(|_| record.phase == Phase::Idle)?;
        let vm = self.hypervisor.local_vm(guid).await.ok()?;

        (vm.power != PowerState::Off).then(|| {
            let text = format!("VM {:?} is {}: turn it off first", vm.name, vm.power.as_str());
            PlanItem::new(PlanItem::OBSTACLE, text)
        })
    }

    pub(super) fn missing_record(self, name: &str) -> String {
        format!(
            "host {name} has no record of this standby in {}: put that folder back, or run \
             `outrider standby commit` or `remove`",
            self.state_dir.display()
        )
    }

    /// Fails if a disk cannot be read once the VM is off, and names those that are read in full.
    async fn plan_last_backup(
        self,
        vm: VmGuid,
        work: &StandbyWork,
    ) -> Result<Vec<PlanItem>, JobError> {
        let mut disks = support(self.hypervisor)?.disks_at_rest(vm).await?;
        disks.retain(|disk| !disk.keeps_tracking && !is_excluded(disk, work));

        let reason = "only qcow2 images without internal snapshots keep their change tracking \
                      when the VM stops";
        let warning = |disk: &DiskAtRest| {
            PlanItem::full_read(&disk.path.to_string_lossy(), disk.size, reason)
        };
        Ok(disks.iter().map(warning).collect())
    }

    async fn plan_shutdown(
        self,
        vm: VmGuid,
        work: &StandbyWork,
    ) -> Result<Vec<PlanItem>, JobError> {
        let found = self.hypervisor.local_vm(vm).await?;
        if !matches!(found.power, PowerState::Saved | PowerState::Paused) {
            return Ok(Vec::new());
        }

        let (kind, next) = if work.options.as_ref().is_some_and(|options| options.turn_off) {
            (PlanItem::WARNING, "the contents of its memory are discarded")
        } else {
            (
                PlanItem::OBSTACLE,
                "add --turn-off, which discards its memory, or resume it if the other side is off",
            )
        };
        let text = format!("VM {:?} is {}: {next}", found.name, found.power.as_str());
        Ok(vec![PlanItem::new(kind, text)])
    }

    /// What an administrator has done to the disks of a standby that has taken over.
    async fn plan_leaving(
        self,
        record: &Record,
        work: &StandbyWork,
    ) -> Result<Vec<PlanItem>, JobError> {
        let (Some(vm), mut items) = (record.guid, Vec::new()) else { return Ok(Vec::new()) };
        let attached = match self.hypervisor.local_vm(vm).await {
            Err(error) if error.is_absent() => return Ok(items),
            vm => vm?.disks,
        };
        items.extend(self.plan_last_backup(vm, work).await?);
        items.extend(self.plan_shutdown(vm, work).await?);

        let is_overwritten = !work.point_id.is_empty();
        let (has_ids, mut needed) = (self.hypervisor.capabilities().stable_disk_ids, 0);
        for (disk, path) in record.disks().iter().zip(record.disk_paths()) {
            let (kind, text) = match self.attachment(&attached, disk, &path) {
                Some(it) if is_moved(&path, it) => {
                    let text = format!(
                        "the standby's disk was moved to {}: afterwards, run `outrider standby \
                         resync`, and delete that file",
                        it.path
                    );
                    items.push(PlanItem::new(PlanItem::WARNING, text));
                    continue;
                }
                Some(it) if !paths::is_same(it.path.as_ref(), &path) => (
                    PlanItem::WARNING,
                    "was moved, or has checkpoints: Outrider merges any checkpoints",
                ),
                Some(it) if has_ids || it.slot == disk.manifest.slot => continue,
                Some(_) => (
                    PlanItem::OBSTACLE,
                    "is attached to another slot now: attach it to its former slot",
                ),
                None => {
                    items.push(PlanItem::new(PlanItem::WARNING, released(&path)));
                    if !is_overwritten {
                        items.extend(slot_reuse_warning(&attached, disk));
                    }
                    needed += disk.manifest.size;
                    let folder = record.folder.clone();
                    let fits = move || reserve::check(&folder, needed).is_ok();
                    if !is_overwritten || blocking(fits).await? {
                        continue;
                    }
                    (
                        PlanItem::OBSTACLE,
                        "may not fit twice on its volume: free space, or merge its snapshots",
                    )
                }
            };
            items
                .push(PlanItem::new(kind, format!("the standby's disk {} {text}", path.display())));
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

    /// In a disaster, a VM without its network is better than none, and a start is worth trying
    /// even on a small host. So only a plan that `is_strict` has these as obstacles.
    pub(super) async fn plan_standby(
        self,
        record: &Record,
        is_strict: bool,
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
        items.extend(lines(plan, is_strict));
        items.extend(space_shortage(record, is_strict).await);
        let conversions = effects
            .conversions
            .into_iter()
            .map(|it| format!("disk {}, the {}, is a {} on the standby", it.disk, it.from, it.to));
        let changes =
            conversions.chain(contents.adjustments.clone()).chain(self.guardian_warning(contents));
        items.extend(changes.map(|it| PlanItem::new(PlanItem::WARNING, it)));
        Ok(items)
    }

    /// Only the host that keeps a standby imports the guardian certificates of its virtual TPM.
    pub(super) fn guardian_warning(self, contents: &Contents) -> Option<String> {
        let has_tpm = contents.machine.security.as_ref().is_some_and(|security| security.tpm);
        let is_clustered = contents.machine.group.is_some() && self.hypervisor.cluster().is_some();

        (has_tpm && is_clustered).then(|| {
            "the VM has a virtual TPM, so it starts on another node of this cluster only if that \
             node has its guardian certificates: import them there"
                .to_owned()
        })
    }
}

/// Whether an attached disk is a standby's own file in another folder. A checkpoint's file has
/// another name.
pub(super) fn is_moved(own_path: &Path, attached: &VmDisk) -> bool {
    let path = Path::new(&attached.path);
    path.file_name() == own_path.file_name() && !paths::is_same(path, own_path)
}

pub(super) fn is_excluded(disk: &DiskAtRest, work: &StandbyWork) -> bool {
    disk.id.is_some_and(|id| work.excluded_disks.contains(&id.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hooks::HookConfig;

    #[test]
    fn a_plan_warns_of_a_required_hook_that_the_new_host_lacks() {
        let config = HookConfig {
            program: "/bin/true".into(),
            arguments: Vec::new(),
            timeout: std::time::Duration::from_secs(1),
        };
        let hooks = HostHooks::new([("flush".to_owned(), config)].into());
        let warning = |action: StandbyAction, hook: &str| {
            let work = StandbyWork {
                action: action.into(),
                required_hook: hook.into(),
                ..StandbyWork::default()
            };
            missing_hook(&hooks, "dr1", &work).map(|item| item.text)
        };

        let text = warning(StandbyAction::CheckStandby, "dump").expect("a warning");
        assert!(text.contains("host dr1") && text.contains("[commands.dump]"), "{text}");
        assert_eq!(warning(StandbyAction::CheckStandby, "flush"), None);
        assert_eq!(warning(StandbyAction::CheckStandby, ""), None);
        assert_eq!(warning(StandbyAction::Update, "dump"), None);
    }
}
