//! Whether the virtual TPMs of VMs can be opened after their hosts are lost.

use std::collections::BTreeSet;

use imbl::OrdMap;
use outrider_proto::ids::VmKey;
use serde::{Deserialize, Serialize};

use crate::{Outcome, State};

/// The guardians of virtual TPMs, and where their private keys are.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guardians {
    /// VMs with a virtual TPM, as their last backup found them.
    #[serde(with = "crate::pairs")]
    pub vms: OrdMap<VmKey, GuardianReport>,
    /// The [subjects](GuardianReport::subject) whose keys an operator has stored elsewhere.
    pub confirmed: BTreeSet<String>,
}

/// What a backup found out about the guardians of a VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GuardianReport {
    pub has_tpm: bool,
    /// Thumbprints of their signing certificates; empty: unknown.
    pub guardians: BTreeSet<String>,
    /// Whether the recovery point holds the private keys of one of them.
    pub keys_kept: bool,
}

/// Where the keys that open a virtual TPM are, besides its hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyCustody {
    /// In the VM's newest recovery point.
    Kept,
    /// Elsewhere, as an operator has confirmed.
    Confirmed,
    Unsaved,
}

impl KeyCustody {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kept => "kept",
            Self::Confirmed => "confirmed",
            Self::Unsaved => "unsaved",
        }
    }
}

impl GuardianReport {
    /// What a confirmation covers: all VMs with exactly these guardians, or only this VM if its
    /// guardians are unknown.
    pub fn subject(&self, vm: &VmKey) -> String {
        if self.guardians.is_empty() {
            return vm.to_string();
        }
        Vec::from_iter(self.guardians.iter().map(String::as_str)).join("+")
    }
}

impl Guardians {
    pub fn is_empty(&self) -> bool {
        self.vms.is_empty() && self.confirmed.is_empty()
    }

    /// `None`: no backup of the VM has found a virtual TPM.
    pub fn custody(&self, vm: &VmKey) -> Option<KeyCustody> {
        let report = self.vms.get(vm)?;
        Some(if report.keys_kept {
            KeyCustody::Kept
        } else if self.confirmed.contains(&report.subject(vm)) {
            KeyCustody::Confirmed
        } else {
            KeyCustody::Unsaved
        })
    }

    pub(crate) fn note(&mut self, vm: &VmKey, report: GuardianReport) {
        match report.has_tpm {
            true => self.vms.insert(vm.clone(), report),
            false => self.vms.remove(vm),
        };
    }
}

impl State {
    pub(crate) fn confirm_guardians(&mut self, subject: String, confirmed: bool) -> Outcome {
        match confirmed {
            true => self.guardians.confirmed.insert(subject),
            false => self.guardians.confirmed.remove(&subject),
        };
        Outcome::Done
    }
}
