//! The replicated state: what all members agree on, and the only ways to change it.
//!
//! The crate is pure: it uses no clock, no I/O and no randomness. [`State::apply`] gives the same
//! result on every member for any input, so it refuses instead of panicking. Times come from the
//! leader that proposed the command. Progress of running jobs is not replicated; the leader keeps
//! it.
//!
//! | module | holds |
//! | --- | --- |
//! | [`inventory`] | hosts and VMs, and where each VM runs |
//! | [`workloads`] | which instances are one workload, and how it passes between them |
//! | [`groups`] | protection groups, their members, policies and calendars |
//! | [`jobs`] | jobs, leases, cleanup tasks and statistics |
//! | [`points`] | recovery points, and what is known about their integrity |
//! | [`scans`] | scans as jobs, and their rules |
//! | [`findings`] | what scans have found in them, and the marks of operators |
//! | [`retention`] | retention policies, holds, locks and deletion |
//! | [`offsite`] | off-site targets, copy policies and copies |
//! | [`storage`] | storage nodes and the layout |
//! | [`access`] | users, certificates, keys and the audit log |
//! | [`coordinators`] | members, state backups and disaster recovery |
//! | [`change`], [`levels`] | the commands of the Raft log, and whether all members know one |
//! | `replay` | how the logs of earlier releases are applied |
//!
//! The names of fields and variants are the format on disk. A renamed one keeps its stored name with
//! `#[serde(rename)]`; the golden files fail otherwise.

#![expect(missing_docs, reason = "public only for the coordinator's other crates")]

pub mod access;
pub mod change;
pub mod conditions;
pub mod coordinators;
pub mod facts;
pub mod findings;
#[cfg(any(test, feature = "testing"))]
pub mod golden;
pub mod groups;
pub mod inventory;
pub mod jobs;
mod kinds;
pub mod levels;
pub mod offsite;
mod pairs;
pub mod parsing;
mod parts;
pub mod points;
pub mod pruning;
mod refusal;
mod replay;
pub mod reports;
pub mod retention;
pub mod scans;
pub mod standby;
pub mod storage;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
#[cfg(test)]
mod tests;
pub mod threats;
pub mod workloads;

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use outrider_proto::ids::{CleanupTaskId, DomainId, FabricId, GroupId, PointId, VmKey};
use serde::{Deserialize, Serialize};

use crate::access::audit::AuditLog;
use crate::access::distrust::SecurityIncident;
use crate::access::enrolment::Enrolment;
use crate::access::keys::{KeyRotation, WrappedKeys};
use crate::access::users::UserDirectory;
pub use crate::change::{Change, Command, Outcome};
use crate::coordinators::members::Members;
use crate::coordinators::notifications::{Acknowledgement, SentAlarms, StoredReceiver};
use crate::coordinators::recovery::{KitConfirmation, Recovery};
use crate::coordinators::state_backups::StateBackups;
use crate::facts::DiskInfo;
use crate::groups::Group;
use crate::groups::runs::RunLog;
use crate::inventory::guardians::Guardians;
use crate::inventory::guests::Guest;
use crate::inventory::hosts::Host;
use crate::inventory::moves::MoveHistory;
use crate::inventory::stuck::StuckConditions;
use crate::inventory::vms::Vm;
use crate::jobs::Jobs;
use crate::jobs::cleanup::{CleanupTask, FailedCleanups};
use crate::jobs::log::JobLog;
use crate::jobs::statistics::VmStatistics;
use crate::offsite::OffsiteState;
use crate::points::ancestry::DiskSource;
use crate::points::bindings::IncrementalBase;
use crate::points::catalogue::PointCatalogue;
use crate::points::comparisons::Comparisons;
use crate::points::damage::DamageReports;
use crate::points::imports::OpenImport;
use crate::points::test_restores::TestRestoreRecord;
use crate::points::unusual_change::VmChanges;
use crate::points::verification::Verifications;
pub use crate::refusal::Refusal;
use crate::reports::MonthlyReport;
use crate::retention::RetentionState;
use crate::storage::StorageState;
use crate::workloads::evidence::Evidence;

/// The whole replicated state.
///
/// Cloning is cheap: the parts that grow with VMs and time are maps that clones share.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct State {
    /// Number of recoveries of the coordinators; 0 before the first.
    pub generation: u64,
    /// The last recovery.
    pub recovery: Option<Recovery>,
    /// The state backups that this state descends from.
    #[serde(skip_serializing_if = "StateBackups::is_empty")]
    #[serde(rename = "backups")]
    pub state_backups: StateBackups,
    /// Wrapped keys. `None` until the first leader creates them.
    pub keys: Option<WrappedKeys>,
    /// The domain of groups without keys of their own. `None`: the fabric's first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shared_domain: Option<DomainId>,
    /// Hosts that were compromised.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub incidents: Vec<SecurityIncident>,
    /// Addresses where agents and operators reach members, by member number. A recovery finds the
    /// surviving coordinators by them.
    pub advertised: BTreeMap<u64, String>,
    /// The coordinators.
    pub members: Members,
    /// Join tokens, the enrolment CA, and the machines that joined.
    pub enrolment: Enrolment,
    /// Hosts by name.
    pub hosts: BTreeMap<String, Host>,
    /// By the name of their host and realm.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub guests: BTreeMap<String, Guest>,
    /// All VMs that agents have reported.
    #[serde(with = "crate::pairs")]
    pub vms: OrdMap<VmKey, Vm>,
    #[serde(skip_serializing_if = "workloads::Workloads::is_empty")]
    pub workloads: workloads::Workloads,
    /// The latest moves of VMs between hosts.
    #[serde(skip_serializing_if = "MoveHistory::is_empty")]
    pub moves: MoveHistory,
    /// Disks that are left out of backups.
    #[serde(with = "crate::pairs", skip_serializing_if = "BTreeMap::is_empty")]
    pub exclusions: BTreeMap<VmKey, Vec<DiskInfo>>,
    /// The guardians of virtual TPMs.
    #[serde(skip_serializing_if = "Guardians::is_empty")]
    pub guardians: Guardians,
    /// Protection groups.
    pub groups: BTreeMap<GroupId, Group>,
    /// The members of their runs.
    #[serde(skip_serializing_if = "RunLog::is_empty")]
    pub runs: RunLog,
    /// Jobs with their attempts and leases.
    pub jobs: Jobs,
    /// The steps of those jobs, and the jobs of storage nodes.
    #[serde(skip_serializing_if = "JobLog::is_empty")]
    pub job_log: JobLog,
    /// By [`jobs::statistics::month_of`].
    #[serde(skip_serializing_if = "OrdMap::is_empty")]
    pub reports: OrdMap<u32, MonthlyReport>,
    #[serde(skip_serializing_if = "conditions::ConditionHistory::is_empty")]
    pub conditions: conditions::ConditionHistory,
    /// Sums of the backups whose jobs were removed.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    #[serde(rename = "tallies")]
    pub statistics: OrdMap<VmKey, VmStatistics>,
    /// Cleanup tasks that are not fulfilled yet.
    #[serde(rename = "duties")]
    pub cleanup_tasks: BTreeMap<CleanupTaskId, CleanupTask>,
    /// Failed cleanups, per VM with open cleanup tasks.
    #[serde(with = "crate::pairs")]
    #[serde(rename = "cleanups")]
    pub failed_cleanups: BTreeMap<VmKey, FailedCleanups>,
    /// Bases of the next incremental backups.
    #[serde(with = "crate::pairs")]
    pub bases: OrdMap<VmKey, IncrementalBase>,
    /// Why a VM has no base, if a specific reason is known.
    #[serde(with = "crate::pairs")]
    #[serde(rename = "unbased")]
    pub missing_base_reasons: BTreeMap<VmKey, String>,
    /// VMs that have not been read in full since the coordinators were recovered.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unread_since_recovery: BTreeSet<VmKey>,
    /// Conditions on hosts that should be temporary but persist, such as long merges.
    #[serde(with = "crate::pairs")]
    #[serde(rename = "lasting")]
    pub stuck: BTreeMap<VmKey, StuckConditions>,
    /// Recovery points.
    pub points: PointCatalogue,
    /// The point that the disks of each instance continue.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub disk_sources: OrdMap<VmKey, DiskSource>,
    /// Recovery points with missing data.
    pub damage: DamageReports,
    /// Results of comparisons with the source disks.
    #[serde(skip_serializing_if = "Comparisons::is_empty")]
    pub comparisons: Comparisons,
    /// How much VMs usually change, and which have changed unusually.
    #[serde(skip_serializing_if = "VmChanges::is_empty")]
    pub changes: VmChanges,
    /// What scans have found, and the marks of operators.
    #[serde(skip_serializing_if = "findings::Findings::is_empty")]
    pub findings: findings::Findings,
    /// Unusual changes and findings, also those that have ended.
    #[serde(skip_serializing_if = "threats::ThreatHistory::is_empty")]
    pub threats: threats::ThreatHistory,
    /// Results of the last test restores.
    #[serde(with = "crate::pairs", skip_serializing_if = "OrdMap::is_empty")]
    #[serde(rename = "proofs")]
    pub test_restores: OrdMap<VmKey, TestRestoreRecord>,
    /// Results of verifications, and measured restore times.
    #[serde(skip_serializing_if = "Verifications::is_empty")]
    #[serde(rename = "verified")]
    pub verifications: Verifications,
    /// Scans of recovery points, and their rules.
    #[serde(skip_serializing_if = "scans::Scans::is_empty")]
    pub scans: scans::Scans,
    /// Open imports, by the id that the point has in its folder.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub imports: BTreeMap<PointId, OpenImport>,
    /// The fabrics whose points were all imported. Backups remove their dirty bitmaps.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former_fabrics: BTreeSet<FabricId>,
    /// Retention rules, holds, locks, and deleted points.
    #[serde(rename = "keeping")]
    pub retention: RetentionState,
    /// Off-site targets and their copies.
    #[serde(skip_serializing_if = "OffsiteState::is_empty")]
    pub offsite: OffsiteState,
    #[serde(skip_serializing_if = "standby::Standbys::is_empty")]
    pub standbys: standby::Standbys,
    /// Storage nodes and the layout.
    pub storage: StorageState,
    /// Users of the console and the HTTP API.
    #[serde(rename = "people")]
    pub access: UserDirectory,
    /// Alarms that were sent, by receiver.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub alerts: BTreeMap<String, SentAlarms>,
    /// Receivers of notifications by name, besides those of the configuration files.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub receivers: BTreeMap<String, StoredReceiver>,
    /// Acknowledged alarms by their key.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub acknowledged: BTreeMap<String, Acknowledgement>,
    /// An administrator has put the recovery kit away.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kit_confirmation: Option<KitConfirmation>,
    /// The audit log.
    pub audit: AuditLog,
}

impl State {
    /// Applies the command or refuses it. Never panics.
    pub fn apply(&mut self, command: Command) -> Outcome {
        if self.is_replaying() {
            return replay::apply(self, command.change, command.at_ms);
        }
        self.change(command.change, command.at_ms)
    }

    fn change(&mut self, change: Change, now: u64) -> Outcome {
        match change {
            Change::Many(all) => {
                for one in all {
                    // Parts of a batch are independent. A caller that needs the outcome proposes a
                    // single change.
                    let _ = self.apply(Command { at_ms: now, change: one });
                }
                Outcome::Done
            }
            Change::CreateKeys(keys) => self.create_keys(*keys),
            Change::Advertise { member, address } => {
                if address.is_empty() {
                    self.advertised.remove(&member);
                } else {
                    self.advertised.insert(member, address);
                }
                Outcome::Done
            }
            Change::SetEnrolmentAuthority(authority) => self.set_enrolment_authority(*authority),
            Change::CreateToken(token) => self.create_token(*token, now),
            Change::RevokeToken { public_key, by } => self.revoke_token(public_key, by),
            Change::Enrol(enrol) => self.enrol(*enrol, now),
            Change::HostAttached(host) => self.host_attached(host, now),
            Change::Standby(change) => self.change_standby(*change, now),
            Change::Guest { name, change } => self.change_guest(name, change),
            Change::HostIsNode { host, node } => self.host_is_node(&host, &node),
            Change::HostUp { host } => self.host_up(&host, now),
            Change::HostDown { host } => self.host_down(&host, now),
            Change::RetireHost { host, by } => self.retire_host(&host, &by, now),
            Change::KeepHost { host } => self.keep_host(&host),
            Change::ReleaseBase { vm, duty } => self.release_base(&vm, duty),
            Change::ReleaseTracking { vm, duty } => self.release_tracking(&vm, duty),
            Change::ForgetHost { host, by, force } => self.forget_host(&host, &by, force, now),
            Change::Distrust(new) => self.distrust(*new, now),
            Change::RotateKey { key_id, by, after } => {
                self.rotate_key(KeyRotation { key_id, by, at_ms: now }, after)
            }
            Change::EndAssessment { vm, point, assessment } => {
                self.end_assessment(&vm, point, *assessment, now)
            }
            Change::AssessmentFailed { vm, point, reason } => {
                self.note_assessment_failure(vm, point, reason)
            }
            Change::EndRoutineComparison(result) => self.end_routine_comparison(&result, now),
            Change::AcceptUnassessed { vm, point, expected } => {
                self.accept_unassessed(&vm, point, expected)
            }
            Change::ClearUnusualChange { vm, expected } => {
                self.clear_unusual_change(&vm, expected, now)
            }
            Change::VmSeen(seen) => {
                self.noting_dropout(&seen.vm.clone(), now, |state| state.vm_seen(*seen, now))
            }
            Change::VmPlaced { vm, host } => {
                let outcome =
                    self.noting_dropout(&vm, now, |state| state.vm_placed(&vm, &host, now));
                self.follow_reversed_replication(&vm);
                outcome
            }
            Change::VmDuplicate { vm, duplicate } => self.vm_duplicate(&vm, duplicate),
            Change::VmCopied { vm, host, runs } => self.vm_cloned(&vm, host, runs),
            Change::VmGone { vm } => self.vm_gone(&vm, now),
            Change::VmAbsent { vm } => self.vm_absent(&vm, now),
            Change::Stuck { host, vms } => self.record_stuck(&host, vms),
            Change::SettleVm { vm } => self.settle_vm(&vm),
            Change::RoleLeft { vm } => self.role_left(&vm, now),
            Change::TrackingUnproven { vm } => self.tracking_unproven(&vm, now),
            Change::CreateGroup(group) => replay::create_group(self, *group),
            Change::EditGroup { group, policy } => replay::edit_group(self, group, *policy, now),
            Change::Group(change) => self.regrouping(|state| state.change_group(*change, now)),
            Change::ExcludeDisk { vm, disk, excluded } => self.exclude_disk(vm, disk, excluded),
            Change::ConfirmGuardians { subject, confirmed } => {
                self.confirm_guardians(subject, confirmed)
            }
            Change::ForgetVm { vm } => self.forget_vm(&vm, now),
            Change::InheritVm { vm, from } => self.inherit(&vm, &from, Evidence::Operator, now),
            Change::SupersedeVm { vm, from, is_silent } => {
                self.supersede_vm(&vm, &from, is_silent, now)
            }
            Change::AdoptLineage(lineage) => self.adopt_lineage(lineage, now),
            Change::VmRelocated { vm, from } => self.relocate(&vm, &from, now),
            Change::PauseVm { vm, by } => self.pause_vm(&vm, by, now),
            Change::LimitHost { host, backups, restores, jobs } => {
                self.limit_host(host, backups, restores, jobs)
            }
            Change::RunGroup { group, jobs, skipped, next_run_ms, roll_call } => {
                self.run_group(group, jobs, skipped, next_run_ms, roll_call, now)
            }
            Change::RecordRun { group, jobs, roll_call } => {
                self.record_run(group, jobs, roll_call, now)
            }
            Change::CreateJob(job) => self.create_job(*job, now),
            Change::Lease { job, host, boot_id, placement } => {
                self.lease(job, &host, boot_id, placement, now)
            }
            Change::LeaseLost { job, epoch, why, not_before_ms } => {
                self.lease_lost(job, epoch, &why, not_before_ms, now)
            }
            Change::SourcesClosed { job, epoch } => self.sources_closed(job, epoch),
            Change::Cancel { job, by } => self.cancel_job_or_switch(job, &by, now),
            Change::CancelWithCode { job, by, error_code } => {
                self.cancel_with_code(job, &by, error_code, now)
            }
            Change::Finish { job, epoch, report, retry_at_ms } => {
                self.finish(job, epoch, *report, retry_at_ms, now)
            }
            Change::RecordCleanupTask(duty) => self.record_cleanup_task(*duty),
            Change::UpdateCleanupTask { job, epoch, duty, step } => {
                self.update_cleanup_task(job, epoch, duty, &step)
            }
            Change::Commit(proposal) => self.commit(*proposal, now),
            Change::Bind { job, epoch, binding } => self.bind(job, epoch, *binding, now),
            Change::OfferRestore { job, offer } => self.offer_restore(job, offer),
            Change::TakeOverRestore { job, host } => self.take_over_restore(job, host),
            Change::HandOverRestore { job, epoch } => self.hand_over_restore(job, epoch, now),
            Change::InstantVmRegistered { job, epoch, vm } => {
                self.register_instant_vm(job, epoch, vm)
            }
            Change::ConfirmRestores { jobs } => self.confirm_restores(&jobs),
            Change::RaiseIncarnation { job, epoch, vm, why: _ } => {
                self.raise_incarnation(job, epoch, &vm)
            }
            Change::StorageSeen(node) => self.storage_seen(*node),
            Change::StorageDisk { node, event } => self.change_disk(node, event),
            Change::SetLayout(layout) => self.set_layout(*layout),
            Change::Layout(change) => self.change_layout(*change),
            Change::LogJobs(update) => self.log_jobs(*update),
            Change::RecordThreats => self.begin_recording_threats(now),
            Change::RecordConditions(update) => {
                self.conditions.record(update, self.jobs.pruned().ended_until_ms);
                Outcome::Done
            }
            Change::SaveReport { month, report } => self.save_report(month, report),
            Change::Prune(prune) => self.prune(*prune),
            Change::Recovery(change) => self.change_recovery(*change),
            Change::BeginStateBackup { writer } => self.state_backups.begin(writer, now),
            Change::Takeover(step) => self.take_over(*step, now),
            Change::Offsite(change) => self.change_offsite(*change, now),
            Change::Import(change) => self.change_import(*change, now),
            Change::Verified { point, level, check } => self.note_check(point, level, check),
            Change::RaiseLevel { level } => self.raise_level(level),
            Change::RecordSettings(settings) => {
                self.members.settings = *settings;
                Outcome::Done
            }
            Change::KnowMembers { ids } => self.know_members(ids),
            Change::Retention(change) => self.change_retention(*change, now),
            Change::Damage { node, points } => self.note_damage(node, points),
            Change::UnconfirmedDamage { node, points } => self.note_unconfirmed(node, points),
            Change::Users(change) => self.change_users(*change, now),
            Change::Audited(act) => self.act(*act, now),
            Change::AlertSent(sent) => self.alert_sent(*sent),
            Change::Alerts(change) => self.change_alerts(*change, now),
            Change::ConfirmRecoveryKit { key_id, by } => {
                self.kit_confirmation = Some(KitConfirmation { key_id, by, at_ms: now });
                Outcome::Done
            }
            Change::Scans(change) => self.change_scans(*change, now),
            Change::Findings(change) => {
                let outcome = self.change_findings(*change, now);
                self.record_threats(now);
                outcome
            }
            Change::Revocation(change) => self.change_revocation(*change, now),
        }
    }
}
