//! Groups as operators see them.

use outrider_api as api;
use outrider_control::schedule::timing;
use outrider_control::wire;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::time::DAY_MS;
use outrider_settings::policy::{
    BackupPolicy, ConsistencyLevel, TestRestoreMode, TestRestorePolicy,
};
use outrider_state::State;
use outrider_state::facts::Consistency;
use outrider_state::groups::{self as stored, Group};
use outrider_state::points::test_restores;

use crate::api::operator::retention::rule_of;

/// Maximum number of members or moves in a list that is meant for a page.
pub(super) const MAX_LISTED_VMS: usize = 200;

pub(super) fn groups(state: &State) -> Vec<api::GroupWithRetention> {
    let mut members = state.members_by_group();
    // Clients find the group of a recovery point by its key, also that of a WAL archive.
    for key in state.vms.keys().filter(|key| key.is_log()) {
        if let Some((id, _)) = state.group_of(key) {
            let keys = members.entry(id).or_default();
            keys.insert(keys.partition_point(|it| it < key), key.clone());
        }
    }

    let groups = state.groups.iter();
    groups.map(|(id, it)| group(state, *id, it, &members.remove(id).unwrap_or_default())).collect()
}

pub(super) fn group(
    state: &State,
    id: GroupId,
    group: &Group,
    members: &[VmKey],
) -> api::GroupWithRetention {
    let own_policies = group.own_policies.iter();
    let own_policies =
        own_policies.map(|(vm, own)| api::VmPolicy { vm: vm.to_string(), policy: policy(own) });

    let group = api::Group {
        group_id: id.to_string(),
        name: group.name.clone(),
        vms: members.iter().map(ToString::to_string).collect(),
        workloads: members.iter().filter(|vm| !vm.is_log()).map(ToString::to_string).collect(),
        name_patterns: group.patterns.clone(),
        host_patterns: group.only.hosts.clone(),
        cluster_patterns: group.only.realms.clone(),
        label_patterns: group.only.labels.clone(),
        folder_patterns: group.only.folders.clone(),
        cluster_group_patterns: group.only.cluster_groups.clone(),
        except_patterns: group.only.except.clone(),
        except_label_patterns: group.only.except_labels.clone(),
        order: group.rank,
        remarks: group.remarks.clone(),
        schedule: group.schedule.as_ref().map(|schedule| api::Schedule {
            rules: schedule.rules.clone(),
            zone: schedule.zone.clone(),
            hours: schedule.window.clone(),
            blackouts: schedule.blackouts.clone(),
            first_full_hours: schedule.first_full_window.clone(),
            stop_at_end: schedule.stops,
        }),
        zone: group.zone_name().to_owned(),
        next_run_unix_ms: group.next_run_ms.filter(|_| group.paused.is_none()).unwrap_or(0),
        skipped_runs: group.skipped_runs,
        paused_by: group.paused.as_ref().map(|paused| paused.by.clone()).unwrap_or_default(),
        paused_unix_ms: group.paused.as_ref().map_or(0, |paused| paused.since_ms),
        policy: policy(&group.policy),
        own_policies: own_policies.collect(),
        lock_for_ms: group.lock_for_ms,
        own_keys: group.domain.is_some(),
        objectives: group.objectives,
        scan_rules: group.scan_rules.clone(),
    };
    api::GroupWithRetention { group, keep: rule_of(state, id) }
}

pub(crate) fn policy(policy: &stored::BackupPolicy) -> BackupPolicy {
    BackupPolicy {
        every_ms: policy.every_ms,
        wanted: level(policy.wanted),
        minimum: level(policy.minimum),
        chunk_size: policy.chunk_size,
        accept_incomplete: policy.accept_incomplete,
        bandwidth_limit: policy.bandwidth_limit,
        check_within_ms: Some(policy.check_within_ms),
        prove: policy.test_restore.as_ref().map(test_restores),
        ..BackupPolicy::from(&policy.options)
    }
}

pub(super) fn test_restores(rule: &test_restores::TestRestorePolicy) -> TestRestorePolicy {
    TestRestorePolicy {
        every_ms: rule.every_ms,
        after_backup: rule.after_backup,
        host: rule.host.clone(),
        folder: rule.folder.clone(),
        how: TestRestoreMode::from_disks_only(!rule.boot),
    }
}

fn level(consistency: Consistency) -> ConsistencyLevel {
    match consistency {
        // No setting asks for `Off`, which is as good as application consistency.
        Consistency::Application | Consistency::Off => ConsistencyLevel::Application,
        Consistency::FileSystem => ConsistencyLevel::FileSystem,
        Consistency::SavedState => ConsistencyLevel::SavedState,
        Consistency::Crash => ConsistencyLevel::Crash,
    }
}

/// The first of these VMs by name.
pub(super) fn members<'k>(
    state: &State,
    keys: impl IntoIterator<Item = &'k VmKey>,
) -> Vec<api::GroupMember> {
    let known = keys.into_iter().filter_map(|key| Some((key, state.vms.get(key)?)));
    let mut known = Vec::from_iter(known);
    known.sort_by_cached_key(|(key, vm)| (vm.name.to_lowercase(), *key));

    let members = known.into_iter().take(MAX_LISTED_VMS).map(|(key, vm)| api::GroupMember {
        vm: key.to_string(),
        name: vm.name.clone(),
        host: vm.host.clone(),
        points: state.points.of(key).count(),
    });
    members.collect()
}

/// The first VMs that leave a group. The previewed group is not named, since its name may be made up.
pub(super) fn previewed_moves(moves: &[api::GroupMove], group: &str) -> Vec<api::PreviewedMove> {
    let departures = moves.iter().filter(|moved| !moved.from.is_empty()).take(MAX_LISTED_VMS);

    let previewed = departures.map(|moved| {
        let joins = moved.to == group;
        let to = if joins { String::new() } else { moved.to.clone() };
        api::PreviewedMove { moved: api::GroupMove { to, ..moved.clone() }, joins }
    });
    previewed.collect()
}

/// The first `most` runs of the next days.
pub(super) fn runs(group: &Group, now_ms: u64, days: u32, most: usize) -> Vec<api::PlannedRun> {
    let until_ms = now_ms.saturating_add(u64::from(days).saturating_mul(DAY_MS));

    let runs = timing::planned(group, now_ms, until_ms, most).into_iter().map(|run| {
        let kind = api::text::backup_kind(wire::backup_kind(run.kind)).to_owned();
        api::PlannedRun { at_unix_ms: run.at_ms, kind }
    });
    runs.collect()
}
