//! Converts the state for operators.

use std::collections::BTreeMap;

use outrider_control::protection::flaws::change_warning;
use outrider_control::protection::{Condition, ProtectionOverview};
use outrider_control::schedule::{LeaderFacts, WaitReason};
use outrider_control::{job_messages, schedule, way_back};
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::model::{HostFeature, legacy};
use outrider_proto::{error_code, rpc};
use outrider_settings::objectives::ObjectiveChanges;
use outrider_state::State;
use outrider_state::groups::BackupPolicy;
use outrider_state::inventory::hosts::Host;
use outrider_state::jobs::{Job, JobEnd, JobKind, JobStage, RestoreKind, Work};
use outrider_state::points::Point;
use outrider_state::points::test_restores::{TestRestoreRecord, TestRestoreResult};
use outrider_state::workloads::Lineage;

use super::wire;
use crate::leader::JobOutlook;

pub(super) fn hosts(
    state: &State,
    live: &LeaderFacts,
    heard: &BTreeMap<String, u64>,
) -> Vec<rpc::Host> {
    let mut vms: BTreeMap<&str, u32> = BTreeMap::new();
    let workloads = state.vms.iter().filter(|(key, _)| !key.is_log());
    for host in workloads.filter_map(|(_, vm)| vm.host.as_deref()) {
        *vms.entry(host).or_default() += 1;
    }
    let mut jobs: BTreeMap<&str, u32> = BTreeMap::new();
    for (_, lease) in state.jobs.running() {
        *jobs.entry(lease.host.as_str()).or_default() += 1;
    }
    state
        .hosts
        .iter()
        .map(|(name, host)| rpc::Host {
            name: name.clone(),
            realm: host.realm.clone(),
            state: match (host.up, live.attached.contains_key(name)) {
                (false, _) => "down",
                (true, true) => "up",
                (true, false) => "silent",
            }
            .to_owned()
                + if host.draining.is_some() { ", leaving" } else { "" },
            version: host.version.clone(),
            hypervisor: host.hypervisor.clone(),
            vms: vms.get(name.as_str()).copied().unwrap_or_default(),
            jobs: jobs.get(name.as_str()).copied().unwrap_or_default(),
            last_heard_unix_ms: heard.get(name).copied().unwrap_or_default(),
            backup_limit: host.backup_limit,
            restore_limit: host.restore_limit,
            job_limit: host.job_limit,
            features: host_features(host),
            quota: state.guests.get(name).map_or(0, |guest| guest.quota),
            vm: state
                .guests
                .get(name)
                .and_then(|guest| guest.vm.as_ref())
                .map(ToString::to_string)
                .unwrap_or_default(),
        })
        .collect()
}

/// What the hypervisor of a host offers.
pub fn host_features(host: &Host) -> Vec<String> {
    let features = HostFeature::ALL
        .into_iter()
        .filter(|feature| host.supports(*feature))
        .map(HostFeature::as_str);
    features
        .chain(host.capabilities().stable_disk_ids.then_some("disk_exclusion"))
        .map(str::to_owned)
        .collect()
}

/// `overview` may be older than the state. VMs that are missing from it are shown without a
/// condition.
pub(super) fn vms(state: &State, overview: &ProtectionOverview, keys: Vec<VmKey>) -> Vec<rpc::Vm> {
    let standbys = state.standbys.vms.iter().map(|(key, it)| (it.active().unwrap_or(key), it));
    let standbys = BTreeMap::from_iter(standbys);
    let mut guests = BTreeMap::<_, Vec<_>>::new();
    for (name, guest) in &state.guests {
        guest.vm.iter().for_each(|vm| guests.entry(vm).or_default().push(name.clone()));
    }
    keys.into_iter()
        .filter_map(|key| {
            let vm = state.vms.get(&key)?;
            let count = state.points.of(&key).count() as u64;
            let protection = overview.vms.get(&key);
            let condition = protection.map(|found| found.condition);
            let group = protection.and_then(|found| {
                let id = found.group?;
                Some((id, state.groups.get(&id)?))
            });
            Some(rpc::Vm {
                key: Some((&key).into()),
                standby_host: standbys.get(&key).map(|it| it.host.clone()).unwrap_or_default(),
                is_failed_over: standbys.get(&key).is_some_and(|it| it.active().is_some()),
                guests: guests.remove(&key).unwrap_or_default(),
                instances: state
                    .workloads
                    .instances(&key)
                    .iter()
                    .map(ToString::to_string)
                    .collect(),
                name: vm.name.clone(),
                kind: state.kind_of(&key).as_str().to_owned(),
                actions: state.actions_of(&key, vm).iter().map(|it| it.as_str().into()).collect(),
                size_bytes: state.size_of(&key, vm),
                host: vm.host.clone().unwrap_or_default(),
                placement_epoch: vm.placement.0,
                incarnation: vm.incarnation.0,
                paused_by: vm.paused.as_ref().map(|paused| paused.by.clone()).unwrap_or_default(),
                paused_unix_ms: vm.paused.as_ref().map_or(0, |paused| paused.since_ms),
                state: match (vm.gone_since_ms, condition) {
                    (Some(_), Some(Condition::Off)) => "off".to_owned(),
                    (Some(_), _) => "gone".to_owned(),
                    (None, _) => vm.state.to_string(),
                },
                disks: vm.disks.iter().map(wire::disk).collect(),
                group_id: group.map(|(id, _)| id.to_string()).unwrap_or_default(),
                group_name: group.map(|(_, g)| g.name.clone()).unwrap_or_default(),
                last_point_unix_ms: protection
                    .and_then(|found| found.newest_ms)
                    .unwrap_or_default(),
                points: count,
                bound_reference_point: state
                    .bases
                    .get(&key)
                    .map(|base| base.binding.reference_point.clone())
                    .unwrap_or_default(),
                duties: state.open_cleanup_tasks(&key).map(wire::cleanup_task).collect(),
                duplicate: vm.duplicate,
                recovery: protection.map(Into::into),
                condition: condition.map_or("", Condition::as_str).to_owned(),
                condition_severity: protection
                    .map_or("", |found| found.severity().as_str())
                    .to_owned(),
                condition_why: protection.map(|found| found.why.clone()).unwrap_or_default(),
                condition_next: protection.map(|found| found.next.clone()).unwrap_or_default(),
                proof: state.test_restores.get(&key).map(proof),
                notes: vm.traits.notes.clone(),
                folders: vm.traits.folders.clone(),
                disk_names: vm.traits.disk_names.clone(),
                cluster_group: vm.traits.cluster_group.clone(),
                excluded_disks: state.excluded_disks(&key).iter().map(wire::disk).collect(),
                guardian_keys: state
                    .guardians
                    .custody(&key)
                    .map_or("", |custody| custody.as_str())
                    .to_owned(),
                unassessed_point_id: state
                    .unassessed_point(&key)
                    .map(|id| id.to_string())
                    .unwrap_or_default(),
                assessment_failure: state.assessment_failure(&key).unwrap_or_default().to_owned(),
                unusual_change: state.unusual_change_of(&key).map(|(held, change)| {
                    rpc::UnusualChange {
                        held_point_id: held.id.to_string(),
                        held_unix_ms: held.taken_ms,
                        noticed_unix_ms: change.noticed_ms,
                        excess_bytes: change.excess_bytes,
                        limit_bytes: change.limit_bytes,
                    }
                }),
                compared_unix_ms: state.compared_in_full_ms(&key).unwrap_or_default(),
            })
        })
        .collect()
}

fn proof(proof: &TestRestoreRecord) -> rpc::Proof {
    let (result, why) = match &proof.result {
        TestRestoreResult::Passed => ("proven", ""),
        TestRestoreResult::Failed(why) => ("failed", why.as_str()),
        TestRestoreResult::Cancelled(by) => ("cancelled", by.as_str()),
    };
    rpc::Proof {
        job_id: proof.job.to_string(),
        point_id: proof.point.to_string(),
        result: result.to_owned(),
        why: why.to_owned(),
        began_unix_ms: proof.began_ms,
        ended_unix_ms: proof.ended_ms,
        disks_only: !proof.boot,
        proven_unix_ms: proof.passed_ms.unwrap_or_default(),
    }
}

pub(super) fn groups(state: &State) -> Vec<rpc::Group> {
    let mut members = state.members_by_group();
    // Clients find the group of a recovery point by its key, also that of a WAL archive.
    for key in state.vms.keys().filter(|key| key.is_log()) {
        if let Some((id, _)) = state.group_of(key) {
            let keys = members.entry(id).or_default();
            keys.insert(keys.partition_point(|it| it < key), key.clone());
        }
    }
    let show = |id: &GroupId| group_with(state, *id, &members.remove(id).unwrap_or_default());
    state.groups.keys().filter_map(show).collect()
}

pub(super) fn group(state: &State, id: GroupId) -> Option<rpc::Group> {
    group_with(state, id, &state.members(id))
}

fn group_with(state: &State, id: GroupId, members: &[VmKey]) -> Option<rpc::Group> {
    let group = state.groups.get(&id)?;
    Some(rpc::Group {
        group_id: id.to_string(),
        name: group.name.clone(),
        vms: members.iter().map(Into::into).collect(),
        name_patterns: group.patterns.clone(),
        policy: Some(policy(&group.policy)),
        next_run_unix_ms: match group.paused {
            Some(_) => 0,
            None => group.next_run_ms.unwrap_or(0),
        },
        skipped_runs: group.skipped_runs,
        host_patterns: group.only.hosts.clone(),
        realm_patterns: group.only.realms.clone(),
        except_patterns: group.only.except.clone(),
        schedule: group.schedule.as_ref().map(|schedule| rpc::Schedule {
            rules: schedule.rules.clone(),
            zone: schedule.zone.clone(),
            hours: schedule.window.clone(),
            blackouts: schedule.blackouts.clone(),
            first_full_hours: schedule.first_full_window.clone(),
            stop_at_end: schedule.stops,
        }),
        remarks: group.remarks.clone(),
        rank: group.rank,
        paused_by: group.paused.as_ref().map(|paused| paused.by.clone()).unwrap_or_default(),
        paused_unix_ms: group.paused.as_ref().map_or(0, |paused| paused.since_ms),
        label_patterns: group.only.labels.clone(),
        folder_patterns: group.only.folders.clone(),
        cluster_group_patterns: group.only.cluster_groups.clone(),
        except_label_patterns: group.only.except_labels.clone(),
        lock_for_ms: group.lock_for_ms,
        own_keys: group.domain.is_some(),
        objectives: ObjectiveChanges::from(group.objectives).into(),
        own_policies: group
            .own_policies
            .iter()
            .map(|(vm, own)| rpc::OwnPolicy { vm: Some(vm.into()), policy: Some(policy(own)) })
            .collect(),
        zone: group.schedule.as_ref().map_or(&group.zone, |schedule| &schedule.zone).clone(),
    })
}

pub(crate) fn policy(policy: &BackupPolicy) -> rpc::Policy {
    rpc::Policy {
        every_ms: policy.every_ms,
        wanted: wire::consistency(policy.wanted).into(),
        minimum: wire::consistency(policy.minimum).into(),
        chunk_size: policy.chunk_size,
        accept_incomplete: policy.accept_incomplete,
        bandwidth_limit: policy.bandwidth_limit,
        check_within_ms: Some(policy.check_within_ms),
        proof: policy.test_restore.as_ref().map(|rule| rpc::ProofRule {
            every_ms: rule.every_ms,
            host: rule.host.clone(),
            folder: rule.folder.clone(),
            disks_only: !rule.boot,
            after_backup: Some(rule.after_backup),
        }),
        ..(&policy.options).into()
    }
}

/// A job, with its progress if it is running.
pub fn job(state: &State, outlook: &JobOutlook, job: &Job) -> rpc::Job {
    let progress = outlook.progress.get(&job.id).filter(|_| job.lease().is_some());
    let phase = progress.as_ref().map(|p| p.phase.clone()).unwrap_or_default();
    let last_host = || job.attempts.last().map(|a| a.host.clone()).unwrap_or_default();
    let warnings = job_messages::warnings(state, job);
    let (shown, reason, host, ended) = match &job.stage {
        JobStage::Pending { .. } => {
            let waits = schedule::waits(state, &outlook.live, &outlook.limits, job, outlook.now_ms);
            let mut reason = match waits {
                // Round up to whole minutes, so that clients that watch the job do not receive an
                // update every second.
                Some(WaitReason::BackOff(at)) => {
                    let minutes = at.saturating_sub(outlook.now_ms).div_ceil(60_000);
                    format!("the next try follows within {minutes} min")
                }
                waits => waits.map(|w| w.to_string()).unwrap_or_default(),
            };
            if !job.message.is_empty() {
                let failure = job_messages::readable(job, &job.message);
                reason = format!("{reason} (last attempt: {failure})").trim().to_owned();
            }
            ("pending".to_owned(), reason, String::new(), 0)
        }
        JobStage::Leased(lease) => {
            let shown = if phase.is_empty() { "preparing".to_owned() } else { phase.clone() };
            let waits = progress.as_ref().map(|p| p.waits.clone()).unwrap_or_default();
            (shown, waits, lease.host.clone(), 0)
        }
        JobStage::Ended { at_ms, end } => {
            let message = match &job.work {
                Work::Standby(it) if job.message.is_empty() => it.step.describe(),
                _ => &job.message,
            };
            let word = ended_word(job, *end, &warnings);
            (word.to_owned(), job_messages::readable(job, message), last_host(), *at_ms)
        }
    };
    let runs_from_point =
        !phase.is_empty() && progress.as_ref().is_some_and(|progress| progress.runs_from_point);
    let (stats, total_bytes) =
        progress.map_or((job.stats, 0), |progress| (progress.stats, progress.total_bytes));
    let (point_id, backup_kind) = match &job.work {
        Work::Backup { kind, .. } => {
            (job.committed.map(|p| p.to_string()).unwrap_or_default(), wire::backup_kind(*kind))
        }
        Work::WayBack(_) => (
            job.committed.map(|id| id.to_string()).unwrap_or_default(),
            rpc::BackupKind::Incremental,
        ),
        Work::Restore(restore) => (restore.point.to_string(), rpc::BackupKind::Unspecified),
        Work::Standby(job) => (job.work.point_id.clone(), rpc::BackupKind::Unspecified),
        Work::Cleanup { .. } => (String::new(), rpc::BackupKind::Unspecified),
    };
    let target_name = match &job.work {
        Work::Restore(restore) => match restore.kind {
            RestoreKind::Vm | RestoreKind::Test(_) | RestoreKind::Rollback(_) => {
                restore.name.clone()
            }
            RestoreKind::Instant => state.instant_vm_name(job).unwrap_or(&restore.name).clone(),
            RestoreKind::Files(_) | RestoreKind::Disk(_) => restore.folder.clone(),
        },
        Work::Backup { .. } | Work::Cleanup { .. } | Work::Standby(_) | Work::WayBack(_) => {
            String::new()
        }
    };
    let point = job.committed.and_then(|id| state.points.get(&id));
    let why = match &job.work {
        Work::Backup { why, .. } | Work::Cleanup { why } => why.clone(),
        Work::WayBack(work) => way_back::cause(work),
        Work::Standby(job) => job.step.describe().to_owned(),
        Work::Restore(restore) => match (&restore.kind, restore.only_discards()) {
            (RestoreKind::Vm | RestoreKind::Instant | RestoreKind::Rollback(_), false) => {
                String::new()
            }
            (RestoreKind::Rollback(_), true) => {
                "a rollback that was given up: its host makes the disks whole".to_owned()
            }
            (RestoreKind::Vm | RestoreKind::Instant, true) => {
                "a restore that was given up: its host removes what it wrote".to_owned()
            }
            (RestoreKind::Test(_), false) => {
                "test restore: its VM is removed after the check".to_owned()
            }
            (RestoreKind::Test(_), true) => "test restore: its VM is being removed".to_owned(),
            (RestoreKind::Files(files), _) => restore.describe_files(files),
            (RestoreKind::Disk(disk), _) => restore.describe_disk(disk),
        },
    };
    let remark = |text: &String| job_messages::remark(state, job, text);
    let mut omitted = point.map(omitted).unwrap_or_default();
    for disk in &mut omitted {
        disk.message = remark(&disk.message);
    }
    rpc::Job {
        why,
        consistency: point.map_or(0, |point| wire::consistency(point.consistency).into()),
        point_kind: point.map_or(0, |point| wire::backup_kind(point.kind).into()),
        reasons: point.iter().flat_map(|point| point.reasons.iter()).map(remark).collect(),
        omitted,
        runs_from_point,
        damage_unconfirmed: point.is_some_and(|point| state.is_damage_unconfirmed(&point.id)),
        point_damage: point
            .and_then(|point| state.harm(point))
            .map(|(what, next)| format!("{what}; {next}"))
            .unwrap_or_default(),
        job_id: job.id.to_string(),
        kind: job.work.name().to_owned(),
        vm: Some((&job.vm).into()),
        vm_name: job.vm_name.clone(),
        state: shown,
        reason,
        host,
        attempts: job.attempts.iter().map(|one| attempt(job, one)).collect(),
        stats: Some(wire::stats(&stats)),
        total_bytes,
        created_unix_ms: job.created_ms,
        ended_unix_ms: ended,
        data_safe: job.data_safe,
        host_clean: job.host_clean,
        point_id,
        backup_kind: backup_kind.into(),
        warnings,
        error_code: if job.message.starts_with(legacy::VM_NOT_THERE_PREFIX) {
            error_code::VM_UNAVAILABLE.code.to_owned()
        } else {
            job.error_code.clone()
        },
        restored_vm: job.restored_vm.as_ref().map(Into::into),
        phase,
        commands: job.hooks.iter().map(wire::command).collect(),
        target_name,
        instant: job.work.kind() == JobKind::InstantRecovery,
        job_type: job_type(job.work.kind()).into(),
        steps: Vec::new(),
        outline: None,
        way_back: way_back::describe(state, job, outlook.delete_delay_ms),
    }
}

pub(super) fn job_type(kind: JobKind) -> rpc::JobType {
    match kind {
        JobKind::Backup => rpc::JobType::Backup,
        JobKind::Cleanup => rpc::JobType::Cleanup,
        JobKind::Restore => rpc::JobType::Restore,
        JobKind::InstantRecovery => rpc::JobType::InstantRecovery,
        JobKind::TestRestore => rpc::JobType::TestRestore,
        JobKind::FileRestore => rpc::JobType::FileRestore,
        JobKind::DiskRestore => rpc::JobType::DiskRestore,
        JobKind::Rollback => rpc::JobType::Rollback,
        JobKind::Standby => rpc::JobType::Standby,
        JobKind::Failover => rpc::JobType::Failover,
        JobKind::WayBack => rpc::JobType::WayBack,
    }
}

fn omitted(point: &Point) -> Vec<rpc::OmittedDisk> {
    point.omitted_disks().iter().map(Into::into).collect()
}

/// The status of an ended job. If the host is not clean, the job has not fully succeeded.
fn ended_word(job: &Job, end: JobEnd, warnings: &[String]) -> &'static str {
    match end {
        JobEnd::Completed if job.error_code == error_code::NOT_BOOTED.code => {
            "completed, not booted"
        }
        JobEnd::Completed if job.error_code == error_code::ZERO_FILLED.code => {
            "completed, data lost"
        }
        JobEnd::Completed if job.host_clean && warnings.is_empty() => "completed",
        JobEnd::Completed => "completed with warnings",
        JobEnd::Failed => "failed",
        JobEnd::Cancelled => "cancelled",
    }
}

fn attempt(job: &Job, attempt: &outrider_state::jobs::Attempt) -> rpc::Attempt {
    let end = match attempt.end.split_once(": ") {
        Some((word, why)) => format!("{word}: {}", job_messages::readable(job, why)),
        None => attempt.end.clone(),
    };
    rpc::Attempt {
        number: attempt.number,
        host: attempt.host.clone(),
        lease_epoch: attempt.epoch.0,
        started_unix_ms: attempt.started_ms,
        ended_unix_ms: attempt.ended_ms,
        end,
    }
}

pub(crate) fn point(state: &State, point: &Point) -> rpc::Point {
    let (damage, remedy) = state.harm(point).unwrap_or_default();
    let last = state.test_restores.get(&point.vm).filter(|last| last.point == point.id);
    rpc::Point {
        proof: last.map(proof),
        verified: super::points::verification::of_point(state, point),
        copies: super::targets::view::copies_of(state, point.id),
        missing_places: state.missing(&point.id),
        damage_unconfirmed: state.is_damage_unconfirmed(&point.id),
        verdict: Some(state.verdict(&point.id)).filter(|it| !it.is_empty()).map(Into::into),
        suspicion: state.suspicion(point).unwrap_or_default(),
        change_warning: change_warning(state, point).unwrap_or_default(),
        unassessed: state.is_unassessed(point),
        way_back_of: point.way_back.map(|mark| mark.restore.to_string()).unwrap_or_default(),
        damage,
        remedy,
        point_id: point.id.to_string(),
        vm: Some((&point.vm).into()),
        vm_name: point.vm_name.clone(),
        taken_of: point.taken_of.as_ref().map(ToString::to_string).unwrap_or_default(),
        lineage: state.workloads.lineage(point.origin()).map(Lineage::to_json).unwrap_or_default(),
        manifest_id: point.manifest.to_string(),
        job_id: point.job.to_string(),
        taken_unix_ms: point.taken_ms,
        committed_unix_ms: point.committed_ms,
        commit_number: point.number,
        log: point.log_entry().map(|it| it.to_json()).unwrap_or_default(),
        consistency: wire::consistency(point.consistency).into(),
        kind: wire::backup_kind(point.kind).into(),
        stats: Some(wire::stats(&point.stats)),
        reasons: point.reasons.to_vec(),
        omitted: omitted(point),
        disks_only: point.content.encode(&point.reasons).to_owned(),
        incarnation: point.incarnation.0,
        checkpoint_id: point.checkpoint.clone(),
        tracking_unproven: point.tracking_unproven,
        disks: point.disks.iter().map(wire::disk).collect(),
        excluded_disks: point.excluded_disks.iter().map(wire::disk).collect(),
        hosts: point.hosts.to_vec(),
        parent_point_id: point.parent.map(|p| p.to_string()).unwrap_or_default(),
    }
}

pub(super) fn count(n: usize) -> u32 {
    u32::try_from(n).unwrap_or(u32::MAX)
}
