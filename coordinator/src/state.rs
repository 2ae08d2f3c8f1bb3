//! The replicated state: what all members agree on, and the only ways to change it.
//!
//! The module is pure: it uses no clock, no I/O and no randomness. [`State::apply`] gives the same
//! result on every member for any input, so it refuses instead of panicking. Times come from the
//! leader that proposed the command. Progress of running jobs is not replicated; the leader keeps
//! it.

pub(crate) mod absence;
pub(crate) mod alerts;
pub(crate) mod approvals;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod bindings;
pub(crate) mod catalogue;
pub(crate) mod change;
pub(crate) mod comparisons;
pub(crate) mod damage;
pub(crate) mod departures;
pub(crate) mod distrust;
pub(crate) mod domains;
pub(crate) mod duties;
pub(crate) mod enrolment;
mod excerpt;
pub(crate) mod facts;
mod forget;
mod gathering;
pub(crate) mod groups;
pub(crate) mod hosts;
pub(crate) mod images;
pub(crate) mod imports;
mod inheriting;
pub(crate) mod jobs;
pub(crate) mod keeping;
pub(crate) mod lasting;
pub(crate) mod layout;
pub(crate) mod locks;
pub(crate) mod members;
mod missing_disks;
pub(crate) mod moves;
pub(crate) mod order;
mod pairs;
pub(crate) mod parsing;
pub(crate) mod people;
pub(crate) mod points;
pub(crate) mod proofs;
pub(crate) mod pruning;
pub(crate) mod recovery;
pub(crate) mod retention;
pub(crate) mod revocation;
pub(crate) mod takeover;
pub(crate) mod tallies;
pub(crate) mod verified;
pub(crate) mod vms;
pub(crate) mod wishes;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::{BTreeMap, BTreeSet};

use imbl::OrdMap;
use outrider_proto::ids::{DomainId, DutyId, GroupId, PointId, VmKey};
use serde::{Deserialize, Serialize};

pub(crate) use change::{Change, Command, Outcome, Refusal};

use audit::{Act, Audit, Entry};
use bindings::Base;
use catalogue::Points;
use damage::Damage;
use domains::Keys;
use duties::{Cleanups, Duty};
use enrolment::Enrolment;
use groups::Group;
use hosts::Host;
use jobs::Jobs;
use keeping::Keeping;
use layout::Storage;
use members::Members;
use moves::Moves;
use people::People;
use proofs::Proof;
use recovery::Recovery;
use vms::Vm;

use lasting::Lasting;

/// The whole replicated state.
///
/// Cloning is cheap: the parts that grow with VMs and time are maps that clones share.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct State {
    /// Number of recoveries of the coordinators; 0 before the first.
    pub(crate) generation: u64,
    /// The last recovery.
    pub(crate) recovery: Option<Recovery>,
    /// The state backups that this state descends from.
    #[serde(skip_serializing_if = "backups::Backups::is_empty")]
    pub(crate) backups: backups::Backups,
    /// Wrapped keys. `None` until the first leader creates them.
    pub(crate) keys: Option<Keys>,
    /// The domain of groups without keys of their own. `None`: the fabric's first one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) shared_domain: Option<DomainId>,
    /// Hosts that were compromised.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) incidents: Vec<distrust::Incident>,
    /// Addresses where agents and operators reach members, by member number. Each member records
    /// its own when it leads.
    pub(crate) advertised: BTreeMap<u64, String>,
    /// The coordinators.
    pub(crate) members: Members,
    /// Join tokens, the enrolment authority, and the machines that joined.
    pub(crate) enrolment: Enrolment,
    /// Hosts by name.
    pub(crate) hosts: BTreeMap<String, Host>,
    /// All VMs that agents have reported.
    #[serde(with = "pairs")]
    pub(crate) vms: OrdMap<VmKey, Vm>,
    /// The latest moves of VMs between hosts.
    #[serde(skip_serializing_if = "Moves::is_empty")]
    pub(crate) moves: Moves,
    /// Protection groups.
    pub(crate) groups: BTreeMap<GroupId, Group>,
    /// Jobs with their attempts and leases.
    pub(crate) jobs: Jobs,
    /// Sums of the backups whose jobs were removed.
    #[serde(with = "pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) tallies: OrdMap<VmKey, tallies::Tallies>,
    /// Duties that are not fulfilled yet.
    pub(crate) duties: BTreeMap<DutyId, Duty>,
    /// Failed cleanups, per VM with open duties.
    #[serde(with = "pairs")]
    pub(crate) cleanups: BTreeMap<VmKey, Cleanups>,
    /// Bases of the next incremental backups.
    #[serde(with = "pairs")]
    pub(crate) bases: OrdMap<VmKey, Base>,
    /// Why a VM has no base, if a specific reason is known.
    #[serde(with = "pairs")]
    pub(crate) unbased: BTreeMap<VmKey, String>,
    /// VMs that have not been read in full since the coordinators were recovered.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) unread_since_recovery: BTreeSet<VmKey>,
    /// Conditions on hosts that should be temporary but persist, such as long merges.
    #[serde(with = "pairs")]
    pub(crate) lasting: BTreeMap<VmKey, Lasting>,
    /// Recovery points.
    pub(crate) points: Points,
    /// Recovery points with missing data.
    pub(crate) damage: Damage,
    /// Results of comparisons with the source disks.
    #[serde(skip_serializing_if = "comparisons::Comparisons::is_empty")]
    pub(crate) comparisons: comparisons::Comparisons,
    /// Results of the last test restores.
    #[serde(with = "pairs", skip_serializing_if = "OrdMap::is_empty")]
    pub(crate) proofs: OrdMap<VmKey, Proof>,
    /// Results of verifications, and measured restore times.
    #[serde(skip_serializing_if = "verified::Verified::is_empty")]
    pub(crate) verified: verified::Verified,
    /// Open imports, by the id that the point has in its folder.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) imports: BTreeMap<PointId, imports::Import>,
    /// Retention rules, holds, locks, and deleted points.
    pub(crate) keeping: Keeping,
    /// Storage nodes and the layout.
    pub(crate) storage: Storage,
    /// Users of the console and the HTTP API.
    pub(crate) people: People,
    /// Alarms that were sent, by receiver.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) alerts: BTreeMap<String, alerts::Known>,
    /// The audit log.
    pub(crate) audit: Audit,
}

impl State {
    /// Applies the command or refuses it. Never panics.
    pub(crate) fn apply(&mut self, command: Command) -> Outcome {
        self.change(command.change, command.at_ms)
    }

    fn change(&mut self, change: Change, now: u64) -> Outcome {
        match change {
            Change::Many(all) => {
                for one in all {
                    // Parts of a batch are independent. A caller that needs the outcome proposes a
                    // single change.
                    let _ = self.change(one, now);
                }
                Outcome::Done
            }
            Change::CreateKeys(keys) => self.create_keys(*keys),
            Change::Advertise { member, address } => {
                self.advertised.insert(member, address);
                Outcome::Done
            }
            Change::SetEnrolmentAuthority(authority) => self.set_enrolment_authority(*authority),
            Change::CreateToken(token) => self.create_token(*token, now),
            Change::RevokeToken { public_key, by } => self.revoke_token(public_key, by),
            Change::Enrol(enrol) => self.enrol(*enrol, now),
            Change::HostAttached(host) => self.host_attached(host, now),
            Change::HostUp { host } => self.host_up(&host, now),
            Change::HostDown { host } => self.host_down(&host, now),
            Change::RetireHost { host, by } => self.retire_host(&host, &by, now),
            Change::KeepHost { host } => self.keep_host(&host),
            Change::ReleaseBase { vm, duty } => self.release_base(&vm, duty),
            Change::ReleaseTracking { vm, duty } => self.release_tracking(&vm, duty),
            Change::ForgetHost { host, by, force } => self.forget_host(&host, &by, force, now),
            Change::Distrust(new) => self.distrust(*new, now),
            Change::VmSeen(seen) => {
                self.noting_dropout(&seen.vm.clone(), now, |state| state.vm_seen(*seen, now))
            }
            Change::VmPlaced { vm, host } => {
                self.noting_dropout(&vm, now, |state| state.vm_placed(&vm, &host, now))
            }
            Change::VmDuplicate { vm, duplicate } => self.vm_duplicate(&vm, duplicate),
            Change::VmCopied { vm, host, runs } => self.vm_copied(&vm, host, runs),
            Change::VmGone { vm } => self.vm_gone(&vm, now),
            Change::VmAbsent { vm } => self.vm_absent(&vm, now),
            Change::Lasting { host, vms } => self.lasts(&host, vms),
            Change::SettleVm { vm } => self.settle_vm(&vm),
            Change::RoleLeft { vm } => self.role_left(&vm, now),
            Change::TrackingUnproven { vm } => self.tracking_unproven(&vm, now),
            Change::CreateGroup(group) => self.create_group(*group),
            Change::EditGroup { group, policy } => self.edit_group(group, *policy, now),
            Change::Group(change) => self.change_group(*change, now),
            Change::ForgetVm { vm } => self.forget_vm(&vm),
            Change::InheritVm { vm, from } => self.inherit(&vm, &from),
            Change::RunGroup { group, jobs, skipped, next_run_ms } => {
                self.run_group(group, jobs, skipped, next_run_ms, now)
            }
            Change::CreateJob(job) => self.create_job(*job, now),
            Change::Lease { job, host, boot_id, placement } => {
                self.lease(job, &host, boot_id, placement, now)
            }
            Change::LeaseLost { job, epoch, why, not_before_ms } => {
                self.lease_lost(job, epoch, &why, not_before_ms, now)
            }
            Change::SourcesClosed { job, epoch } => self.sources_closed(job, epoch),
            Change::Cancel { job, by } => self.cancel(job, &by, now),
            Change::CancelWithCode { job, by, error_code } => {
                self.cancel_with_code(job, &by, error_code, now)
            }
            Change::Finish { job, epoch, report, retry_at_ms } => {
                self.finish(job, epoch, *report, retry_at_ms, now)
            }
            Change::RecordDuty(duty) => self.record_duty(*duty),
            Change::UpdateDuty { job, epoch, duty, step } => {
                self.update_duty(job, epoch, duty, &step)
            }
            Change::Commit(proposal) => self.commit(*proposal, now),
            Change::Bind { job, epoch, binding } => self.bind(job, epoch, *binding, now),
            Change::OfferRestore { job, offer } => self.offer_restore(job, offer),
            Change::TakeOverRestore { job, host } => self.take_over_restore(job, host),
            Change::RaiseIncarnation { job, epoch, vm, why } => {
                self.raise_incarnation(job, epoch, &vm, &why)
            }
            Change::StorageSeen(node) => self.storage_seen(*node),
            Change::SetLayout(layout) => self.set_layout(*layout),
            Change::Layout(change) => self.change_layout(*change),
            Change::Prune(prune) => self.prune(*prune),
            Change::Recovery(change) => self.change_recovery(*change),
            Change::BeginStateBackup { writer } => self.backups.begin(writer, now),
            Change::Takeover(step) => self.take_over(*step, now),
            Change::Import(change) => self.change_import(*change, now),
            Change::Verified { point, level, check } => self.note_check(point, level, check),
            Change::RaiseLevel { level } => self.raise_level(level),
            Change::KnowMembers { ids } => self.know_members(ids),
            Change::Keep(change) => self.keep(*change, now),
            Change::Damage { node, points } => self.note_damage(node, points),
            Change::People(change) => self.change_people(*change, now),
            Change::Act(act) => self.act(*act, now),
            Change::AlertSent(sent) => self.alert_sent(*sent),
            Change::Revocation(change) => self.change_revocation(*change, now),
        }
    }

    /// Whether all members know the fields that replace the texts of `model::legacy`.
    fn stores_typed_facts(&self) -> bool {
        self.members.level >= crate::raft::levels::TYPED_FACTS
    }

    /// Applies the change and adds its entry to the audit log.
    fn act(&mut self, act: Act, now: u64) -> Outcome {
        let Act { by, from, action, object, change } = act;
        let outcome = change.map_or(Outcome::Done, |change| self.change(*change, now));
        let refused = match &outcome {
            Outcome::Refused(refusal) => refusal.to_string(),
            _ => String::new(),
        };
        let entry = Entry { at_ms: now, by, from, action, object, refused, chain: String::new() };
        self.audit.add(entry, self.members.level >= crate::raft::levels::LOGINS);
        outcome
    }
}
