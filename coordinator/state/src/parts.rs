//! What each part of the state does at each event that concerns all of them.
//!
//! The tables below name every field, so a new one does not compile until it has a row. Each cell
//! is a function of the column's module.

pub(crate) mod rules;

use std::collections::BTreeSet;

use outrider_proto::ids::{GroupId, VmKey};

use crate::State;
use crate::conditions::ConditionHistory;
use crate::findings::Findings;
use crate::groups::roster::MembershipIndex;
use crate::inventory::guardians::Guardians;
use crate::offsite::OffsiteState;
use crate::points::comparisons::Comparisons;
use crate::points::unusual_change::VmChanges;
use crate::points::verification::Verifications;
use crate::retention::RetentionState;
use crate::standby::Standbys;
use crate::threats::ThreatHistory;

pub(crate) trait StatePart {
    /// Another instance continues a workload.
    fn pass_on(&mut self, handover: Handover<'_>);
    /// An instance leaves the list.
    fn forget(&mut self, vm: &VmKey);
    /// Adds what must not be lost of a state that went on separately.
    fn merge_part(&mut self, other: &Self);
    /// What a user may see who is scoped to groups.
    fn excerpt_part(&self, scope: &Scope<'_>) -> Self;
    /// What the export of the settings reads.
    fn export_part(&self) -> Self;
}

#[derive(Clone, Copy)]
pub(crate) struct Handover<'a> {
    pub(crate) from: &'a VmKey,
    pub(crate) to: &'a VmKey,
    /// Whether the settings of `to` are outdated. Otherwise those that it has take precedence.
    pub(crate) overwrites: bool,
}

pub(crate) struct Scope<'a> {
    groups: &'a BTreeSet<GroupId>,
    /// Their members, with the former instances.
    vms: BTreeSet<&'a VmKey>,
}

macro_rules! parts {
    ($($part:ty {
        $($field:ident: $pass:ident $forget:ident $merge:ident $excerpt:ident $export:ident;)*
    })*) => {$(
        impl StatePart for $part {
            fn pass_on(&mut self, handover: Handover<'_>) {
                $(rules::pass_on::$pass(&mut self.$field, handover);)*
            }
            fn forget(&mut self, vm: &VmKey) {
                $(rules::forget::$forget(&mut self.$field, vm);)*
            }
            fn merge_part(&mut self, other: &Self) {
                $(rules::merge::$merge(&mut self.$field, &other.$field);)*
            }
            fn excerpt_part(&self, scope: &Scope<'_>) -> Self {
                Self { $($field: rules::excerpt::$excerpt(&self.$field, scope),)* }
            }
            fn export_part(&self) -> Self {
                Self { $($field: rules::export::$export(&self.$field),)* }
            }
        }
    )*};
}

parts! {
    //                         pass on   forget    merge     excerpt   export
    State {
        generation:            same      kept      own       none      no;
        recovery:              same      kept      own       none      no;
        state_backups:         same      kept      jointly   none      no;
        keys:                  same      kept      jointly   all       no;
        shared_domain:         same      kept      own       none      no;
        incidents:             same      kept      own       all       no;
        advertised:            same      kept      own       none      no;
        members:               same      kept      own       all       no;
        enrolment:             same      kept      revoked   none      no;
        hosts:                 same      kept      own       all       yes;
        guests:                links     kept      added     none      yes;
        vms:                   jointly   removed   own       by_vm     yes;
        workloads:             jointly   kept      jointly   lineages  yes;
        moves:                 anew      kept      own       moves     no;
        exclusions:            copied    removed   own       by_vm     yes;
        guardians:             nested    nested    nested    nested    nested;
        groups:                places    kept      own       by_group  yes;
        runs:                  anew      kept      own       none      no;
        jobs:                  anew      kept      own       jobs      no;
        job_log:               anew      kept      own       job_log   no;
        reports:               same      kept      added     none      no;
        conditions:            nested    nested    nested    nested    nested;
        statistics:            anew      kept      own       by_vm     no;
        cleanup_tasks:         anew      kept      own       tasks     no;
        failed_cleanups:       anew      removed   own       none      no;
        bases:                 anew      removed   own       by_vm     no;
        missing_base_reasons:  anew      removed   own       none      no;
        unread_since_recovery: anew      unmarked  own       none      no;
        stuck:                 anew      removed   own       none      no;
        points:                jointly   kept      jointly   points    no;
        disk_sources:          anew      removed   later     by_vm     no;
        damage:                same      kept      own       all       no;
        comparisons:           nested    nested    nested    nested    nested;
        changes:               nested    nested    nested    nested    nested;
        threats:               nested    nested    nested    nested    nested;
        findings:              nested    nested    nested    nested    nested;
        test_restores:         copied    removed   own       by_vm     no;
        verifications:         nested    nested    nested    nested    nested;
        scans:                 same      scans     own       scans     rules;
        imports:               same      kept      own       none      no;
        former_fabrics:        same      kept      own       none      no;
        retention:             nested    nested    nested    nested    nested;
        offsite:               nested    nested    nested    nested    nested;
        standbys:              nested    nested    nested    nested    nested;
        storage:               same      kept      jointly   all       no;
        access:                same      kept      own       none      no;
        alerts:                same      kept      own       none      no;
        receivers:             same      kept      own       none      yes;
        acknowledged:          same      kept      own       none      no;
        kit_confirmation:      same      kept      own       none      no;
        audit:                 same      kept      own       none      no;
    }
    ConditionHistory {
        first_ms:              same      kept      own       all       no;
        last_ms:               same      kept      own       all       no;
        outages:               same      kept      own       all       no;
        vms:                   moved     kept      own       by_vm     no;
        obligations:           moved     removed   own       by_vm     no;
        obligations_since_ms:  same      kept      own       all       no;
    }
    Guardians {
        vms:                   copied    removed   own       by_vm     no;
        confirmed:             subject   kept      own       all       no;
    }
    Comparisons {
        in_full:               anew      removed   own       by_vm     no;
        findings:              anew      removed   own       none      no;
        marked:                same      kept      own       all       no;
    }
    VmChanges {
        histories:             copied    removed   own       by_vm     no;
        unusual:               same      kept      jointly   all       no;
        pending:               copied    removed   jointly   by_vm     no;
        queued:                copied    removed   jointly   by_vm     no;
        failures:              anew      removed   own       by_vm     no;
        routine:               copied    removed   own       by_vm     no;
    }
    Findings {
        ledgers:               same      kept      jointly   by_vm     no;
        results:               same      kept      jointly   all       no;
        revision:              same      kept      jointly   all       no;
    }
    Verifications {
        points:                same      kept      own       all       no;
        restores:              copied    removed   own       by_vm     no;
        proofs:                copied    removed   own       by_vm     no;
    }
    ThreatHistory {
        is_recording:          same      kept      own       all       no;
        findings_revision:     same      kept      own       all       no;
        vms:                   anew      kept      added     by_vm     no;
    }
    RetentionState {
        commits:               same      kept      own       none      no;
        rules:                 same      kept      jointly   all       yes;
        holds:                 same      kept      jointly   none      no;
        inherited:             same      kept      united    all       no;
        locks:                 same      kept      jointly   none      no;
        locks_revision:        same      kept      own       none      no;
        readers:               same      kept      own       none      no;
        deleted:               jointly   kept      jointly   none      no;
        removing:              same      kept      jointly   none      no;
        superseded:            same      kept      jointly   none      no;
        approvals:             same      kept      own       none      no;
        dates:                 same      kept      misdated  none      no;
    }
    OffsiteState {
        targets:               jointly   kept      jointly   copies    yes;
        histories:             expected  kept      jointly   all       no;
        sequence:              same      kept      jointly   all       no;
        suspects:              same      kept      jointly   all       no;
    }
    Standbys {
        policies:              same      kept      added     by_group  yes;
        vms:                   jointly   kept      own       by_vm     yes;
    }
}

impl State {
    /// A state with these groups and their workloads only, to answer users who may see no others.
    /// It is for reading: never apply a change to it.
    pub fn excerpt(&self, groups: &BTreeSet<GroupId>) -> Self {
        let roster = MembershipIndex::of(self);
        let members = self.vms.iter().filter(|(key, vm)| {
            roster.group_of(key, vm).is_some_and(|(group, _)| groups.contains(&group))
        });
        let instances = members.flat_map(|(key, _)| {
            let all = self.workloads.instances(key).iter();
            all.filter(move |instance| self.listed_instance(instance) == key)
        });
        self.excerpt_part(&Scope { groups, vms: instances.collect() })
    }

    /// The parts that hold settings, or the names by which these refer to workloads.
    pub fn exported(&self) -> Self {
        self.export_part()
    }
}
