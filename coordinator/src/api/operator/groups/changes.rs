//! Validates a request to create or change a group, and makes the command that carries it out.

use outrider_control::schedule::timing;
use outrider_control::wire;
use outrider_proto::ids::{GroupId, VmKey};
use outrider_proto::rpc;
use outrider_settings::policy::BackupOptions;
use outrider_settings::policy::initial_policy;
use outrider_state::access::keys::GroupKeys;
use outrider_state::facts::Consistency;
use outrider_state::groups::change::{GroupChange, GroupEdit, MemberFilters, PauseChange};
use outrider_state::groups::{BackupPolicy, Group};
use outrider_state::points::test_restores::TestRestorePolicy;
use outrider_state::{Change, State};
use tonic::Status;

use super::schedules::{self, ScheduleChanges};
use crate::api::operator::names;
use crate::api::operator::names::NameError;
use crate::api::operator::refusals::{check_bandwidth_limit, named, refuse_replica};
use crate::api::operator::retention::MAX_LOCK_MS;
use crate::spellings;

/// Maximum length of a group's remarks, characters.
const MAX_REMARKS_CHARS: usize = 1_000;

/// Maximum number of patterns of one kind in a group.
const MAX_PATTERNS: usize = 1_000;

/// Chunk sizes that the format allows, bytes.
const CHUNK_SIZES: std::ops::RangeInclusive<u32> = 64 << 10..=4 << 20;

/// The command that carries out the request.
pub(crate) fn plan(
    state: &State,
    request: rpc::ChangeGroupRequest,
    keys: Option<GroupKeys>,
    by: &str,
    now_ms: u64,
) -> Result<Change, Status> {
    let changes = request.changes.unwrap_or_default();
    // An export spells minutes as `m`, so only a capital `M` is ambiguous here.
    for rule in changes.rules.iter().flat_map(|it| &it.texts).filter(|rule| rule.ends_with('M')) {
        outrider_settings::ranges::read_interval(rule)
            .map_err(|error| Status::invalid_argument(format!("{rule:?}: {error}")))?;
    }

    if request.group.is_empty() {
        return create(state, changes, keys, now_ms);
    }
    let id = names::group(state, &request.group).map_err(named)?;
    if request.delete {
        return Ok(Change::Group(Box::new(GroupChange::Delete { id })));
    }
    let group =
        state.groups.get(&id).ok_or_else(|| named(NameError::UnknownGroup(request.group)))?;
    // Keys that the group has already stay.
    let keys = keys.filter(|keys| matches!(keys, GroupKeys::Own(..)) != group.domain.is_some());
    edit(state, id, group, changes, keys, by, now_ms)
}

/// The command that creates a group.
pub(crate) fn create(
    state: &State,
    changes: rpc::GroupChanges,
    keys: Option<GroupKeys>,
    now_ms: u64,
) -> Result<Change, Status> {
    let keys = keys.filter(|keys| matches!(keys, GroupKeys::Own(..)));
    let requested = changes.policy.clone().unwrap_or_else(initial_policy);
    let wanted = policy(state, requested, None, now_ms)?;
    let empty = Group::new(String::new(), wanted, now_ms);
    let take = changes.take;
    let edit = validated_edit(state, &empty, changes, now_ms)?;
    let mut group = Group {
        name: edit.name.unwrap_or_default(),
        vms: edit.add,
        patterns: edit.patterns.unwrap_or_default(),
        only: edit.only.unwrap_or_default(),
        remarks: edit.remarks.unwrap_or_default(),
        rank: edit.rank.unwrap_or_default(),
        zone: edit.zone.unwrap_or_default(),
        lock_for_ms: edit.lock_for_ms.unwrap_or_default(),
        objectives: edit.objectives.unwrap_or_default(),
        ..empty
    };
    names::check_name("group", &group.name).map_err(named)?;
    group.policy = edit.policy.unwrap_or(group.policy);
    match edit.timing {
        Some(timing) => (group.schedule, group.next_run_ms) = (timing.schedule, timing.next_run_ms),
        None => group.next_run_ms = timing::next_run(&group, now_ms),
    }
    protects_something(&group)?;
    let id = GroupId::random();
    Ok(Change::Group(Box::new(GroupChange::Create { id, group: Box::new(group), take, keys })))
}

fn edit(
    state: &State,
    id: GroupId,
    group: &Group,
    changes: rpc::GroupChanges,
    keys: Option<GroupKeys>,
    by: &str,
    now_ms: u64,
) -> Result<Change, Status> {
    let paused = changes.paused;
    let mut edit = GroupEdit { keys, ..validated_edit(state, group, changes, now_ms)? };
    let mut after = group.clone();
    after.vms.retain(|vm| !edit.remove.contains(vm));
    after.vms.extend(edit.add.iter().cloned());
    after.patterns = edit.patterns.clone().unwrap_or(after.patterns);
    after.only = edit.only.clone().unwrap_or(after.only);
    if after != *group {
        protects_something(&after)?;
    }
    edit.pause = match paused.filter(|paused| *paused != group.paused.is_some()) {
        None => None,
        Some(true) => Some(PauseChange::Begin { by: by.to_owned() }),
        Some(false) => {
            if let Some(timing) = &edit.timing {
                after.schedule.clone_from(&timing.schedule);
                after.next_run_ms = timing.next_run_ms;
            }
            after.policy = edit.policy.clone().unwrap_or(after.policy);
            Some(PauseChange::End { next_run_ms: timing::resumed(&after, now_ms) })
        }
    };
    Ok(Change::Group(Box::new(GroupChange::Edit { id, edit: Box::new(edit) })))
}

fn protects_something(group: &Group) -> Result<(), Status> {
    if group.vms.is_empty() && !group.chooses() {
        return Err(Status::invalid_argument(format!(
            "protection group {:?} would protect nothing: name a VM, or a pattern of names, labels, folders, hosts or clusters",
            group.name
        )));
    }
    Ok(())
}

/// Validates the requested changes, and omits those that have no effect.
fn validated_edit(
    state: &State,
    group: &Group,
    mut changes: rpc::GroupChanges,
    now_ms: u64,
) -> Result<GroupEdit, Status> {
    for list in [&mut changes.rules, &mut changes.hours, &mut changes.first_full_hours] {
        spellings::convert_times(list.iter_mut().flat_map(|list| &mut list.texts));
    }
    spellings::convert_zone(&mut changes.zone);

    let vm = |text: &String| -> Result<VmKey, Status> {
        let key = names::vm_at_work(state, text).map_err(named)?;
        refuse_replica(state, &key, text).map_or(Ok(key), Err)
    };
    let member = |text: &String| names::vm(state, text).map_err(named);
    if let Some(name) = &changes.name {
        names::check_name("group", name).map_err(named)?;
    }
    if changes.remarks.as_ref().is_some_and(|text| text.chars().count() > MAX_REMARKS_CHARS) {
        return Err(Status::invalid_argument(format!(
            "remarks have at most {MAX_REMARKS_CHARS} characters"
        )));
    }
    let only = MemberFilters {
        hosts: texts(changes.host_patterns, &group.only.hosts)?,
        realms: texts(changes.realm_patterns, &group.only.realms)?,
        labels: texts(changes.label_patterns, &group.only.labels)?,
        folders: texts(changes.folder_patterns, &group.only.folders)?,
        cluster_groups: texts(changes.cluster_group_patterns, &group.only.cluster_groups)?,
        except: texts(changes.except_patterns, &group.only.except)?,
        except_labels: texts(changes.except_label_patterns, &group.only.except_labels)?,
    };
    let patterns = texts(changes.name_patterns, &group.patterns)?;
    let rule = group.policy.test_restore.as_ref();
    let policy =
        changes.policy.map(|requested| policy(state, requested, rule, now_ms)).transpose()?;
    let (policy, own_policy) = match changes.policy_of_vm.as_str() {
        "" => (policy, None),
        vm => {
            let key = names::vm(state, vm).map_err(named)?;
            let holds = state.group_of(&key).is_some_and(|(_, holder)| holder.name == group.name);
            if policy.is_some() && !holds {
                return Err(Status::failed_precondition(format!(
                    "VM {vm:?} is not in protection group {:?}; add it first, with --vm",
                    group.name
                )));
            }
            (None, Some((key, policy)))
        }
    };
    if changes.lock_for_ms.is_some_and(|time| time > MAX_LOCK_MS) {
        return Err(Status::invalid_argument(
            "a lock cannot be lifted, so it lasts for ten years at most: choose a shorter --lock-for",
        ));
    }
    let zone = changes.zone.clone();
    let (policy, timing) = schedules::timing(
        group,
        policy,
        ScheduleChanges {
            rules: changes.rules.map(|texts| texts.texts),
            zone: changes.zone,
            hours: changes.hours.map(|texts| texts.texts),
            blackouts: changes.blackouts.map(|texts| texts.texts),
            first_full_hours: changes.first_full_hours.map(|texts| texts.texts),
            stops: changes.stop_at_end,
        },
        now_ms,
    )?;
    Ok(GroupEdit {
        name: changes.name.filter(|name| *name != group.name),
        add: changes.add_vms.iter().map(vm).collect::<Result<_, _>>()?,
        remove: changes.remove_vms.iter().map(member).collect::<Result<_, _>>()?,
        take: changes.take,
        patterns: (patterns != group.patterns).then_some(patterns),
        only: (only != group.only).then_some(only),
        policy,
        timing,
        remarks: changes.remarks.filter(|text| *text != group.remarks),
        rank: changes.rank.filter(|rank| *rank != group.rank),
        pause: None,
        zone: zone.filter(|zone| *zone != group.zone),
        lock_for_ms: changes.lock_for_ms.filter(|time| *time != group.lock_for_ms),
        own_policy,
        keys: None,
        objectives: Some(group.objectives.with(changes.objectives))
            .filter(|new| *new != group.objectives),
    })
}

/// The new patterns. Empty texts are dropped.
fn texts(requested: Option<rpc::Texts>, now: &[String]) -> Result<Vec<String>, Status> {
    let Some(requested) = requested else { return Ok(now.to_vec()) };
    let texts: Vec<String> = requested.texts.into_iter().filter(|text| !text.is_empty()).collect();
    if texts.len() > MAX_PATTERNS && texts != now {
        return Err(Status::invalid_argument(format!(
            "a group has at most {MAX_PATTERNS} patterns of each kind, not {}: use wildcards or labels, or add VMs with --vm",
            texts.len()
        )));
    }
    for text in &texts {
        names::check_name("name pattern", text).map_err(named)?;
    }
    Ok(texts)
}

/// The test restore policy. `now` is the group's rule, which stays if the request
/// has none.
fn test_restore_rule(
    state: &State,
    requested: Option<rpc::ProofRule>,
    now: Option<&TestRestorePolicy>,
    now_ms: u64,
) -> Result<Option<TestRestorePolicy>, Status> {
    let Some(rpc::ProofRule { every_ms, host, folder, disks_only, after_backup }) = requested
    else {
        return Ok(now.cloned());
    };
    if every_ms == 0 {
        return Ok(None);
    }
    let host = names::host_spelling(state, &host).map_err(named)?;
    // A host that was removed since must not block edits of other settings.
    let is_new = now.is_none_or(|rule| rule.host != host);
    if is_new && !host.is_empty() && !state.hosts.contains_key(&host) {
        return Err(named(NameError::UnknownHost(host)));
    }
    let folder = names::host_folder(folder)?;
    let since_ms = now.map_or(now_ms, |rule| rule.since_ms);
    let after_backup = after_backup.unwrap_or(now.is_some_and(|rule| rule.after_backup));
    Ok(Some(TestRestorePolicy {
        every_ms,
        after_backup,
        host,
        folder,
        boot: !disks_only,
        since_ms,
    }))
}

/// The requested policy, with defaults for omitted fields. `rule`: how the group's VMs are verified
/// as restorable now.
fn policy(
    state: &State,
    p: rpc::Policy,
    rule: Option<&TestRestorePolicy>,
    now_ms: u64,
) -> Result<BackupPolicy, Status> {
    let default = BackupPolicy::default();
    let chunk_size = p.chunk_size;
    if chunk_size != 0 && !(chunk_size.is_power_of_two() && CHUNK_SIZES.contains(&chunk_size)) {
        return Err(Status::invalid_argument(format!(
            "chunk size {chunk_size} is not a power of two from 64 KiB to 4 MiB"
        )));
    }
    let policy = BackupPolicy {
        options: BackupOptions::from(&p),
        every_ms: p.every_ms,
        wanted: wire::to_consistency(p.wanted()).unwrap_or(default.wanted),
        minimum: wire::to_consistency(p.minimum()).unwrap_or(default.minimum),
        chunk_size,
        accept_incomplete: p.accept_incomplete,
        bandwidth_limit: p.bandwidth_limit,
        check_within_ms: p.check_within_ms.unwrap_or(default.check_within_ms),
        test_restore: test_restore_rule(state, p.proof, rule, now_ms)?,
    };
    check_bandwidth_limit(policy.bandwidth_limit)?;
    for command in [&policy.options.before_command, &policy.options.after_command] {
        if !command.is_empty() {
            names::check_name("command", command).map_err(named)?;
        }
    }
    let needs_guest = matches!(policy.minimum, Consistency::Application | Consistency::FileSystem);
    if policy.options.no_quiesce && needs_guest {
        return Err(Status::invalid_argument(
            "guests that are not quiesced give no application or file-system consistency: leave out --no-quiesce, \
             or accept crash consistency as the minimum",
        ));
    }
    if policy.minimum == Consistency::Off {
        return Err(Status::invalid_argument(
            "\"off\" is what a VM that is off gives, no minimum: choose application, file-system, saved-state or crash",
        ));
    }
    Ok(policy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_than_a_thousand_patterns_are_refused_unless_the_group_has_them_already() {
        let patterns = |count: usize| (0..count).map(|n| format!("vm{n}-*")).collect::<Vec<_>>();
        let set = |new: Vec<String>, now: &[String]| texts(Some(rpc::Texts { texts: new }), now);
        assert_eq!(set(patterns(1_000), &[]).expect("at the limit"), patterns(1_000));
        let refused = set(patterns(1_001), &[]).expect_err("above the limit");
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        assert!(refused.message().contains("at most 1000 patterns of each kind, not 1001"));
        let old = patterns(1_001);
        assert_eq!(set(old.clone(), &old).expect("unchanged"), old);
        assert_eq!(texts(None, &old).expect("not named"), old);
        set(patterns(1_002), &old).expect_err("one more");
    }
}
