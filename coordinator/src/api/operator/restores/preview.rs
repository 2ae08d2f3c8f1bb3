//! Lets the hosts check a plan. They add the path of each disk, the files that they would delete, and
//! what they lack.

use std::collections::BTreeMap;
use std::time::Duration;

use outrider_control::restores::used_files::{FileChange, UsedFiles};
use outrider_control::restores::{PlannedVm, Step, expected_downtime_ms};
use outrider_proto::rpc;
use outrider_state::State;
use tokio::time::Instant;

use super::answers;
use crate::access::actor;
use crate::api::operator::OperatorService;
use crate::leader::RandomIds;

/// How long a plan waits for its hosts.
const PREVIEW_TIMEOUT: Duration = Duration::from_secs(20);
/// For gRPC clients that announce no deadline. The command line before 0.3.0 gives up soon after.
const SHORT_PREVIEW_TIMEOUT: Duration = Duration::from_secs(5);

const NOT_CHECKED: &str = "The host has not checked this plan, so it lists no files: plan again \
                           with fewer VMs, or upgrade its agent if that is older than 0.3.0.";
const NOT_VALIDATED: &str =
    "Hyper-V has not validated the VM in time; the restore does that first.";

impl OperatorService {
    pub(super) fn preview_deadline(&self) -> Instant {
        let is_short = self.caller.has_unknown_deadline;

        Instant::now() + if is_short { SHORT_PREVIEW_TIMEOUT } else { PREVIEW_TIMEOUT }
    }

    /// All hosts are asked at once, and each about one VM at a time.
    pub(super) async fn add_previews(
        &self,
        rows: Vec<(&PlannedVm, &mut rpc::PlannedRestore)>,
        deadline: Instant,
    ) {
        let mut by_host: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (vm, row) in rows {
            if vm.step == Step::Restore {
                by_host.entry(&vm.host).or_default().push((vm, row));
            }
        }

        let mut conversations = Vec::new();
        for (host, rows) in by_host {
            conversations.push(async move {
                let vms = Vec::from_iter(rows.iter().map(|(vm, _)| *vm));
                let previews = self.previews_of_host(host, &vms, deadline).await;

                for ((vm, row), preview) in rows.into_iter().zip(previews) {
                    self.read(|state| add_estimate(state, vm, row, &preview));
                    add_preview(row, preview);
                }
            });
        }
        futures::future::join_all(conversations).await;
    }

    /// Trial imports are slow, so they get only the time that the other checks of all VMs leave.
    async fn previews_of_host(
        &self,
        host: &str,
        vms: &[&PlannedVm],
        deadline: Instant,
    ) -> Vec<rpc::RestorePreview> {
        let is_alone = vms.len() == 1;
        let no_files = UsedFiles::default();
        let mut previews = Vec::new();
        for vm in vms {
            previews.push(self.preview_on_host(vm, deadline, is_alone, &no_files).await);
        }

        // The host has not seen the VMs of other hosts. It plans again if they use one of its files.
        let files = Vec::from_iter(previews.iter().flat_map(old_files).cloned());
        let halfway = Instant::now() + deadline.saturating_duration_since(Instant::now()) / 2;
        let used_files =
            self.leader.files_used_elsewhere(host, &files, FileChange::Replace, halfway).await;
        for (preview, vm) in previews.iter_mut().zip(vms) {
            if old_files(preview).any(|file| used_files.reasons.contains_key(file)) {
                *preview = self.preview_on_host(vm, deadline, is_alone, &used_files).await;
            }
        }

        let defines_vms = vms.iter().any(|vm| !vm.intent.spec.is_rollback());
        let makes_trials = self
            .read(|state| state.hosts.get(host).is_some_and(|host| host.hypervisor == "hyperv"));
        if is_alone || !defines_vms || !makes_trials {
            return previews;
        }

        let mut longest_trial = Duration::from_secs(1);
        for (preview, vm) in previews.iter_mut().zip(vms) {
            if preview.effects.is_none() || !preview.obstacles.is_empty() {
                continue;
            }

            let started = Instant::now();
            let mut trial = rpc::RestorePreview::default();
            if started + longest_trial * 2 < deadline {
                trial = self.preview_on_host(vm, deadline, true, &used_files).await;
            }
            longest_trial = longest_trial.max(started.elapsed());

            if trial.effects.is_some() {
                *preview = trial;
            } else {
                preview.remarks.push(NOT_VALIDATED.to_owned());
            }
        }
        previews
    }

    async fn preview_on_host(
        &self,
        vm: &PlannedVm,
        deadline: Instant,
        with_trial: bool,
        used_files: &UsedFiles,
    ) -> rpc::RestorePreview {
        let Some(job) = self.read(|state| vm.job(state, None, &RandomIds)) else {
            return rpc::RestorePreview::default();
        };

        let hides_other_vms = actor::scope().is_confined();
        let answer = self
            .leader
            .preview_restore(&job, hides_other_vms, deadline, with_trial, used_files)
            .await;
        answer.unwrap_or_default()
    }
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
    row: &mut rpc::PlannedRestore,
    preview: &rpc::RestorePreview,
) {
    let Some((write_bytes, outline)) = preview.expected_write_bytes.zip(row.outline.as_mut())
    else {
        return;
    };
    let read_bytes = preview.expected_read_bytes;
    let downtime_ms = expected_downtime_ms(state, &vm.intent.instance, read_bytes, write_bytes);

    outline.estimate = Some(rpc::RollbackEstimate { read_bytes, write_bytes, downtime_ms });
    row.needed_bytes = write_bytes;
}

fn add_preview(row: &mut rpc::PlannedRestore, preview: rpc::RestorePreview) {
    if !preview.obstacles.is_empty() {
        answers::mark_blocked(row, preview.obstacles);
    } else if preview.effects.is_none() {
        row.remarks.push(NOT_CHECKED.to_owned());
    }
    // Released clients show only the remarks.
    row.remarks.extend_from_slice(&preview.warnings);
    row.warnings.extend(preview.warnings);
    row.remarks.extend(preview.remarks);
    row.effects = preview.effects;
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
