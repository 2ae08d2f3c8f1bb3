//! Tracks which commands all members understand.
//!
//! A member stops if it cannot read a command in the log. So each command has a level, and each
//! release understands the commands up to [`LEVEL`]. A member refuses to propose a
//! command above the level that all members have reached. The leader raises the fabric's level once
//! every member runs a release that supports it. The log then holds that level, and it never
//! decreases.
//!
//! To add a command, add its variant to [`Change`] and declare its level in [`level_of`]. If a new
//! field would change how [`State`](crate::State) applies an existing command, add a new
//! command instead, or give the command a higher level when the field is set, as `of_policy` does:
//! members of the old release would ignore the field and diverge.

use outrider_settings::role::UserRole;

use crate::Change;
use crate::access::users::UserChange;
use crate::coordinators::notifications::AlertChange;
use crate::coordinators::takeover::TakeoverStep;
use crate::groups::BackupPolicy;
use crate::groups::change::GroupChange;
use crate::jobs::{Restore, RestoreKind, RunConfirmation, Work};
use crate::offsite::{CopyUpdate, TargetChange};
use crate::points::imports::ImportChange;
use crate::retention::RetentionChange;
use crate::storage::desired_layout::LayoutChange;

/// The level of the oldest release that can be a member. A leader raises the log to it first.
pub const FLOOR: u32 = 13;

/// The highest level that this release understands. Raise it with the first new command after a release.
pub const LEVEL: u32 = 14;

/// Since this level, the state has fields for the facts that earlier levels mark only by a text.
pub const TYPED_FACTS: u32 = 8;
/// Since this level, audit entries have a field for old and new values.
pub const AUDIT_VALUES: u32 = 11;
/// Since this level, changes are recorded in the audit log.
pub const AUDITED: u32 = 2;
/// Since this level, VMs can be forgotten.
pub const FORGETTING: u32 = 2;
/// Since this level, recovery points can be held, locked, deleted and removed.
pub const HOLDS: u32 = 3;
/// Since this level, the layout can change.
pub const LAYOUT: u32 = 4;
/// Since this level, the state records which storage nodes have held data.
pub const DISKS: u32 = 10;
/// Since this level, the state records damaged recovery points.
pub const DAMAGE: u32 = 4;
/// Since this level, the state records which damage some storage node has not confirmed.
pub const UNCONFIRMED_DAMAGE: u32 = 12;
/// Since this level, the state records sent notifications about alarms.
pub const ALERTS: u32 = 5;
/// Since this level, test restores prove that VMs can be restored.
pub const TEST_RESTORES: u32 = 6;
/// Since this level, groups choose VMs by labels and folders, and have backup windows, locks, and policies for
/// single VMs.
pub const GROUPS: u32 = 7;
/// Since this level, the state knows the notes, folders and volumes of VMs, and which VMs cannot be
/// backed up.
pub const TRAITS: u32 = 7;
/// Since this level, deletions can wait for a second operator.
pub const APPROVALS: u32 = 7;
/// Since this level, the certificates of operators and coordinators can be revoked, and a machine that
/// joins under a name that another one had replaces that one.
pub const REVOCATION: u32 = 7;
/// Since this level, a restored VM takes the place of the one that it replaces, and operators can
/// release a VM's change tracking.
pub const PLACES: u32 = 7;
/// Since this level, a restore that is given up ends only when its host has removed what it wrote.
pub const UNDONE_RESTORES: u32 = 7;
/// Since this level, a new base leaves a cleanup task for the reference point of the one before.
pub const RETIRED_BASES: u32 = 10;
/// Since this level, a job records the hooks that a host ran after its lease had ended.
pub const LATE_HOOKS: u32 = 10;
/// Since this level, recovery points can be imported from folders.
pub const IMPORTS: u32 = 7;
/// Since this level, the state records verifications of recovery points and restore times.
pub const VERIFIED: u32 = 7;
/// Since this level, the state records moves of VMs, and which failed runs a user has seen.
pub const MOVES: u32 = 7;
/// Since this level, backups stay in the statistics when their jobs are removed.
pub const STATISTICS: u32 = 7;
/// Since this level, users have second factors, come from an identity provider, and can be auditors
/// or scoped to groups.
pub const LOGINS: u32 = 7;
/// Since this level, users come from a directory.
const DIRECTORY_USERS: u32 = 11;
/// Since this level, the credentials of a target can name a cloud identity instead of a key.
pub const CLOUD_IDENTITIES: u32 = 11;
/// Since this level, a VM can continue the history of another one.
pub const INHERITING: u32 = 7;
/// Since this level, a workload keeps its history and its settings when its instance changes.
pub const WORKLOADS: u32 = 11;
/// Since this level, a history passes on only with evidence, is audited, and expires nothing.
pub const SUCCESSION: u32 = 12;
/// Since this level, the state knows clones of VMs that run on other hosts.
pub const CLONES: u32 = 7;
/// Since this level, hosts record their cluster nodes, and a cluster has one realm in any spelling.
pub const CLUSTER_NODES: u32 = 11;
/// Since this level, a switch of sides is checked first, and a failback writes in place.
pub const SWITCH_PLANS: u32 = 11;
/// Since this level, the last backup of a switch is urgent and bound to the planned disks, a group
/// turns back after its shutdown, a failed switch is remembered, and a failback follows its VM.
pub const SAFE_SWITCHES: u32 = 12;
/// Since this level, the kind of a branch and the occasion of a switch are fields, the state knows
/// where an idle standby is, and an unplanned failover replaces a switch that has lost its site.
pub const STANDBY_FACTS: u32 = 13;
/// Since this level, a clone cannot take the place of a VM while its backup has a checkpoint.
pub const CLONE_CHECKPOINTS: u32 = 10;
/// Since this level, the state records comparisons of recovery points with their source disks.
pub const COMPARISONS: u32 = 8;
/// Since this level, the state knows QEMU VMs by their images.
pub const IMAGES: u32 = 8;
/// Since this level, the state has the file names of disks.
pub const DISK_NAMES: u32 = 12;
/// Since this level, the state records the capabilities that agents report.
pub const CAPABILITIES: u32 = 9;
/// Since this level, a VM that moves to another realm stays in its group.
pub const RELOCATIONS: u32 = 9;
/// Since this level, a group can keep libvirt's secrets out of its recovery points.
const SECRETS: u32 = 10;
/// Since this level, the key-encryption key can be rotated.
const KEY_ROTATION: u32 = 9;
/// Since this level, backups are compared with the history of their VMs.
pub const UNUSUAL_CHANGE: u32 = 9;
/// Since this level, the files of an unusual backup are compared after its commit.
pub const LATE_ASSESSMENTS: u32 = 11;
/// Since this level, an assessment stays pending while its VM is backed up again.
pub const OPEN_ASSESSMENTS: u32 = 12;
/// Since this level, recovery points record their ancestry.
pub const ANCESTRY: u32 = 12;
/// Since this level, recovery points are copied to off-site targets.
pub const OFFSITE: u32 = 9;
/// Since this level, the leader queues whatever copy policies lack, no policy takes over a copy that was
/// found or detached, and the state knows which VMs each target has held.
pub const RECONCILED_COPIES: u32 = 10;
/// Since this level, verdicts follow points to their copies and back, all connected disks are
/// served, and the state records the failures of targets.
pub const COPY_VERDICTS: u32 = 11;
/// Since this level, points that the catalogue has lost can be removed.
pub const LOST_POINTS: u32 = 9;
/// Since this level, the state records the condition of the objects on targets.
pub const TARGET_FINDINGS: u32 = 10;
/// Since this level, the state records why a maintenance has deleted no data.
pub const DELETION_OBSTACLES: u32 = 12;
/// A target counts how often damage was found in it.
pub const DAMAGE_REPORTS: u32 = 12;
/// Since this level, a restore has the places of its disks, and the workload that it continues.
pub const RESTORE_PLANS: u32 = 12;
/// Since this level, a restore follows the VM that it replaces.
pub const FOLLOWING_RESTORES: u32 = 12;
/// Since this level, a restore in place cancels the backup of its VM.
pub const DISPLACING_RESTORES: u32 = 13;
/// Since this level, a command that waits for many restores confirms its success.
pub const CONFIRMED_RESTORES: u32 = 13;
/// Since this level, a job can roll a VM back.
pub const ROLLBACKS: u32 = 13;
/// Since this level, a restore keeps its workload in its protection group.
pub const KEPT_GROUPS: u32 = 13;
/// Since this level, a pause and the origin of a restored copy move with their VM.
pub const MOVED_MARKS: u32 = 13;
/// Since this level, a target can show that the state is old, and can change its address.
pub const TARGET_EVIDENCE: u32 = 13;
/// Since this level, the state has the fabric-wide settings of the coordinators' files.
pub const SHARED_SETTINGS: u32 = 13;
/// [`Change::Advertise`] with an empty address forgets a former member.
pub const FORGOTTEN_ADDRESSES: u32 = 13;
/// Since this level, moves that do not fit on the storage nodes are suspended.
pub const SUSPENDED_MOVES: u32 = 13;
/// Since this level, the state records when each VM was last started.
pub const VM_STARTS: u32 = 13;
/// Since this level, the remedy for a VM that cannot be backed up is a field of its own.
pub const BLOCKER_REMEDIES: u32 = 13;
/// Since this level, the number of a commit is at least its time.
pub const DATED_COMMITS: u32 = 13;
/// Since this level, requests take the safe choice by default, and commands carry accepted risks.
pub const SAFE_DEFAULTS: u32 = 14;
/// Since this level, a restore stores the state that it discards.
pub const WAYS_BACK: u32 = 14;
/// Since this level, the state records misdated points, and the running time of delays.
pub const DATES: u32 = 10;
/// Since this level, the state has the job log.
pub const JOB_LOG: u32 = 10;
/// Since this level, the report on each month is kept.
pub const REPORTS: u32 = 10;
/// Since this level, the state has the history of conditions.
pub const CONDITIONS: u32 = 11;
/// Since this level, that history has the run that each workload owes.
pub const OBLIGATIONS: u32 = 12;
/// Since this level, a test restore can follow each backup.
const TESTS_AFTER_BACKUPS: u32 = 11;
/// Since this level, groups have recovery objectives.
const OBJECTIVES: u32 = 10;
/// Since this level, the state records which ways to restore a host offers.
pub const HOST_FEATURES: u32 = 10;
/// Since this level, hosts have streams.
const STREAMS: u32 = 10;
/// Since this level, points describe their part of a database, and hold runs of WAL files.
pub const DATABASES: u32 = 11;
/// Since this level, hosts can be guests.
const GUESTS: u32 = 10;
/// Since this level, VMs can have standbys.
pub const STANDBYS: u32 = 10;
/// Test restores that read a point without making a VM.
pub const READ_TESTS: u32 = 11;
/// Coordinators read pages with patches.
pub const PATCHES: u32 = 10;
/// Since this level, single VMs can be paused.
const VM_PAUSES: u32 = 9;
/// Since this level, hosts and groups have bandwidth limits.
pub const BANDWIDTH: u32 = 9;
/// Since this level, the state holds receivers of notifications, and acknowledgements of alarms.
const RECEIVERS: u32 = 9;
/// Since this level, a link creates the first user, and the state knows that the recovery kit is stored.
const FIRST_RUN: u32 = 9;
/// Since this level, state backups are numbered, and a leader takes over a newer one.
pub const STATE_BACKUPS: u32 = 8;
/// Since this level, locks are read back from storage nodes and end only when these confirm it, points
/// remember their protection group, and undeleted points and the last ones with a disk are held.
pub const RETENTION: u32 = 8;
/// Since this level, groups record the VMs that left them without an edit, and can accept incomplete
/// recovery points.
pub const PROTECTION: u32 = 8;
/// Since this level, single disks can be excluded from backups and restored.
const SINGLE_DISKS: u32 = 9;
/// Since this level, the state records where the keys of the guardians of virtual TPMs are.
pub const GUARDIANS: u32 = 9;
/// Since this level, the state knows which imported points came from off-site copies.
pub const FORMER_COPIES: u32 = 11;
/// Since this level, the state knows the fabrics whose points were imported.
pub const FORMER_FABRICS: u32 = 14;
/// Since this level, a restore can fill lost data with zeros.
const ZERO_FILL: u32 = 11;
/// Since this level, hosts restore single files.
const FILES: u32 = 7;
/// Since this level, machines restore their files in place, and guests those of their VMs.
pub(crate) const FILES_IN_PLACE: u32 = 11;
/// Since this level, another host continues a restore whose host is down.
pub const TAKEOVERS: u32 = 7;
/// Since this level, a boot check can wait for a port.
const PORTS: u32 = 7;

/// The level of a command. The match lists every variant, so that a new one does not compile
/// without a level.
pub fn level_of(change: &Change) -> u32 {
    match change {
        Change::Many(all) => all.iter().map(level_of).max().unwrap_or(0),
        Change::Guest { .. } => GUESTS,
        Change::Standby(change) => change.level(),
        Change::RunGroup { jobs, .. }
            if jobs.iter().any(|job| matches!(job.work, Work::WayBack(_))) =>
        {
            WAYS_BACK
        }
        Change::RunGroup { jobs, .. }
            if jobs.iter().any(|job| matches!(job.work, Work::Standby(_))) =>
        {
            STANDBYS
        }
        Change::VmSeen(facts) if !facts.vm.profile().is_inventoried => STREAMS,
        Change::Commit(proposal) if proposal.log.is_some() => DATABASES,
        Change::Commit(it) if it.change.as_ref().is_some_and(|it| it.compare_with.is_some()) => {
            LATE_ASSESSMENTS
        }
        Change::Commit(proposal) if proposal.change.is_some() => UNUSUAL_CHANGE,
        Change::Commit(proposal) if !proposal.excluded_disks.is_empty() => SINGLE_DISKS,
        Change::Commit(proposal) if proposal.guardians.is_some() => GUARDIANS,
        Change::Commit(proposal) if proposal.comparison.is_some() => COMPARISONS,
        Change::HostAttached(host) if host.capabilities.is_some() => CAPABILITIES,
        Change::CreateKeys(_)
        | Change::Advertise { .. }
        | Change::SetEnrolmentAuthority(_)
        | Change::CreateToken(_)
        | Change::RevokeToken { .. }
        | Change::Enrol(_)
        | Change::HostAttached(_)
        | Change::HostUp { .. }
        | Change::HostDown { .. }
        | Change::RetireHost { .. }
        | Change::KeepHost { .. }
        | Change::ReleaseBase { .. }
        | Change::ForgetHost { .. }
        | Change::VmPlaced { .. }
        | Change::VmDuplicate { .. }
        | Change::VmGone { .. }
        | Change::VmAbsent { .. }
        | Change::Stuck { .. }
        | Change::SettleVm { .. }
        | Change::RoleLeft { .. }
        | Change::TrackingUnproven { .. }
        | Change::RunGroup { .. }
        | Change::Lease { .. }
        | Change::LeaseLost { .. }
        | Change::SourcesClosed { .. }
        | Change::Cancel { .. }
        | Change::Finish { .. }
        | Change::RecordCleanupTask(_)
        | Change::UpdateCleanupTask { .. }
        | Change::Commit(_)
        | Change::Bind { .. }
        | Change::RaiseIncarnation { .. }
        | Change::StorageSeen(_)
        | Change::SetLayout(_) => 0,
        Change::VmSeen(facts) if !facts.held_back_remedy.is_empty() => BLOCKER_REMEDIES,
        Change::VmSeen(facts) if !facts.traits.images.is_empty() => IMAGES,
        Change::VmSeen(facts) if !facts.traits.is_empty() || !facts.held_back.is_empty() => TRAITS,
        Change::VmSeen(_) => 0,
        Change::CreateGroup(group) => of_policy(&group.policy),
        Change::EditGroup { policy, .. } => of_policy(policy),
        Change::CreateJob(job) => match &job.work {
            Work::Restore(restore) => of_restore(restore),
            Work::Standby(_) => STANDBYS,
            Work::WayBack(_) => WAYS_BACK,
            Work::Backup { .. } | Work::Cleanup { .. } => 0,
        },
        // The log may hold a level only if all members understand it.
        Change::RaiseLevel { level } => (*level).max(1),
        Change::Prune(_) | Change::KnowMembers { .. } | Change::Recovery(_) => 1,
        Change::Users(change) => match **change {
            UserChange::AddUser { ref groups, .. } if !groups.is_empty() => SAFE_DEFAULTS,
            UserChange::AddToken { ref ancestors, .. } if !ancestors.is_empty() => SAFE_DEFAULTS,
            UserChange::SeeFailures { .. } => MOVES,
            UserChange::SetDirectoryUser { .. } => DIRECTORY_USERS,
            UserChange::CreateSetupLink { .. } | UserChange::AddFirstUser { .. } => FIRST_RUN,
            UserChange::SetSecondFactor { .. }
            | UserChange::UseCode { .. }
            | UserChange::ProviderLogin { .. }
            | UserChange::AddUser { role: UserRole::Auditor, .. }
            | UserChange::ChangeUser { role: Some(UserRole::Auditor), .. }
            | UserChange::AddToken { role: UserRole::Auditor, .. }
            | UserChange::SetScope { .. } => LOGINS,
            UserChange::AddToken { ref groups, .. } if !groups.is_empty() => LOGINS,
            _ => 2,
        },
        Change::Audited(act) => {
            let own = if act.values.is_empty() { AUDITED } else { AUDIT_VALUES };
            act.change.as_deref().map_or(own, level_of).max(own)
        }
        Change::Group(change) => of_group_change(change).max(GROUPS),
        Change::LogJobs(_) => JOB_LOG,
        Change::RecordConditions(update) if update.needs_obligations() => OBLIGATIONS,
        Change::RecordConditions(_) => CONDITIONS,
        Change::SaveReport { .. } => REPORTS,
        Change::ForgetVm { .. } => FORGETTING,
        Change::Retention(change) => match &**change {
            RetentionChange::Ask { .. } | RetentionChange::Settle { .. } => APPROVALS,
            RetentionChange::SetRule { rule, .. } if rule.quarterly > 0 || rule.cycles > 0 => {
                GROUPS
            }
            RetentionChange::MarkMisdated { .. } | RetentionChange::SaveTimers(_) => DATES,
            RetentionChange::Supersede { .. } | RetentionChange::IntactFiles { .. } => DATABASES,
            RetentionChange::RemoveLost { .. } => LOST_POINTS,
            RetentionChange::AdoptLocks { .. }
            | RetentionChange::EndLocks { .. }
            | RetentionChange::AcceptPolicy { .. }
            | RetentionChange::Undelete { hold_by: Some(_), .. } => RETENTION,
            _ => HOLDS,
        },
        Change::RecordSettings(_) => SHARED_SETTINGS,
        Change::Takeover(step) if matches!(**step, TakeoverStep::Target(_)) => TARGET_EVIDENCE,
        Change::BeginStateBackup { .. } | Change::Takeover(_) => STATE_BACKUPS,
        Change::Offsite(command) => match &command.change {
            TargetChange::Update { update: CopyUpdate::SettingsRevisions(_), .. } => {
                TARGET_EVIDENCE
            }
            TargetChange::Update { update: CopyUpdate::Findings(findings), .. }
                if !findings.deletion_obstacle.is_empty() =>
            {
                DELETION_OBSTACLES
            }
            TargetChange::Update {
                update: CopyUpdate::Intact(_) | CopyUpdate::Findings(_),
                ..
            } => TARGET_FINDINGS,
            TargetChange::Update { update: CopyUpdate::Superseded(_), .. } => DATABASES,
            TargetChange::Served { .. }
            | TargetChange::Update {
                update: CopyUpdate::Noted(_) | CopyUpdate::Enrolled { .. } | CopyUpdate::Failing(_),
                ..
            } => COPY_VERDICTS,
            TargetChange::Queue { .. }
            | TargetChange::Update { update: CopyUpdate::Listed, .. }
            | TargetChange::GiveUp { .. }
            | TargetChange::ConfirmStop { .. } => RECONCILED_COPIES,
            _ => OFFSITE,
        },
        Change::Import(change) if matches!(**change, ImportChange::ReplaceFabric { .. }) => {
            FORMER_FABRICS
        }
        Change::Import(change) if change.carries_alarm() => SAFE_DEFAULTS,
        Change::Import(change) if change.has_verdict() => COPY_VERDICTS,
        Change::Import(change)
            if matches!(**change, ImportChange::Commit { former_copy: Some(_), .. }) =>
        {
            FORMER_COPIES
        }
        Change::Import(_) => IMPORTS,
        Change::CancelWithCode { .. } => TYPED_FACTS,
        Change::Verified { .. } => VERIFIED,
        Change::Layout(change) => match &**change {
            LayoutChange::Set(layout) if layout.is_suspended => SUSPENDED_MOVES,
            _ => LAYOUT,
        },
        Change::StorageDisk { .. } => DISKS,
        Change::Damage { .. } => DAMAGE,
        Change::UnconfirmedDamage { .. } => UNCONFIRMED_DAMAGE,
        Change::AlertSent(_) => ALERTS,
        Change::Alerts(change) => match &**change {
            AlertChange::SetReceiver { receiver, .. }
                if receiver.settings.delivery.monthly_report =>
            {
                REPORTS
            }
            _ => RECEIVERS,
        },
        Change::ConfirmRecoveryKit { .. } => FIRST_RUN,
        Change::Revocation(_) | Change::Distrust(_) => REVOCATION,
        Change::ReleaseTracking { .. } => PLACES,
        Change::ExcludeDisk { .. } => SINGLE_DISKS,
        Change::ConfirmGuardians { .. } => GUARDIANS,
        Change::RotateKey { .. } => KEY_ROTATION,
        Change::EndAssessment { .. } => LATE_ASSESSMENTS,
        Change::AssessmentFailed { .. } | Change::AcceptUnassessed { .. } => OPEN_ASSESSMENTS,
        Change::ClearUnusualChange { .. } => UNUSUAL_CHANGE,
        Change::InheritVm { .. } => INHERITING,
        Change::SupersedeVm { .. } => SUCCESSION,
        Change::AdoptLineage(_) => WORKLOADS,
        Change::VmRelocated { .. } => RELOCATIONS,
        Change::PauseVm { .. } => VM_PAUSES,
        Change::LimitHost { .. } => BANDWIDTH,
        Change::HostIsNode { .. } => CLUSTER_NODES,
        Change::VmCopied { .. } => CLONES,
        Change::OfferRestore { .. } | Change::TakeOverRestore { .. } => TAKEOVERS,
        Change::HandOverRestore { .. } => FOLLOWING_RESTORES,
        Change::InstantVmRegistered { .. } => RESTORE_PLANS,
        Change::ConfirmRestores { .. } => CONFIRMED_RESTORES,
    }
}

/// The level of a command that creates this restore.
fn of_restore(restore: &Restore) -> u32 {
    let waits_for_port =
        restore.options.boot_check.as_ref().is_some_and(|check| !check.port.is_empty());
    let is_planned = restore.options.purpose.is_some()
        || restore.turn.as_ref().is_some_and(|turn| !turn.selection.is_empty())
        || !restore.options.disk_places.is_empty()
        || !restore.options.continues.is_undecided();
    let has_confirmation =
        restore.turn.as_ref().is_some_and(|turn| turn.confirmation != RunConfirmation::NotExpected);
    match restore.kind {
        _ if restore.options.keep_addresses || restore.options.decrypt => SAFE_DEFAULTS,
        _ if restore.options.force => SAFE_DEFAULTS,
        _ if !restore.options.way_back.is_default() => WAYS_BACK,
        RestoreKind::Files(ref files) if files.no_acls => SAFE_DEFAULTS,
        RestoreKind::Rollback(_) => ROLLBACKS,
        _ if has_confirmation => CONFIRMED_RESTORES,
        _ if is_planned => RESTORE_PLANS,
        _ if restore.options.zero_lost => ZERO_FILL,
        RestoreKind::Files(ref files) if files.in_place || files.relayed => FILES_IN_PLACE,
        RestoreKind::Files(_) => FILES,
        RestoreKind::Disk(_) => SINGLE_DISKS,
        RestoreKind::Test(_) => TEST_RESTORES,
        RestoreKind::Vm | RestoreKind::Instant if waits_for_port => PORTS,
        RestoreKind::Vm | RestoreKind::Instant => 0,
    }
}

fn of_group_change(change: &GroupChange) -> u32 {
    match change {
        GroupChange::Create { group, .. } if !group.objectives.is_empty() => {
            of_policy(&group.policy).max(OBJECTIVES)
        }
        GroupChange::Create { group, .. } => of_policy(&group.policy),
        GroupChange::Edit { edit, .. } => {
            let own = edit.own_policy.iter().flat_map(|(_, policy)| policy);
            let least = if edit.objectives.is_some() { OBJECTIVES } else { 0 };
            edit.policy.iter().chain(own).map(of_policy).fold(least, u32::max)
        }
        GroupChange::Delete { .. } => 0,
    }
}

/// The level of a command that sets this policy.
fn of_policy(policy: &BackupPolicy) -> u32 {
    if policy.test_restore.as_ref().is_some_and(|tests| tests.after_backup) {
        TESTS_AFTER_BACKUPS
    } else if policy.options.skip_secrets {
        SECRETS
    } else if policy.bandwidth_limit > 0 {
        BANDWIDTH
    } else if policy.options.keep_guardians {
        GUARDIANS
    } else if policy.options.compare_within_ms.is_some() {
        COMPARISONS
    } else if policy.options.checkpoint_space > 0 {
        GROUPS
    } else if policy.test_restore.is_some() {
        TEST_RESTORES
    } else {
        0
    }
}
