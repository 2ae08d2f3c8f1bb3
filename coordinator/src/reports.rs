//! The protection report: what the policies were in a period, and what was done about them.

pub mod days;
pub mod document;
mod gaps;
pub mod history;
pub mod monthly;
pub mod recorder;
mod threats;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use jiff::tz::TimeZone;
use outrider_api::{
    AuditEntry, Installation, ProtectionReport, ReportedCopyPolicy, ReportedPolicy,
    ReportedRestore, VmProtection,
};
use outrider_proto::ids::{GroupId, JobId};
use outrider_proto::rpc::StandbyOperation;
use outrider_state::State;
use outrider_state::access::audit;
use outrider_state::groups::Group;
use outrider_state::jobs::{JobEnd, JobStage, RestoreKind, Work};
use outrider_state::standby::Step;

use self::history::ProtectionHistory;
use crate::leader::Leader;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Records conditions and threats, and keeps the report on each month. Runs until it is dropped.
pub async fn run(leader: Arc<Leader>) {
    let mut recorder = recorder::ConditionRecorder::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        recorder.observe(&leader).await;
        threats::record(&leader).await;
        monthly::save_due(&leader).await;
    }
}

/// The report on `state`, which is the leader's or a part of it. It takes long in a large fabric.
/// Its days are those of UTC.
pub fn build(leader: &Leader, state: &State, asked: Range<u64>, now_ms: u64) -> ProtectionReport {
    let mut history = ProtectionHistory::of(state, &leader.protection(), asked.clone(), now_ms);
    let mut stopped: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for copy in state.stopped_copies() {
        let workload = state.listed_instance(&copy.vm).to_string();
        stopped.entry(workload).or_default().push(copy.target_name);
    }
    for vm in &mut history.records {
        vm.stopped_copies = stopped.remove(&vm.vm).unwrap_or_default();
    }
    let count =
        |fits: fn(&VmProtection) -> bool| history.records.iter().filter(|vm| fits(vm)).count();
    let mut policies: Vec<_> =
        state.groups.iter().map(|(id, group)| policy(state, *id, group)).collect();
    policies.sort_by(|a, b| a.group.cmp(&b.group));
    let mut restores: Vec<_> = restores(state, &asked).collect();
    let log = || state.audit.before(u64::MAX);
    restores.extend(log().filter(|(_, it)| asked.contains(&it.at_ms)).filter_map(aborted_switch));
    restores.sort_by_key(|restore| std::cmp::Reverse(restore.ended_unix_ms));
    let changes = log().filter(|(_, entry)| asked.contains(&entry.at_ms) && is_change(entry));
    ProtectionReport {
        has_more: false,
        created_unix_ms: now_ms,
        installation: Installation {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            fabric: leader.settings().fabric.to_string(),
            address: leader.settings().address.clone(),
            hosts: state.hosts.len(),
            storage_nodes: state.storage.layout.nodes.len(),
            replicas: state.storage.layout.replicas.into(),
        },
        from_unix_ms: history.from_ms,
        to_unix_ms: asked.end,
        asked_from_unix_ms: asked.start,
        total: history.records.len(),
        scheduled: count(|vm| vm.throughout.is_some()),
        throughout: count(|vm| vm.throughout == Some(true)),
        since_first_backup: count(|vm| vm.protected_since_unix_ms.is_some()),
        proven: count(|vm| vm.throughout.is_some() && vm.proven_unix_ms.is_some()),
        missed_objectives: count(|vm| !vm.missed_objectives.is_empty()),
        threatened: count(|vm| !vm.threats.is_empty()),
        outages: history.outages,
        recorded_from_unix_ms: history.recorded_from_ms,
        days: days::count(state, &(history.from_ms..asked.end), &TimeZone::UTC),
        zone: String::new(),
        vms: history.records,
        policies,
        restores,
        changes: Some(changes.map(audit_entry).collect()),
        changes_from_unix_ms: state.audit.complete_since_ms().filter(|ms| *ms > asked.start),
        months: Vec::new(),
    }
}

/// Logins are only in the audit log. So is the entry that 0.6 has made for each opened point.
fn is_change(entry: &audit::AuditEntry) -> bool {
    !entry.action.starts_with("log ") && entry.action != "open recovery point"
}

fn aborted_switch((_, entry): (u64, &audit::AuditEntry)) -> Option<ReportedRestore> {
    let (kind, name, why) = entry.aborted_switch()?;
    Some(ReportedRestore {
        job_id: String::new(),
        vm_name: name.to_owned(),
        is_test: false,
        is_standby: true,
        is_failback: matches!(kind, StandbyOperation::Failback | StandbyOperation::Undo),
        boot_check: false,
        ended_unix_ms: entry.at_ms,
        took_ms: 0,
        failure: Some(why.to_owned()),
        is_doubtful: false,
    })
}

/// A numbered entry of the audit log, as the API shows it.
pub fn audit_entry((number, entry): (u64, &audit::AuditEntry)) -> AuditEntry {
    let entry = entry.clone();

    AuditEntry {
        number,
        unix_ms: entry.at_ms,
        by: entry.by,
        from: entry.from,
        action: entry.action,
        object: entry.object,
        values: entry.values,
        refused: entry.refused,
        chain: entry.chain,
        previous_chain: entry.previous_chain,
        category: entry.category.as_str().to_owned(),
    }
}

fn policy(state: &State, id: GroupId, group: &Group) -> ReportedPolicy {
    let copies = state.offsite.targets.values().flat_map(|target| {
        let own = target.policies.values().filter(|policy| policy.settings.group == Some(id));
        own.map(|policy| ReportedCopyPolicy {
            target: target.settings.name.clone(),
            schedule: policy.settings.schedule.clone(),
            keep: policy.settings.keep,
            immutable_for_ms: target.settings.immutable_for_ms,
        })
    });
    let blackouts = group.schedule.iter().flat_map(|it| &it.blackouts);
    let blackouts = blackouts.map(|days| format!("not on {days}"));
    ReportedPolicy {
        group: group.name.clone(),
        schedule: group.schedule_rules().into_iter().chain(blackouts).collect(),
        zone: group.zone_name().to_owned(),
        paused: group.paused.is_some(),
        keep: state.retention.rules.get(&id).copied().unwrap_or_default(),
        lock_for_ms: group.lock_for_ms,
        test_restore_every_ms: group.policy.test_restore.as_ref().map_or(0, |tests| tests.every_ms),
        test_restore_after_backup: group.policy.test_restore.iter().any(|it| it.after_backup),
        standby_hosts: state.standbys.policies.get(&id).map_or(Vec::new(), |it| it.hosts.clone()),
        objectives: group.objectives,
        copies: copies.collect(),
    }
}

fn leads_back(step: Step) -> bool {
    matches!(
        step,
        Step::CheckOriginal
            | Step::Rebuild
            | Step::WriteAhead
            | Step::StopStandby
            | Step::Unregister
            | Step::WriteBack
            | Step::RestoreOriginal
            | Step::StartOriginal
    )
}

/// For each job that starts one side of a standby after the other was shut down: when that began.
fn stop_times(state: &State) -> BTreeMap<JobId, u64> {
    let mut steps = Vec::from_iter(state.jobs.iter().filter_map(|job| match &job.work {
        Work::Standby(it) => Some((job, it.step)),
        _ => None,
    }));
    steps.sort_by_key(|(job, _)| (job.number, job.created_ms));
    let (mut stopped, mut found) = (BTreeMap::new(), BTreeMap::new());
    for (job, step) in steps {
        let vm = state.listed_instance(&job.vm);
        if !matches!(job.stage, JobStage::Ended { end: JobEnd::Completed, .. }) {
            continue;
        }
        match step {
            Step::StopOriginal | Step::StopStandby => _ = stopped.insert(vm, job.created_ms),
            Step::Activate | Step::StartOriginal => {
                found.extend(stopped.remove(vm).map(|at_ms| (job.id, at_ms)));
            }
            _ => {}
        }
    }
    found
}

/// The restores of whole VMs and the starts of standbys that have passed or failed in a period.
fn restores(state: &State, period: &Range<u64>) -> impl Iterator<Item = ReportedRestore> {
    let stops = stop_times(state);
    state.jobs.iter().filter_map(move |job| {
        let JobStage::Ended { at_ms, end } = job.stage else { return None };
        let began_ms = stops.get(&job.id).copied().or(job.attempts.first().map(|it| it.started_ms));
        let (is_test, boot_check) = match &job.work {
            Work::Restore(restore)
                if !matches!(restore.kind, RestoreKind::Files(_) | RestoreKind::Disk(_)) =>
            {
                (job.test_restore().is_some(), restore.options.boot_check.is_some())
            }
            Work::Standby(it) if it.step == Step::Test => (true, true),
            Work::Standby(it) if matches!(it.step, Step::Activate | Step::StartOriginal) => {
                (false, it.work.options.iter().any(|it| it.boot_check.is_some()))
            }
            // A switch that fails early starts nothing.
            Work::Standby(it)
                if end == JobEnd::Failed
                    && it.work.is_urgent
                    && !matches!(it.step, Step::Fence | Step::Announce | Step::Remove) =>
            {
                (false, false)
            }
            _ => return None,
        };
        (period.contains(&at_ms) && end != JobEnd::Cancelled).then(|| ReportedRestore {
            job_id: job.id.to_string(),
            vm_name: job.vm_name.clone(),
            is_test,
            is_standby: matches!(job.work, Work::Standby(_)),
            is_failback: matches!(&job.work, Work::Standby(it) if leads_back(it.step)),
            boot_check,
            ended_unix_ms: at_ms,
            took_ms: began_ms.map_or(0, |began_ms| at_ms.saturating_sub(began_ms)),
            failure: (end == JobEnd::Failed || !job.error_code.is_empty())
                .then(|| job.message.clone()),
            is_doubtful: state.has_read_doubtful_point(job),
        })
    })
}
