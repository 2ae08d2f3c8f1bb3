//! Lets the hosts check a plan. They add the path of each disk, the files that they would delete, and
//! what they lack.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use outrider_api as api;
use outrider_control::restores::used_files::{FileChange, UsedFiles};
use outrider_control::restores::{PlannedVm, Step, expected_downtime_ms};
use outrider_proto::rpc;
use outrider_state::State;
use tokio::time::Instant;

use super::answers;
use super::planning::{ANSWER_TIMEOUT, ask_host, halfway_to};
use crate::access::actor;
use crate::api::operator::OperatorService;
use crate::leader::RandomIds;
use crate::leader::restore_previews::{PlanNumber, PreviewOptions};

/// What a dry run of many VMs gets in addition, for each VM of its busiest host.
const TIME_PER_VM: Duration = Duration::from_millis(500);
/// A trial that is cut short leaves its host to clean up, so none begins this close to the deadline.
const MIN_TRIAL_TIME: Duration = Duration::from_secs(2);

const NO_ANSWER: &str = "it has not answered in time";
const NOT_VALIDATED: &str = "Hyper-V has not validated the VM in time";
const ENDED_EARLY: &str = "its checks have ended before they reached the VM's files";

/// A VM of a plan, and the latest answer of its host.
struct VmPreview<'a> {
    vm: &'a PlannedVm,
    row: &'a mut api::PlannedRestore,
    answer: rpc::RestorePreview,
    /// Those of its files that VMs of other hosts may use.
    used_files: UsedFiles,
}

/// Until when a call waits for its hosts.
pub(super) fn preview_deadline() -> Instant {
    Instant::now() + api::MAX_PREVIEW_TIME
}

/// The time that the checks of these VMs get beyond [`preview_deadline`].
pub(super) fn time_for_many(vms: &[PlannedVm]) -> Duration {
    let mut vm_counts: BTreeMap<&str, u32> = BTreeMap::new();
    for vm in vms.iter().filter(|vm| vm.step == Step::Restore) {
        *vm_counts.entry(&vm.host).or_default() += 1;
    }

    let wanted_time = TIME_PER_VM * vm_counts.into_values().max().unwrap_or(0);
    wanted_time.min(api::MAX_PLAN_TIME.saturating_sub(api::MAX_PREVIEW_TIME))
}

impl OperatorService {
    /// All hosts are asked at once.
    pub(super) async fn add_previews(
        &self,
        rows: Vec<(&PlannedVm, &mut api::PlannedRestore)>,
        plan: PlanNumber,
        deadline: Instant,
    ) {
        let mut by_host: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (vm, row) in rows {
            if vm.step == Step::Restore {
                let answer = rpc::RestorePreview::default();
                let preview = VmPreview { vm, row, answer, used_files: UsedFiles::default() };
                by_host.entry(&vm.host).or_default().push(preview);
            }
        }

        let mut conversations = Vec::new();
        for (host, mut previews) in by_host {
            conversations.push(async move {
                self.check_on_host(host, &mut previews, plan, deadline).await;

                for VmPreview { vm, row, answer, .. } in previews {
                    self.read(|state| add_estimate(state, vm, row, &answer));
                    add_preview(row, answer);
                }
            });
        }
        futures::future::join_all(conversations).await;
    }

    /// Trial imports are slow, so they get only the time that the other checks of all VMs leave.
    async fn check_on_host(
        &self,
        host: &str,
        previews: &mut [VmPreview<'_>],
        plan: PlanNumber,
        deadline: Instant,
    ) {
        let is_alone = previews.len() == 1;

        // If a host cannot check all its VMs, the others still need time for those that it has checked.
        let first_deadline = if is_alone { deadline } else { three_quarters_to(deadline) };
        let mut checks = Vec::new();
        for preview in previews.iter_mut() {
            checks.push(self.check_vm(preview, plan, is_alone, first_deadline));
        }
        ask_host(checks).await;

        // The host has not seen the VMs of other hosts. It plans again if they use one of its files.
        self.find_used_files(host, previews, plan, deadline).await;
        let mut checks = Vec::new();
        for preview in previews.iter_mut() {
            if !preview.used_files.reasons.is_empty() {
                preview.answer = rpc::RestorePreview::default();
                checks.push(self.check_vm(preview, plan, is_alone, deadline));
            }
        }
        ask_host(checks).await;

        let makes_trials = self
            .read(|state| state.hosts.get(host).is_some_and(|host| host.hypervisor == "hyperv"));
        if is_alone || !makes_trials {
            return;
        }

        let mut trials = Vec::new();
        for preview in previews.iter_mut() {
            let answer = &mut preview.answer;
            let has_passed = answer.effects.is_some()
                && answer.obstacles.is_empty()
                && answer.unchecked.is_empty();

            if has_passed && !preview.vm.intent.spec.is_rollback() {
                NOT_VALIDATED.clone_into(&mut answer.unchecked);
                trials.push(async move {
                    if Instant::now() + MIN_TRIAL_TIME < deadline {
                        self.check_vm(preview, plan, true, deadline).await;
                    }
                });
            }
        }
        ask_host(trials).await;
    }

    async fn find_used_files(
        &self,
        host: &str,
        previews: &mut [VmPreview<'_>],
        plan: PlanNumber,
        deadline: Instant,
    ) {
        let mut files = Vec::new();
        for preview in previews.iter() {
            files.extend(old_files(&preview.answer).cloned());
        }

        let deadline = halfway_to(deadline).min(Instant::now() + ANSWER_TIMEOUT);
        let change = FileChange::Replace;
        let UsedFiles { reasons, unchecked } =
            self.leader.files_used_elsewhere(host, &files, change, Some(plan), deadline).await;
        let unchecked_files = BTreeSet::from_iter(unchecked);

        for VmPreview { answer, used_files, .. } in previews {
            for file in old_files(answer) {
                let Some(reason) = reasons.get(file) else { continue };
                used_files.reasons.insert(file.clone(), reason.clone());
                used_files.unchecked.extend(unchecked_files.get(file).cloned());
            }
        }
    }

    /// Leaves the earlier answer if the host gives none.
    async fn check_vm(
        &self,
        preview: &mut VmPreview<'_>,
        plan: PlanNumber,
        with_trial: bool,
        deadline: Instant,
    ) {
        let Some(job) = preview.vm.job(None, &RandomIds) else { return };

        let options = PreviewOptions {
            plan,
            ignore_conflicts: actor::scope().is_confined(),
            with_trial,
            used_files: &preview.used_files,
        };
        if let Some(answer) = self.leader.preview_restore(&job, options, deadline).await {
            preview.answer = answer;
        }
    }
}

fn three_quarters_to(deadline: Instant) -> Instant {
    deadline - deadline.saturating_duration_since(Instant::now()) / 4
}

/// The files that VMs of other hosts may use, which a definition is not.
fn old_files(preview: &rpc::RestorePreview) -> impl Iterator<Item = &String> {
    let files = preview.effects.iter().flat_map(|effects| &effects.files);

    files.filter(|file| file.action != "replace").map(|file| &file.path)
}

/// Only the preview of a rollback has these figures.
fn add_estimate(
    state: &State,
    vm: &PlannedVm,
    row: &mut api::PlannedRestore,
    preview: &rpc::RestorePreview,
) {
    let Some((write_bytes, outline)) = preview.expected_write_bytes.zip(row.outline.as_mut())
    else {
        return;
    };
    let read_bytes = preview.expected_read_bytes;
    let downtime_ms = expected_downtime_ms(state, &vm.intent.instance, read_bytes, write_bytes);

    outline.estimate = Some(api::RollbackEstimate { read_bytes, write_bytes, downtime_ms });
    row.needed_bytes = write_bytes;
}

/// An obstacle is a verdict, although it ends the checks.
fn unchecked_reason(preview: &rpc::RestorePreview) -> Option<&str> {
    if !preview.obstacles.is_empty() {
        None
    } else if !preview.unchecked.is_empty() {
        Some(preview.unchecked.trim_end_matches('.'))
    } else if preview.effects.is_some() {
        None
    } else if *preview == rpc::RestorePreview::default() {
        Some(NO_ANSWER)
    } else {
        Some(ENDED_EARLY)
    }
}

fn add_preview(row: &mut api::PlannedRestore, preview: rpc::RestorePreview) {
    if let Some(reason) = unchecked_reason(&preview) {
        row.unchecked = format!(
            "Host {} has not checked this plan completely: {reason}. Repeat the dry run, if \
             necessary for fewer VMs; the job makes all checks before it changes anything.",
            row.host
        );
        row.remarks.push(row.unchecked.clone());
    }
    if !preview.obstacles.is_empty() {
        answers::mark_blocked(row, preview.obstacles);
    }
    // Released clients show only the remarks.
    row.remarks.extend_from_slice(&preview.warnings);
    row.warnings.extend(preview.warnings);
    row.remarks.extend(preview.remarks);
    row.effects = preview.effects.as_ref().map(Into::into);
    row.risk_options.extend(preview.risk_options);
    row.risk_options.sort();
    row.risk_options.dedup();

    let Some(outline) = &mut row.outline else { return };
    outline.folder = preview.folder;
    for disk in &mut outline.disks {
        let mut checked_disks = preview.disks.iter();
        let same_disk =
            checked_disks.find(|other| other.disk_id == disk.disk_id && other.slot == disk.slot);
        if let Some(checked) = same_disk {
            disk.path.clone_from(&checked.path);
        }
    }
}
